//! Recognizes a member of this cluster by its certificate chain alone, when there is no record of
//! its key.
//!
//! While a stolen root is being replaced, members still trust that root, because other nodes have
//! not renewed their certificates yet. That is safe as long as every key is compared with its
//! node's record. Where the chain is the only evidence, it must not lead to a stolen root.

use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{Credentials, Identity};
use raft_kv_types::TrustState;

/// The roots that a member trusts, except for the roots that it knows to be stolen.
pub(crate) struct UnstolenRoots(Vec<Credentials>);

impl UnstolenRoots {
    /// `own` are the member's credentials. After a crash, they can be newer than its state `known`.
    pub(crate) fn new(known: &TrustState, own: &Credentials) -> Self {
        let mut roots = own.signing_certificates();
        for stolen in known.stolen_roots() {
            roots.retain(|root| root != stolen.signing_certificate().as_ref());
        }

        let trusting = |root| Credentials {
            roots: vec![root],
            revoked_keys: own.revoked_keys.clone(),
            ..Credentials::default()
        };
        Self(roots.into_iter().map(trusting).collect())
    }

    /// Whether the member has applied a purge, but has not learned the new root yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `chain` (DER, leaf first) belongs to a member, and leads to one of these roots.
    pub(crate) fn certify_member(&self, chain: &[Vec<u8>]) -> bool {
        let identity = chain.first().and_then(|leaf| Identity::from_cert(leaf).ok());
        let leads_to = |root| check_chain(root, chain, ChainUsage::ClientAndServer).is_ok();
        identity.is_some_and(|identity| identity.role.is_member()) && self.0.iter().any(leads_to)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_pki::{CROSS_VALIDITY, Keyring, LEAF_VALIDITY, NodeKey, RootKey, Subject, issue};
    use raft_kv_types::{CaRotation, ClusterId, NodeId, Role, RotationPhase};

    use super::*;
    use crate::ca::issue::authority_of;

    const CLUSTER: ClusterId = ClusterId(1);

    /// Returns a chain from `issuer`, with a cross certificate from the root `cross`.
    fn chain(role: Role, issuer: &RootKey, cross: &RootKey) -> Vec<Vec<u8>> {
        let (now, name, hosts) = (SystemTime::now(), "n".to_owned(), Vec::new());
        let subject = Subject { cluster: CLUSTER, node: NodeId(2), role, name, hosts };
        let key = NodeKey::generate().public();
        let leaf = issue(issuer, &subject, &key, now, LEAF_VALIDITY, &mut rand::rng()).unwrap();
        vec![leaf, cross.cross_sign(issuer.cert_der(), now, CROSS_VALIDITY).unwrap()]
    }

    #[test]
    fn a_stolen_root_certifies_no_member_once_the_purge_is_known() {
        let now = SystemTime::now();
        let [stolen, new, attackers] = [(); 3].map(|()| RootKey::generate(CLUSTER, now));
        let state = |roots: &[&RootKey]| TrustState {
            roots: roots
                .iter()
                .map(|root| authority_of(root, &Keyring::generate()).unwrap())
                .collect(),
            ..TrustState::default()
        };
        let rotation = CaRotation {
            id: 1,
            phase: RotationPhase::Reissue,
            target: new.digest(),
            started: now,
            deadline: now,
            stolen: true,
            aborting: false,
        };
        let unaware = state(&[&stolen]);
        let purged = TrustState { rotation_requested: true, ..state(&[&stolen]) };
        let rotating = TrustState { rotation: Some(rotation), ..state(&[&stolen, &new]) };

        for (known, in_files, accepts_cluster, accepts_attacker) in [
            (&unaware, &[&stolen][..], true, true),
            (&purged, &[&stolen], false, false),
            (&rotating, &[&stolen, &new], true, false),
            (&state(&[&new]), &[&new], true, false),
            // After a crash, the state can be older than the files.
            (&purged, &[&new], true, false),
        ] {
            let roots = in_files.iter().map(|root| root.cert_der().to_vec()).collect();
            let roots = UnstolenRoots::new(known, &Credentials { roots, ..Default::default() });

            let accepts = |role, issuer| roots.certify_member(&chain(role, issuer, &stolen));
            assert_eq!(accepts(Role::Manager, &new), accepts_cluster, "{known:?}");
            assert_eq!(accepts(Role::Manager, &attackers), accepts_attacker, "{known:?}");
            assert!(!accepts(Role::Client, &new));
        }
    }
}
