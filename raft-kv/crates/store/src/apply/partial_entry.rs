//! An entry that needs several batches: its stored progress, and reads while there is one.
//!
//! Rollbacks, large deletes and the end of large leases process keys in a fixed order, and a
//! limited number in each step, so their memory is bounded. Each step also writes its progress.
//! After a crash, the command continues where the last batch ended and produces the same bytes.
//!
//! What the steps write belongs to the next revision, which becomes current only with the last
//! step. Until then it must be invisible, so every read of the newest state uses the current
//! revision instead; see [`has_partial_entry`]. Nothing else may be applied or collected between
//! the steps.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, KeptCounts, Revision, wire_struct};

use super::batch::ApplyBatch;
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// The progress of an entry that needs several batches.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartialEntry {
    /// The index of the entry.
    pub index: Index,
    /// For a rollback, the last processed key. For a delete, the key to continue with. For a point,
    /// the key in the log to continue with. Empty before the first step.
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

impl PartialEntry {
    /// Makes the changes of the current step one part of the new revision. Unless it may be one of
    /// many, its events also stay in memory for watchers.
    pub fn add_part(&mut self, batch: &mut ApplyBatch, is_one_of_many: bool) {
        let events = batch.finish_part(self.parts, is_one_of_many);
        if events > 0 {
            self.events += events;
            self.parts += 1;
        }
    }

    /// Makes all parts visible at once. Returns their revision; `None` if no key has changed.
    pub fn finish(&self, batch: &mut ApplyBatch) -> Option<Revision> {
        if self.events == 0 {
            return None;
        }

        batch.finish_parts();
        let revision = batch.state.revision;
        if batch.output.changes.is_empty() {
            // The events are not in memory. Watchers read them from the store.
            batch.output.large.push(revision);
        }
        Some(revision)
    }
}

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
