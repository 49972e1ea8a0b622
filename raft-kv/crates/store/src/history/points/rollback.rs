//! Commands that need several batches: rollbacks, and points at an older revision.
//!
//! A rollback does not rewind the log or the revision. It is one new revision, which gives each key
//! that has changed since a point the value that it had then. So watchers see ordinary events. It
//! adds a point for the state before it, with which it can be undone for seven days.
//!
//! Both commands process keys in a fixed order and a limited number in each step, so memory use is
//! bounded. Each step also writes its progress. After a crash, the command continues where the last
//! batch ended and produces the same bytes.
//!
//! The versions that a rollback writes belong to the next revision, which becomes current only with
//! the last step. Until then they must be invisible, so every read of the newest state uses the
//! current revision instead; see [`has_partial_entry`](super::has_partial_entry). Nothing else may
//! be applied or collected between the steps.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    Index, KeyRange, PointChange, PointChangeResponse, PointOrigin, Revision, RollbackPoint,
    RollbackResult, SecretRollback, undo_point_name,
};

use super::compare::{VersionPair, rewritten};
use super::edit::{admit, place, put_undo};
use super::partial_entry::{PartialEntry, partial_entry};
use super::records::{known, pin_exists, pins};
use super::segments::{ChangedSince, changed_key};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::limits::{ROLLBACK_STEP_BYTES, UNDO_POINT_LIFETIME};
use crate::mutation;
use crate::tables::Table;
use crate::tables::format::{VersionRecord, log_key, logged_changes, meta};

/// Executes one step of the entry `index`. Returns `None` if more steps follow; the progress has
/// then been written. Only the first step can reject the command, and a rejected command has
/// changed nothing.
pub fn step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    index: Index,
) -> Result<Option<CommandResponse>, ApplyError> {
    let stored = partial_entry(batch.view())?;
    assert!(
        stored.as_ref().is_none_or(|it| it.index == index),
        "another entry is partially applied"
    );
    let is_first = stored.is_none();
    let mut progress =
        stored.unwrap_or(PartialEntry { index, used: batch.state.used, ..PartialEntry::default() });

    // The size of the data is not stored before the last step, so the progress carries it.
    batch.state.used = progress.used;
    let reply = match change {
        PointChange::Rollback { point, .. } => {
            let point = known(batch.view(), point)?;
            rollback_step(batch, change, &point, &mut progress)?
                .map(PointChangeResponse::RolledBack)
        }
        PointChange::Create { at: Some(at), .. } => {
            if is_first {
                admit(batch, change)?;
            }
            let is_done = find_changed(batch, *at, &mut progress)?;
            if is_done { Some(PointChangeResponse::Created(place(batch, change))) } else { None }
        }
        _ => unreachable!("other changes fit into one batch"),
    };
    progress.used = batch.state.used;

    if reply.is_none() {
        batch.overlay.put(Table::Meta, meta::PARTIAL_ENTRY, &progress);
    } else if !is_first {
        batch.overlay.remove(Table::Meta, meta::PARTIAL_ENTRY);
    }
    Ok(reply.map(CommandResponse::Point))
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
        let why = "the point undoes a rollback of other keys, and has only those";
        return Err(Rejection::invalid("prefix", why).into());
    };

    // The last step adds a point at this revision, with which the rollback can be undone. The keys
    // that the rollback changes must be recorded as changed since that point, so it is pinned
    // already.
    let before = batch.state.revision;
    batch.pin(before, prefix.clone());

    let has_more = restore_next_keys(batch, point.revision, &prefix, *secrets, progress)?;

    // The events of each step are one part of the new revision.
    let has_several_parts = has_more || progress.parts > 0;
    let events = batch.finish_part(progress.parts, has_several_parts);
    if events > 0 {
        progress.events += events;
        progress.parts += 1;
    }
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
    if progress.events == 0 {
        // No key was restored: there is no new revision, and nothing to undo.
        batch.repin()?;
        return Ok(Some(result));
    }

    // This makes all parts visible at once.
    batch.finish_parts();
    let revision = batch.state.revision;
    if batch.output.changes.is_empty() {
        // The events are not in memory. Watchers read them from the store.
        batch.output.large.push(revision);
    }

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

    let mut bytes = 0;
    for (key, versions) in keys {
        if bytes >= ROLLBACK_STEP_BYTES {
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
    changed: ChangedSince,
) -> Result<(Vec<(Bytes, VersionPair)>, bool), StorageFailure> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    for key in changed {
        let key = key?;
        let Some(found) = rewritten(batch.view(), &key, pin, None)? else { continue };
        if keys.len() >= batch.options.step_keys || bytes >= ROLLBACK_STEP_BYTES {
            return Ok((keys, true));
        }
        bytes += key.len();
        keys.push((key, found));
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
    let bytes = key.len() + len(&found.then) + len(&found.now);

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
        if found.len() >= batch.options.step_keys || bytes >= ROLLBACK_STEP_BYTES {
            next = Some(key);
            break;
        }
        let logged = logged_changes(&key, value)?;
        if logged.first().is_some_and(|(revision, _)| revision > changed.end()) {
            break;
        }
        for (_, change) in logged.iter().filter(|(revision, _)| changed.contains(revision)) {
            bytes += change.key.len();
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
