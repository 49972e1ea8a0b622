//! Login tokens, which prove that a password has been checked. All members accept them.
//!
//! A token is self-contained, and is signed with a key that only members hold, so members need not
//! store tokens. A token becomes invalid when its user's password changes, the user is deleted,
//! authentication is disabled, or the data key is replaced. It also [expires](super::token_uses) if
//! it is not used. Never rely on a token's claims before checking its signature.

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raft_kv_types::codec::Wire;
use raft_kv_types::{DataKeyId, wire_struct};

/// Maximum length of a token, in bytes.
const MAX_TOKEN_BYTES: usize = 1024;
/// Distinguishes these tokens from other kinds and from later versions.
const PREFIX: &str = "raftkv1.";

/// The content of a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Claims {
    /// The user.
    pub(crate) user: String,
    /// The auth revision at which the password last changed.
    pub(crate) password_revision: u64,
    /// The auth revision at which the token was created.
    pub(crate) revision: u64,
    /// The data key that was introduced together with the token's signing key.
    pub(crate) key: DataKeyId,
    /// When it was created, in milliseconds since 1970.
    pub(crate) created: i64,
}
wire_struct!(Claims { user, password_revision, revision, key, created });

/// A decoded token whose signature has not been checked yet.
pub(crate) struct Token {
    signed: bytes::Bytes,
    signature: Vec<u8>,
    /// Its unverified content.
    pub(crate) claims: Claims,
}

/// Encodes and signs a token.
pub(crate) fn sign(key: &[u8], claims: &Claims) -> String {
    let claims = claims.to_bytes();
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &claims);
    format!("{PREFIX}{}.{}", URL_SAFE_NO_PAD.encode(&claims), URL_SAFE_NO_PAD.encode(signature))
}

impl Token {
    /// Decodes a token; `None` if it is malformed.
    pub(crate) fn read(text: &str) -> Option<Self> {
        if text.len() > MAX_TOKEN_BYTES {
            return None;
        }

        let (claims, signature) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let signed: bytes::Bytes = URL_SAFE_NO_PAD.decode(claims).ok()?.into();
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let claims = Claims::from_bytes(signed.clone()).ok()?;
        Some(Self { signed, signature, claims })
    }

    /// Checks the signature.
    pub(crate) fn is_signed_with(&self, key: &[u8]) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        hmac::verify(&key, &self.signed, &self.signature).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = &[1; 32];

    fn token() -> String {
        let user = "alice".to_owned();
        sign(KEY, &Claims { user, password_revision: 3, revision: 5, key: 1, created: 7 })
    }

    #[test]
    fn token_identifies_its_user() {
        let token = Token::read(&token()).unwrap();
        assert_eq!(token.claims.user, "alice");
        assert!(token.is_signed_with(KEY));
        assert!(!token.is_signed_with(&[2; 32]));
        assert!(!token.is_signed_with(b""));
    }

    #[test]
    fn changed_tokens_are_invalid() {
        let good = token();
        for at in 0..good.len() {
            for letter in ["A", "B", ".", ""] {
                let bent = format!("{}{letter}{}", &good[..at], &good[at + 1..]);
                let valid = Token::read(&bent).is_some_and(|token| token.is_signed_with(KEY));
                assert!(bent == good || !valid, "{bent}");
            }
        }
        for none in ["", "raftkv1.", "raftkv1..", &"x".repeat(MAX_TOKEN_BYTES + 1), &good[8..]] {
            assert!(Token::read(none).is_none(), "{none}");
        }
    }
}
