//! The origin of a request, and reads and writes in its name.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_engine::request::NodeRequest;
use raft_kv_net::{ClientCertificate, Turn, source_of};
use raft_kv_store::{Command, CommandResponse, Origin, StateResult, StateView};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Annotation, Caller, Header, KeyDigest, NodeId};

use crate::limits::{MAX_AUTH_NAME_BYTES, MAX_POINT_NAME_BYTES, MAX_TIMEOUT};
use crate::member::context::MemberContext;
use crate::member::read_limiter::read_state;
use crate::text::shortened;

/// Where a write leaves the memory that was reserved for its response.
pub(crate) type Reservation = Arc<Mutex<Option<Turn>>>;

/// The origin of a request. The default is this process.
#[derive(Clone, Default, Debug)]
pub(crate) struct RequestOrigin {
    /// The caller whose permissions apply.
    pub(crate) caller: Caller,
    /// The node whose certificate the request was received with; `None` for a request of this
    /// process. The nodes share the limits of this member.
    pub(crate) node: Option<NodeId>,
    /// The public key in that certificate, if it is one of the cluster.
    pub(crate) key: Option<KeyDigest>,
    /// The remote address; `None` for a request of this process. Only for the log and for limits.
    pub(crate) from: Option<SocketAddr>,
    /// The common name in a certificate of the client CA; `None` for a certificate of the cluster.
    /// In the first case, `node` is only for the limits of this member.
    pub(crate) common_name: Option<Arc<str>>,
    /// More details about the author of its changes.
    pub(crate) annotation: Option<Arc<Annotation>>,
    /// Whether it waits in queues until it is cancelled. Its timeout only limits the work.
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

    /// Waits for a `turn`. Unless the request is patient, that takes time from its `timeout`.
    ///
    /// # Errors
    /// [`NotDone::Busy`] if no time is left.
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

    /// What the log has to say about the author besides its node and user, if anything.
    pub(crate) fn annotation(&self) -> Option<Annotation> {
        let mut annotation = self.annotation.as_deref().cloned();
        if let Some(name) = &self.common_name {
            let name = if name.is_empty() { "-" } else { shortened(name, MAX_AUTH_NAME_BYTES) };
            annotation.get_or_insert_default().common_name = name.into();
        }
        annotation
    }

    /// The node of the cluster that answers for the request: it changes nothing once the node is
    /// removed, and leases count for the node. For clients of the client CA, that is this member,
    /// `me`.
    pub(crate) fn cluster_node(&self, me: NodeId) -> Option<NodeId> {
        if self.common_name.is_some() {
            return Some(me);
        }

        // This process may send the request for a node, with its own permissions.
        let author = self.annotation.as_ref().filter(|author| author.common_name.is_empty());
        self.node.or(author.and_then(|author| author.node))
    }

    /// The origin of a command in the log: the caller, unless it has all permissions, and the node
    /// that [answers](Self::cluster_node) for it.
    pub(crate) fn for_log(&self, me: NodeId) -> Origin {
        let caller =
            if self.caller.is_unrestricted() { Caller::Internal } else { self.caller.clone() };
        Origin { caller, node: self.cluster_node(me), ..Origin::default() }
    }

    /// Waits until a command of this origin is applied. Returns the header of the response, and the
    /// result.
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

    /// Reads for a caller, on a view that includes every write acknowledged before. `read` must
    /// check the caller's permissions. The header has the revision of that view.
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

    /// The author to record for a request: the user, or the node whose certificate was used, or
    /// this member. Clients choose their names, so the node ID is added: undo points are limited
    /// for each author.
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

    /// The source of the connection, if known. Limits count all of its addresses together.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.from.map(|from| source_of(from.ip()))
    }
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
