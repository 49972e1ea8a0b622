//! The text form of the 256-bit keys that operators keep: a prefix for the type of key, followed by
//! lowercase base32 with a checksum. The checksum tells a mistyped key apart from a wrong key.

use raft_kv_types::error::Rejection;
use zeroize::Zeroizing;

use super::token::{decode, encode};

/// Encodes a key.
pub(super) fn key_to_text(prefix: &str, key: &[u8; 32]) -> String {
    let check = crc32c::crc32c(key).to_be_bytes();
    format!("{prefix}{}", encode(&[&key[..], &check[..]].concat()))
}

/// Decodes a key. `what` and `hint` are used in the error text: the type of key, and how to get
/// one.
pub(super) fn key_from_text(
    prefix: &str,
    text: &str,
    what: &'static str,
    hint: &str,
) -> Result<Zeroizing<[u8; 32]>, Rejection> {
    let bad = |why: &str| Rejection::invalid(what, why);
    let secret = text.trim().strip_prefix(prefix);
    let secret = secret.ok_or_else(|| bad(&format!("it does not start with {prefix}; {hint}")))?;

    // The key has 32 bytes and its checksum has 4.
    let bytes = decode(secret).filter(|bytes| bytes.len() == 36);
    let bytes = Zeroizing::new(bytes.ok_or_else(|| bad("it is truncated or mistyped"))?);

    let (key, check) = bytes.split_at(32);
    if crc32c::crc32c(key).to_be_bytes() != *check {
        return Err(bad("it is mistyped: its checksum is wrong"));
    }
    Ok(Zeroizing::new(key.try_into().expect("32 bytes")))
}
