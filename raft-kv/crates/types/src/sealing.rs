//! Encryption of the cluster's secrets: data keys, their rotation, and autolock, which encrypts the
//! keys on each member's disk.
//!
//! A secret is *sealed* when it is encrypted with a data key.

use std::fmt;

use zeroize::Zeroizing;

use crate::codec::{Malformed, Reader, Sink, Wire, malformed};
use crate::{NodeId, RootDigest, SealedSecret, SecretString, wire_enum, wire_report, wire_struct};

/// The number of a data key. The first key has the number 1, and each new key has a higher number.
pub type DataKeyId = u64;

/// The prefix of every sealed secret. Data without it was never sealed.
const SEALED: &[u8; 4] = b"RKS1";

/// A key that seals secrets. It is never printed and is wiped from memory when dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey {
    /// The number of the key.
    pub id: DataKeyId,
    /// The key for AES-256-GCM.
    pub key: Zeroizing<[u8; 32]>,
}

impl fmt::Debug for DataKey {
    /// Prints only the number of the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Wire for DataKey {
    fn encode(&self, out: &mut impl Sink) {
        self.id.encode(out);
        for byte in self.key.iter() {
            byte.encode(out);
        }
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let id = u64::decode(input)?;
        let bytes = input.take(32, "a data key is cut short")?;
        let key: [u8; 32] =
            bytes.as_ref().try_into().or(malformed("a data key has the wrong size"))?;
        Ok(Self { id, key: Zeroizing::new(key) })
    }
}

/// The keys that a member needs to open sealed secrets. Sent only to members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealingKeys {
    /// The data keys, in ascending order.
    pub keys: Vec<DataKey>,
    /// The key that seals new secrets.
    pub active: DataKeyId,
    /// The unlock key and its version, if autolock is enabled.
    pub unlock: Option<(u64, DataKey)>,
}
wire_struct!(SealingKeys { keys, active, unlock });

impl SealedSecret {
    /// The header of a secret that is sealed with this key.
    pub fn head(key: DataKeyId) -> [u8; 12] {
        let mut head = [0; 12];
        head[..4].copy_from_slice(SEALED);
        head[4..].copy_from_slice(&key.to_le_bytes());
        head
    }

    /// The key that seals this secret, or `None` if it was never sealed.
    pub fn key(&self) -> Option<DataKeyId> {
        let id = self.0.strip_prefix(SEALED)?.get(..8)?;
        Some(u64::from_le_bytes(id.try_into().expect("eight bytes")))
    }
}

/// The next data key, while it is being distributed. Members fetch the key from each other instead
/// of reading it from the log, so that knowing one key never reveals a later key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingDataKey {
    /// The number of the key.
    pub id: DataKeyId,
    /// The members that have stored the key on disk.
    pub stored: Vec<NodeId>,
    /// When the key was created, in seconds since 1970.
    pub made: i64,
}
wire_struct!(PendingDataKey { id, stored, made });

/// The data keys in use, and the state of autolock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealingState {
    /// The key that seals new secrets.
    pub active: DataKeyId,
    /// The previous key, while secrets are still sealed with it.
    pub old: Option<DataKeyId>,
    /// The next key, while the members store it.
    pub next: Option<PendingDataKey>,
    /// The highest number that has been assigned to a key.
    pub newest: DataKeyId,
    /// An attacker may know the keys up to this number; 0 if there was no key compromise. Every
    /// purge raises it.
    pub stolen: DataKeyId,
    /// The keys that encrypt objects of the kind `secret`, oldest first. They are never removed,
    /// because the history and backups need them. An entry is empty if its key was lost in a
    /// restore.
    pub object_keys: Vec<SealedSecret>,
    /// The number of object keys, counted from the oldest, that no longer encrypt new data because
    /// an attacker may know them.
    pub retired_object_keys: u64,
    /// The number of retired object keys that were retired because of a key compromise, rather than
    /// only because of a restore.
    pub stolen_object_keys: u64,
    /// The time of the last purge, or of the last restore that lacked the old secrets, in
    /// milliseconds since 1970.
    pub purged: Option<i64>,
    /// The cluster's unlock key; `None` while autolock is disabled.
    pub unlock: Option<SealedSecret>,
    /// Increases with each change of `unlock`.
    pub version: u64,
    /// Whether another rotation was requested during the current one.
    pub rotation_requested: bool,
}
wire_struct!(SealingState {
    active,
    old,
    next,
    newest,
    stolen,
    object_keys,
    retired_object_keys,
    stolen_object_keys,
    purged,
    unlock,
    version,
    rotation_requested
});

