//! Limits the memory for committed entries that wait for the state machine. Raft commits entries
//! however slowly they are applied. Those beyond [`MAX_APPLY_LAG_BYTES`] stay in the log, and are
//! read again when there is room. The same happens to entries for which the disk has no room yet.

use std::collections::VecDeque;
use std::ops::Range;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{CommittedEntry, CommittedPayload, EntryKind, Index};

use super::LogView;
use crate::limits::{MAX_APPLY_LAG_BYTES, MAX_COMMITTED_BYTES};

/// The committed entries that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct ApplyQueue {
    /// The index and size of each entry that the state machine has got, and the sum of the sizes.
    passed: VecDeque<(Index, usize)>,
    bytes: usize,
    /// The entries after those.
    held: Range<Index>,
    /// The membership changes among them. The log does not have their resulting configuration.
    held_changes: VecDeque<CommittedEntry>,
    /// The most entries that the state machine may have at once, if there is such a limit.
    pub(super) window: Option<u64>,
}

impl ApplyQueue {
    pub(super) fn is_full(&self) -> bool {
        self.bytes > MAX_APPLY_LAG_BYTES
    }

    /// How many more entries the state machine may get now.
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

    /// The entries up to `applied` have left the memory. Adds held entries to `out` as far as there
    /// is room.
    pub(super) fn applied(
        &mut self,
        applied: Index,
        log: &impl LogView,
        out: &mut Vec<CommittedEntry>,
    ) -> Result<(), StorageFailure> {
        let done = self.passed.partition_point(|(index, _)| *index <= applied);
        self.bytes -= self.passed.drain(..done).map(|(_, size)| size).sum::<usize>();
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

    /// A snapshot replaces the held entries.
    pub(super) fn skip_held(&mut self) {
        self.held = Range::default();
        self.held_changes.clear();
    }
}
