//! Encryption of the cluster's secrets in the log, the state and backups: AES-256-GCM with a random
//! nonce. Only members have the data keys. Each ciphertext is bound to its purpose.
//!
//! A sealed secret consists of `RKS1`, the number of the data key, the nonce, and the ciphertext
//! with its tag. The header and the purpose are authenticated, so that neither can be changed.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use easy_ext::ext;
use parking_lot::RwLock;
use raft_kv_types::error::Rejection;
use raft_kv_types::{DataKey, DataKeyId, SealedSecret, SealingKeys};
use rand::Rng;
use zeroize::Zeroizing;

use super::key_text::{key_from_text, key_to_text};

/// The length of `RKS1` and the key number at the start of a sealed secret.
const HEADER_BYTES: usize = 12;

/// The cryptographic operations of a [`DataKey`]. They are a trait because the crate that defines
/// the type links no cryptography.
pub trait DataKeyCipher {
    /// Generates a new data key with this number.
    fn generate(id: DataKeyId) -> Self;

    /// Encrypts `plain` for the purpose `what`.
    fn seal(&self, what: &str, plain: &[u8]) -> SealedSecret;

    /// Decrypts a secret that was sealed with this key for the purpose `what`; `None` for anything
    /// else.
    fn open(&self, what: &str, sealed: &SealedSecret) -> Option<Zeroizing<Vec<u8>>>;
}

impl DataKeyCipher for DataKey {
    fn generate(id: DataKeyId) -> Self {
        let mut key = Zeroizing::new([0; 32]);
        rand::rng().fill_bytes(key.as_mut());
        Self { id, key }
    }

    fn seal(&self, what: &str, plain: &[u8]) -> SealedSecret {
        let key =
            RandomizedNonceKey::new(&AES_256_GCM, self.key.as_ref()).expect("a key has 32 bytes");
        let head = SealedSecret::head(self.id);

        let mut text = Vec::with_capacity(HEADER_BYTES + NONCE_LEN + plain.len() + 16);
        text.extend_from_slice(plain);
        let sealed = key.seal_in_place_append_tag(Aad::from(aad(&head, what)), &mut text);
        let nonce = sealed.expect("a secret is far smaller than what one call can encrypt");

        SealedSecret([&head[..], nonce.as_ref(), &text].concat().into())
    }

    fn open(&self, what: &str, sealed: &SealedSecret) -> Option<Zeroizing<Vec<u8>>> {
        let (head, rest) = sealed.0.split_at_checked(HEADER_BYTES)?;
        let (nonce, text) = rest.split_at_checked(NONCE_LEN)?;
        if head != SealedSecret::head(self.id) {
            return None;
        }

        let key =
            RandomizedNonceKey::new(&AES_256_GCM, self.key.as_ref()).expect("a key has 32 bytes");
        let mut text = Zeroizing::new(text.to_vec());
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let len = key.open_in_place(nonce, Aad::from(aad(head, what)), &mut text).ok()?.len();
        text.truncate(len);
        Some(text)
    }
}

fn aad(head: &[u8], what: &str) -> Vec<u8> {
    [head, what.as_bytes()].concat()
}

struct KeyringState {
    keys: Vec<DataKey>,
    active: DataKeyId,
}

/// The data keys of a member. Clones share the same keys.
#[derive(Clone)]
pub struct Keyring(Arc<RwLock<KeyringState>>);

impl fmt::Debug for Keyring {
    /// Shows only the key numbers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ring = self.0.read();
        f.debug_struct("Keyring").field("keys", &ring.keys).field("active", &ring.active).finish()
    }
}

impl Keyring {
    /// Creates the keyring of a new cluster with one new key.
    pub fn generate() -> Self {
        Self(Arc::new(RwLock::new(KeyringState { keys: vec![DataKey::generate(1)], active: 1 })))
    }

    /// Creates a keyring from the keys of another member or from disk.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the active key is not among them.
    pub fn from_keys(keys: Vec<DataKey>, active: DataKeyId) -> Result<Self, Rejection> {
        if !keys.iter().any(|key| key.id == active) {
            return Err(Rejection::invalid("keys", "the active key is missing"));
        }
        Ok(Self(Arc::new(RwLock::new(KeyringState { keys, active }))))
    }