/// The ID that identifies the first object key in a ciphertext's header. All data keys have lower
/// IDs.
pub const FIRST_OBJECT_KEY: DataKeyId = 1 << 48;

impl Default for SealingState {
    /// The state of a new cluster.
    fn default() -> Self {
        Self {
            active: 1,
            old: None,
            next: None,
            newest: 1,
            stolen: 0,
            object_keys: Vec::new(),
            retired_object_keys: 0,
            stolen_object_keys: 0,
            purged: None,
            unlock: None,
            version: 0,
            rotation_requested: false,
        }
    }
}

impl SealingState {
    /// Whether the state may contain secrets that are sealed with this key.
    pub fn takes(&self, key: DataKeyId) -> bool {
        key == self.active || self.old == Some(key)
    }

    /// The number of the key that encrypts new secret objects; `None` if a key must be added first.
    pub fn object_key(&self) -> Option<u64> {
        (self.object_keys.len() as u64)
            .checked_sub(1)
            .filter(|last| *last >= self.retired_object_keys)
    }

    /// Whether no rotation of data keys is in progress.
    pub fn is_settled(&self) -> bool {
        self.old.is_none() && self.next.is_none() && !self.rotation_requested
    }
}

/// Where a secret is stored in the state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SecretLocation {
    /// The signing key of a root.
    Authority(RootDigest),
    /// The secret of a join token.
    Token(String),
    /// The password hash of a user.
    User(String),
    /// The cluster's unlock key.
    UnlockKey,
    /// A key for objects of the kind `secret`.
    ObjectKey(u64),
}
wire_enum!(SecretLocation {
    1 => Authority(digest), 2 => Token(id), 3 => User(name), 5 => UnlockKey, 6 => ObjectKey(number),
});

/// A secret that has been re-encrypted with the active key. It replaces `old`, unless the stored
/// secret has changed in the meantime.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResealedSecret {
    /// Where the secret is stored.
    pub location: SecretLocation,
    /// The secret as it was read.
    pub old: SealedSecret,
    /// The same secret, sealed with the active key.
    pub new: SealedSecret,
}
wire_struct!(ResealedSecret { location, old, new });

/// The hash of a user's password.
///
/// It is unencrypted only between the client and the member that receives the request. That member
/// seals it, so the log contains only sealed hashes.
#[derive(Clone, PartialEq, Eq)]
pub enum PasswordHash {
    /// The plain hash, as sent to a member.
    Clear(String),
    /// The sealed hash, as stored in the log and the state.
    Sealed(SealedSecret),
}
wire_enum!(PasswordHash { 1 => Clear(hash), 2 => Sealed(hash) });

impl From<String> for PasswordHash {
    fn from(hash: String) -> Self {
        Self::Clear(hash)
    }
}

impl fmt::Debug for PasswordHash {
    /// Prints nothing of the hash.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

/// The state of autolock and of the rotation of data keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AutolockStatus {
    /// Whether autolock is enabled.
    pub locked: bool,
    /// Increases with each change of the unlock key.
    pub version: u64,
    /// The data key that seals new secrets.
    pub active: DataKeyId,
    /// Whether no rotation of data keys is in progress.
    pub settled: bool,
    /// Members that have not stored the next data key yet.
    pub pending: Vec<NodeId>,
    /// The unlock key as users enter it, if it was requested.
    pub key: Option<SecretString>,
}
wire_report!(AutolockStatus { locked, version, active, settled, pending, key });
