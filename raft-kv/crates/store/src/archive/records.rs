//! The records other than keys that an archive contains. They are selected by their class, so a new
//! kind of record is archived without any change here.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::{Malformed, Reader, Sink, Wire, malformed};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StateClassExt;
use raft_kv_types::{Effect, Index, Operation, Revision, SnapshotMeta, StateClass, wire_struct};

use crate::mutation;
use crate::tables::format::{class_of, class_of_table, load_meta, meta};
use crate::tables::{Pairs, StateView, Table};

/// The approximate memory overhead of a record, in addition to its key and value. Its overhead in a
/// message is smaller.
pub(super) const RECORD_BYTES: usize = 96;

/// A position in a cluster's sequence of changes. A revision alone is too coarse, because records
/// other than keys change without creating a revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Position {
    /// The keys have the changes up to this revision.
    pub revision: Revision,
    /// The other records have the changes up to this log entry.
    pub index: Index,
}
wire_struct!(Position { revision, index });

impl Position {
    /// The position of a state.
    pub fn of(view: &dyn StateView) -> Result<Self, StorageFailure> {
        let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
        Ok(Self { revision: load_meta(view, meta::REVISION)?, index: applied.index })
    }
}

fn is_archived_class(class: StateClass) -> bool {
    class.effect(Operation::Archive) == Effect::Copied
        && !(class == StateClass::Security && mutation!(ArchiveOmitsSecurity))
}

/// Whether a record is archived as it is stored.
#[inline]
pub fn is_archived(table: Table, key: &[u8]) -> bool {
    match table {
        // This table can be derived from the key events.
        Table::Attached => false,
        // These are positions in the log, which a restored cluster does not have.
        Table::Meta if key == meta::APPLIED || key == meta::ERASE_TO => false,
        // Otherwise, each report of an archiver would be a change that it has to archive.
        Table::Meta if key == meta::BACKUPS => false,
        _ => is_archived_class(class_of(table, key)),
    }
}

impl Wire for Table {
    fn encode(&self, out: &mut impl Sink) {
        (*self as u8).encode(out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let table = Self::ALL.get(usize::from(u8::decode(input)?));
        table.map_or_else(|| malformed("unknown table"), |table| Ok(*table))
    }
}

/// The table and the key of a record.
pub type RecordKey = (Table, Bytes);

/// The archived records that one log entry has changed, or all of them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordChanges {
    /// The entry, and the revision after it.
    pub position: Position,
    /// The time of the entry in milliseconds since 1970; 0 if it has none.
    pub time: i64,
    /// Whether these are all records. If so, any other records are removed, and the times of the
    /// individual changes are unknown.
    pub is_complete: bool,
    /// The new values by table and key; `None` for a record that was removed.
    pub writes: BTreeMap<RecordKey, Option<Bytes>>,
}
wire_struct!(RecordChanges { position, time, is_complete, writes });

impl RecordChanges {
    /// All archived records of a state.
    pub fn complete(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(Self::page(view, None, usize::MAX)?.0)
    }

    /// Returns the archived records, starting at `from`, that fit into `room` bytes, but at least
    /// one record. Also returns the key of the next record, if there are more.
    pub(super) fn page(
        view: &dyn StateView,
        from: Option<&RecordKey>,
        room: usize,
    ) -> Result<(Self, Option<RecordKey>), StorageFailure> {
        let mut page = Self { position: Position::of(view)?, is_complete: true, ..Self::default() };
        let mut bytes = 0;

        for table in Table::ALL {
            if table == Table::Attached || !class_of_table(table).is_none_or(is_archived_class) {
                continue;
            }

            let first: &[u8] = match from {
                Some((first, _)) if *first > table => continue,
                Some((first, key)) if *first == table => key,
                _ => b"",
            };

            for pair in view.scan(table, first, None) {
                let (key, value) = pair?;
                if !is_archived(table, &key) {
                    continue;
                }

                bytes += RECORD_BYTES + key.len() + value.len();
                if bytes > room && !page.writes.is_empty() {
                    return Ok((page, Some((table, key))));
                }
                page.writes.insert((table, key), Some(value));
            }
        }
        Ok((page, None))
    }
}

/// The archived records of a state, held in memory. As a [`StateView`], it contains no keys.
#[derive(Clone, Debug)]
pub struct Records(pub(super) RecordChanges);

impl Records {
    /// Reads the archived records of a state.
    pub fn of(view: &dyn StateView) -> Result<Self, StorageFailure> {
        RecordChanges::complete(view).map(Self)
    }

    /// Applies `changes`, unless they have been applied already.
    pub fn apply(&mut self, changes: RecordChanges) {
        if changes.position.index <= self.0.position.index {
            return;
        }
        if changes.is_complete {
            self.0.writes.clear();
        }

        self.0.position = changes.position;
        for (record_key, value) in changes.writes {
            match value {
                Some(_) => self.0.writes.insert(record_key, value),
                None => self.0.writes.remove(&record_key),
            };
        }
    }
}

impl StateView for Records {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        Ok(self.0.writes.get(&(table, Bytes::copy_from_slice(key))).cloned().flatten())
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        let to = to.map(Bytes::copy_from_slice);
        let rest = self.0.writes.range((table, Bytes::copy_from_slice(from))..);
        let within = rest.take_while(move |((record_table, key), _)| {
            *record_table == table && to.as_ref().is_none_or(|to| key < to)
        });
        Box::new(within.filter_map(|((_, key), value)| Some(Ok((key.clone(), value.clone()?)))))
    }
}