    /// Encrypts `plain` for the purpose `what` with the active key.
    pub fn seal(&self, what: &str, plain: &[u8]) -> SealedSecret {
        let ring = self.0.read();
        let key = ring.keys.iter().find(|key| key.id == ring.active);
        key.expect("the active key is in the ring").seal(what, plain)
    }

    /// The key with this number, if the keyring contains it.
    pub fn key(&self, id: DataKeyId) -> Option<DataKey> {
        self.0.read().keys.iter().find(|key| key.id == id).cloned()
    }

    /// Decrypts a secret that was sealed for the purpose `what`.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if this member has no key that decrypts it.
    pub fn open(&self, what: &str, sealed: &SealedSecret) -> Result<Vec<u8>, Rejection> {
        let wrong = |why: String| Rejection::invalid(what, why);
        let id = sealed.key().ok_or_else(|| wrong("it is not encrypted".into()))?;

        let ring = self.0.read();
        let key = ring.keys.iter().find(|key| key.id == id).ok_or_else(|| {
            wrong(format!(
                "it is encrypted with data key {id}, which this member does not have yet; try \
                           again"
            ))
        })?;

        let plain = key.open(what, sealed);
        plain
            .map(|plain| plain.to_vec())
            .ok_or_else(|| wrong("it was modified, or belongs to something else".into()))
    }

    /// The number of the key that encrypts new secrets.
    pub fn active(&self) -> DataKeyId {
        self.0.read().active
    }

    /// Whether the keyring contains this key.
    pub fn holds(&self, id: DataKeyId) -> bool {
        self.0.read().keys.iter().any(|key| key.id == id)
    }

    /// Returns all keys, to be sent to another member or stored on disk in encrypted form.
    pub fn sealing_keys(&self) -> SealingKeys {
        let ring = self.0.read();
        SealingKeys { keys: ring.keys.clone(), active: ring.active, unlock: None }
    }

    /// Replaces all keys. The new keys must already be on disk.
    pub fn take(&self, keys: SealingKeys) {
        assert!(keys.keys.iter().any(|key| key.id == keys.active), "the active key is in the ring");
        *self.0.write() = KeyringState { keys: keys.keys, active: keys.active };
    }
}

const UNLOCK_PREFIX: &str = "RAFTKV-UNLOCK-1-";
const WRAPPED: &str = "member key";

/// The key that unlocks the members' disks after a start if autolock is on: 256 random bits, which
/// operators keep. Its text form is `RAFTKV-UNLOCK-1-` and lowercase base32.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey(Zeroizing<[u8; 32]>);

impl UnlockKey {
    /// Generates a key.
    pub fn generate() -> Self {
        Self(DataKey::generate(0).key)
    }

    /// The text form that operators keep.
    pub fn to_text(&self) -> String {
        key_to_text(UNLOCK_PREFIX, &self.0)
    }
}

#[ext(UnlockKeyExt)]
#[doc(hidden)]
pub impl UnlockKey {
    /// Restores a key from its bytes, which the cluster state stores encrypted.
    fn from_bytes(bytes: &[u8]) -> Option<UnlockKey> {
        bytes.try_into().ok().map(|bytes| Self(Zeroizing::new(bytes)))
    }

    /// The key as bytes. They must be encrypted before they are stored.
    fn as_bytes(&self) -> &[u8] {
        self.0.as_ref()
    }

    /// Encrypts a member's key.
    fn wrap(&self, member_key: &DataKey) -> SealedSecret {
        DataKey { id: 0, key: self.0.clone() }.seal(WRAPPED, member_key.key.as_ref())
    }

    /// Decrypts a member's key; `None` if it was encrypted with another unlock key.
    fn unwrap(&self, wrapped: &SealedSecret) -> Option<DataKey> {
        let key = DataKey { id: 0, key: self.0.clone() }.open(WRAPPED, wrapped)?;
        Some(DataKey { id: 0, key: Zeroizing::new(key.as_slice().try_into().ok()?) })
    }
}

impl fmt::Debug for UnlockKey {
    /// Never shows the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(..)")
    }
}

