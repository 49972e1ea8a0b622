//! History for watchers whose next events are no longer in memory.

use raft_kv_types::{Revision, RevisionEvents};

/// A range of history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryRange {
    /// The first revision.
    pub from: Revision,
    /// The part of its record to begin with; 0 for the whole revision.
    pub part: u32,
    /// The last revision, inclusive.
    pub to: Revision,
}

/// History that was read from the store, unfiltered. It can serve several watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryChunk {
    /// What was read, which can be less than a watcher needs.
    pub range: HistoryRange,
    /// The changes in ascending order; or the oldest revision that can still be watched, if the
    /// history was compacted.
    pub changes: Result<Vec<RevisionEvents>, Revision>,
    /// If set, this is one part of the revision `range.to`, which continues with that part of its
    /// record.
    pub rest: Option<u32>,
}

impl HistoryChunk {
    /// Whether it has events for a watcher that needs `wanted`.
    pub fn serves(&self, wanted: HistoryRange) -> bool {
        let HistoryRange { from, part, to } = self.range;
        match self.changes {
            Ok(_) if part > 0 || wanted.part > 0 => (from, part) == (wanted.from, wanted.part),
            Ok(_) => from <= wanted.from && wanted.from <= to,
            Err(oldest) => wanted.from < oldest,
        }
    }
}
