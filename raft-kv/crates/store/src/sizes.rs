//! How keys and values count toward the limits of one batch or response, so that it fits into the
//! least memory whether they are many or long.

use crate::limits::{
    APPLY_STEP_BYTES, COMPACT_STEP_KEYS, DELETE_KEY_BYTES, KEY_WEIGHT, LEASE_KEY_BYTES,
    RESPONSE_KEY_BYTES,
};
use crate::tables::format::MAX_INLINE_BYTES;

/// What the change of a key adds to a step or a batch, in bytes, from the lengths of the key and of
/// its values.
pub fn change_size(key: usize, values: usize) -> usize {
    values.saturating_add(KEY_WEIGHT * key)
}

/// What it takes of [`MAX_DELETE_BYTES`](crate::limits::MAX_DELETE_BYTES).
pub fn delete_size(key: usize, values: usize) -> usize {
    change_size(key, values).max(values.saturating_add(key + DELETE_KEY_BYTES))
}

/// What it adds to the size of its lease, which limits how many leases end in one batch.
pub fn leased_size(key: usize, value: usize) -> u64 {
    change_size(key, value).max(value.saturating_add(key + LEASE_KEY_BYTES)) as u64
}

/// What the change of a key adds to the disk before its files are merged and compressed. The key is
/// in up to three records, and a small value is copied to the history.
pub fn disk_size(key: usize, value: usize) -> u64 {
    const RECORD_BYTES: usize = 16;
    let copied = if value <= MAX_INLINE_BYTES { value } else { 0 };
    (3 * (key + RECORD_BYTES) + copied) as u64
}

/// What it adds to a response.
pub fn response_size(key: usize, value: usize) -> usize {
    key.saturating_add(value).saturating_add(RESPONSE_KEY_BYTES)
}

/// Whether a step of a compaction ends after so many records, whose keys have so many bytes.
pub fn ends_compaction_step(records: usize, key_bytes: usize) -> bool {
    records >= COMPACT_STEP_KEYS || change_size(key_bytes, 0) >= APPLY_STEP_BYTES
}
