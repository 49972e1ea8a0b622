//! Transfers the changes in a [`Journal`] in messages of bounded size. If the journal no longer
//! contains all the requested changes, a full copy of the records is transferred instead.
//!
//! The journal always fits into one message, but a full copy may need several pages. Those pages
//! are read from different states, and possibly from different members, so at the end, the changes
//! since the first page are applied on top of them.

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
    /// If set, requests all records starting with this key, instead of changes.
    pub from: Option<RecordKey>,
}
wire_struct!(PageRequest { since, from });

/// Changes of records, or a part of all records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The position of the state that the page was read from.
    pub position: Position,
    /// The changes that lead to that state, in order.
    pub changes: Vec<RecordChanges>,
    /// When all records are being read, the first record that did not fit into this page.
    pub next: Option<RecordKey>,
}
wire_struct!(Page { position, changes, next });

impl Page {
    /// Reads a page. When all records are being read, a page holds up to `room` bytes, but at least
    /// one record.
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

/// Combines pages. Each page must be read from a state that is at least as recent as the previous
/// page's state.
#[derive(Debug)]
pub struct PageReader {
    /// The next page to request.
    pub request: PageRequest,
    /// How many times the reader has started a full copy that needs more than one page.
    pub attempts: u32,
    /// The records received so far, while all records are being read.
    all: Option<RecordChanges>,
}

impl PageReader {
    /// Begins with the changes after the entry `since`.
    pub fn new(since: Index) -> Self {
        Self { request: PageRequest { since, from: None }, attempts: 0, all: None }
    }

    /// Adds the requested page. After the last page, it returns the changes that lead to that
    /// page's state.
    pub fn add(
        &mut self,
        Page { position, mut changes, next }: Page,
    ) -> Option<Vec<RecordChanges>> {
        let continues_copy = self.request.from.is_some();
        let has_next_page = next.is_some();
        self.request.from = next;

        match self.all.take() {
            // This page continues a full copy.
            Some(mut all) if continues_copy => {
                all.writes.extend(changes.into_iter().flat_map(|part| part.writes));
                self.all = Some(all);
            }

            // This is the first of several pages of a full copy.
            _ if has_next_page => {
                self.all = changes.pop();
                self.request.since = position.index;
                self.attempts += 1;
            }

            // These are the changes since the first page, which make the copy consistent.
            Some(all) => {
                let mut all = Records(all);
                for changes in changes {
                    all.apply(changes);
                }
                return Some(vec![RecordChanges { position, ..all.0 }]);
            }

            // The journal had all changes, or the full copy fits into one page.
            None => return Some(changes),
        }
        None
    }
}
