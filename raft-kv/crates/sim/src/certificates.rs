//! Simulated certificates, and what the members of a cluster know and request about them.
//!
//! There is no cryptography. A certificate consists of its properties: its node, its root, its
//! serial number, and the roots that its cross certificates lead to.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_engine::request::Ticket;
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::time::from_seconds;
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, KeyDigest, MemberRecord, NodeId, Role, RootDigest,
    TrustState,
};

use crate::HostId;
use crate::limits::MAX_MISSED_ROTATIONS;

/// Lifetime of members' certificates, in seconds. They expire after the run.
pub(crate) const NINETY_DAYS: i64 = 90 * 24 * 3600;

/// A certificate with its chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SimCertificate {
    /// The node that it identifies.
    pub node: NodeId,
    /// The root under which it was issued.
    pub root: RootDigest,
    /// The key that signed it.
    pub signer: KeyDigest,
    /// Its serial number.
    pub serial: u64,
    /// The earlier roots that its cross certificates lead to, newest first. Unused slots are zero.
    pub cross: [RootDigest; MAX_MISSED_ROTATIONS],
}

impl SimCertificate {
    /// Issues a certificate with the key of `authority`.
    pub fn of(authority: &CertificateAuthority, node: NodeId, serial: u64) -> Self {
        let mut cross = [RootDigest::default(); MAX_MISSED_ROTATIONS];
        let earlier = authority.cross.as_deref().unwrap_or_default().as_chunks::<32>().0;
        for (root, digest) in cross.iter_mut().zip(earlier) {
            *root = RootDigest(*digest);
        }
        Self { node, root: authority.digest, signer: authority.signer, serial, cross }
    }

    /// Returns the certificate's key. Each certificate has a new key.
    pub(crate) fn key(&self) -> KeyDigest {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&self.serial.to_be_bytes());
        KeyDigest(key)
    }

    pub(crate) fn record(&self, role: Role, name: &str, now: i64) -> CertifiedNode {
        let serial = Bytes::copy_from_slice(&self.serial.to_be_bytes());
        let issued = from_seconds(now);
        let expires = Some(from_seconds(now + NINETY_DAYS));
        CertifiedNode {
            key: self.key(),
            serial,
            issued,
            expires,
            ..CertifiedNode::new(self.node, role, name, self.root)
        }
    }
}

/// Creates a simulated root, which is cross-signed by the root `cross` if that is given.
pub fn authority(number: u64, cross: Option<RootDigest>) -> CertificateAuthority {
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&number.to_be_bytes());
    CertificateAuthority {
        digest: RootDigest(digest),
        signer: KeyDigest(digest),
        root: Bytes::copy_from_slice(&digest),
        cross: cross.map(|by| Bytes::copy_from_slice(&by.0)),
        ..CertificateAuthority::default()
    }
}

/// The trust settings that a member uses in handshakes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrustSettings {
    /// The trust revision from which they come.
    pub trust_revision: u64,
    /// The trusted roots.
    pub roots: Vec<RootDigest>,
    /// Keys that are rejected even if their chain leads to a trusted root.
    pub revoked_keys: Vec<KeyDigest>,
    /// The keys that nodes may still use with a certificate from a replaced root, each paired with
    /// that root.
    pub kept: Vec<(KeyDigest, RootDigest)>,
}

impl TrustSettings {
    /// The trust settings in a state with these nodes, at the time `now`.
    pub fn of(trusted: &TrustState, nodes: &[CertifiedNode], now: i64) -> Self {
        let revoked_keys = trusted.revoked_keys.iter().filter(|(_, until)| *until > now);

        // As in `CertifiedNode::accepts_key`, the previous key is accepted too, because the newest
        // certificate may never have arrived.
        let keys = nodes.iter().flat_map(|node| node.previous_key.into_iter().chain([node.key]));
        let kept = keys.flat_map(|key| trusted.replaced.iter().map(move |root| (key, root.digest)));

        Self {
            trust_revision: trusted.trust_revision,
            roots: trusted.roots.iter().map(|root| root.digest).collect(),
            revoked_keys: revoked_keys.map(|(key, _)| *key).collect(),
            kept: kept.collect(),
        }
    }

