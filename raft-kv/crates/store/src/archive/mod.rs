//! What an archive contains in addition to key events, and how a state is rebuilt from it.
//!
//! A member's [`Journal`] tells which other records have changed, entry by entry. A [`Replay`]
//! applies these changes and the events to a full backup. [`later_revocations`] names what a
//! restore to an earlier time would undo. Files, clocks and encryption belong to the crate
//! `raft-kv`.

pub(crate) mod journal;
mod pages;
pub(crate) mod records;
mod replay;
mod revocations;

pub use journal::Journal;
pub use pages::{Page, PageReader, PageRequest};
pub use records::{Position, RecordChanges, RecordKey, Records, is_archived};
pub use replay::{Replay, needs_data_keys};
pub use revocations::{LaterRevocation, later_revocations};
