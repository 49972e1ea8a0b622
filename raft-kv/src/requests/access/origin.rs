//! Who sent a request, and helpers that read and write on the sender's behalf.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_engine::request::NodeRequest;
use raft_kv_net::{ClientCertificate, Turn, source_of};
use raft_kv_store::{Command, CommandResponse, Origin, StateResult, StateView};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Annotation, Caller, Header, KeyDigest, NodeId};

use crate::internal_limits::{MAX_AUTH_NAME_BYTES, MAX_POINT_NAME_BYTES, MAX_TIMEOUT};
use crate::member::context::MemberContext;
use crate::member::read_limiter::read_state;
use crate::text::shortened;

/// The slot in which a write stores the memory reservation for its response.
pub(crate) type Reservation = Arc<Mutex<Option<Turn>>>;

/// The origin of a request. The default is this process.
#[derive(Clone, Default, Debug)]
pub(crate) struct RequestOrigin {
    /// The caller whose permissions apply.
    pub(crate) caller: Caller,
    /// The node whose certificate the request arrived with; `None` for a request from this process.
    /// This member's limits are shared fairly among nodes.
    pub(crate) node: Option<NodeId>,
    /// The public key in that certificate, if the cluster issued it.
    pub(crate) key: Option<KeyDigest>,
    /// The remote address; `None` for a request from this process. It is used only for logging and
    /// limits.
    pub(crate) from: Option<SocketAddr>,
    /// The common name, if the certificate was issued by the client CA. In that case, `node` is
    /// used only for this member's limits.
    pub(crate) common_name: Option<Arc<str>>,
    /// Additional details to record about the author of the request's changes.
    pub(crate) annotation: Option<Arc<Annotation>>,
    /// Whether the request waits in queues until it is cancelled. If so, its timeout limits only
    /// the time spent working on it.
    pub(crate) is_patient: bool,
    /// Keeps the memory that was reserved for the response to a write. Without it, that memory is
    /// released when the response is returned.
    pub(crate) reservation: Option<Reservation>,
}

impl RequestOrigin {
    /// The origin of a request that was received with this certificate.
    pub(crate) fn new(caller: Caller, certificate: Option<&ClientCertificate>) -> Self {
        let node = certificate.map(|certificate| certificate.identity().node);
        let common_name = certificate.and_then(ClientCertificate::common_name).cloned();
        let from = certificate.and_then(ClientCertificate::remote_addr);
        let key = certificate.and_then(ClientCertificate::key);
        Self { caller, node, key, from, common_name, ..Self::default() }
    }

    /// How long a request with this timeout waits for its turn.
    pub(crate) fn queue_timeout(&self, timeout: Duration) -> Duration {
        if self.is_patient { MAX_TIMEOUT } else { timeout }
    }

    /// Waits for `turn`. Unless the request is patient, the wait is deducted from `timeout`.
    ///
    /// # Errors
    /// Returns [`NotDone::Busy`] if the time runs out.
    pub(crate) async fn queue<T>(
        &self,
        timeout: &mut Duration,
        turn: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let since = Instant::now();
        let turn = tokio::time::timeout(self.queue_timeout(*timeout), turn).await;
        if !self.is_patient {
            *timeout = timeout.saturating_sub(since.elapsed());
        }
        turn.map_err(|_| Error::NotDone(NotDone::Busy))
    }

    /// The details to record in the log about the author, in addition to its node and user.
    pub(crate) fn annotation(&self) -> Option<Annotation> {
        let mut annotation = self.annotation.as_deref().cloned();
        if let Some(name) = &self.common_name {
            let name = if name.is_empty() { "-" } else { shortened(name, MAX_AUTH_NAME_BYTES) };
            annotation.get_or_insert_default().common_name = name.into();
        }
        annotation
    }

    /// Returns the node that is accountable for the request. The request has no effect once that
    /// node is removed, and its leases count toward that node's limits. For a client of the client
    /// CA, the accountable node is this member, `me`.
    pub(crate) fn cluster_node(&self, me: NodeId) -> Option<NodeId> {
        if self.common_name.is_some() {
            return Some(me);
        }

        // This process may be acting for a node, while using its own permissions.
        let author = self.annotation.as_ref().filter(|author| author.common_name.is_empty());
        self.node.or(author.and_then(|author| author.node))
    }

