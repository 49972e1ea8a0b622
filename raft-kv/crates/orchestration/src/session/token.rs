//! The position of a worker in its stream of updates, and the encrypted token for it that the
//! worker keeps.
//!
//! Revisions are counted for the whole cluster, so a token must not reveal them. It is valid only
//! for one node, and only while that node uses the same certificate. An attacker who has copied a
//! member's disk can create tokens too, and may have given tasks to a worker that still trusted the
//! stolen root. Such a worker needs a new certificate to return, and then receives the whole state.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::Bytes;
use raft_kv_types::{KeyDigest, NodeId, Revision};

/// Describes which state a worker has after an update.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncPosition {
    /// The worker has everything up to this revision; 0 if it has nothing.
    pub base: Revision,
    /// The worker has no task or object that did not belong to the node at this revision. Equal to
    /// `base` if the update was complete.
    pub seen: Revision,
}

const PLAINTEXT_BYTES: usize = 16;
const TAG_BYTES: usize = 16;

/// Length of every token.
pub const TOKEN_BYTES: usize = NONCE_LEN + PLAINTEXT_BYTES + TAG_BYTES;

/// The worker that a token is valid for.
#[derive(Clone, Copy, Debug)]
pub struct TokenOwner {
    pub node: NodeId,
    /// The key of the worker's certificate.
    pub key: KeyDigest,
}

impl TokenOwner {
    /// The associated data that binds a token to its owner.
    fn associated_data(self) -> Aad<Vec<u8>> {
        Aad::from([&b"raft-kv session"[..], &self.node.0.to_le_bytes(), &self.key.0].concat())
    }
}

/// Encrypts and decrypts tokens. All members use the same key.
pub struct TokenSealer(LessSafeKey);

impl fmt::Debug for TokenSealer {
    /// Never shows the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSealer")
    }
}

impl TokenSealer {
    /// Creates a sealer from a key of 32 bytes; `None` for any other length.
    pub fn of(key: &[u8]) -> Option<Self> {
        UnboundKey::new(&AES_256_GCM, key).ok().map(|key| Self(LessSafeKey::new(key)))
    }

    /// Creates the token of `position` for `owner`. `random` becomes the nonce, and must be
    /// different for each token.
    pub fn seal(&self, owner: TokenOwner, position: SyncPosition, random: [u64; 2]) -> Bytes {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&random[0].to_le_bytes());
        nonce[8..].copy_from_slice(&random[1].to_le_bytes()[..NONCE_LEN - 8]);

        let mut text = Vec::with_capacity(PLAINTEXT_BYTES + TAG_BYTES);
        text.extend_from_slice(&position.base.to_le_bytes());
        text.extend_from_slice(&position.seen.to_le_bytes());

        let sealed = self.0.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            owner.associated_data(),
            &mut text,
        );
        sealed.expect("a token is far smaller than what one call can encrypt");
        [&nonce[..], &text].concat().into()
    }

    /// Decrypts a token; `None` if it is invalid or does not belong to `owner`.
    pub fn open(&self, owner: TokenOwner, token: &[u8]) -> Option<SyncPosition> {
        if token.len() != TOKEN_BYTES {
            return None;
        }

        let (nonce, text) = token.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut text = text.to_vec();
        let plain = self.0.open_in_place(nonce, owner.associated_data(), &mut text).ok()?;

        let (base, seen) = plain.split_at_checked(8)?;
        let position = SyncPosition {
            base: Revision::from_le_bytes(base.try_into().ok()?),
            seen: Revision::from_le_bytes(seen.try_into().ok()?),
        };
        (position.base >= 0 && position.seen >= position.base).then_some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(node: u64) -> TokenOwner {
        TokenOwner { node: NodeId(node), key: KeyDigest::default() }
    }

    #[test]
    fn a_token_is_valid_for_one_node_and_cluster_only() {
        let sealer = TokenSealer::of(&[7; 32]).unwrap();
        let position = SyncPosition { base: 3, seen: 9 };
        let token = sealer.seal(owner(5), position, [1, 2]);
        assert_eq!(token.len(), TOKEN_BYTES);
        assert_eq!(sealer.open(owner(5), &token), Some(position));
        assert_eq!(sealer.open(owner(6), &token), None);
        assert_eq!(TokenSealer::of(&[8; 32]).unwrap().open(owner(5), &token), None);
        for at in 0..token.len() {
            let mut forged = token.to_vec();
            forged[at] ^= 1;
            assert_eq!(sealer.open(owner(5), &forged), None, "byte {at}");
            assert_eq!(sealer.open(owner(5), &token[..at]), None, "cut at {at}");
        }
        assert!(TokenSealer::of(&[1; 31]).is_none());
    }

    #[test]
    fn tokens_have_equal_length_and_are_opaque() {
        let sealer = TokenSealer::of(&[7; 32]).unwrap();
        for (base, seen) in [(0, 0), (1, 1), (1, i64::MAX), (i64::MAX, i64::MAX)] {
            let token = sealer.seal(owner(1), SyncPosition { base, seen }, [1, 2]);
            assert_eq!(token.len(), TOKEN_BYTES);
        }
        let position = SyncPosition { base: 4, seen: 4 };
        assert_ne!(
            sealer.seal(owner(1), position, [1, 2]),
            sealer.seal(owner(1), position, [1, 3])
        );
    }
}
