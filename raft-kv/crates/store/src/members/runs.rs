//! The newest known run of each member. A data directory with an older run is an outdated copy.
//!
//! Each time a log is opened, its run number increases (docs/src/internals/disk-format.md), and the
//! leader records the new number here. The recorded number never decreases. It is removed together
//! with the member.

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

fn store(batch: &mut ApplyBatch, runs: &[(NodeId, MemberRun)]) {
    match runs {
        [] => batch.overlay.remove(Table::Members, KEY),
        some => batch.overlay.put(Table::Members, KEY, &some.to_vec()),
    }
    batch.output.runs_changed = true;
}

/// Records the run of a member, unless the recorded one is the same or newer.
pub fn record(batch: &mut ApplyBatch, id: NodeId, run: MemberRun) -> Result<CommandResponse, ApplyError> {
    if load::<MemberRecord>(batch.view(), Table::Members, &member_key(id))?.is_none() {
        return Err(Rejection::MemberNotFound { id }.into());
    }
    let mut runs = runs(batch.view())?;
    match runs.binary_search_by_key(&id, |(id, _)| *id) {
        Ok(at) if runs[at].1.number >= run.number => return Ok(CommandResponse::Done),
        Ok(at) => runs[at].1 = run,
        Err(at) => runs.insert(at, (id, run)),
    }
    store(batch, &runs);
    Ok(CommandResponse::Done)
}

/// Removes the record of a removed member.
pub fn forget(batch: &mut ApplyBatch, id: NodeId) -> Result<(), StorageFailure> {
    let mut runs = runs(batch.view())?;
    let before = runs.len();
    runs.retain(|(member, _)| *member != id);
    if runs.len() != before {
        store(batch, &runs);
    }
    Ok(())
}