    /// Returns whether the certificate's chain leads to a trusted root, or the certificate is from
    /// a replaced root and its node may still use it.
    pub fn accepts(&self, certificate: &SimCertificate) -> bool {
        let is_trusted = |root: &RootDigest| self.roots.contains(root);
        let has_trusted_chain =
            is_trusted(&certificate.root) || certificate.cross.iter().any(is_trusted);
        let is_revoked = self.revoked_keys.contains(&certificate.signer);

        (has_trusted_chain && !is_revoked)
            || self.kept.contains(&(certificate.key(), certificate.root))
    }
}

/// The files that a member has in addition to its log and state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SimCredentials {
    /// Its certificate.
    pub certificate: SimCertificate,
    /// Its trust settings.
    pub trust_settings: TrustSettings,
}

/// A connection, with the certificates that both ends presented.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimConnection {
    /// The certificates of the dialing end and the accepting end, in that order.
    pub(crate) shown: (SimCertificate, SimCertificate),
}

/// A member's proposal for its certificate or for a rotation.
pub(crate) enum TrustProposal {
    /// A certificate for the member itself. The member uses it once it is recorded.
    Certificate(Box<SimCertificate>),
    /// A report of the certificates that the member has seen.
    Report,
    /// The confirmation that the member uses the key of its newest certificate.
    Confirm,
    /// The next step of a rotation.
    Drive,
}

/// The certificates and connections of a cluster.
#[derive(Default)]
pub(crate) struct CaState {
    pub(crate) links: BTreeMap<(NodeId, NodeId), SimConnection>,
    pub(crate) proposals: BTreeMap<Ticket, (HostId, u64, TrustProposal)>,
    /// The hosts that are saving a certificate, each with the incarnation of its process.
    pub(crate) saving_certificate: BTreeMap<HostId, u64>,
    /// The next certificate check on each host: the incarnation of its process, and the time.
    pub(crate) certificate_checks: BTreeMap<HostId, (u64, Duration)>,
    /// When a rotation was last requested.
    pub(crate) rotated: Option<Duration>,
}

/// A join in progress.
pub(crate) struct PendingJoin {
    pub(crate) ticket: Ticket,
    pub(crate) contact: HostId,
    pub(crate) step: JoinStep,
}

pub(crate) enum JoinStep {
    /// Removes the old member that the cluster still has under the host's name.
    Remove,
    /// Issues a certificate for the new member.
    Issue(MemberRecord, SimCertificate),
    /// Adds the new member, with its certificate and trusted roots.
    Add(MemberRecord, SimCredentials),
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn trust_settings(roots: &[u64], revoked_keys: &[u64]) -> TrustSettings {
        let roots = roots.iter().map(|root| authority(*root, None).digest).collect();
        let revoked_keys = revoked_keys.iter().map(|root| authority(*root, None).signer).collect();
        TrustSettings { trust_revision: 1, roots, revoked_keys, kept: Vec::new() }
    }

    fn check(trust_settings: &TrustSettings, root: u64, cross: Option<u64>, expect: bool) {
        let cross = cross.map(|by| authority(by, None).digest);
        let certificate = SimCertificate::of(&authority(root, cross), NODE, 1);
        assert_eq!(
            trust_settings.accepts(&certificate),
            expect,
            "{trust_settings:?} {certificate:?}"
        );
    }

    #[test]
    fn chain_must_lead_to_a_trusted_root() {
        check(&trust_settings(&[1], &[]), 1, None, true);
        check(&trust_settings(&[1], &[]), 2, None, false);
        check(&trust_settings(&[1], &[]), 2, Some(1), true);
        check(&trust_settings(&[2], &[]), 2, Some(1), true);
        check(&trust_settings(&[2], &[]), 1, None, false);
        check(&trust_settings(&[1], &[2]), 2, Some(1), false);
        let old = SimCertificate::of(&authority(1, None), NODE, 1);
        let kept = vec![(old.key(), old.root)];
        check(&TrustSettings { kept, ..trust_settings(&[2], &[]) }, 1, None, true);
    }
}
