//! Commands that need several batches: rollbacks, and points at an older revision.
//!
//! Both process keys in a fixed order and a limited number in each step, so memory use is bounded.
//! Each step also writes its progress. After a crash, the command continues where the last batch
//! ended and produces the same bytes.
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
    RollbackResult, undo_point_name,
};

use super::compare::{Differing, rewritten};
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
    let partial_entry = partial_entry(batch.view())?;
    assert!(
        partial_entry.as_ref().is_none_or(|partial_entry| partial_entry.index == index),
        "another entry is partially applied"
    );
    let first = partial_entry.is_none();
    let mut partial_entry = partial_entry.unwrap_or(PartialEntry {
        index,
        used: batch.state.used,
        ..PartialEntry::default()
    });
    batch.state.used = partial_entry.used;
    let reply = match change {
        PointChange::Rollback { point, .. } => {
            let point = known(batch.view(), point)?;
            rollback_step(batch, change, &point, &mut partial_entry)?
                .map(PointChangeResponse::RolledBack)
        }
        PointChange::Create { at: Some(at), .. } => {
            if first {
                admit(batch, change)?;
            }
            let done = find_changed(batch, *at, &mut partial_entry)?;
            done.then(|| PointChangeResponse::Created(place(batch, change)))
        }
        _ => unreachable!("other changes fit into one batch"),
    };
    partial_entry.used = batch.state.used;
    match &reply {
        None => batch.overlay.put(Table::Meta, meta::PARTIAL_ENTRY, &partial_entry),
        Some(_) if !first => batch.overlay.remove(Table::Meta, meta::PARTIAL_ENTRY),
        Some(_) => {}
    }
    Ok(reply.map(CommandResponse::Point))
}

/// Executes one step of a rollback.
fn rollback_step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    point: &RollbackPoint,
    partial_entry: &mut PartialEntry,
) -> Result<Option<RollbackResult>, ApplyError> {
    let PointChange::Rollback { prefix, secrets, author, now, .. } = change else {
        unreachable!("the caller passes only rollbacks");
    };
    let Some(prefix) = point.common_prefix(prefix.as_ref()) else {
        return Err(Rejection::invalid(
            "prefix",
            "the point undoes a rollback of other keys, and has only those",
        )
        .into());
    };
    let range = KeyRange::prefix(prefix.clone());
    let before = batch.state.revision;
    // The keys that the rollback changes are those that changed since the point that undoes it.
    batch.pin(before, prefix.clone());
    let after = (!partial_entry.place.is_empty()).then_some(&partial_entry.place[..]);
    let changed = ChangedSince::new(batch.view(), point.revision, &range, after)?;
    let (keys, mut more) = next_keys(batch, point.revision, changed)?;
    let many = keys.len();
    let mut bytes = 0;
    for (at, (key, found)) in keys.into_iter().enumerate() {
        partial_entry.place = key.clone();
        partial_entry.compared += 1;
        if !secrets.keeps(&key) && !found.are_equal(batch.view(), &key)? {
            if found.is_rolled_back() {
                bytes += restore_key(batch, key, found)?;
            } else {
                partial_entry.kept.add(found.class);
            }
        }
        if bytes >= ROLLBACK_STEP_BYTES && at + 1 < many {
            more = true;
            break;
        }
    }
    let events = batch.seal_part(partial_entry.parts, more || partial_entry.parts > 0);
    if events > 0 {
        partial_entry.events += events;
        partial_entry.parts += 1;
    }
    if more {
        return Ok(None);
    }
    let mut done = RollbackResult {
        to: point.revision,
        revision: before,
        compared: partial_entry.compared,
        events: partial_entry.events,
        kept: partial_entry.kept,
        undo: None,
    };
    if partial_entry.events == 0 {
        batch.repin()?;
        return Ok(Some(done));
    }
    batch.seal_parts();
    if batch.output.changes.is_empty() {
        batch.output.large.push(batch.state.revision);
    }
    done.revision = batch.state.revision;
    done.undo = Some(undo_point_name(batch.state.revision));
    let undo = RollbackPoint {
        name: undo_point_name(batch.state.revision),
        revision: before,
        created: from_millis(*now),
        expires: Some(from_millis(*now) + UNDO_POINT_LIFETIME),
        author: author.clone(),
        comment: String::new(),
        origin: PointOrigin::Rollback {
            to: point.name.clone(),
            revision: batch.state.revision,
            prefix,
        },
    };
    put_undo(batch, undo)?;
    Ok(Some(done))
}

/// Returns the keys to process in one step with their versions, and whether there are more. Keys
/// that exist neither at `pin` nor now must not count, because other members may have forgotten
/// them.
fn next_keys(
    batch: &ApplyBatch,
    pin: Revision,
    changed: ChangedSince,
) -> Result<(Vec<(Bytes, Differing)>, bool), StorageFailure> {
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
    found: Differing,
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
    partial_entry: &mut PartialEntry,
) -> Result<bool, ApplyError> {
    if pin_exists(batch.view(), at, &KeyRange::all())? {
        return Ok(true);
    }
    let newer = pins(batch.view())?.of(b"").into_iter().find(|pin| *pin > at);
    let changed = at + 1..=newer.unwrap_or(batch.state.revision);
    let from = if partial_entry.place.is_empty() {
        log_key(at + 1, 0)
    } else {
        partial_entry.place.clone()
    };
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
    partial_entry.place = next;
    Ok(false)
}
