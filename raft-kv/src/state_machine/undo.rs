//! Undo: writes the keys of one revision as they were before it, in one new revision.
//!
//! It never overwrites a later change unless the request allows it. The preview and the undo use the
//! same plan, so they can't disagree.

use bytes::Bytes;

use super::apply_batch::ApplyBatch;
use super::apply_error::ApplyError;
use super::authors::AuthorReader;
use super::command::CommandResponse;
use super::format::VersionRecord;
use super::key_history::{ChangedKeys, PageBuilder, Revisions, validate_keys, with_value};
use super::points::{Differing, differing, restore_key, restored_lease};
use super::store::StateView;
use super::versions::{last_change, version_at};
use crate::error::{Rejection, StorageFailure};
use crate::limits::{DELETE_KEY_BYTES, MAX_DELETE_BYTES, ORCHESTRATION_PREFIX, VALUE_READ_BYTES};
use crate::mutation;
use crate::types::{KeyChange, Revision, UndoPreview, UndoRequest, readable};

/// A key that an undo writes.
struct UndoStep {
    key: Bytes,
    /// The version to restore, and the current one.
    versions: Differing,
    /// The revision of a later change that the request does not allow to be overwritten.
    conflict: Option<Revision>,
}

/// Rejects a request with invalid values.
pub fn validate(request: &UndoRequest) -> Result<(), Rejection> {
    if request.revision <= 1 {
        return Err(Rejection::invalid("revision", "the first revision with changes is 2"));
    }
    validate_keys(&request.range)
}

/// The keys in the request's range that its revision changed. There are none if the revision can't be
/// undone.
pub fn changed_keys<'a>(
    view: &'a dyn StateView,
    request: &'a UndoRequest,
) -> Result<impl Iterator<Item = Result<Bytes, StorageFailure>> + 'a, StorageFailure> {
    // The stored revision is not current while a batch is applied, but records of future revisions exist
    // only during a rollback. Compacted ones must be left out, because members remove them at their own
    // pace.
    let Revisions { compacted, .. } = Revisions::load(view)?;
    let mut keys =
        ChangedKeys::new(view, request.revision.saturating_sub(1).max(compacted), request.revision);
    let all = std::iter::from_fn(move || keys.next_key().transpose()).map(|found| Ok(found?.1));
    Ok(all.filter(|key| key.as_ref().map_or(true, |key: &Bytes| request.range.contains(key))))
}

/// The keys to write, and the cost in keys, where every [`VALUE_READ_BYTES`] of a value count as another.
fn plan(
    view: &dyn StateView,
    Revisions { compacted, current }: Revisions,
    request: &UndoRequest,
) -> Result<(Vec<UndoStep>, u64), ApplyError> {
    let &UndoRequest { revision, overwrite_until, .. } = request;
    if revision > current {
        return Err(Rejection::FutureRevision { requested: revision, current }.into());
    }
    if revision <= compacted {
        let why = format!(
            "the changes up to revision {compacted} were compacted; roll back to a rollback point instead"
        );
        return Err(Rejection::invalid("revision", why).into());
    }
    let (mut steps, mut cost, mut bytes) = (Vec::new(), 0, 0);
    for key in changed_keys(view, request)? {
        let key = key?;
        if key.starts_with(ORCHESTRATION_PREFIX.as_bytes()) {
            let why = format!(
                "it changed tasks or state, which depend on each other; roll back the prefix \
                {ORCHESTRATION_PREFIX} instead, or undo only the other keys"
            );
            return Err(Rejection::invalid("revision", why).into());
        }
        let len =
            |at| Ok::<_, StorageFailure>(version_at(view, &key, Some(at))?.map_or(0, |it| it.value_len()));
        let values = len(revision - 1)? + len(current)?;
        cost += 1 + (values / VALUE_READ_BYTES) as u64;
        bytes += key.len() + values + DELETE_KEY_BYTES;
        if bytes > MAX_DELETE_BYTES {
            let why = format!(
                "its keys and values have more than {MAX_DELETE_BYTES} bytes, including {DELETE_KEY_BYTES} for \
                each key; undo it in parts, by prefix"
            );
            return Err(Rejection::invalid("revision", why).into());
        }
        let Some(versions) = differing(view, &key, revision - 1, Some(current))? else { continue };
        // Later changes that have canceled each other out are no conflict.
        let later = match differing(view, &key, revision, Some(current))? {
            Some(_) => last_change(view, &key, revision.max(overwrite_until), current)?,
            None => None,
        };
        steps.push(UndoStep { key, versions, conflict: later.filter(|_| !mutation!(UndoIgnoresConflicts)) });
    }
    if cost == 0 {
        let what =
            format!("change of these keys in revision {revision}; `raft-kv history` lists their changes");
        return Err(Rejection::ObjectNotFound { what }.into());
    }
    Ok((steps, cost))
}

/// The number of keys that an undo reads, where every [`VALUE_READ_BYTES`] of a value count as another.
pub fn cost(view: &dyn StateView, request: &UndoRequest) -> Result<u64, ApplyError> {
    Ok(plan(view, Revisions::load(view)?, request)?.1)
}

/// Executes a validated undo.
pub fn undo(draft: &mut ApplyBatch, request: &UndoRequest) -> Result<CommandResponse, ApplyError> {
    let (steps, _) = plan(draft.view(), Revisions::new(draft.compacted, draft.revision), request)?;
    let mut conflicts = steps.iter().filter_map(|step| Some((&step.key, step.conflict?)));
    if let Some((key, changed)) = conflicts.next() {
        return Err(Rejection::UndoConflict {
            key: readable(key),
            changed,
            keys: 1 + conflicts.count() as u64,
        }
        .into());
    }
    let keys = steps.len() as u64;
    for UndoStep { key, versions, .. } in steps {
        restore_key(draft, key, versions)?;
    }
    Ok(CommandResponse::Undone { keys })
}

/// Returns what an undo would do now.
pub fn preview(view: &dyn StateView, request: &UndoRequest) -> Result<UndoPreview, ApplyError> {
    validate(request)?;
    let revisions = Revisions::load(view)?;
    let (steps, _) = plan(view, revisions, request)?;
    let (keys, mut conflicting_keys) = (steps.len() as u64, 0);
    let (mut changes, mut conflicts) = (PageBuilder::new(0), PageBuilder::new(0));
    let mut authors = AuthorReader::new(view);
    for UndoStep { key, versions: Differing { then, now }, conflict } in steps {
        conflicting_keys += u64::from(conflict.is_some());
        if let Some(revision) = conflict.filter(|_| conflicts.take_step()) {
            let old = with_value(view, &key, version_at(view, &key, Some(request.revision))?)?;
            let (new, by) = (with_value(view, &key, now.clone())?, authors.of(revision)?);
            conflicts.push(KeyChange { key: key.clone(), revision, by, old, new, compacted: false });
        }
        if changes.take_step() {
            let restored = |then: VersionRecord| {
                restored_lease(view, &then).map(|lease| VersionRecord { lease, ..then })
            };
            let new = with_value(view, &key, then.map(restored).transpose()?)?;
            changes.push(KeyChange { old: with_value(view, &key, now)?, new, key, ..KeyChange::default() });
        }
    }
    Ok(UndoPreview {
        revision: revisions.current,
        by: authors.of(request.revision)?,
        keys,
        changes: changes.changes,
        conflicting_keys,
        conflicts: conflicts.changes,
    })
}
