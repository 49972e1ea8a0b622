//! Renews the certificates of clients and workers.
//!
//! A node is identified by the certificate that it connects with, which must contain the same key
//! as the node's newest recorded certificate. This check matters after a compromise: anyone with a
//! stolen root key can create a certificate in a node's name, but only the node has the node's key.
//! The role and the name are always taken from the node's record.

use raft_kv_pki::{self as pki, Sha256Digest};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{CertifiedNode, KeyDigest, NodeId, TrustChange};

use super::issue::{Ca, CertificateSpec, IssuedCertificate};
use crate::internal_limits::MAX_NODE_ERROR_BYTES;
use crate::member::clock::now_seconds;

fn reject_certificate<T>(why: &str) -> Result<T, Error> {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

impl Ca {
    /// Issues a new certificate to a node that has authenticated with the key `shown`.
    ///
    /// A request with an earlier key leaves no trace in the node's record or in its rate limit,
    /// because whoever has stolen that key could otherwise keep the node from renewing.
    pub(crate) async fn renewed(
        &self,
        record: &CertifiedNode,
        shown: KeyDigest,
        request: &[u8],
    ) -> Result<IssuedCertificate, Error> {
        let requested = KeyDigest::of(&pki::request_public_key(request)?);
        if record.key != shown && !record.is_repeated_request(&shown, &requested) {
            return reject_certificate(
                "this node has a newer certificate; use that one, or get a new one with `raft-kv \
                        cert issue` or a token",
            );
        }

        let issued = self.issue_request(&CertificateSpec::next_of(record, shown), request).await;
        if let Err(error) = &issued {
            self.note_failure(record, error).await;
        }
        issued
    }

    /// Revokes the earlier certificates of the client `id`, which has authenticated with `key`.
    pub(crate) async fn revoke_earlier_certificates(
        &self,
        id: NodeId,
        key: KeyDigest,
    ) -> Result<(), Error> {
        // Every trust change wakes the watches of all nodes. A revocation is therefore proposed only
        // if it has an effect, so a client cannot propose revocations faster than it can renew.
        let record = self.member.read(|view| raft_kv_store::read::node(view, id))?;
        let record = record.ok_or(Rejection::NodeRemoved)?;
        raft_kv_store::read::check_revocation(&record, key)?;
        if record.earlier.is_empty() && !record.is_unconfirmed() {
            return Ok(());
        }

        self.propose_trust(TrustChange::RevokeEarlier { id, key, now: now_seconds() }).await
    }

    /// Records in the Raft log why a node did not receive a new certificate. The same reason is not
    /// recorded twice in a row.
    async fn note_failure(&self, record: &CertifiedNode, error: &Error) {
        let Error::Rejected(rejection) = error else { return };
        let mut text = rejection.to_string();
        while text.len() > MAX_NODE_ERROR_BYTES {
            text.pop();
        }

        if text != record.error {
            // If this proposal fails, the node's next failure triggers another attempt.
            let _ = self.propose_trust(TrustChange::Failed { id: record.id, error: text }).await;
        }
    }
}
