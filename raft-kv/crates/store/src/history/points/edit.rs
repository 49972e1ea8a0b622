//! Creates and removes rollback points. This takes constant time, except for a new point at an
//! older revision, for which a [job](crate::job) must first find the keys that have changed since
//! then.
//!
//! Removing a point does not remove its versions. Instead, its segment is marked, and each member
//! [sweeps](super::sweep) it in steps.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::footprint::Footprint;
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    KeyRange, PointChange, PointChangeResponse, PointOrigin, Revision, RollbackPoint,
};

use super::records::{has_free_point, known, list, named_key, pin_exists, pin_key, point};
use super::segments;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::job::record::Work;
use crate::kv::range::check_revision;
use crate::limits::{APPLY_STEP_BYTES, MAX_ALL_UNDO_POINTS, MAX_POINTS, MAX_UNDO_POINTS};
use crate::tables::Table;
use crate::tables::format::{changed_key, log_key, logged_changes};

/// Creates a point, or starts a job that creates it.
pub(super) fn create(
    batch: &mut ApplyBatch,
    change: &PointChange,
) -> Result<CommandResponse, ApplyError> {
    let PointChange::Create { at, .. } = change else {
        unreachable!("the caller passes only creations");
    };
    let current = batch.state.revision;
    let at = at.unwrap_or(current);
    check_revision(batch.view(), &KeyRange::all(), at, current, batch.state.compacted)?;
    admit(batch, change)?;

    if at == current || pin_exists(batch.view(), at, &KeyRange::all())? {
        return Ok(CommandResponse::Point(PointChangeResponse::Created(place(batch, change))));
    }

    // The changes after the next point are already recorded for that point.
    let next_point = batch.state.pins.of(b"").into_iter().find(|pin| *pin > at);
    let until = next_point.unwrap_or(current);
    batch.start_job(Work::CreatePoint { at, until, next_record: log_key(at + 1, 0) })
}

/// Executes one step of [`Work::CreatePoint`]. Returns the response if this was the last step.
pub fn create_step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    (at, until): (Revision, Revision),
    next_record: &mut Bytes,
) -> Result<Option<PointChangeResponse>, ApplyError> {
    let changed = at + 1..=until;
    let mut found: Vec<Bytes> = Vec::new();
    let mut bytes = 0;
    let mut has_more = false;

    for pair in batch.view().scan(Table::Log, next_record, None) {
        let (key, value) = pair?;
        if found.len() >= batch.options.step_keys || bytes >= APPLY_STEP_BYTES {
            *next_record = key;
            has_more = true;
            break;
        }

        let logged = logged_changes(&key, value)?;
        if logged.first().is_some_and(|(revision, _)| *revision > until) {
            break;
        }
        for (_, change) in logged.iter().filter(|(revision, _)| changed.contains(revision)) {
            bytes += Footprint::Change.of(change.key.len(), 0);
            found.push(changed_key(at, &change.key));
        }
    }

    for key in found {
        batch.overlay.put(Table::Changed, key, &());
    }
    if has_more {
        return Ok(None);
    }

    // Other points may have been created while the job was running.
    admit(batch, change)?;
    Ok(Some(PointChangeResponse::Created(place(batch, change))))
}

/// Writes the requested point. The keys that have changed since its revision must already be
/// recorded.
fn place(batch: &mut ApplyBatch, change: &PointChange) -> RollbackPoint {
    let PointChange::Create { name, at, expires, author, comment, now } = change else {
        unreachable!("the caller passes only creations");
    };
    let point = RollbackPoint {
        name: name.clone(),
        revision: at.unwrap_or(batch.state.revision),
        created: from_millis(*now),
        expires: expires.map(from_millis),
        author: author.clone(),
        comment: comment.clone(),
        origin: PointOrigin::Request,
    };
    put(batch, &point);
    point
}

/// Rejects a creation if its name is taken, or if there are too many points.
fn admit(batch: &ApplyBatch, change: &PointChange) -> Result<(), ApplyError> {
    let PointChange::Create { name, .. } = change else {
        unreachable!("the caller passes only creations");
    };

    if point(batch.view(), name)?.is_some() {
        let why = format!(
            "a point with the name {name:?} already exists; remove it first, or choose \
            another name"
        );
        return Err(Rejection::invalid("point name", why).into());
    }

    if !has_free_point(&super::records::list(batch.view())?) {
        let why = format!("there are already {MAX_POINTS}, which is the limit; remove some first");
        return Err(Rejection::invalid("rollback points", why).into());
    }
    Ok(())
}

/// Writes the records of a point.
pub(super) fn put(batch: &mut ApplyBatch, point: &RollbackPoint) {
    batch.overlay.put(Table::Points, named_key(&point.name), point);
    batch.overlay.write(Table::Points, pin_key(point.revision, &point.name), Some(point.prefix()));
    if point.prefix().is_empty() {
        segments::unmark(&mut batch.overlay, point.revision);
    }
    batch.pin(point.revision, point.prefix());
}

/// Removes a point.
pub(super) fn remove(batch: &mut ApplyBatch, name: &str) -> Result<RollbackPoint, ApplyError> {
    let point = known(batch.view(), name)?;
    batch.overlay.remove(Table::Points, named_key(name));
    batch.overlay.remove(Table::Points, pin_key(point.revision, name));

    release_pin(batch, point.revision, point.prefix())?;
    batch.repin()?;
    Ok(point)
}

/// Lets members remove the versions below `prefix` that were kept for `revision`, unless a point
/// still keeps them.
pub fn release_pin(
    batch: &mut ApplyBatch,
    revision: Revision,
    prefix: Bytes,
) -> Result<(), StorageFailure> {
    if !pin_exists(batch.view(), revision, &KeyRange::prefix(prefix))? {
        segments::mark_for_sweep(&mut batch.overlay, revision);
    }
    Ok(())
}

/// Stores the point that undoes a rollback, which holds the state before the rollback.
///
/// If its author already has too many such points, that author's oldest point is removed. If there
/// are too many points in total, the author with the most points loses the oldest.
pub(super) fn put_undo(batch: &mut ApplyBatch, point: RollbackPoint) -> Result<(), ApplyError> {
    let undone = |point: &RollbackPoint| match point.origin {
        PointOrigin::Rollback { revision, .. } => Some(revision),
        PointOrigin::Request | PointOrigin::Schedule { .. } => None,
    };
    let mut older = list(batch.view())?;
    older.retain(|point| undone(point).is_some());
    older.sort_by_key(undone);

    let count = |author: &str| older.iter().filter(|point| point.author == author).count();
    let losing_author = if count(&point.author) >= MAX_UNDO_POINTS {
        Some(&point.author)
    } else if older.len() >= MAX_ALL_UNDO_POINTS {
        older.iter().rev().map(|point| &point.author).max_by_key(|author| count(author))
    } else {
        None
    };
    if let Some(oldest) = older.iter().find(|point| Some(&point.author) == losing_author) {
        remove(batch, &oldest.name)?;
    }

    put(batch, &point);
    Ok(())
}