impl FromStr for UnlockKey {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let hint = "`raft-kv autolock show-key` prints it on a running member";
        key_from_text(UNLOCK_PREFIX, text, "unlock key", hint).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the result of decrypting `sealed` for the purpose `what`.
    fn check(ring: &Keyring, what: &str, sealed: &SealedSecret, expect: Option<&[u8]>) {
        assert_eq!(ring.open(what, sealed).ok().as_deref(), expect, "{what}");
    }

    #[test]
    fn secrets_are_bound_to_their_key_and_purpose() {
        let ring = Keyring::generate();
        for plain in [&b""[..], b"secret", &[7; 5000]] {
            let sealed = ring.seal("a", plain);
            check(&ring, "a", &sealed, Some(plain));
            check(&ring, "b", &sealed, None);
            check(&Keyring::generate(), "a", &sealed, None);
            assert_ne!(sealed, ring.seal("a", plain), "each has its nonce");
            if plain.len() > 5 {
                assert!(!sealed.0.windows(6).any(|part| part == &plain[..6]));
            }
        }
    }

    #[test]
    fn modified_secrets_cannot_be_decrypted() {
        let ring = Keyring::generate();
        let sealed = ring.seal("a", b"secret");
        for at in 0..sealed.0.len() {
            check(&ring, "a", &SealedSecret(sealed.0.slice(..at)), None);
            for bit in 0..8 {
                let mut bent = sealed.0.to_vec();
                bent[at] ^= 1 << bit;
                check(&ring, "a", &SealedSecret(bent.into()), None);
            }
        }
        check(&ring, "a", &SealedSecret(b"secret".as_slice().into()), None);
    }

    #[test]
    fn the_active_key_encrypts_and_every_key_decrypts() {
        let ring = Keyring::generate();
        let first = ring.seal("a", b"1");
        let mut keys = ring.sealing_keys();
        keys.keys.push(DataKey::generate(2));
        ring.take(keys.clone());
        assert_eq!(ring.seal("a", b"2").key(), Some(1));
        ring.take(SealingKeys { active: 2, ..keys.clone() });
        assert_eq!(ring.seal("a", b"2").key(), Some(2));
        check(&ring, "a", &first, Some(b"1"));
        ring.take(SealingKeys { keys: keys.keys.split_off(1), active: 2, unlock: None });
        check(&ring, "a", &first, None);
        assert!(Keyring::from_keys(ring.sealing_keys().keys, 1).is_err());
    }

    #[test]
    fn unlock_keys_round_trip_and_wrap_member_keys() {
        let (key, other) = (UnlockKey::generate(), UnlockKey::generate());
        let text = key.to_text();
        assert_eq!(text.parse::<UnlockKey>().unwrap(), key);
        assert_eq!(format!(" {text}\n").parse::<UnlockKey>().unwrap(), key);
        for at in UNLOCK_PREFIX.len()..text.len() {
            for letter in ["a", "b", "8", ""] {
                let bent = format!("{}{letter}{}", &text[..at], &text[at + 1..]);
                assert!(bent == text || bent.parse::<UnlockKey>().is_err(), "{bent}");
            }
        }
        for bad in ["", "RAFTKV-UNLOCK-1-", "SWMKEY-1-abc"] {
            assert!(bad.parse::<UnlockKey>().is_err());
        }
        let member = DataKey::generate(0);
        let wrapped = key.wrap(&member);
        assert_eq!(key.unwrap(&wrapped), Some(member));
        assert_eq!(other.unwrap(&wrapped), None);
        assert_eq!(key.unwrap(&SealedSecret(wrapped.0.slice(..20))), None);
    }

    #[test]
    fn debug_output_never_contains_a_key() {
        let ring = Keyring::generate();
        let key = &ring.sealing_keys().keys[0];
        let text =
            format!("{ring:?} {key:?} {:?} {:?}", ring.sealing_keys(), UnlockKey::generate());
        assert_eq!(
            text,
            "Keyring { keys: [DataKey { id: 1, .. }], active: 1 } DataKey { id: 1, .. } \
             SealingKeys { keys: [DataKey { id: 1, .. }], active: 1, unlock: None } UnlockKey(..)"
        );
    }
}