    /// Returns the origin to store with a command in the log. It contains the [accountable
    /// node](Self::cluster_node), and the caller unless the caller has all permissions.
    pub(crate) fn for_log(&self, me: NodeId) -> Origin {
        let caller =
            if self.caller.is_unrestricted() { Caller::Internal } else { self.caller.clone() };
        Origin { caller, node: self.cluster_node(me), ..Origin::default() }
    }

    /// Proposes a command on behalf of this origin, and waits until it is applied. Returns the
    /// response's header and the result.
    pub(crate) async fn propose(
        &self,
        member: &MemberContext,
        command: Command,
        timeout: Duration,
    ) -> Result<(Header, CommandResponse), Error> {
        member
            .propose(NodeRequest::Command { command, origin: self.for_log(member.me) }, timeout)
            .await
    }

    /// Performs a linearizable read on behalf of this origin. `read` must check the caller's
    /// permissions. The header contains the revision that was read.
    pub(crate) async fn read_latest<R: Send + 'static>(
        &self,
        member: &MemberContext,
        timeout: Duration,
        read: impl Fn(&dyn StateView, &Caller) -> StateResult<R> + Send + Sync + 'static,
    ) -> Result<(Header, R), Error> {
        member.barrier(timeout).await?;
        let caller = self.caller.clone();
        let read = move |view: &dyn StateView| {
            let revision = raft_kv_store::read::current_revision(view)?;
            Ok(read(view, &caller)?.map(|value| (revision, value)))
        };
        let (revision, value) =
            read_state(&member.runtime, self.node, self.queue_timeout(timeout), read).await?;
        Ok((member.header(revision), value))
    }

    /// Returns the author to record for a request: the user, the node whose certificate was used,
    /// or this member. A client's node ID is appended, because clients choose their own names, and
    /// undo points are limited per author.
    pub(crate) fn author(&self, member: &MemberContext) -> Result<String, Error> {
        let mut id = String::new();
        let name = match (&self.caller, self.node) {
            (Caller::User { name, .. }, _) => name.clone(),
            (_, Some(node)) if node != member.me => {
                let (member, record) = member.node_records(node)?;
                if member.is_none() {
                    id = format!(" ({node})");
                }
                let named = member.map(|member| member.name).or(record.map(|record| record.name));
                let named = named.or_else(|| self.common_name.as_deref().map(str::to_owned));
                named.unwrap_or_default()
            }
            _ => member.name.clone(),
        };
        Ok([shortened(&name, MAX_POINT_NAME_BYTES - id.len()), &id].concat())
    }

    /// The connection's source, if known. Limits count all addresses of one source together.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.from.map(|from| source_of(from.ip()))
    }
}

/// The origin of a request from a node without a certificate.
pub(crate) fn stranger(from: SocketAddr) -> RequestOrigin {
    RequestOrigin { caller: Caller::Anonymous, from: Some(from), ..RequestOrigin::default() }
}

#[cfg(test)]
mod tests {
    use raft_kv_pki::Identity;
    use raft_kv_types::{ClusterId, Role};

    use super::*;

    /// Without a node, their leases would have no limit.
    #[test]
    fn a_member_answers_for_its_clients_of_the_client_ca() {
        let (me, node) = (NodeId(1), NodeId(2));
        let identity = Identity { cluster: ClusterId(1), node, role: Role::Client };
        let sender = |certificate: Option<ClientCertificate>| {
            let origin = RequestOrigin::new(Caller::Anonymous, certificate.as_ref());
            origin.for_log(me).node
        };
        assert_eq!(sender(None), None);
        assert_eq!(sender(Some(ClientCertificate::new(identity, Default::default()))), Some(node));
        assert_eq!(sender(Some(ClientCertificate::of_client_ca(identity, "app".into()))), Some(me));
    }
}
