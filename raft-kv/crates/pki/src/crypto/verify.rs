//! Rules for certificates beyond their signatures. These are pure functions. The TLS verifiers in
//! `tls` and in the crate `net` call them and add no rules of their own.
//!
//! Any violation is a rejection, whose text never names another node.

use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, NodeId, Role};

use super::root::Sha256Digest;
use super::{Identity, RootDigest};

/// The DNS name that clients expect of a manager. Nodes are identified by their IDs, never by host
/// names.
pub const TLS_NAME: &str = "raft-kv";
/// The server name with which a node that has no trusted certificate connects to the client port.
/// It appears in no certificate; the node verifies the server against [`TLS_NAME`].
pub const ENROLLMENT_NAME: &str = "enroll.raft-kv";

/// The purpose of a connection. Each purpose has its own protocol name, so that both ends agree on
/// it in the handshake.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConnectionPurpose {
    /// Raft messages between members.
    Peer,
    /// Snapshots between members.
    Bulk,
    /// Requests from clients, and from members that forward them.
    Client,
    /// Certificate requests from nodes without a certificate.
    Join,
}

impl ConnectionPurpose {
    /// All purposes.
    pub const ALL: [Self; 4] = [Self::Peer, Self::Bulk, Self::Client, Self::Join];

    /// The protocol name (ALPN).
    pub fn alpn(self) -> &'static [u8] {
        match self {
            Self::Peer => b"raftkv-peer/1",
            Self::Bulk => b"raftkv-bulk/1",
            Self::Client => b"raftkv-client/1",
            Self::Join => b"raftkv-join/1",
        }
    }

    /// Returns the purpose for a protocol name.
    pub fn from_alpn(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|purpose| purpose.alpn() == name)
    }

    fn allows(self, role: Role) -> bool {
        match self {
            Self::Peer | Self::Bulk => role.is_member(),
            // Workers use only gRPC.
            Self::Client => role != Role::Worker,
            Self::Join => true,
        }
    }
}

/// Checks that `identity` belongs to `cluster`. The certificate chain must already be verified.
///
/// `is_predecessor` identifies the clusters from which this one was restored. Their clients and
/// workers can keep using their certificates, but their members cannot.
///
/// # Errors
/// [`Rejection::CertificateRejected`] for a node of another cluster.
pub fn check_cluster(
    identity: &Identity,
    cluster: ClusterId,
    is_predecessor: impl FnOnce(ClusterId) -> bool,
) -> Result<(), Rejection> {
    let survives_restore = !identity.role.is_member();
    if identity.cluster != cluster && !(survives_restore && is_predecessor(identity.cluster)) {
        return Err(Rejection::CertificateRejected { why: "it belongs to another cluster".into() });
    }
    Ok(())
}

/// Like [`check_cluster`], but also checks that the node's role may open a QUIC connection for
/// `purpose`.
///
/// # Errors
/// [`Rejection::CertificateRejected`] for another cluster, [`Rejection::NotAllowed`] if the role
/// may not connect for this purpose.
pub fn admit(
    identity: &Identity,
    purpose: ConnectionPurpose,
    cluster: ClusterId,
    is_predecessor: impl FnOnce(ClusterId) -> bool,
) -> Result<(), Rejection> {
    check_cluster(identity, cluster, is_predecessor)?;
    if !purpose.allows(identity.role) {
        return Err(Rejection::NotAllowed { role: identity.role.to_string() });
    }
    Ok(())
}

/// Checks whether a connecting node accepts a listener with this `identity`. The listener must be a
/// member, and must match `cluster` and `node` if they are given.
///
/// # Errors
/// [`Rejection::CertificateRejected`] naming the violated rule.
pub fn check_server_identity(
    identity: &Identity,
    cluster: Option<ClusterId>,
    node: Option<NodeId>,
) -> Result<(), Rejection> {
    let bad = |why: String| Err(Rejection::CertificateRejected { why });
    if cluster.is_some_and(|cluster| cluster != identity.cluster) {
        return bad("the server belongs to another cluster".into());
    }
    if !identity.role.is_member() {
        return bad(format!("the server has a {} certificate", identity.role));
    }
    match node {
        Some(node) if node != identity.node => {
            bad(format!("the server is node {}, not {node}; check the address", identity.node))
        }
        _ => Ok(()),
    }
}

/// An additional DNS name in the certificates of members whose cluster was restored from
/// `predecessor`. Clients of `predecessor` recognize the restored cluster by this name, because
/// both trust the same root.
pub fn predecessor_dns_name(predecessor: ClusterId) -> String {
    format!("{predecessor}.predecessor.{TLS_NAME}")
}

/// Whether `name` was created by [`predecessor_dns_name`].
pub(super) fn is_predecessor_dns_name(name: &str) -> bool {
    name.split_once('.')
        .is_some_and(|(_, rest)| rest.strip_prefix("predecessor.") == Some(TLS_NAME))
}

/// Returns the certificate in the presented chain that a join token pins. No other certificate may
/// be trusted.
pub fn pinned_root<'a>(
    mut chain: impl Iterator<Item = &'a [u8]>,
    digest: &RootDigest,
) -> Option<&'a [u8]> {
    chain.find(|cert| RootDigest::of(cert) == *digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_CLUSTER: ClusterId = ClusterId(1);
    const PREDECESSOR: ClusterId = ClusterId(2);

    /// Whether a cluster that was restored from [`PREDECESSOR`] admits this node.
    fn let_in(cluster: ClusterId, role: Role, purpose: ConnectionPurpose) -> bool {
        let identity = Identity { cluster, node: NodeId(3), role };
        admit(&identity, purpose, OWN_CLUSTER, |cluster| cluster == PREDECESSOR).is_ok()
    }

    fn check_previous_members_are_rejected() {
        for purpose in ConnectionPurpose::ALL {
            assert!(!let_in(PREDECESSOR, Role::Manager, purpose), "{purpose:?}");
            assert!(let_in(OWN_CLUSTER, Role::Manager, purpose), "{purpose:?}");
        }
    }

    #[test]
    fn a_restored_cluster_admits_previous_clients_but_not_members() {
        check_previous_members_are_rejected();
        for role in [Role::Client, Role::Worker] {
            for purpose in ConnectionPurpose::ALL {
                assert_eq!(
                    let_in(PREDECESSOR, role, purpose),
                    let_in(OWN_CLUSTER, role, purpose),
                    "{role} {purpose:?}"
                );
                assert!(!let_in(ClusterId(4), role, purpose), "{role} {purpose:?}");
            }
            let identity = Identity { cluster: PREDECESSOR, node: NodeId(3), role };
            assert!(
                check_cluster(&identity, OWN_CLUSTER, |cluster| cluster == PREDECESSOR).is_ok()
            );
            assert!(!let_in(PREDECESSOR, role, ConnectionPurpose::Peer));
        }
    }
}
