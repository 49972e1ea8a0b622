//! The Raft log, as consensus uses it. `storage::log` is the only implementation. It is a trait
//! because consensus is below storage and must not know about files.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Entry, HardState, Index, SnapshotMeta, Term};

/// Proves that a write is on disk. Only the log can create a proof, after a completed sync.
/// Consensus makes a promise to a peer only with a proof.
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

    /// The state to start from: vote and term, and the boundary before the first entry (index 0 for
    /// an empty log).
    fn start(&self) -> (HardState, SnapshotMeta);

    /// The first entry in the log. If the log is empty, the index after the boundary.
    fn first_index(&self) -> Index;

    /// The last entry, including staged ones. If the log is empty, the boundary.
    fn last_index(&self) -> Index;

    /// The term at `index`, from the boundary (`first_index() - 1`) to `last_index()`. `None`
    /// outside of this range.
    fn term(&self, index: Index) -> Result<Option<Term>, StorageFailure>;

    /// Returns the entries `from..to` in ascending order. The range must be within
    /// `first_index()..=last_index() + 1`. Returns at least one entry, and then as many as fit into
    /// `max_bytes`.
    fn entries(&self, from: Index, to: Index, max_bytes: u64)
    -> Result<Vec<Entry>, StorageFailure>;

    /// The lowest index from which the entries take at most `bytes` in total. If even the last
    /// entry is larger, the index after it.
    fn first_within(&self, bytes: u64) -> Index;

    /// Stages a write: reads see it from now on, although it is not on disk yet. The entries
    /// replace all existing ones from the index of the first on. `number` increases by one each
    /// time. `hard` is written if it differs from the last one.
    fn stage(&mut self, number: u64, hard: Option<HardState>, entries: &[Entry]) -> Self::Write;

    /// Stages the installation of a snapshot: the log is empty after it.
    fn stage_snapshot(&mut self, number: u64, hard: HardState, meta: &SnapshotMeta) -> Self::Write;

    /// Cuts the log: drops entries up to and including `meta.index`, which a flushed state or a
    /// snapshot covers. `meta` becomes the boundary.
    fn stage_truncate(&mut self, number: u64, meta: &SnapshotMeta) -> Self::Write;

    /// The files of the log contain no entry up to this one, except those that wait to be reused.
    fn erased_to(&self) -> Index {
        self.first_index() - 1
    }

    /// As [`stage_truncate`](Self::stage_truncate), but the dropped entries are also erased from
    /// the disk. New entries go to new files, and files that are not needed any more are removed
    /// instead of reused. An entry after the truncation keeps its file until a later call. `meta`
    /// may also be the boundary, to erase what earlier truncations left.
    fn stage_erase(&mut self, number: u64, meta: &SnapshotMeta) -> Self::Write {
        self.stage_truncate(number, meta)
    }
}
