//! The newest known run of each member. A data directory with an older run is an outdated copy.
//!
//! Each time a log is opened, its run number increases (docs/src/internals/disk-format.md), and the
//! leader records the new number here. The recorded number never decreases. It is removed together
//! with the member.

use std::collections::BTreeMap;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{MemberRecord, MemberRun, NodeId};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::tables::format::{load, member_key};
use crate::tables::{StateView, Table};

/// The key in [`Table::Members`] of the record with all runs. It follows the members and the
/// alarms.
const KEY: &[u8] = &[3];

/// Returns the newest known run of each member, ordered by ID.
pub fn runs(view: &dyn StateView) -> Result<Vec<(NodeId, MemberRun)>, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}

fn store(batch: &mut ApplyBatch, runs: &BTreeMap<NodeId, MemberRun>) {
    if runs.is_empty() {
        batch.overlay.remove(Table::Members, KEY);
    } else {
        batch.overlay.put(Table::Members, KEY, runs);
    }
    batch.output.runs_changed = true;
}

/// Records the run of a member, unless the recorded one is the same or newer.
pub fn record(
    batch: &mut ApplyBatch,
    id: NodeId,
    run: MemberRun,
) -> Result<CommandResponse, ApplyError> {
    if load::<MemberRecord>(batch.view(), Table::Members, &member_key(id))?.is_none() {
        return Err(Rejection::MemberNotFound { id }.into());
    }
    let mut runs = BTreeMap::from_iter(runs(batch.view())?);
    if runs.get(&id).is_none_or(|recorded| recorded.number < run.number) {
        runs.insert(id, run);
        store(batch, &runs);
    }
    Ok(CommandResponse::Done)
}

/// Removes the record of a removed member.
pub fn forget(batch: &mut ApplyBatch, id: NodeId) -> Result<(), StorageFailure> {
    let mut runs = BTreeMap::from_iter(runs(batch.view())?);
    if runs.remove(&id).is_some() {
        store(batch, &runs);
    }
    Ok(())
}
