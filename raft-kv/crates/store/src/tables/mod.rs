//! The ordered key-value store below the state machine: tables with byte keys, atomic batches of
//! writes, and reads from frozen views.
//!
//! There are two implementations: the crate `raft-kv-rocks`, and an in-memory store for tests and
//! the simulator. The same conformance suite tests both.

#[cfg(any(test, feature = "test-hooks"))]
pub mod conformance;
pub(crate) mod cow_map;
pub(crate) mod format;

pub use format::{split_value_key, value_key};
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod memory;
pub(crate) mod sorted_keys;

use std::iter::Peekable;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;

/// The tables. Each has its own keys. Their numbers and names are stored on disk and never change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Table {
    /// User key → the record of its current version.
    Live,
    /// (User key, revision) → a superseded version.
    Past,
    /// Revision → the changes that it made and their author. A record may also cover some preceding
    /// revisions.
    Log,
    /// Lease ID → the lease.
    Lease,
    /// (Lease ID, user key) → nothing. Records which keys are attached to a lease.
    Attached,
    /// Single records: the applied index, the revision, the compacted revision, the cluster ID.
    Meta,
    /// Node ID → the record of the member.
    Members,
    /// Trusted roots, nodes, join tokens, revocations and users, each with its own key.
    Trust,
    /// Client ID → the response to its last request.
    Retries,
    /// (Mod revision, user key) → a value that is too large for the record of its version, which is
    /// in `Live` or `Past`.
    Values,
    /// Rollback points and their schedules, each with its own key.
    Points,
    /// (Revision of a rollback point, user key) → nothing. Records which keys changed after the
    /// point, and the authors that points keep. This table is local, because members differ in how
    /// much of it they have removed.
    Changed,
}

impl Table {
    /// All tables.
    pub const ALL: [Self; 12] = [
        Self::Live,
        Self::Past,
        Self::Log,
        Self::Lease,
        Self::Attached,
        Self::Meta,
        Self::Members,
        Self::Trust,
        Self::Retries,
        Self::Values,
        Self::Points,
        Self::Changed,
    ];

    /// The name of the table on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Past => "past",
            Self::Log => "log",
            Self::Lease => "lease",
            Self::Attached => "attached",
            Self::Meta => "meta",
            Self::Members => "members",
            Self::Trust => "trust",
            Self::Retries => "retries",
            Self::Values => "values",
            Self::Points => "points",
            Self::Changed => "changed",
        }
    }
}

/// Key-value pairs of a table, in order.
pub type Pairs<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StorageFailure>> + 'a>;

/// A callback that receives the key and the value of each pair, until it returns `Break`.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Merges the pairs of a table with newer changes to it, both in ascending order. A change hides
/// the pair with the same key, and its value is `None` if the key was removed.
pub fn with_changes<'a>(
    stored: Pairs<'a>,
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)> + 'a,
) -> Pairs<'a> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return stored;
    }
    Box::new(ChangedPairs { stored: stored.peekable(), changes })
}

struct ChangedPairs<'a, I: Iterator> {
    stored: Peekable<Pairs<'a>>,
    changes: Peekable<I>,
}

impl<I: Iterator<Item = (Bytes, Option<Bytes>)>> Iterator for ChangedPairs<'_, I> {
    type Item = Result<(Bytes, Bytes), StorageFailure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let Some((key, _)) = self.changes.peek() else { return self.stored.next() };
            match self.stored.peek() {
                Some(Err(_)) => return self.stored.next(),
                Some(Ok((stored, _))) if stored < key => return self.stored.next(),
                Some(Ok((stored, _))) if stored == key => drop(self.stored.next()),
                _ => {}
            }
            let (key, value) = self.changes.next().expect("the iterator was peeked");
            if let Some(value) = value {
                return Some(Ok((key, value)));
            }
        }
    }
}

/// Read access. All reads through one `StateView` from [`StateStore::view`] see the same state.
pub trait StateView {
    /// Returns the value of `key`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure>;

    /// Returns the pairs with `from <= key` and, if given, `key < to`, in ascending order. The
    /// iterator reads lazily.
    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a>;

    /// Calls `visit` with the pairs that [`scan`](Self::scan) returns, until it breaks. A store can
    /// override this to pass them without copying them.
    fn visit(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), StorageFailure> {
        for pair in self.scan(table, from, to) {
            let (key, value) = pair?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the number of tombstones that scans on this thread have skipped so far. A store may
    /// keep tombstones for a while, and members differ in how long, so this number must not affect
    /// how an entry is applied.
    fn skipped(&self) -> u64 {
        0
    }
}

/// Writes that are applied atomically and in order, so a later write of the same key wins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateBatch {
    /// The table, the key, and the new value or `None` to remove the key.
    pub writes: Vec<(Table, Bytes, Option<Bytes>)>,
}

/// An ordered store. Clones are cheap and share the same data. Only one of them may write.
pub trait StateStore: Clone + Send + Sync + 'static {
    /// Calls `read` with a frozen view, which does not see concurrent writes.
    fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R;

    /// Applies the batch atomically. After a crash, the store contains all batches up to some point
    /// at or after the last [`flush`](Self::flush), and none after that point.
    fn write(&self, batch: StateBatch) -> Result<(), StorageFailure>;

    /// Returns once everything written before the call survives a crash.
    fn flush(&self) -> Result<(), StorageFailure>;
}

/// The name of the store in error messages.
pub const STORE: &str = "state";
