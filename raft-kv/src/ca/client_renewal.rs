//! Renews certificates of clients and workers.
//!
//! The certificate of the connection identifies the node, and it must have the key of the node's
//! newest certificate. With a stolen root key anyone can make a certificate in the name of a node,
//! but nobody else has the node's key. Role and name come only from the node's record.

use raft_kv_pki::{self as pki, Sha256Digest};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CertifiedNode, KeyDigest, TrustChange};

use super::issue::{Ca, CertificateSpec, IssuedCertificate};
use crate::limits::MAX_NODE_ERROR_BYTES;

fn bad<T>(why: &str) -> Result<T, Error> {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

impl Ca {
    /// Issues a new certificate for a node that has shown the key `shown`.
    pub(crate) async fn renewed(
        &self,
        record: &CertifiedNode,
        shown: KeyDigest,
        request: &[u8],
    ) -> Result<IssuedCertificate, Error> {
        let requested = KeyDigest::of(&pki::request_public_key(request)?);
        if record.key != shown && !record.is_repeated_request(&shown, &requested) {
            return bad(
                "this node has a newer certificate; use that one, or get a new one with `raft-kv \
                        cert issue` or a token",
            );
        }
        self.issue_request(&CertificateSpec::next_of(record, shown), request).await
    }

    /// Records in the log why a node has no new certificate, once for each reason.
    pub(crate) async fn note_failure(&self, record: &CertifiedNode, error: &Error) {
        let Error::Rejected(rejection) = error else { return };
        let mut text = rejection.to_string();
        while text.len() > MAX_NODE_ERROR_BYTES {
            text.pop();
        }
        if text != record.error {
            // Errors are ignored, because the next failure is recorded as well.
            let _ = self.propose_trust(TrustChange::Failed { id: record.id, error: text }).await;
        }
    }
}
