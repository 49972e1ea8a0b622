//! The stored progress of an entry that needs several batches, and reads while there is one.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, LeaseId, Revision, wire_struct};

use crate::kv::versions::version_at;
use crate::mutation;
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{SupersededVersion, load, load_meta, log_key, logged_changes, meta, past_key};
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
    /// The number of written records of the new revision.
    pub parts: u32,
    /// The size of the live keys after the completed steps.
    pub used: LiveUsage,
}
wire_struct!(PartialEntry { index, place, compared, events, parts, used });

/// Returns the progress of a partially applied entry, if there is one. This is only the case while
/// it is being applied or after a crash.
pub fn partial_entry(view: &dyn StateView) -> Result<Option<PartialEntry>, StorageFailure> {
    load(view, Table::Meta, meta::PARTIAL_ENTRY)
}

/// Whether the store may contain versions that are not current yet. The newest state must then be
/// read at the current revision.
pub fn has_partial_entry(view: &dyn StateView) -> Result<bool, StorageFailure> {
    if mutation!(ReadHalfRollback) {
        return Ok(false);
    }
    Ok(view.get(Table::Meta, meta::PARTIAL_ENTRY)?.is_some())
}

/// Returns the keys that are attached to a lease at the current revision, during a partially
/// applied rollback. The rollback may already have attached or detached some keys.
pub fn keys_of_lease(
    view: &dyn StateView,
    id: LeaseId,
    attached: Vec<Bytes>,
) -> Result<Vec<Bytes>, StorageFailure> {
    let current: Revision = load_meta(view, meta::REVISION)?;
    let mut keys = BTreeSet::new();
    for key in attached {
        if version_at(view, &key, Some(current))?.is_some_and(|version| version.lease == id) {
            keys.insert(key);
        }
    }
    let from = log_key(current + 1, 0);
    for pair in view.scan(Table::Log, &from, Some(&log_key(current + 2, 0))) {
        let (record, value) = pair?;
        for (_, change) in logged_changes(&record, value)? {
            let past: Option<SupersededVersion> =
                load(view, Table::Past, &past_key(&change.key, change.superseded))?;
            if past.is_some_and(|past| past.stored.lease == id) {
                keys.insert(change.key);
            }
        }
    }
    Ok(keys.into_iter().collect())
}
