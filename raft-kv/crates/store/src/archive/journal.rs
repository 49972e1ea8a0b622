//! The recent changes to archived records, kept in a member's memory.
//!
//! The journal is not stored on disk, because that would retain secrets that are sealed with a
//! retired data key. A reader that needs more than the journal holds must receive all records,
//! never just some of the changes.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::Index;

use super::records::{RECORD_BYTES, RecordChanges};
use crate::limits::MAX_JOURNAL_BYTES;

/// The approximate memory overhead of an entry, in addition to its records.
const ENTRY_BYTES: usize = 1024;

/// The recent changes of archived records. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Journal(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    /// The journal contains all changes after this log entry, up to and including the entry `to`.
    after: Index,
    to: Index,
    changes: VecDeque<Arc<RecordChanges>>,
    bytes: usize,
}

fn size(changes: &RecordChanges) -> usize {
    let records = changes.writes.iter().map(|((_, key), value)| {
        RECORD_BYTES + key.len() + value.as_ref().map_or(0, |value| value.len())
    });
    ENTRY_BYTES + records.sum::<usize>()
}

impl Journal {
    /// Clears the journal, which then starts after the entry `applied`.
    pub(crate) fn reset(&self, applied: Index) {
        *self.0.lock() = Entries { after: applied, to: applied, ..Entries::default() };
    }

    /// Adds the changes up to the entry `to`. This must be called before any view shows them.
    pub(crate) fn extend(&self, changes: Vec<RecordChanges>, to: Index) {
        let mut entries = self.0.lock();
        entries.to = to;
        entries.bytes += changes.iter().map(size).sum::<usize>();
        entries.changes.extend(changes.into_iter().map(Arc::new));

        while entries.bytes > MAX_JOURNAL_BYTES {
            let oldest = entries.changes.pop_front().expect("only changes have bytes");
            entries.bytes -= size(&oldest);
            entries.after = oldest.position.index;
        }
    }

    /// The changes after the entry `since` up to the entry `now`; `None` if some are no longer
    /// known.
    pub(super) fn known_since(&self, since: Index, now: Index) -> Option<Vec<RecordChanges>> {
        if now == since {
            return Some(Vec::new());
        }

        let entries = self.0.lock();
        let is_known = entries.after <= since && since < now && now <= entries.to;
        if !is_known {
            return None;
        }

        let after = |index: Index| {
            entries.changes.partition_point(|changes| changes.position.index <= index)
        };
        let changes: Vec<_> = entries.changes.range(after(since)..after(now)).cloned().collect();
        // Release the lock before copying the changes, so that applying entries is not blocked.
        drop(entries);
        Some(changes.into_iter().map(Arc::unwrap_or_clone).collect())
    }
}
