//! The key for encrypted backups, and the encryption of the parts of a backup file.
//!
//! Each file has its own key, which is derived from the backup key and the file's salt, so a part's
//! number can serve as its nonce. Each part is bound to its file, position and type, which reveals
//! any part that is missing, moved or swapped. This module does no I/O.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Salt};
use easy_ext::ext;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::to_millis;
use rand::Rng;
use zeroize::Zeroizing;

use super::key_text::{key_from_text, key_to_text};

const PREFIX: &str = "RAFTKV-BACKUP-1-";
/// The length of the little-endian creation time at the start of a key.
const TIME_BYTES: usize = 6;
/// Length of a file's salt.
pub const BACKUP_SALT_BYTES: usize = 32;
/// Length of the check value that distinguishes a wrong key from a damaged file.
pub const BACKUP_CHECK_BYTES: usize = 16;

/// The key for encrypted backups. It consists of the time of its creation and 208 random bits.
/// After a key compromise, a cluster rejects all older keys. Its text form is `RAFTKV-BACKUP-1-`
/// followed by lowercase base32, which [`str::parse`] reads back.
#[derive(Clone, PartialEq, Eq)]
pub struct BackupKey(Zeroizing<[u8; 32]>);

/// The length of derived key material in bytes.
struct KeyLength(usize);

impl KeyType for KeyLength {
    fn len(&self) -> usize {
        self.0
    }
}

impl BackupKey {
    /// Generates a key.
    pub fn generate() -> Self {
        let mut key = Zeroizing::new([0; 32]);
        rand::rng().fill_bytes(key.as_mut());
        key[..TIME_BYTES]
            .copy_from_slice(&to_millis(SystemTime::now()).to_le_bytes()[..TIME_BYTES]);
        Self(key)
    }

    /// The time at which the key was generated, in milliseconds since 1970. It is not secret.
    pub fn created(&self) -> i64 {
        self.0[..TIME_BYTES].iter().rev().fold(0, |time, byte| time << 8 | i64::from(*byte))
    }

    /// The text form that operators keep.
    pub fn to_text(&self) -> String {
        key_to_text(PREFIX, &self.0)
    }

    /// Fills `out` with key material for the purpose `what`, using HKDF (RFC 5869).
    fn derive(&self, salt: &[u8], what: &[u8], out: &mut [u8]) {
        let derived = Salt::new(HKDF_SHA256, salt).extract(self.0.as_ref());
        let derived = derived.expand(&[what], KeyLength(out.len())).and_then(|okm| okm.fill(out));
        derived.expect("a key is far shorter than what can be derived");
    }
}

#[ext(BackupKeyExt)]
#[doc(hidden)]
pub impl BackupKey {
    /// Returns the cipher for the file with this salt.
    fn cipher(&self, salt: &[u8; BACKUP_SALT_BYTES]) -> BackupCipher {
        let mut key = Zeroizing::new([0; 32]);
        self.derive(salt, b"raft-kv backup 1 parts", key.as_mut());
        let key = UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("a key has 32 bytes");

        let mut check = [0; BACKUP_CHECK_BYTES];
        self.derive(salt, b"raft-kv backup 1 check", &mut check);

        BackupCipher { key: LessSafeKey::new(key), check }
    }
}

impl fmt::Debug for BackupKey {
    /// Never shows the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey(..)")
    }
}

impl FromStr for BackupKey {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Rejection> {
        let advice = format!("{} creates one", Advice::NewBackupKey);
        key_from_text(PREFIX, text, "backup key", &advice).map(Self)
    }
}

/// Encrypts and decrypts the parts of one file.
pub struct BackupCipher {
    key: LessSafeKey,
    check: [u8; BACKUP_CHECK_BYTES],
}

impl BackupCipher {
    /// The check value for the file header. It identifies the right key without revealing anything
    /// about it.
    pub fn check(&self) -> [u8; BACKUP_CHECK_BYTES] {
        self.check
    }

    fn nonce(number: u64) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&number.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts part `number` in place. Each number may be used only once. `about` is the
    /// associated data (AAD): it is not encrypted, but it is authenticated together with the part.
    pub fn seal(&self, number: u64, about: &[u8], part: &mut Vec<u8>) {
        let sealed = self.key.seal_in_place_append_tag(Self::nonce(number), Aad::from(about), part);
        sealed.expect("a part is far smaller than what one call can encrypt");
    }

    /// Decrypts part `number` in place. Returns whether it is authentic and was encrypted with the
    /// same `about`.
    pub fn open(&self, number: u64, about: &[u8], part: &mut Vec<u8>) -> bool {
        let opened = self.key.open_in_place(Self::nonce(number), Aad::from(about), part);
        let Ok(len) = opened.map(|plain| plain.len()) else { return false };
        part.truncate(len);
        true
    }
}

impl fmt::Debug for BackupCipher {
    /// Never shows the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupCipher(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_keys_round_trip_and_typos_are_detected() {
        let key = BackupKey::generate();
        let text = key.to_text();
        assert_eq!(format!(" {text}\n").parse::<BackupKey>().unwrap(), key);
        assert!(!format!("{key:?} {:?}", key.cipher(&[1; 32])).contains(&text[PREFIX.len()..]));
        for bad in [
            "",
            PREFIX,
            &text[1..],
            &text[..text.len() - 1],
            &text.replace(PREFIX, "RAFTKV-UNLOCK-1-"),
        ] {
            assert!(bad.parse::<BackupKey>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_part_can_be_decrypted_only_at_its_position() {
        let (key, other) = (BackupKey::generate(), BackupKey::generate());
        let cipher = key.cipher(&[1; 32]);
        let mut sealed = b"part".to_vec();
        cipher.seal(7, b"about", &mut sealed);
        let check = |cipher: &BackupCipher, number, about: &[u8], expect: bool| {
            let mut part = sealed.clone();
            assert_eq!(cipher.open(number, about, &mut part), expect);
            assert!(!expect || part == b"part");
        };
        check(&cipher, 7, b"about", true);
        check(&cipher, 8, b"about", false);
        check(&cipher, 7, b"other", false);
        check(&key.cipher(&[2; 32]), 7, b"about", false);
        check(&other.cipher(&[1; 32]), 7, b"about", false);
        assert_eq!(key.cipher(&[1; 32]).check(), cipher.check());
        assert_ne!(other.cipher(&[1; 32]).check(), cipher.check());
        assert_ne!(key.cipher(&[2; 32]).check(), cipher.check());
    }
}
