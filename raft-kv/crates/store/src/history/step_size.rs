//! Limits how much one step of a compaction holds in memory.

use raft_kv_types::footprint::Footprint;

use crate::limits::{APPLY_STEP_BYTES, COMPACT_STEP_KEYS};

/// The memory that the keys of a compaction step take.
#[derive(Default)]
pub(crate) struct StepSize {
    bytes: usize,
}

impl StepSize {
    /// Adds a key that the step has processed.
    pub(crate) fn add(&mut self, key: &[u8]) {
        self.bytes += Footprint::Change.of(key.len(), 0);
    }

    /// Whether the step must end, given that it has processed this many `records`.
    pub(crate) fn is_full(&self, records: usize) -> bool {
        records >= COMPACT_STEP_KEYS || self.bytes >= APPLY_STEP_BYTES
    }
}
