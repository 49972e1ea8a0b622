//! The format of the keyring file, and the checksum that it shares with the
//! [copies](super::metadata_copies).

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::{DataKey, SealedSecret, wire_enum, wire_struct};

/// The file name in the data directory.
pub(crate) const KEYRING_FILE: &str = "keyring";

/// The member key as stored in the file.
#[derive(Clone, Debug)]
pub(crate) enum StoredMemberKey {
    Clear(DataKey),
    /// Encrypted with this version of the unlock key.
    Wrapped {
        version: u64,
        key: SealedSecret,
    },
}
wire_enum!(StoredMemberKey { 1 => Clear(key), 2 => Wrapped { version, key } });

/// The content of the file.
pub(crate) struct KeyringFile {
    pub(crate) format: u32,
    /// The last change of the unlock key that this member has applied.
    pub(crate) version: u64,
    pub(crate) member_key: StoredMemberKey,
    pub(crate) content: SealedSecret,
}
wire_struct!(KeyringFile { format, version, member_key, content });

/// Whether these are the undamaged bytes of a keyring file.
pub(crate) fn is_keyring_intact(bytes: &[u8]) -> bool {
    without_checksum(bytes)
        .is_some_and(|body| KeyringFile::from_bytes(Bytes::copy_from_slice(body)).is_ok())
}

/// Appends a checksum to `body`.
pub(crate) fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &crc32c::crc32c(body).to_le_bytes()].concat()
}

/// Removes the checksum that [`with_checksum`] appended; `None` if it does not match.
pub(crate) fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (body, checksum) = bytes.split_at_checked(bytes.len().checked_sub(4)?)?;
    (crc32c::crc32c(body).to_le_bytes() == checksum).then_some(body)
}
