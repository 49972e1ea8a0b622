//! Commands that need several batches: rollbacks, and points at an older revision.
//!
//! A rollback does not rewind the log or the revision. It is one new revision, which gives each key
//! that has changed since a point the value that it had then. So watchers see ordinary events. It
//! adds a point for the state before it, with which it can be undone for seven days.
//!
//! Both commands run [in steps](crate::apply::partial_entry).

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    KeyRange, PointChange, PointChangeResponse, PointOrigin, Revision, RollbackPoint,
    RollbackResult, SecretRollback, undo_point_name,
};

use super::compare::{VersionPair, next_rewritten};
use super::edit::{admit, place, put_undo};
use super::records::{known, pin_exists, pins};
use super::segments::{ChangedSince, changed_key};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::partial_entry::PartialEntry;
use crate::command::CommandResponse;
use crate::limits::{APPLY_STEP_BYTES, UNDO_POINT_LIFETIME};
use crate::mutation;
use crate::sizes::change_size;
use crate::tables::Table;
use crate::tables::format::{VersionRecord, log_key, logged_changes};

/// Executes one step. Returns the response after the last one. Only the first step can reject the
/// command.
pub fn step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    progress: &mut PartialEntry,
) -> Result<Option<CommandResponse>, ApplyError> {
    batch.command.may_change_points = true;

    let response = match change {
        PointChange::Rollback { point, .. } => {
            let point = known(batch.view(), point)?;
            rollback_step(batch, change, &point, progress)?.map(PointChangeResponse::RolledBack)
        }
        PointChange::Create { at: Some(at), .. } => {
            if progress.place.is_empty() {
                admit(batch, change)?;
            }
            let is_done = find_changed(batch, *at, progress)?;
            is_done.then(|| PointChangeResponse::Created(place(batch, change)))
        }
        _ => unreachable!("other changes fit into one batch"),
    };
    Ok(response.map(CommandResponse::Point))
}

/// Executes one step of a rollback. Returns the result after the last one.
fn rollback_step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    point: &RollbackPoint,
    progress: &mut PartialEntry,
) -> Result<Option<RollbackResult>, ApplyError> {
    let PointChange::Rollback { prefix, secrets, author, now, .. } = change else {
        unreachable!("the caller passes only rollbacks");
    };
    let Some(prefix) = point.common_prefix(prefix.as_ref()) else {
        let why = "the point undoes a rollback of other keys, and does not cover this prefix";
        return Err(Rejection::invalid("prefix", why).into());
    };

    // The last step adds a point at this revision, with which the rollback can be undone. The keys
    // that the rollback changes must be recorded as changed since that point, so it is pinned
    // already.
    let before = batch.state.revision;
    batch.pin(before, prefix.clone());

    let has_more = restore_next_keys(batch, point.revision, &prefix, *secrets, progress)?;

    progress.add_part(batch, has_more || progress.parts > 0);
    if has_more {
        return Ok(None);
    }

    let result = RollbackResult {
        to: point.revision,
        revision: before,
        compared: progress.compared,
        events: progress.events,
        kept: progress.kept,
        undo: None,
    };
    let Some(revision) = progress.finish(batch) else {
        // No key was restored: there is no new revision, and nothing to undo.
        batch.repin()?;
        return Ok(Some(result));
    };

    let undo = RollbackPoint {
        name: undo_point_name(revision),
        revision: before,
        created: from_millis(*now),
        expires: Some(from_millis(*now) + UNDO_POINT_LIFETIME),
        author: author.clone(),
        comment: String::new(),
        origin: PointOrigin::Rollback { to: point.name.clone(), revision, prefix },
    };
    let result = RollbackResult { revision, undo: Some(undo.name.clone()), ..result };
    put_undo(batch, undo)?;
    Ok(Some(result))
}

