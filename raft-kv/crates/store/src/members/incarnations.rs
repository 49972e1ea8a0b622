//! The newest known incarnation of each member. A data directory with an older incarnation is an
//! outdated copy.
//!
//! Each time a log is opened, its incarnation number increases (docs/src/internals/disk-format.md),
//! and the leader records the new number here. The recorded number never decreases. It is removed
//! together with the member.

use std::collections::BTreeMap;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{Incarnation, MemberRecord, NodeId};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::tables::format::{load, member_key};
use crate::tables::{StateView, Table};

/// The key in [`Table::Members`] of the record with all incarnations. It follows the members and
/// the alarms.
const KEY: &[u8] = &[3];

/// Returns the newest known incarnation of each member, ordered by ID.
pub fn incarnations(view: &dyn StateView) -> Result<Vec<(NodeId, Incarnation)>, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}

fn store(batch: &mut ApplyBatch, incarnations: &BTreeMap<NodeId, Incarnation>) {
    if incarnations.is_empty() {
        batch.overlay.remove(Table::Members, KEY);
    } else {
        batch.overlay.put(Table::Members, KEY, incarnations);
    }
    batch.output.incarnations_changed = true;
}

/// Records the incarnation of a member, unless the recorded incarnation is the same or newer.
pub fn record(
    batch: &mut ApplyBatch,
    id: NodeId,
    incarnation: Incarnation,
) -> Result<CommandResponse, ApplyError> {
    if load::<MemberRecord>(batch.view(), Table::Members, &member_key(id))?.is_none() {
        return Err(Rejection::MemberNotFound { id }.into());
    }
    let mut incarnations = BTreeMap::from_iter(incarnations(batch.view())?);
    if incarnations.get(&id).is_none_or(|recorded| recorded.number < incarnation.number) {
        incarnations.insert(id, incarnation);
        store(batch, &incarnations);
    }
    Ok(CommandResponse::Done)
}

/// Removes the record of a removed member.
pub fn forget(batch: &mut ApplyBatch, id: NodeId) -> Result<(), StorageFailure> {
    let mut incarnations = BTreeMap::from_iter(incarnations(batch.view())?);
    if incarnations.remove(&id).is_some() {
        store(batch, &incarnations);
    }
    Ok(())
}
