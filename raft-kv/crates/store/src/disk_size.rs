//! Estimates how much disk space it takes to change a key.

use crate::limits::{CHANGE_KEY_COPIES, CHANGE_OVERHEAD_BYTES};
use crate::tables::format::MAX_INLINE_BYTES;

/// A changed key is written to the live keys, the past versions, the log of changes, and the keys of
/// its lease or of a rollback point.
const RECORDS_PER_CHANGE: u64 = 4;
/// The average size of these records without the key and the value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 32;

/// Returns the bytes that changing a key adds to the disk before RocksDB compacts and compresses
/// its files, not counting the new value. `replaced` is the length of the previous value, which is
/// copied to the history if it is small.
pub fn disk_size(key: usize, replaced: usize) -> u64 {
    let copied = if replaced <= MAX_INLINE_BYTES { replaced } else { 0 };
    RECORDS_PER_CHANGE * (key as u64 + RECORD_OVERHEAD_BYTES) + copied as u64
}

/// An upper bound on the [`disk_size`] of deleting this many `keys`, given the total size of the
/// keys and their values in `bytes`.
pub fn max_disk_size(keys: u64, bytes: u64) -> u64 {
    RECORDS_PER_CHANGE * (bytes + keys * RECORD_OVERHEAD_BYTES)
}

// The size of a lease is the footprint of its keys. It also serves as an upper bound on the disk
// space for deleting them.
const _: () = assert!(
    RECORDS_PER_CHANGE <= CHANGE_KEY_COPIES as u64
        && RECORDS_PER_CHANGE * RECORD_OVERHEAD_BYTES <= CHANGE_OVERHEAD_BYTES as u64
);
