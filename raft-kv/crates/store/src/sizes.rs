//! How keys and values count toward the limits of one batch or response, so that it fits into the
//! least memory whether they are many or long.

use crate::limits::{
    APPLY_STEP_BYTES, COMPACT_STEP_KEYS, DELETE_KEY_BYTES, KEY_WEIGHT, LEASE_KEY_BYTES,
    RESPONSE_KEY_BYTES,
};
use crate::tables::format::MAX_INLINE_BYTES;

/// A changed key is written to the live keys, the past versions, the log of changes, and the keys of
/// its lease or of a rollback point.
const RECORDS_PER_CHANGE: u64 = 4;
/// The average size of these records without the key and the value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// What the change of a key adds to a step or a batch, in bytes, from the lengths of the key and of
/// its values.
pub fn change_size(key: usize, values: usize) -> usize {
    values.saturating_add(KEY_WEIGHT * key)
}

/// What it takes of [`MAX_DELETE_BYTES`](crate::limits::MAX_DELETE_BYTES).
pub fn delete_size(key: usize, values: usize) -> usize {
    change_size(key, values).max(values.saturating_add(key + DELETE_KEY_BYTES))
}

/// What it adds to the size of its lease, which limits how many leases end in one batch. It is
/// never less than the [`disk_size`] of deleting the key.
pub fn leased_size(key: usize, value: usize) -> u64 {
    change_size(key, value).max(value.saturating_add(key + LEASE_KEY_BYTES)) as u64
}

/// What the change of a key adds to the disk before RocksDB merges and compresses its files, not
/// counting the new value. `replaced` is the length of the previous value, which is copied to the
/// history if it is small.
pub fn disk_size(key: usize, replaced: usize) -> u64 {
    let copied = if replaced <= MAX_INLINE_BYTES { replaced } else { 0 };
    RECORDS_PER_CHANGE * (key as u64 + RECORD_OVERHEAD_BYTES) + copied as u64
}

/// An upper bound on the [`disk_size`] of deleting this many `keys`, given the total size of the
/// keys and their values in `bytes`.
pub fn max_disk_size(keys: u64, bytes: u64) -> u64 {
    RECORDS_PER_CHANGE * (bytes + keys * RECORD_OVERHEAD_BYTES)
}

/// What a key and its value add to a response.
pub fn response_size(key: usize, value: usize) -> usize {
    key.saturating_add(value).saturating_add(RESPONSE_KEY_BYTES)
}

/// Whether a step of a compaction ends after so many records, whose keys have so many bytes.
pub fn ends_compaction_step(records: usize, key_bytes: usize) -> bool {
    records >= COMPACT_STEP_KEYS || change_size(key_bytes, 0) >= APPLY_STEP_BYTES
}
