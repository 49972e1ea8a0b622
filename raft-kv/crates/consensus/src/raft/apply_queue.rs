//! Limits the memory for committed entries that are waiting to be applied.
//!
//! Raft keeps committing entries however slowly they are applied. Entries beyond
//! [`MAX_APPLY_LAG_BYTES`] are therefore held back: they stay only in the log, and are read again
//! when there is room. Entries for which the disk has no room yet are held back in the same way.

use std::collections::VecDeque;
use std::ops::Range;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{CommittedEntry, CommittedPayload, EntryKind, Index};

use super::LogView;
use crate::limits::{MAX_APPLY_LAG_BYTES, MAX_COMMITTED_BYTES};

/// The committed entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct ApplyQueue {
    /// The index and size of each entry that has been passed to the state machine.
    passed: VecDeque<(Index, usize)>,
    /// The sum of these sizes.
    bytes: usize,
    /// The indexes of the entries that are held back.
    held: Range<Index>,
    /// The membership changes among the held entries. They stay in memory, because the log does not
    /// record the configuration that results from them.
    held_changes: VecDeque<CommittedEntry>,
    /// The most entries that the state machine may have at once, if there is such a limit.
    pub(super) window: Option<u64>,
}

impl ApplyQueue {
    pub(super) fn is_full(&self) -> bool {
        self.bytes > MAX_APPLY_LAG_BYTES
    }

    /// Returns how many more entries may be passed to the state machine now.
    fn room(&self) -> u64 {
        if self.is_full() {
            return 0;
        }
        self.window.unwrap_or(u64::MAX).saturating_sub(self.passed.len() as u64)
    }

    /// Adds the next entry to `out`, or holds it back.
    pub(super) fn push(&mut self, entry: CommittedEntry, out: &mut Vec<CommittedEntry>) {
        if self.held.is_empty() {
            if self.room() > 0 {
                return self.pass(entry, out);
            }
            self.held.start = entry.index;
        }

        self.held.end = entry.index + 1;
        if let CommittedPayload::Config { .. } = entry.payload {
            self.held_changes.push_back(entry);
        }
    }

    fn pass(&mut self, entry: CommittedEntry, out: &mut Vec<CommittedEntry>) {
        self.bytes += entry.size();
        self.passed.push_back((entry.index, entry.size()));
        out.push(entry);
    }

    /// Notes that the entries up to `applied` have been applied, and adds as many held entries to
    /// `out` as now fit.
    pub(super) fn applied(
        &mut self,
        applied: Index,
        log: &impl LogView,
        out: &mut Vec<CommittedEntry>,
    ) -> Result<(), StorageFailure> {
        let applied_count = self.passed.partition_point(|(index, _)| *index <= applied);
        self.bytes -= self.passed.drain(..applied_count).map(|(_, size)| size).sum::<usize>();

        while !self.held.is_empty() && self.room() > 0 {
            let end = self.held.end.min(self.held.start.saturating_add(self.room()));
            for entry in log.entries(self.held.start, end, MAX_COMMITTED_BYTES)? {
                self.held.start = entry.index + 1;
                let entry = match entry.kind {
                    EntryKind::Normal => {
                        let payload = CommittedPayload::Proposals(entry.data);
                        CommittedEntry { index: entry.index, term: entry.term, payload }
                    }
                    EntryKind::Config => {
                        self.held_changes.pop_front().expect("it was held with its entry")
                    }
                };
                self.pass(entry, out);
            }
        }
        Ok(())
    }

    /// Discards the held entries, because a snapshot has replaced them.
    pub(super) fn skip_held(&mut self) {
        self.held = Range::default();
        self.held_changes.clear();
    }
}
