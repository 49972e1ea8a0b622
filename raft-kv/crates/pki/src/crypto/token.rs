//! Join tokens: `RAFTKV-1-<root digest>-<secret>`, in lowercase base32 without padding.
//!
//! The digest pins the cluster's root, so that a joining node never trusts an unknown server. The
//! secret determines the role. A four-byte checksum after the secret detects a mistyped token
//! before anything is sent.
//!
//! Cluster tokens have the form `RAFTKV-CLUSTER-<secret>`. They are created before their cluster,
//! so they pin no root; `token_proof.rs` explains how a node finds the root. They have no checksum,
//! so that tools which know nothing about raft-kv can create them too.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::{BASE32_NOPAD, BASE32_NOPAD_NOCASE};
use easy_ext::ext;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::Rejection;
use rand::Rng;

use super::RootDigest;

const PREFIX: &str = "RAFTKV";
const VERSION: &str = "1";
const SECRET_BYTES: usize = 21;
const DIGEST_CHARS: usize = 52;
const SECRET_CHARS: usize = 40;
const TOKEN_CHARS: usize = PREFIX.len() + 1 + VERSION.len() + 1 + DIGEST_CHARS + 1 + SECRET_CHARS;
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
/// The prefix of every cluster token.
const CLUSTER_PREFIX: &str = "RAFTKV-CLUSTER-";
/// The number of characters after [`CLUSTER_PREFIX`].
const CLUSTER_CHARS: usize = 40;
/// Separates the secret of a cluster token from other digests of the same text.
const CLUSTER_CONTEXT: &str = "raft-kv cluster token 1 ";

/// The secret part of a token, which authorizes a node to join: 168 random bits.
#[derive(Clone)]
pub struct JoinSecret([u8; SECRET_BYTES]);

impl JoinSecret {
    /// Generates a secret from `random`, which must be the system's generator except in tests.
    pub fn generate(random: &mut dyn Rng) -> Self {
        let mut bytes = [0; SECRET_BYTES];
        random.fill_bytes(&mut bytes);
        Self(bytes)
    }

    /// The text form in which the cluster stores the secret.
    pub fn to_text(&self) -> String {
        encode(&self.0)
    }

    /// Whether `text` is the stored form of this secret. The comparison takes constant time.
    pub fn matches(&self, text: &str) -> bool {
        let own = self.to_text();
        aws_lc_rs::constant_time::verify_slices_are_equal(own.as_bytes(), text.as_bytes()).is_ok()
    }

    /// Decodes the text form; `None` if `text` is invalid.
    pub fn from_text(text: &str) -> Option<Self> {
        decode(text)?.try_into().ok().map(Self)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl PartialEq for JoinSecret {
    fn eq(&self, other: &Self) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}
impl Eq for JoinSecret {}

impl fmt::Debug for JoinSecret {
    /// Never shows the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A join token. [`Display`](fmt::Display) prints its text, including the secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Digest of the root certificate that the cluster must present.
    pub root: RootDigest,
    /// The secret that authorizes the joining node.
    pub secret: JoinSecret,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tail = self.secret.0.to_vec();
        tail.extend(self.checksum());
        write!(f, "{PREFIX}-{VERSION}-{}-{}", encode(&self.root.0), encode(&tail))
    }
}

impl JoinToken {
    fn checksum(&self) -> [u8; 4] {
        crc32c::crc32c_append(crc32c::crc32c(&self.root.0), &self.secret.0).to_be_bytes()
    }
}

impl FromStr for JoinToken {
    type Err = Rejection;

    /// # Errors
    /// [`Rejection::InvalidJoinToken`] if the text is not a token, has another version, is
    /// truncated or damaged. The error never contains the text, because it may be part of a secret.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let bad = |why: &str| Rejection::InvalidJoinToken { why: why.into() };
        let text = text.trim();

        let Some(rest) = text.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('-')) else {
            return Err(bad(&format!(
                "it does not start with RAFTKV-; {} creates one",
                Advice::NewJoinToken
            )));
        };
        if text.starts_with(CLUSTER_PREFIX) {
            return Err(bad(&format!(
                "it is a cluster token, which is only for members: {}",
                Advice::Start
            )));
        }

        let (version, rest) = rest.split_once('-').unwrap_or((rest, ""));
        if version != VERSION {
            return Err(bad(
                "it has another version; use a token from the same version of raft-kv",
            ));
        }

        if text.len() < TOKEN_CHARS {
            let why = format!("it is truncated: it has {} of {TOKEN_CHARS} characters", text.len());
            return Err(bad(&format!("{why}; copy the whole token")));
        }
        if text.len() > TOKEN_CHARS {
            return Err(bad("it is too long; copy the token and nothing else"));
        }

