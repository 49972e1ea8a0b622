//! The recent changes of archived records, in the memory of a member.
//!
//! It is not stored, because it would keep secrets that are sealed with a retired data key. A
//! reader that needs more than it has must get all records, and never only some of the changes.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::Index;

use super::records::{RECORD_BYTES, RecordChanges};
use crate::limits::MAX_JOURNAL_BYTES;

/// About what an entry needs in memory besides its records.
const ENTRY_BYTES: usize = 1024;

/// The recent changes of archived records. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Journal(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    /// It has all changes after this entry, up to the entry `to`.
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
    /// Begins again after the entry `applied`.
    pub(crate) fn reset(&self, applied: Index) {
        *self.0.lock() = Entries { after: applied, to: applied, ..Entries::default() };
    }

    /// Adds the changes up to the entry `to`. Must be called before any view shows them.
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
        let after = |index: Index| entries.changes.partition_point(|it| it.position.index <= index);
        let found: Vec<_> = entries.changes.range(after(since)..after(now)).cloned().collect();
        // Entries are applied again while the changes are copied.
        drop(entries);
        Some(found.into_iter().map(Arc::unwrap_or_clone).collect())
    }
}