/// Gives the next keys below `prefix` the values that they had at `target`. Returns whether there
/// are more.
fn restore_next_keys(
    batch: &mut ApplyBatch,
    target: Revision,
    prefix: &Bytes,
    secrets: SecretRollback,
    progress: &mut PartialEntry,
) -> Result<bool, ApplyError> {
    let range = KeyRange::prefix(prefix.clone());
    let last_done = (!progress.place.is_empty()).then_some(&progress.place[..]);
    let changed = ChangedSince::new(batch.view(), target, &range, last_done)?;
    let (keys, has_more) = next_keys(batch, target, changed)?;

    // Watchers read a rollback in several parts from the store, and load only what they want.
    if has_more || progress.parts > 0 {
        batch.options.wants_previous = false;
    }

    let mut bytes = 0;
    for (key, versions) in keys {
        if bytes >= APPLY_STEP_BYTES {
            return Ok(true);
        }
        progress.place = key.clone();
        progress.compared += 1;

        // A key that was changed and changed back needs no event.
        if secrets.keeps(&key) || versions.are_equal(batch.view(), &key)? {
            continue;
        }
        if versions.is_rolled_back() {
            bytes += restore_key(batch, key, versions)?;
        } else {
            // Such as a key with a lease, or what a worker has observed.
            progress.kept.add(versions.class);
        }
    }
    Ok(has_more)
}

/// Returns the keys to process in one step with their versions, and whether there are more. Keys
/// that exist neither at `pin` nor now must not count, because other members may have forgotten
/// them.
fn next_keys(
    batch: &ApplyBatch,
    pin: Revision,
    mut changed: ChangedSince,
) -> Result<(Vec<(Bytes, VersionPair)>, bool), StorageFailure> {
    let mut keys = Vec::new();
    let mut bytes = 0;

    let step_keys = batch.options.step_keys;
    while let Some(found) = next_rewritten(batch.view(), &mut changed, step_keys, pin)? {
        for (key, versions) in found {
            if keys.len() >= step_keys || bytes >= APPLY_STEP_BYTES {
                return Ok((keys, true));
            }
            bytes += change_size(key.len(), 0);
            keys.push((key, versions));
        }
    }
    Ok((keys, false))
}

/// Restores a key that has no lease, and returns how many bytes this processed.
pub fn restore_key(
    batch: &mut ApplyBatch,
    key: Bytes,
    found: VersionPair,
) -> Result<usize, ApplyError> {
    let len =
        |version: &Option<VersionRecord>| version.as_ref().map_or(0, VersionRecord::value_len);
    let bytes = change_size(key.len(), len(&found.then) + len(&found.now));

    match (found.then, found.now) {
        (Some(then), now) => {
            let value = then.value(batch.view(), &key)?;
            batch.put(key, value, 0, now)?;
        }
        (None, Some(_)) if mutation!(KeepCreatedSince) => {}
        (None, Some(now)) => batch.delete(key, now)?,
        (None, None) => unreachable!("a key that exists in neither state does not differ"),
    }
    Ok(bytes)
}

/// Executes one step of collecting the keys that changed between an older revision and the next
/// point, or the current revision if there is none. Returns whether it was the last step.
fn find_changed(
    batch: &mut ApplyBatch,
    at: Revision,
    progress: &mut PartialEntry,
) -> Result<bool, ApplyError> {
    if pin_exists(batch.view(), at, &KeyRange::all())? {
        return Ok(true);
    }

    let newer = pins(batch.view())?.of(b"").into_iter().find(|pin| *pin > at);
    let changed = at + 1..=newer.unwrap_or(batch.state.revision);
    let from = if progress.place.is_empty() { log_key(at + 1, 0) } else { progress.place.clone() };

    let mut found: Vec<Bytes> = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    for pair in batch.view().scan(Table::Log, &from, None) {
        let (key, value) = pair?;
        if found.len() >= batch.options.step_keys || bytes >= APPLY_STEP_BYTES {
            next = Some(key);
            break;
        }
        let logged = logged_changes(&key, value)?;
        if logged.first().is_some_and(|(revision, _)| revision > changed.end()) {
            break;
        }
        for (_, change) in logged.iter().filter(|(revision, _)| changed.contains(revision)) {
            bytes += change_size(change.key.len(), 0);
            found.push(changed_key(at, &change.key));
        }
    }

    for key in found {
        batch.overlay.put(Table::Changed, key, &());
    }
    let Some(next) = next else { return Ok(true) };
    progress.place = next;
    Ok(false)
}
