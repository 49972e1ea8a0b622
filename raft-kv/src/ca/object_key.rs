//! The cipher for the specs of secret objects. An object key never changes; only the data key that
//! seals it is rotated.

use raft_kv_pki::DataKeyCipher;
use raft_kv_types::{DataKey, FIRST_OBJECT_KEY, SealedSecret};
use zeroize::Zeroizing;

/// One object key, ready for use.
pub(crate) struct ObjectCipher(DataKey);

impl ObjectCipher {
    /// Creates the cipher for the object key `number`; `None` if `bytes` has the wrong length.
    pub(crate) fn new(number: u64, bytes: &[u8]) -> Option<Self> {
        Some(Self(DataKey {
            id: FIRST_OBJECT_KEY + number,
            key: Zeroizing::new(bytes.try_into().ok()?),
        }))
    }

    /// The number of the object key that encrypted this spec.
    pub(crate) fn number_of(sealed: &SealedSecret) -> Option<u64> {
        sealed.key()?.checked_sub(FIRST_OBJECT_KEY)
    }

    pub(crate) fn seal(&self, id: &str, plain: &[u8]) -> SealedSecret {
        self.0.seal(&context(id), plain)
    }

    pub(crate) fn open(&self, id: &str, sealed: &SealedSecret) -> Option<Zeroizing<Vec<u8>>> {
        self.0.open(&context(id), sealed)
    }
}

/// The encryption context, which binds a ciphertext to its object so that it cannot be moved to
/// another object.
fn context(id: &str) -> String {
    format!("secret object {id}")
}