        let damaged = || bad("it is damaged; copy it again");
        let (digest, tail) = rest.split_once('-').ok_or_else(damaged)?;
        let digest: [u8; 32] =
            decode(digest).and_then(|bytes| bytes.try_into().ok()).ok_or_else(damaged)?;
        let tail =
            decode(tail).filter(|tail| tail.len() == SECRET_BYTES + 4).ok_or_else(damaged)?;
        let secret = JoinSecret(tail[..SECRET_BYTES].try_into().expect("that many bytes"));

        let token = Self { root: RootDigest(digest), secret };
        if token.checksum() != tail[SECRET_BYTES..] {
            return Err(damaged());
        }
        Ok(token)
    }
}

/// A cluster token: a secret that is created before its cluster exists, and with which all members
/// are started. [`Display`](fmt::Display) prints its text.
///
/// ```
/// # mod raft_kv { pub use raft_kv_pki as certificates; }
/// use raft_kv::certificates::ClusterToken;
///
/// let token = ClusterToken::generate();
/// assert_eq!(token.to_string().parse::<ClusterToken>()?, token);
/// # Ok::<(), raft_kv_types::error::Rejection>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterToken(String);

impl ClusterToken {
    /// Generates a token with 200 random bits.
    pub fn generate() -> Self {
        Self(encode(&rand::random::<[u8; CLUSTER_CHARS * 5 / 8]>()))
    }
}

#[ext(ClusterTokenExt)]
#[doc(hidden)]
pub impl ClusterToken {
    /// The secret that authorizes members to join.
    fn secret(&self) -> JoinSecret {
        let digest = digest(&SHA256, format!("{CLUSTER_CONTEXT}{}", self.0).as_bytes());
        JoinSecret(digest.as_ref()[..SECRET_BYTES].try_into().expect("a digest is longer"))
    }
}

impl fmt::Debug for ClusterToken {
    /// Never shows the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterToken(..)")
    }
}

impl fmt::Display for ClusterToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{CLUSTER_PREFIX}{}", self.0)
    }
}

impl FromStr for ClusterToken {
    type Err = Rejection;

    /// # Errors
    /// [`Rejection::InvalidJoinToken`] if the text is not a cluster token. The error never contains
    /// the text.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let bad = |why: String| Rejection::InvalidJoinToken { why };
        let Some(secret) = text.trim().strip_prefix(CLUSTER_PREFIX) else {
            let why = format!(
                "it does not start with {CLUSTER_PREFIX}; `raft-kv token generate` creates one"
            );
            return Err(bad(why));
        };

        if !secret.bytes().all(|letter| ALPHABET.contains(&letter)) {
            let why = format!(
                "after {CLUSTER_PREFIX}, only the letters a to z and the digits 2 to 7 are allowed"
            );
            return Err(bad(why));
        }
        if secret.len() != CLUSTER_CHARS {
            return Err(bad(format!(
                "it has {} characters after {CLUSTER_PREFIX}, not {CLUSTER_CHARS}; copy the whole \
                 token",
                secret.len()
            )));
        }
        Ok(Self(secret.to_owned()))
    }
}

/// A token that members can be started with.
#[derive(Clone, Debug)]
pub enum MemberToken {
    /// A join token, which pins the root of an existing cluster.
    Join(JoinToken),
    /// A cluster token, which may be older than its cluster.
    Cluster(ClusterToken),
}

#[ext(MemberTokenExt)]
#[doc(hidden)]
pub impl MemberToken {
    /// The secret that authorizes the member.
    fn secret(&self) -> JoinSecret {
        match self {
            Self::Join(token) => token.secret.clone(),
            Self::Cluster(token) => token.secret(),
        }
    }
}

impl FromStr for MemberToken {
    type Err = Rejection;

    /// # Errors
    /// [`Rejection::InvalidJoinToken`] with the reason.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        match text.trim().starts_with(CLUSTER_PREFIX) {
            true => text.parse().map(Self::Cluster),
            false => text.parse().map(Self::Join),
        }
    }
}

pub(super) fn encode(bytes: &[u8]) -> String {
    let mut text = BASE32_NOPAD.encode(bytes);
    text.make_ascii_lowercase();
    text
}

