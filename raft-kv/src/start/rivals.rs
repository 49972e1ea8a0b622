//! Recognizes members of a different cluster (rivals), for the rules in `gate.rs`.
//!
//! A rival has no certificate that this member trusts. If this member has a cluster token or a peer
//! CA, a rival must prove that it has the same token or CA. Otherwise, a rival cannot be
//! distinguished from a stranger.

use raft_kv_net::{Endpoint, PeerProver};
use raft_kv_pki::ext::ClusterTokenExt;
use raft_kv_pki::{ClusterToken, MemberToken, Prover};
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::log_limit::LogLimit;

use crate::member::config::Peers;

/// The credentials with which a member recognizes rivals.
#[derive(Default)]
pub(super) struct Rivals {
    provers: Vec<Box<dyn Prover>>,
}

impl Rivals {
    pub(super) fn new(
        token: Option<&MemberToken>,
        peers: Option<&Peers>,
    ) -> Result<Self, Rejection> {
        let mut provers: Vec<Box<dyn Prover>> = Vec::new();
        if let Some(MemberToken::Cluster(token)) = token {
            provers.push(Box::new(token.secret()));
        }
        if let Some(certificates) = peers.and_then(|peers| peers.certificates.as_ref()) {
            provers.push(Box::new(PeerProver::read(Some(certificates))?.with_any_host()));
        }
        Ok(Self { provers })
    }

    /// Returns whether the server at `addr` is a member of a different cluster, or holds such a
    /// cluster's data in etcd's format.
    pub(super) async fn is_at(&self, endpoint: &Endpoint, addr: &str) -> bool {
        is_foreign(endpoint, addr).await
            && (self.provers.is_empty() || self.proven_rival(endpoint, addr).await.is_some())
    }

    /// Returns whether the server at `addr` has started a different cluster. If there is no way to
    /// authenticate it, that cluster must have a quorum.
    pub(super) async fn has_begun_at(&self, endpoint: &Endpoint, addr: &str) -> bool {
        if self.provers.is_empty() {
            return self.has_quorum_at(endpoint, addr).await;
        }
        is_foreign(endpoint, addr).await
            && matches!(self.proven_rival(endpoint, addr).await, Some(FoundServer::Member(_)))
    }

    /// Whether the server at `addr` is a member of another cluster that has a quorum.
    pub(super) async fn has_quorum_at(&self, endpoint: &Endpoint, addr: &str) -> bool {
        if !self.is_at(endpoint, addr).await {
            return false;
        }

        // A member rejects an unknown token only when a quorum has confirmed that its state is up
        // to date.
        let response = find_cluster(&ClusterToken::generate().secret(), addr, None).await;
        let has_quorum =
            matches!(response, Err(Error::Rejected(Rejection::InvalidJoinToken { .. })));
        // Check again, because the server may have joined this cluster in the meantime.
        has_quorum && is_foreign(endpoint, addr).await
    }

    /// Returns the response of the server at `addr`, if it authenticates and holds data that does
    /// not belong to this cluster.
    async fn proven_rival(&self, endpoint: &Endpoint, addr: &str) -> Option<FoundServer> {
        static UNPROVEN: LogLimit = LogLimit::new();
        let trust = endpoint.live();

        for prover in &self.provers {
            let Ok(found) = find_cluster(&**prover, addr, None).await else { continue };
            let is_rival = match &found {
                // A stranger can relay the question to a member of this cluster.
                FoundServer::Member(connection) => {
                    connection.server_key().is_some_and(|(node, key)| !trust.knows_key(node, &key))
                }
                FoundServer::Converting(_) => true,
                FoundServer::Waiting { .. } => false,
            };
            return is_rival.then_some(found);
        }

        // Check again, because a server does not respond while it is joining this cluster.
        if is_foreign(endpoint, addr).await
            && let Some(omitted) = UNPROVEN.admit()
        {
            tracing::warn!(
                addr,
                omitted,
                "ignoring a server that is not a member of this cluster and has neither its \
                 cluster token nor a peer certificate; if it belongs to an earlier cluster of \
                 these members, stop one of the two clusters"
            );
        }
        None
    }
}

/// Returns whether a server responds at `addr` and is not a member of this cluster.
async fn is_foreign(endpoint: &Endpoint, addr: &str) -> bool {
    matches!(endpoint.check_admitted_at(addr, None).await, Err(Error::Rejected(_)))
}

#[cfg(test)]
mod tests {
    use raft_kv_net::LiveTrust;
    use raft_kv_pki::ext::ClusterTokenExt;
    use raft_kv_remote::fake_server::{Server, serve};

    use super::*;

    #[tokio::test]
    async fn a_rival_must_know_the_token_if_there_is_one() {
        let endpoint =
            Endpoint::bind(([127, 0, 0, 1], 0).into(), LiveTrust::untrusted().unwrap()).unwrap();
        let token = ClusterToken::generate();
        let rival = serve(Server::Member(token.secret()));
        let stranger = serve(Server::Member(ClusterToken::generate().secret()));

        let with_token = Rivals::new(Some(&MemberToken::Cluster(token)), None).unwrap();
        assert!(with_token.is_at(&endpoint, &rival).await);
        assert!(!with_token.is_at(&endpoint, &stranger).await);
        assert!(Rivals::new(None, None).unwrap().is_at(&endpoint, &stranger).await);
    }
}
