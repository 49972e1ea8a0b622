//! Authentication tokens, which prove for a limited time that a password was checked. All members
//! accept them.
//!
//! A token is self-contained and signed with a key that only members have, so members store no
//! tokens. It becomes invalid when it expires, when its user's password changes, when the user is
//! deleted, or when authentication is disabled. Its content must not be used before the signature
//! is checked.

use std::time::SystemTime;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raft_kv_types::codec::Wire;
use raft_kv_types::time::to_seconds;
use raft_kv_types::wire_struct;

use crate::limits::{MAX_TOKEN_BYTES, TOKEN_VALIDITY};

/// Distinguishes these tokens from other kinds and from later versions.
const PREFIX: &str = "raftkv1.";

/// The content of a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Claims {
    /// The user.
    pub(crate) user: String,
    /// The revision of users and roles at which the password last changed.
    pub(crate) password_revision: u64,
    /// The revision of users and roles at which the token was created.
    pub(crate) revision: u64,
    /// When it expires, in seconds since 1970.
    pub(crate) ends: i64,
}
wire_struct!(Claims { user, password_revision, revision, ends });

/// A decoded token whose signature has not been checked yet.
pub(crate) struct Token {
    signed: bytes::Bytes,
    signature: Vec<u8>,
    /// Its unverified content.
    pub(crate) claims: Claims,
}

/// When a token created at `now` expires, in seconds since 1970.
pub(crate) fn expiry_of_new_token(now: SystemTime) -> i64 {
    to_seconds(now + TOKEN_VALIDITY)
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

    /// Checks the signature and the expiry.
    pub(crate) fn is_valid(&self, key: &[u8], now: SystemTime) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        hmac::verify(&key, &self.signed, &self.signature).is_ok() && to_seconds(now) < self.claims.ends
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: SystemTime = SystemTime::UNIX_EPOCH;
    const KEY: &[u8] = &[1; 32];

    fn token() -> String {
        let user = "alice".to_owned();
        sign(KEY, &Claims { user, password_revision: 3, revision: 5, ends: expiry_of_new_token(NOW) })
    }

    #[test]
    fn token_identifies_its_user_until_it_expires() {
        let token = Token::read(&token()).unwrap();
        assert_eq!(token.claims.user, "alice");
        assert!(token.is_valid(KEY, NOW));
        assert!(token.is_valid(KEY, NOW + TOKEN_VALIDITY - Duration::from_secs(1)));
        assert!(!token.is_valid(KEY, NOW + TOKEN_VALIDITY));
        assert!(!token.is_valid(&[2; 32], NOW));
        assert!(!token.is_valid(b"", NOW));
    }

    #[test]
    fn changed_tokens_are_invalid() {
        let good = token();
        for at in 0..good.len() {
            for letter in ["A", "B", ".", ""] {
                let bent = format!("{}{letter}{}", &good[..at], &good[at + 1..]);
                let valid = Token::read(&bent).is_some_and(|token| token.is_valid(KEY, NOW));
                assert!(bent == good || !valid, "{bent}");
            }
        }
        for none in ["", "raftkv1.", "raftkv1..", &"x".repeat(MAX_TOKEN_BYTES + 1), &good[8..]] {
            assert!(Token::read(none).is_none(), "{none}");
        }
    }
}
