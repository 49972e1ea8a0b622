//! Proofs that both ends of a connection know a token's secret, without either end sending it.
//!
//! A node with a cluster token does not know the cluster's root, so it cannot verify a server's
//! certificate. Instead, the server proves that it knows the secret, and only then does the node
//! send it.
//!
//! Each proof is a MAC over the [`TlsSessionId`] of its connection, so it is valid only on that
//! connection. This rules out replays, and also a man in the middle, whose connections to the two
//! ends have different IDs. Each [`TokenClaim`] has its own number, so a proof cannot be reflected
//! back as the response to itself.
//!
//! This is channel binding (RFC 5056), with keying material exported from TLS (RFC 8446, §7.5).

use aws_lc_rs::hmac;
use bytes::{Bytes, BytesMut};
use easy_ext::ext;
use raft_kv_types::codec::Wire;

use super::keyring::UnlockKey;
use super::token::JoinSecret;
use crate::ext::UnlockKeyExt;

/// Separates these MACs from others with the same key.
const CONTEXT: &[u8] = b"raft-kv token proof 1\0";

/// A value that both ends of a TLS session derive from its keys (RFC 9266). No two sessions have
/// the same value, even if one session relays the messages of the other.
#[derive(Clone, Copy)]
pub struct TlsSessionId(pub [u8; 32]);

/// The claim that one end of a connection makes, in addition to knowing the secret.
#[derive(Clone, Copy)]
pub enum TokenClaim<'a> {
    /// The sender is the connecting node.
    Node,
    /// The sender is the connecting node, and was started with these endpoints.
    Endpoints(&'a [String]),
    /// The sender is the listening member.
    Member,
}

impl TokenClaim<'_> {
    fn encode(self, out: &mut BytesMut) {
        match self {
            Self::Node => 1u8.encode(out),
            Self::Endpoints(endpoints) => {
                2u8.encode(out);
                for endpoint in endpoints.iter() {
                    endpoint.encode(out);
                }
            }
            Self::Member => 3u8.encode(out),
        }
    }
}

impl JoinSecret {
    /// Proves `claim` on the connection with this ID.
    pub fn prove(&self, claim: TokenClaim<'_>, session: &TlsSessionId) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&self.proof_key(), &proven(claim, session)).as_ref())
    }

    /// Whether `proof` was created for `claim`, with this secret and on the connection with this
    /// ID.
    pub fn verify(&self, claim: TokenClaim<'_>, session: &TlsSessionId, proof: &[u8]) -> bool {
        hmac::verify(&self.proof_key(), &proven(claim, session), proof).is_ok()
    }

    fn proof_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.bytes())
    }
}

/// The means by which a member that has no certificate from the cluster yet proves its identity and
/// recognizes the other members.
pub trait Prover: Send + Sync {
    /// Proves `claim` on the connection with this ID.
    fn prove(&self, claim: TokenClaim<'_>, session: &TlsSessionId) -> Bytes;

    /// Checks a proof of the connecting node.
    ///
    /// # Errors
    /// The reason for the rejection, which is sent to that node.
    fn verify_node(
        &self,
        claim: TokenClaim<'_>,
        session: &TlsSessionId,
        proof: &Bytes,
    ) -> Result<(), String>;

    /// Checks that a node with this verified proof may connect from the address `from`. This may
    /// block while it resolves names.
    ///
    /// # Errors
    /// The reason for the rejection, which is sent to that node.
    fn verify_source(&self, _from: std::net::IpAddr, _proof: &Bytes) -> Result<(), String> {
        Ok(())
    }

    /// Checks the proof of the member that listens at `endpoint` (`host:port`).
    ///
    /// # Errors
    /// The reason why the member is not trusted.
    fn verify_member(
        &self,
        endpoint: &str,
        session: &TlsSessionId,
        proof: &Bytes,
    ) -> Result<(), String>;

    /// The secret to include in the request to join.
    fn secret(&self) -> String;
}

impl Prover for JoinSecret {
    fn prove(&self, claim: TokenClaim<'_>, session: &TlsSessionId) -> Bytes {
        JoinSecret::prove(self, claim, session)
    }

    fn verify_node(
        &self,
        claim: TokenClaim<'_>,
        session: &TlsSessionId,
        proof: &Bytes,
    ) -> Result<(), String> {
        let why = "it was started with another cluster token; give all members the same";
        if self.verify(claim, session, proof) { Ok(()) } else { Err(why.into()) }
    }

    fn verify_member(&self, _: &str, session: &TlsSessionId, proof: &Bytes) -> Result<(), String> {
        let why = "the server there does not know the cluster token, so it is not trusted";
        if self.verify(TokenClaim::Member, session, proof) { Ok(()) } else { Err(why.into()) }
    }

    fn secret(&self) -> String {
        self.to_text()
    }
}

impl UnlockKey {
    fn proof_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.as_bytes())
    }
}

#[ext(UnlockProofExt)]
#[doc(hidden)]
pub impl UnlockKey {
    /// Proves on the connection with this ID that the connecting node knows this key. The key
    /// itself is never sent, because an attacker with the token can pose as the server.
    fn prove(&self, session: &TlsSessionId) -> Bytes {
        Bytes::copy_from_slice(
            hmac::sign(&self.proof_key(), &proven(TokenClaim::Node, session)).as_ref(),
        )
    }

    /// Whether `proof` was created with this key and on the connection with this ID.
    fn verify(&self, session: &TlsSessionId, proof: &[u8]) -> bool {
        hmac::verify(&self.proof_key(), &proven(TokenClaim::Node, session), proof).is_ok()
    }
}

/// The bytes that a proof of `claim` covers. They bind the proof to one TLS session.
pub fn proven(claim: TokenClaim<'_>, TlsSessionId(session): &TlsSessionId) -> BytesMut {
    let mut message = BytesMut::from(CONTEXT);
    message.extend_from_slice(session);
    claim.encode(&mut message);
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::ClusterToken;
    use crate::ext::ClusterTokenExt;

    #[test]
    fn a_proof_is_valid_for_one_claim_on_one_connection() {
        let (secret, other) =
            (ClusterToken::generate().secret(), ClusterToken::generate().secret());
        let list = |endpoints: &[&str]| {
            endpoints.iter().map(|&endpoint| endpoint.into()).collect::<Vec<String>>()
        };
        let lists = [
            list(&[]),
            list(&["a:1", "b:2"]),
            list(&["b:2", "a:1"]),
            list(&["a:1b:2"]),
            list(&["a:1"]),
        ];

        let claims = [TokenClaim::Node, TokenClaim::Member]
            .into_iter()
            .chain(lists.iter().map(|endpoints| TokenClaim::Endpoints(endpoints)));
        let claims: Vec<TokenClaim> = claims.collect();
        let sessions = [TlsSessionId([7; 32]), TlsSessionId([8; 32])];

        for (number, claim) in claims.iter().enumerate() {
            let proof = secret.prove(*claim, &sessions[0]);
            for (checked, of) in claims.iter().enumerate() {
                assert_eq!(
                    secret.verify(*of, &sessions[0], &proof),
                    number == checked,
                    "{number} {checked}"
                );
            }

            assert!(!secret.verify(*claim, &sessions[1], &proof));
            assert!(!other.verify(*claim, &sessions[0], &proof));
            assert!(!secret.verify(*claim, &sessions[0], &proof[..31]));
            assert!(!secret.verify(*claim, &sessions[0], b""));
        }
    }
}
