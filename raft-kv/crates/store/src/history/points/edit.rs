//! Creates and removes rollback points, in constant time.
//!
//! The versions of a removed point are not removed here. Instead its segment is marked, and each
//! member [sweeps](super::sweep) it in steps.

use raft_kv_types::error::Rejection;
use raft_kv_types::time::from_millis;
use raft_kv_types::{KeyRange, PointChange, PointOrigin, RollbackPoint};

use super::records::{has_free_point, known, list, named_key, pin_exists, pin_key, point};
use super::segments;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::kv::range::check_revision;
use crate::limits::{MAX_ALL_UNDO_POINTS, MAX_POINTS, MAX_UNDO_POINTS};
use crate::tables::Table;

/// Creates a point in one batch.
pub(super) fn create(
    batch: &mut ApplyBatch,
    change: &PointChange,
) -> Result<RollbackPoint, ApplyError> {
    let PointChange::Create { at, .. } = change else {
        unreachable!("the caller passes only creations");
    };
    if let Some(at) = *at
        && at != batch.state.revision
        && !pin_exists(batch.view(), at, &KeyRange::all())?
    {
        // Recording the keys that changed since then needs its own steps.
        let why = "a point at an older revision must be the only command in its log entry";
        return Err(Rejection::invalid("command", why).into());
    }

    admit(batch, change)?;
    Ok(place(batch, change))
}

/// Writes the requested point. The keys that changed since its revision are already recorded.
pub(super) fn place(batch: &mut ApplyBatch, change: &PointChange) -> RollbackPoint {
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

/// Rejects a creation that the state does not allow.
pub(super) fn admit(batch: &ApplyBatch, change: &PointChange) -> Result<(), ApplyError> {
    let PointChange::Create { name, at, .. } = change else {
        unreachable!("the caller passes only creations");
    };
    if let Some(at) = *at {
        let state = &batch.state;
        check_revision(batch.view(), &KeyRange::all(), at, state.revision, state.compacted)?;
    }

    if point(batch.view(), name)?.is_some() {
        let why = format!(
            "a point with the name {name:?} exists already; remove it first, or choose \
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

    if !pin_exists(batch.view(), point.revision, &KeyRange::all())? {
        segments::mark_for_sweep(&mut batch.overlay, point.revision);
    }
    batch.repin()?;
    Ok(point)
}

/// Stores the point that undoes a rollback, with the state before the rollback. If its author has
/// too many such points, the oldest of them is removed. If there are too many of all authors, the
/// author with the most points loses the oldest one.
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