/// Decodes lowercase base32. Only the canonical text is accepted, so no two texts decode to the
/// same bytes.
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    BASE32_NOPAD_NOCASE.decode(text.as_bytes()).ok().filter(|bytes| encode(bytes) == text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;

    use super::*;
    use crate::crypto::Sha256Digest;

    fn token(seed: u64) -> JoinToken {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        JoinToken {
            root: RootDigest::of(&seed.to_le_bytes()),
            secret: JoinSecret::generate(&mut random),
        }
    }

    fn check(text: &str, expect: &str) {
        let Err(Rejection::InvalidJoinToken { why }) = text.parse::<JoinToken>() else {
            panic!("{text} was accepted");
        };
        assert!(why.contains(expect), "{text}: {why}");
    }

    #[test]
    fn invalid_tokens_are_rejected_with_a_reason() {
        let good = token(1).to_string();
        assert_eq!(good.len(), TOKEN_CHARS);
        check("", "does not start");
        check("SWMTKN-1-abc-def", "does not start");
        check("RAFTKV", "does not start");
        check("RAFTKV-", "another version");
        check(&good.replacen("-1-", "-2-", 1), "another version");
        check(&good[..good.len() - 1], "truncated");
        check("RAFTKV-1-", "truncated");
        check(&format!("{good}a"), "too long");
        check(&good.to_uppercase(), "damaged");
    }

    #[test]
    fn secrets_can_be_compared_and_are_not_shown() {
        let (one, two) = (token(1), token(2));
        assert!(one.secret.matches(&one.secret.to_text()));
        assert!(!one.secret.matches(&two.secret.to_text()));
        assert!(!one.secret.matches(""));
        assert!(JoinSecret::from_text(&one.secret.to_text()) == Some(one.secret.clone()));
        assert!(JoinSecret::from_text("x").is_none());
        assert!(!format!("{one:?}").contains(&one.secret.to_text()));
    }

    #[test]
    fn cluster_tokens_have_one_form() {
        let token = ClusterToken::generate();
        let text = token.to_string();
        assert_eq!(text.len(), CLUSTER_PREFIX.len() + CLUSTER_CHARS);
        assert_eq!(format!(" {text}\n").parse::<ClusterToken>().unwrap(), token);
        assert!(!format!("{token:?}").contains(&text[CLUSTER_PREFIX.len()..]));
        // As made by `randAlpha 40 | lower` in a Helm chart.
        format!("{CLUSTER_PREFIX}{}", "qz".repeat(20)).parse::<ClusterToken>().unwrap();

        let check = |text: &str, expect: &str| {
            let Err(Rejection::InvalidJoinToken { why }) = text.parse::<ClusterToken>() else {
                panic!("{text} was accepted");
            };
            assert!(why.contains(expect), "{text}: {why}");
        };
        check("", "does not start");
        check(
            &JoinToken { root: RootDigest::of(b""), secret: token.secret() }.to_string(),
            "does not start",
        );
        check(&text[..text.len() - 1], "39 characters");
        check(&format!("{text}a"), "41 characters");
        check(CLUSTER_PREFIX, "0 characters");
        check(&text.replace(&text[20..21], "1"), "only the letters");
        check(&format!("{CLUSTER_PREFIX}{}", "A".repeat(40)), "only the letters");
        check(&format!("{CLUSTER_PREFIX}{}", "ä".repeat(20)), "only the letters");
    }

    #[test]
    fn the_secret_of_a_cluster_token_depends_on_every_character() {
        let secret = |text: &str| {
            format!("{CLUSTER_PREFIX}{text}").parse::<ClusterToken>().unwrap().secret()
        };
        let text = "a".repeat(CLUSTER_CHARS);
        // It must never change: clusters store it.
        assert_eq!(secret(&text).to_text(), "mg4ipxwovifisjr6vwtja357yvrdyjo3ya");
        for at in 0..CLUSTER_CHARS {
            let mut other = text.clone();
            other.replace_range(at..=at, "b");
            assert!(secret(&other) != secret(&text), "{other}");
        }
    }

    #[test]
    fn members_accept_both_kinds_of_tokens() {
        let (join, cluster) = (token(1), ClusterToken::generate());
        let parse = |text: String| text.parse::<MemberToken>().unwrap();
        assert!(matches!(parse(join.to_string()), MemberToken::Join(parsed) if parsed == join));
        assert!(
            matches!(parse(cluster.to_string()), MemberToken::Cluster(parsed) if parsed == cluster)
        );
        check(&cluster.to_string(), "only for members");
        assert!("RAFTKV-CLUSTER".parse::<MemberToken>().is_err());
    }

    proptest! {
        #[test]
        fn tokens_round_trip(seed: u64) {
            let token = token(seed);
            prop_assert_eq!(token.to_string().parse::<JoinToken>().unwrap(), token);
        }

        #[test]
        fn a_changed_character_is_detected(seed: u64, at in 0usize..TOKEN_CHARS, letter in "[ -~]") {
            let text = token(seed).to_string();
            let changed = format!("{}{letter}{}", &text[..at], &text[at + 1..]);
            prop_assume!(changed != text);
            prop_assert!(changed.parse::<JoinToken>().is_err());
        }

        #[test]
        fn no_text_panics(text in "(RAFTKV-1-)?\\PC{0,120}") {
            let _ = text.parse::<JoinToken>();
        }
    }
}
