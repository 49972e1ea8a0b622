//! The proof that a node which asks to be readmitted is the same node that left: a signature made
//! with the key of its old certificate.
//!
//! The old certificate alone proves nothing, because a stolen root key can issue one for any node.
//! Only the CA knows which key the node had.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, UnparsedPublicKey,
};
use raft_kv_types::KeyDigest;
use raft_kv_types::error::Rejection;

use super::root::{Sha256Digest, public_key_of};

/// Prefix of the signed data, so that no other signature of the key is accepted as a proof.
const CONTEXT: &[u8] = b"raft-kv readmission 1\0";
/// Length of a P-256 point, which is at the end of the public key.
const POINT_BYTES: usize = 65;
/// Length of the bytes before the point.
const POINT_OFFSET: usize = 26;

fn signed(request: &[u8]) -> Vec<u8> {
    [CONTEXT, request].concat()
}

/// Signs a certificate request with the private key (PKCS #8 in DER) of the old certificate.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the key can't be read.
pub fn sign_possession_proof(key_der: &[u8], request: &[u8]) -> Result<Vec<u8>, Rejection> {
    let unreadable =
        || Rejection::CertificateRejected { why: "the private key can't be read".into() };
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key_der)
        .map_err(|_| unreadable())?;

    let proof = key.sign(&SystemRandom::new(), &signed(request)).map_err(|_| unreadable())?;
    Ok(proof.as_ref().to_vec())
}

/// Verifies that the key of the certificate `old` (DER) has signed `request`, and returns the
/// digest of that key.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the certificate can't be read, has another type of key, or
/// the proof is invalid.
pub fn verify_possession_proof(
    old: &[u8],
    request: &[u8],
    proof: &[u8],
) -> Result<KeyDigest, Rejection> {
    let bad = |why: &str| Rejection::CertificateRejected { why: why.into() };
    let public = public_key_of(old)?;
    if public.len() != POINT_OFFSET + POINT_BYTES {
        return Err(bad("the key of the old certificate is not a P-256 key"));
    }

    let point = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &public[POINT_OFFSET..]);
    match point.verify(&signed(request), proof) {
        Ok(()) => Ok(KeyDigest::of(&public)),
        Err(_) => Err(bad("the node does not have the key of the old certificate")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_types::{ClusterId, NodeId, Role};

    use super::*;
    use crate::crypto::{LEAF_VALIDITY, NodeKey, RootKey, Subject, issue};

    fn leaf(key: &NodeKey) -> Vec<u8> {
        let (cluster, now) = (ClusterId(1), SystemTime::now());
        let root = RootKey::generate(cluster, now);
        let (node, role) = (NodeId(2), Role::Worker);
        let subject = Subject { cluster, node, role, name: String::new(), hosts: vec![] };
        issue(&root, &subject, &key.public(), now, LEAF_VALIDITY, &mut rand::rng()).unwrap()
    }

    fn check(old: &[u8], request: &[u8], proof: &[u8], expect: Option<&NodeKey>) {
        let proven = verify_possession_proof(old, request, proof);
        assert_eq!(proven.ok(), expect.map(|key| KeyDigest::of(&key.public())));
    }

    /// Whether a node can be readmitted with its certificate but without its key.
    fn proof_without_the_key_is_accepted() -> bool {
        let (key, attacker) = (NodeKey::generate(), NodeKey::generate());
        let request = attacker.request();
        verify_possession_proof(
            &leaf(&key),
            &request,
            &sign_possession_proof(attacker.der(), &request).unwrap(),
        )
        .is_ok()
    }

    #[test]
    fn only_a_signature_of_this_request_with_the_old_key_is_a_proof() {
        let (key, next) = (NodeKey::generate(), NodeKey::generate());
        let (old, request, other) = (leaf(&key), next.request(), NodeKey::generate().request());
        let proof = sign_possession_proof(key.der(), &request).unwrap();
        check(&old, &request, &proof, Some(&key));
        check(&old, &other, &proof, None);
        check(&leaf(&next), &request, &proof, None);
        check(&old, &request, &proof[..proof.len() - 1], None);
        check(&old, &request, &[], None);
        check(&[], &request, &proof, None);
        check(&old[..old.len() / 2], &request, &proof, None);
        assert!(!proof_without_the_key_is_accepted());
        assert!(sign_possession_proof(b"no key", &request).is_err());
    }
}
