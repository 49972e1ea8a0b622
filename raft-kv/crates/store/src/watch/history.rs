//! History for watchers whose next events are no longer in memory.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Revision, RevisionEvents, WatchRequest};

use super::recent_changes::change_bytes;
use crate::history::{EventBatch, HistoryPosition, KeyRecord, records};
use crate::read;
use crate::tables::format::{ChangeRecord, damaged};
use crate::tables::{StateView, Table};

/// A range of history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryRange {
    /// The first revision.
    pub from: Revision,
    /// The part of the first revision to start with; 0 for the whole revision.
    pub part: u32,
    /// The last revision, inclusive.
    pub to: Revision,
}

impl HistoryRange {
    /// The position at which the range begins.
    pub(super) fn start(self) -> HistoryPosition {
        HistoryPosition { revision: self.from, part: self.part }
    }
}

/// History that was read from the store for a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryChunk {
    /// The range that was read, which may be less than the watcher needs.
    pub range: HistoryRange,
    /// The changes in ascending order; or the oldest revision that can still be watched, if the
    /// history was compacted.
    pub changes: Result<Vec<RevisionEvents>, Revision>,
    /// If set, this chunk holds only a part of the revision `range.to`, which continues with the
    /// part given here.
    pub rest: Option<u32>,
}

impl HistoryChunk {
    /// Its size in memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.changes.iter().flatten().map(change_bytes).sum()
    }
}

/// The positions in a range of history at which a watcher has events, as found by a
/// [search](super::HistorySearch).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Matches {
    pub(super) request: WatchRequest,
    pub(super) searched: HistoryRange,
    pub(super) positions: Vec<HistoryPosition>,
    /// For some of these positions, the only change that matches. A watcher of few keys would otherwise
    /// decode a record of about a hundred changes for each event.
    pub(super) sole_changes: Vec<(HistoryPosition, ChangeRecord)>,
}

impl Matches {
    /// Whether the search has covered the beginning of `wanted`.
    pub fn covers(&self, wanted: HistoryRange) -> bool {
        self.searched.start() <= wanted.start() && wanted.from <= self.searched.to
    }

    /// Reads the watcher's events in `wanted`, which these matches must [cover](Self::covers). It
    /// reads as many events as fit into `max_bytes`, but at least one revision or one part of a
    /// revision, and never reads a value that the watcher does not receive.
    pub fn read(
        &self,
        view: &dyn StateView,
        wanted: HistoryRange,
        max_bytes: usize,
    ) -> Result<HistoryChunk, StorageFailure> {
        let compacted = read::compacted(view)?;
        let mut range = HistoryRange { to: wanted.to.min(self.searched.to), ..wanted };
        let mut batch = EventBatch::new(view, compacted, self.request.prev_kv, max_bytes);
        let mut record: Option<KeyRecord> = None;

        let first = self.positions.partition_point(|position| *position < wanted.start());
        for &position in
            self.positions[first..].iter().take_while(|position| position.revision <= wanted.to)
        {
            let revision = position.revision;
            if revision < compacted {
                return Ok(HistoryChunk { range, changes: Err(compacted), rest: None });
            }

            let is_added = if let Some(change) = self.sole_change(position) {
                batch.add(position, std::iter::once(change))?
            } else {
                if record.as_ref().is_none_or(|record| record.end < position) {
                    record = records(view, position).next().transpose()?;
                }
                let record = record
                    .as_ref()
                    .ok_or_else(|| damaged(Table::Log, "a readable revision is missing"))?;
                let is_match =
                    |change: &&ChangeRecord| self.request.matches(change.kind, &change.key);
                batch.add(position, record.changes_of(revision).filter(is_match))?
            };

            if !is_added {
                range.to = if batch.page.next_part.is_some() { revision } else { revision - 1 };
                break;
            }
        }
        Ok(HistoryChunk { range, changes: Ok(batch.page.changes), rest: batch.page.next_part })
    }

    fn sole_change(&self, position: HistoryPosition) -> Option<&ChangeRecord> {
        let at =
            self.sole_changes.binary_search_by_key(&position, |(position, _)| *position).ok()?;
        Some(&self.sole_changes[at].1)
    }
}
