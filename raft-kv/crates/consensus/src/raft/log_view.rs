//! The interface through which the core uses the Raft log. [`RaftLog`](crate::log::RaftLog)
//! implements it on files. It is a trait so that the core can be tested with a log in memory.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Entry, HardState, Index, SnapshotMeta, Term};

/// Proves that a write is on disk. Only the log can create a proof, after it has completed a sync.
/// The core requires one before it sends a vote or an acknowledgement.
pub trait DurabilityProof: Send + std::fmt::Debug {
    /// The number of the write, as given to [`LogView::stage`].
    fn number(&self) -> u64;
}

/// The Raft log. Changes are staged as writes, which the log's writer turns into
/// [`DurabilityProof`]s.
pub trait LogView {
    /// Staged bytes for the writer.
    type Write: Send;
    /// See [`DurabilityProof`].
    type Proof: DurabilityProof;

    /// Returns the state to start from: the hard state, and the *boundary*, which is the position
    /// just before the first entry. The boundary of a new, empty log has index 0.
    fn start(&self) -> (HardState, SnapshotMeta);

    /// Returns the index of the first entry, which is always the index after the boundary.
    fn first_index(&self) -> Index;

    /// Returns the index of the last entry, including staged entries, or the boundary if there is
    /// none.
    fn last_index(&self) -> Index;

    /// The term at `index`, from the boundary (`first_index() - 1`) to `last_index()`. `None`
    /// outside of this range.
    fn term(&self, index: Index) -> Result<Option<Term>, StorageFailure>;

    /// Returns the entries `from..to` in ascending order. The range must be within
    /// `first_index()..=last_index() + 1`. Returns at least one entry, and then as many as fit into
    /// `max_bytes`.
    fn entries(&self, from: Index, to: Index, max_bytes: u64)
    -> Result<Vec<Entry>, StorageFailure>;

    /// Returns the first index of the longest suffix of the log that takes at most `bytes`. If even
    /// the last entry is larger, this is the index after it.
    fn first_within(&self, bytes: u64) -> Index;

    /// Stages a write. Reads see it immediately, although it is not on disk yet.
    ///
    /// `entries` replace all existing entries from their first index on. `number` must increase by
    /// one with each call. `hard` is written if it differs from the previous hard state.
    fn stage(&mut self, number: u64, hard: Option<HardState>, entries: &[Entry]) -> Self::Write;

    /// Stages the installation of a snapshot: the log is empty after it.
    fn stage_snapshot(&mut self, number: u64, hard: HardState, meta: &SnapshotMeta) -> Self::Write;

    /// Stages a truncation, which drops the entries up to and including `meta.index`. A flushed
    /// state or a snapshot must cover them. `meta` becomes the new boundary.
    fn stage_truncate(&mut self, number: u64, meta: &SnapshotMeta) -> Self::Write;

    /// Returns the index up to which no entry remains in the log's segments. Spare files that are
    /// waiting to be reused do not count.
    fn erased_to(&self) -> Index {
        self.first_index() - 1
    }

    /// Like [`stage_truncate`](Self::stage_truncate), but also erases the dropped entries from the
    /// disk.
    ///
    /// New entries go to a new file, and obsolete files are removed instead of recycled. A file
    /// that also contains a later entry is kept until a later call. `meta` may be the current
    /// boundary, to erase what earlier truncations have left.
    fn stage_erase(&mut self, number: u64, meta: &SnapshotMeta) -> Self::Write {
        self.stage_truncate(number, meta)
    }
}
