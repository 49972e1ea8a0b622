//! Transfers the changes in a [`Journal`], or all records if it has lost some, in messages of a
//! limited size.
//!
//! The journal always fits in one, but all records may not. Their pages are read from different
//! states, and maybe from different members. So the changes since the first page are applied to
//! them in the end.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, wire_struct};

use super::journal::Journal;
use super::records::{Position, RecordChanges, RecordKey, Records};
use crate::tables::StateView;

/// The page that is requested.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PageRequest {
    /// The entry after which the changes begin.
    pub since: Index,
    /// Instead of changes: all records, beginning with this one.
    pub from: Option<RecordKey>,
}
wire_struct!(PageRequest { since, from });

/// Changes of records, or a part of all records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The state that it was read from.
    pub position: Position,
    /// The changes that lead to it, in order.
    pub changes: Vec<RecordChanges>,
    /// The first of all records that did not fit.
    pub next: Option<RecordKey>,
}
wire_struct!(Page { position, changes, next });

impl Page {
    /// Reads a page. A part of all records has up to `room` bytes, or one record.
    pub fn read(
        journal: &Journal,
        view: &dyn StateView,
        PageRequest { since, from }: &PageRequest,
        room: usize,
    ) -> Result<Self, StorageFailure> {
        let position = Position::of(view)?;
        if from.is_none()
            && let Some(changes) = journal.known_since(*since, position.index)
        {
            return Ok(Self { position, changes, next: None });
        }
        let (part, next) = RecordChanges::page(view, from.as_ref(), room)?;
        Ok(Self { position, changes: vec![part], next })
    }
}

/// Joins pages. Each must be read from a state that is not older than that of the one before.
#[derive(Debug)]
pub struct PageReader {
    /// The page that it needs next.
    pub request: PageRequest,
    /// How often it has begun to read all records.
    pub attempts: u32,
    /// The parts of all records so far.
    all: Option<RecordChanges>,
}

impl PageReader {
    /// Begins with the changes after the entry `since`.
    pub fn new(since: Index) -> Self {
        Self { request: PageRequest { since, from: None }, attempts: 0, all: None }
    }

    /// Adds the requested page. After the last one, it returns the changes that lead to the state
    /// of that page.
    pub fn add(
        &mut self,
        Page { position, mut changes, next }: Page,
    ) -> Option<Vec<RecordChanges>> {
        match (std::mem::replace(&mut self.request.from, next), self.all.take()) {
            (Some(_), Some(mut all)) => {
                all.writes.extend(changes.into_iter().flat_map(|part| part.writes));
                self.all = Some(all);
            }
            _ if self.request.from.is_some() => {
                self.all = changes.pop();
                self.request.since = position.index;
                self.attempts += 1;
            }
            (_, Some(all)) => {
                let mut all = Records(all);
                changes.into_iter().for_each(|changes| all.apply(changes));
                return Some(vec![RecordChanges { position, ..all.0 }]);
            }
            (_, None) => return Some(changes),
        }
        None
    }
}
