//! The stored progress of an entry that needs several batches, and reads while there is one.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, KeptCounts, wire_struct};

use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// The progress of an entry that needs several batches.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartialEntry {
    /// The index of the entry.
    pub index: Index,
    /// For a rollback, the last processed key. For a point, the key in the log to continue with.
    pub place: Bytes,
    /// The number of compared keys.
    pub compared: u64,
    /// The number of created events.
    pub events: u64,
    /// The keys that differ and stay.
    pub kept: KeptCounts,
    /// The number of written records of the new revision.
    pub parts: u32,
    /// The size of the live keys after the completed steps.
    pub used: LiveUsage,
}
wire_struct!(PartialEntry { index, place, compared, events, kept, parts, used });

/// Returns the progress of a partially applied entry, if there is one. This is only the case while
/// it is being applied or after a crash.
pub fn partial_entry(view: &dyn StateView) -> Result<Option<PartialEntry>, StorageFailure> {
    load(view, Table::Meta, meta::PARTIAL_ENTRY)
}

/// Whether the store may contain versions that are not current yet. The newest state must then be
/// read at the current revision.
pub fn has_partial_entry(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(view.get(Table::Meta, meta::PARTIAL_ENTRY)?.is_some())
}
