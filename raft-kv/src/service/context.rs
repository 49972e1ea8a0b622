//! What the handlers of requests share, and the origin of a request.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_formats::info::ScrubStatus;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_net::{ClientCertificate, FairBudget, FairQueue, source_of};
use raft_kv_replica::request::NodeRequest;
use raft_kv_store::{Command, CommandResponse, Origin};
use raft_kv_types::error::Error;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Annotation, CaResponse, Caller, Header, KeyDigest, NodeId};

use super::login_limiter::LoginLimiter;
use super::rate_limits::{Counted, TenantRates};
use super::token_uses::TokenUses;
use crate::backup::state_copy::StateCopies;
use crate::ca::issue::Ca;
use crate::limits::MAX_AUTH_NAME_BYTES;
use crate::member::config::Peers;
use crate::member::context::MemberContext;
use crate::text::shortened;

/// Handles the requests to this member, from this process and over QUIC.
pub(crate) struct Service {
    pub(crate) member: Arc<MemberContext>,
    pub(crate) ca: Arc<Ca>,
    /// Set if members can join without a token.
    pub(crate) peers: Option<Peers>,
    /// The size of the requests in progress.
    pub(crate) requests: Arc<FairBudget<Option<NodeId>>>,
    /// The same for lease renewals, which must find room while other requests wait.
    pub(crate) renewals: Arc<FairBudget<Option<NodeId>>>,
    /// The request rates of tenants.
    pub(crate) rates: TenantRates,
    /// Checks passwords.
    pub(crate) logins: LoginLimiter,
    pub(crate) token_uses: TokenUses,
    /// Limits what callers without permission can write to the audit log.
    pub(crate) audit_limits: AuditLimits,
    /// Limits the costly writes in progress: one turn for each key that they read or delete.
    pub(crate) costly_writes: FairQueue<Option<NodeId>>,
    /// Copies of the whole state that are being sent.
    pub(crate) state_copies: StateCopies,
    /// Progress of the scrub.
    pub(crate) scrub_status: Arc<Mutex<ScrubStatus>>,
    /// For each connected client that renews its certificate by itself, its node.
    pub(crate) renewing: Mutex<Vec<NodeId>>,
}

/// The limits for lines of the audit log that callers without permission can cause, one for each
/// kind.
pub(crate) struct AuditLimits {
    /// Wrong passwords.
    pub(crate) logins: LogLimit,
    /// Invalid tokens of users.
    pub(crate) tokens: LogLimit,
    /// Rejected join tokens, and other failed joins.
    pub(crate) joins: LogLimit,
    /// Requests that the caller may not send.
    pub(crate) requests: LogLimit,
}

impl AuditLimits {
    pub(crate) fn new() -> Self {
        let [logins, tokens, joins, requests] = std::array::from_fn(|_| LogLimit::new());
        Self { logins, tokens, joins, requests }
    }

    /// Forgets all earlier lines.
    #[cfg(test)]
    pub(crate) fn reset(&self) {
        [&self.logins, &self.tokens, &self.joins, &self.requests].into_iter().for_each(LogLimit::reset);
    }
}

impl Service {
    /// Waits until a command of `origin` is applied. Returns the header of the response, and the
    /// result.
    pub(crate) async fn apply(
        &self,
        origin: &RequestOrigin,
        command: Command,
        timeout: Duration,
    ) -> Result<(Header, CommandResponse), Error> {
        self.member
            .apply(NodeRequest::Command { command, origin: origin.for_log(self.member.me) }, timeout)
            .await
    }

    /// The certificate authority for a request. Its changes are rejected if the sender has lost its access
    /// by the time that they are applied.
    pub(crate) fn ca_for(&self, origin: &RequestOrigin) -> Ca {
        Ca { origin: origin.for_log(self.member.me), ..Ca::clone(&self.ca) }
    }

    /// Adds the current header to a response of the certificate authority.
    pub(crate) fn ca_response(&self, response: CaResponse) -> ServiceResult {
        Ok((self.member.now()?, Response::Trust(response)))
    }
}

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
    /// The common name in a certificate of the client CA; `None` for a certificate of the cluster. In
    /// the first case, `node` is only for the limits of this member.
    pub(crate) common_name: Option<Arc<str>>,
    /// More details about the author of its changes.
    pub(crate) annotation: Option<Arc<Annotation>>,
    /// The tenants whose rates do not apply.
    pub(crate) counted: Counted,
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
    /// removed, and leases count for the node. For clients of the client CA, that is this member, `me`.
    pub(crate) fn cluster_node(&self, me: NodeId) -> Option<NodeId> {
        if self.common_name.is_some() { Some(me) } else { self.node }
    }

    /// The origin of a command in the log: the caller, unless it has all permissions, and the node that
    /// [answers](Self::cluster_node) for it.
    pub(crate) fn for_log(&self, me: NodeId) -> Origin {
        let caller = if self.caller.is_unrestricted() { Caller::Internal } else { self.caller.clone() };
        Origin { caller, node: self.cluster_node(me), ..Origin::default() }
    }

    /// The source of the connection, if known. Limits count all of its addresses together.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.from.map(|from| source_of(from.ip()))
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_net::pki::Identity;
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
