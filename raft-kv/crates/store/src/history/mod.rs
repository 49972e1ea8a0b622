//! The history of the keys: events for watchers, authors, diffs, undo and rollback points, and the
//! compaction that removes what none of them needs.

pub(crate) mod authors;
pub(crate) mod compact;
pub(crate) mod diff;
mod events;
pub(crate) mod gaps;
pub(crate) mod key_history;
pub(crate) mod points;
pub(crate) mod raise_revision;
pub(crate) mod relist;
pub(crate) mod retention;
pub(crate) mod retention_record;
pub(crate) mod step_size;
pub(crate) mod undo;

pub use events::{EventBatch, EventPage, HistoryPosition, KeyRecord, history, records};
