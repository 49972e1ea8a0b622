//! Changes of the members' records.
//!
//! Raft decides who is a member. A committed change cannot be rejected here, so [`admit`] must pass
//! before it is proposed. The ID of a removed member is never used again.

use raft_kv_types::error::{MemberField, Rejection, StorageFailure};
use raft_kv_types::{
    ConfChange, ConfState, MemberKind, MemberKinds, MemberRecord, NodeId, SnapshotMeta,
};

use super::{incarnations, kinds};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{CommandResponse, field_limits};
use crate::members::{check_room, forming, ids, list, records};
use crate::quota::alarm;
use crate::tables::format::{load, load_meta, member_key, meta};
use crate::tables::{StateView, Table};
use crate::trust;

/// Whether the ID belongs to a node that was removed and whose certificate may still be valid.
pub fn removed(view: &dyn StateView, id: NodeId) -> Result<bool, StorageFailure> {
    Ok(trust::revocation(view, id)?.is_some())
}

/// Stores the membership `after`, which is the result of `change` in Raft.
pub fn config(
    batch: &mut ApplyBatch,
    change: &ConfChange,
    after: ConfState,
) -> Result<CommandResponse, ApplyError> {
    if let ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) = change {
        put_record(batch, record);
    }

    batch.state.applied.conf = after;
    let present = ids(&batch.state.applied.conf);
    change_kinds(batch, |kinds| {
        note_kind(kinds, change);
        kinds.retain(|id, _| present.contains(id));
    })?;

    // A new cluster starts to accept changes once enough members have joined.
    if let Some(needed) = forming(batch.view())? {
        // Read replicas count too, because they never become voters by joining.
        let kinds = kinds::kinds(batch.view())?;
        let replicas = kinds.values().filter(|kind| **kind == MemberKind::Replica).count();
        if (batch.state.applied.conf.voters.len() + replicas) as u64 >= needed {
            batch.overlay.remove(Table::Meta, meta::FORMING);
        }
    }

    for record in records(batch.view())? {
        if !present.contains(&record.id) {
            batch.overlay.remove(Table::Members, member_key(record.id));
            trust::revoke_member(batch, record.id, &record.name)?;
            alarm::forget(batch, record.id)?;
            incarnations::forget(batch, record.id)?;
        }
    }

    batch.output.members_changed = true;
    Ok(CommandResponse::Members(list(batch.view(), &batch.state.applied.conf)?))
}

fn put_record(batch: &mut ApplyBatch, record: &MemberRecord) {
    batch.overlay.put(Table::Members, member_key(record.id), record);
}

/// Changes the kinds of the members. There is no record while all are ordinary voters.
pub fn change_kinds(
    batch: &mut ApplyBatch,
    change: impl FnOnce(&mut MemberKinds),
) -> Result<(), StorageFailure> {
    let before = kinds::kinds(batch.view())?;
    let mut after = before.clone();
    change(&mut after);

    if after == before {
        return Ok(());
    }
    if after.is_empty() {
        batch.overlay.remove(Table::Members, kinds::KEY);
    } else {
        batch.overlay.put(Table::Members, kinds::KEY, &after);
    }
    batch.output.members_changed = true;
    Ok(())
}

/// Records the kind that a member has after a change.
fn note_kind(kinds: &mut MemberKinds, change: &ConfChange) {
    match change {
        ConfChange::AddAs(record, kind) => {
            kinds.insert(record.id, *kind);
        }
        ConfChange::Promote(id) => {
            kinds.remove(id);
        }
        ConfChange::AddLearner(_) | ConfChange::Remove(_) => {}
    }
}

/// Changes the name or address of a member. The address is allowed to be in use, because two
/// members that swap their addresses announce them one after the other.
pub fn update(
    batch: &mut ApplyBatch,
    record: &MemberRecord,
) -> Result<CommandResponse, ApplyError> {
    let Some(old) = load::<MemberRecord>(batch.view(), Table::Members, &member_key(record.id))?
    else {
        return Err(Rejection::MemberNotFound { id: record.id }.into());
    };

    // An announced member may receive its name only by joining.
    if old.is_announced() {
        return Err(Rejection::invalid("member name", "a member gets it when it joins").into());
    }

    check_name(batch.view(), record)?;
    // A compromised member must not be able to escape a purge by swapping its name with another
    // member.
    if old.name != record.name {
        trust::count_as_new(batch, record.id)?;
    }

    put_record(batch, record);
    batch.output.members_changed = true;
    Ok(CommandResponse::Members(list(batch.view(), &batch.state.applied.conf)?))
}

/// Rejects a name that another member uses.
fn check_name(view: &dyn StateView, record: &MemberRecord) -> Result<(), ApplyError> {
    if record.is_announced() {
        Ok(())
    } else {
        check_unique(view, record, MemberField::Name, |record| &record.name)
    }
}

/// Rejects a name or address that another member uses.
pub fn check_free(view: &dyn StateView, record: &MemberRecord) -> Result<(), ApplyError> {
    check_name(view, record)?;
    check_unique(view, record, MemberField::Address, |record| &record.addr)
}

fn check_unique(
    view: &dyn StateView,
    record: &MemberRecord,
    field: MemberField,
    value: impl Fn(&MemberRecord) -> &String,
) -> Result<(), ApplyError> {
    let mut others = records(view)?.into_iter().filter(|other| other.id != record.id);
    match others.find(|other| value(other) == value(record)) {
        Some(other) => {
            let value = value(record).clone();
            Err(Rejection::MemberConflict { field, value, owner: other.id }.into())
        }
        None => Ok(()),
    }
}

/// Rejects a new member that could not be added even after the member `old` was removed.
pub fn admit_replacement(
    view: &dyn StateView,
    change: &ConfChange,
    old: NodeId,
) -> Result<(), ApplyError> {
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    let mut members = list(view, &applied.conf)?;
    members.retain(|member| member.record.id != old);
    Ok(check_room(&members, change.adds_replica())?)
}

/// Rejects a membership change that the records do not allow. Must be called before the change is
/// proposed, on a state that contains all earlier changes.
pub fn admit(view: &dyn StateView, change: &ConfChange) -> Result<(), ApplyError> {
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    let conf = applied.conf;
    let member_ids = ids(&conf);

    match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            field_limits::member(record)?;
            if removed(view, record.id)? {
                let why = "was removed, and its ID can't be used again; empty its data directory \
                           and let it join again";
                return Err(
                    Rejection::InvalidMemberChange { id: record.id, why: why.into() }.into()
                );
            }
            if conf.votes(record.id) {
                let why = "is already a voter";
                return Err(
                    Rejection::InvalidMemberChange { id: record.id, why: why.into() }.into()
                );
            }
            if !member_ids.contains(&record.id) {
                check_room(&list(view, &conf)?, change.adds_replica())?;
            }
            check_free(view, record)
        }
        ConfChange::Promote(id) | ConfChange::Remove(id) if !member_ids.contains(id) => {
            Err(Rejection::MemberNotFound { id: *id }.into())
        }
        ConfChange::Promote(id) if !conf.learners.contains(id) => {
            let why = "already votes; only a learner can be promoted";
            Err(Rejection::InvalidMemberChange { id: *id, why: why.into() }.into())
        }
        ConfChange::Remove(id) if conf.voters.as_slice() == [*id] => {
            let why = "it is the only voter; promote another member first";
            Err(Rejection::MemberRequired { id: *id, why: why.into() }.into())
        }
        ConfChange::Promote(_) | ConfChange::Remove(_) => Ok(()),
    }
}
