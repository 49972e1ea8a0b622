//! How keys and values count toward the limits of one batch, so that it fits into the least memory
//! whether they are many or long.

use crate::limits::{APPLY_STEP_BYTES, COMPACT_STEP_KEYS, DELETE_KEY_BYTES, KEY_WEIGHT};

/// What the change of a key adds to a step or a batch, in bytes, from the lengths of the key and of
/// its values.
pub fn change_size(key: usize, values: usize) -> usize {
    values.saturating_add(KEY_WEIGHT * key)
}

/// What it takes of [`MAX_DELETE_BYTES`](crate::limits::MAX_DELETE_BYTES).
pub fn delete_size(key: usize, values: usize) -> usize {
    change_size(key, values).max(values.saturating_add(key + DELETE_KEY_BYTES))
}

/// Whether a step of a compaction ends after so many records, whose keys have so many bytes.
pub fn ends_compaction_step(records: usize, key_bytes: usize) -> bool {
    records >= COMPACT_STEP_KEYS || key_bytes >= APPLY_STEP_BYTES
}
