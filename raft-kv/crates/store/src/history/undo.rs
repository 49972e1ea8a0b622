//! Undo restores the keys that one revision changed to their previous values, in a single new
//! revision.
//!
//! It never overwrites a later change unless the request allows that. The preview and the undo use
//! the same plan, so they cannot disagree.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::KeptCountsExt;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{
    DESIRED_PREFIX, Effect, KeptCounts, KeptKey, KeyChange, Operation, Revision, UndoPreview,
    UndoRequest, readable, validate,
};

use super::authors::AuthorReader;
use super::key_history::{CHANGES_PER_READ, ChangedKeys, PageBuilder, Revisions, with_value};
use super::points::{VersionPair, differing, restore_key};
use super::relist::{is_kubernetes_key, note_reverted};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::request_budget::too_many_changes;
use crate::command::CommandResponse;
use crate::kv::versions::{last_change, version_at};
use crate::limits::{
    CHANGE_OVERHEAD_BYTES, MAX_CLIENT_CHANGED_KEYS, MAX_DELETE_BYTES, VALUE_READ_BYTES,
};
use crate::mutation;
use crate::tables::StateView;

/// The maximum number of a revision's changes that an undo searches.
const MAX_CHANGES: u64 = 512 * 1024;

/// The advice for a revision that is too large for an undo. A rollback has no limit.
const ROLL_BACK_INSTEAD: &str = "return its keys to the previous revision with `raft-kv rollback \
                                 to REVISION --prefix PREFIX`";

/// A key that an undo writes.
struct UndoStep {
    key: Bytes,
    /// The version to restore, and the current version.
    versions: VersionPair,
    /// The revision of a later change that the request does not allow to be overwritten.
    conflict: Option<Revision>,
}

/// The changes that an undo makes.
struct UndoPlan {
    steps: Vec<UndoStep>,
    /// The keys that differ but are left unchanged.
    kept: Vec<KeptKey>,
    kept_keys: KeptCounts,
    /// The number of keys that were read. Every [`VALUE_READ_BYTES`] of a value count as one more
    /// key.
    cost: u64,
}

/// Rejects a request with invalid values.
pub fn validate(request: &UndoRequest) -> Result<(), Rejection> {
    if request.revision <= 1 {
        return Err(Rejection::invalid("revision", "the first revision with changes is 2"));
    }
    validate::key_range(&request.range)
}

/// Returns the keys in the request's range that its revision changed, and the cost of finding and
/// reading them. This checks the limits without reading any value.
fn changed_keys(
    view: &dyn StateView,
    current: Revision,
    request: &UndoRequest,
    is_limited: bool,
) -> Result<(Vec<Bytes>, u64), ApplyError> {
    let revision = request.revision;
    let range = &request.range;
    let mut keys = Vec::new();
    let mut budget = UndoBudget { is_limited, cost: 0, bytes: 0 };
    let mut add = |key: Bytes| -> Result<(), ApplyError> {
        let value_bytes = value_len(view, &key, revision - 1)? + value_len(view, &key, current)?;
        budget.add_key(key.len(), value_bytes)?;
        keys.push(key);
        Ok(())
    };

    if range.is_single() {
        if last_change(view, &range.key, revision - 1, revision)?.is_some() {
            add(range.key.clone())?;
        }
        return Ok((keys, budget.cost));
    }

    let mut all = ChangedKeys::new(view, revision - 1, revision);
    let mut searched = 0;
    while let Some((_, key)) = all.next_key()? {
        searched += 1;
        if is_limited && searched > MAX_CLIENT_CHANGED_KEYS * CHANGES_PER_READ {
            return Err(too_many_changes("revision", "undo single keys").into());
        }
        if searched > MAX_CHANGES {
            let why = format!("it has changed more than {MAX_CHANGES} keys; {ROLL_BACK_INSTEAD}");
            return Err(Rejection::invalid("revision", why).into());
        }

        if range.contains(&key) {
            add(key)?;
        }
    }
    Ok((keys, budget.cost + searched / CHANGES_PER_READ))
}

fn plan(
    view: &dyn StateView,
    Revisions { compacted, current }: Revisions,
    request: &UndoRequest,
    is_limited: bool,
) -> Result<UndoPlan, ApplyError> {
    let revision = request.revision;
    check_revision(revision, compacted, current)?;

    let (keys, cost) = changed_keys(view, current, request, is_limited)?;
    if keys.is_empty() {
        let what = format!(
            "change of these keys in revision {revision}; `raft-kv history` lists their changes"
        );
        return Err(Rejection::ObjectNotFound { what }.into());
    }

    let mut steps = Vec::new();
    let mut kept = Vec::new();
    let mut kept_keys = KeptCounts::default();
    for key in keys {
        let Some(versions) = differing(view, &key, revision - 1, Some(current))? else { continue };
        match versions.effect(Operation::Undo) {
            Effect::Reverted => {
                let conflict = conflicting_change(view, &key, request, current)?;
                steps.push(UndoStep { key, versions, conflict });
            }
            Effect::Rejected => return Err(changes_objects(revision).into()),
            _ => {
                kept_keys.add(versions.class);
                kept.push(KeptKey { key, class: versions.class });
            }
        }
    }

    if steps.is_empty() && !kept.is_empty() {
        let why = format!(
            "nothing of it can be undone, because an undo restores only data ({kept_keys}); write \
             new values instead"
        );
        return Err(Rejection::invalid("revision", why).into());
    }
    Ok(UndoPlan { steps, kept, kept_keys, cost })
}

/// Rejects a revision that does not exist yet, or whose preceding state can't be read any more.
fn check_revision(
    revision: Revision,
    compacted: Revision,
    current: Revision,
) -> Result<(), Rejection> {
    if revision > current {
        return Err(Rejection::FutureRevision { requested: revision, current });
    }
    if revision <= compacted {
        let why = format!(
            "the changes up to revision {compacted} were compacted; roll back to a rollback point \
             instead"
        );
        return Err(Rejection::invalid("revision", why));
    }
    Ok(())
}

/// How much of its limits an undo has used.
struct UndoBudget {
    /// Whether the cost is limited. The size in bytes is always limited.
    is_limited: bool,
    /// See [`UndoPlan::cost`].
    cost: u64,
    bytes: usize,
}

impl UndoBudget {
    /// Counts a key, and rejects the undo if it exceeds a limit.
    fn add_key(&mut self, key_bytes: usize, value_bytes: usize) -> Result<(), ApplyError> {
        self.cost += 1 + (value_bytes / VALUE_READ_BYTES) as u64;
        if self.is_limited && self.cost > MAX_CLIENT_CHANGED_KEYS {
            return Err(too_many_keys().into());
        }

        self.bytes += Footprint::Change.of(key_bytes, value_bytes);
        if self.bytes > MAX_DELETE_BYTES {
            return Err(too_large().into());
        }
        Ok(())
    }
}

/// The error for a limited caller that exceeds [`MAX_CLIENT_CHANGED_KEYS`].
fn too_many_keys() -> Rejection {
    too_many_changes("undo", "undo it in parts, by prefix")
}

/// The error for an undo that does not fit into one batch.
fn too_large() -> Rejection {
    let why = format!(
        "its keys and values exceed {MAX_DELETE_BYTES} bytes, counting at least \
         {CHANGE_OVERHEAD_BYTES} extra bytes per key; undo it in parts, by prefix, or \
         {ROLL_BACK_INSTEAD}"
    );
    Rejection::invalid("revision", why)
}

/// The length of a key's value at the revision `at`; 0 if the key did not exist.
fn value_len(view: &dyn StateView, key: &[u8], at: Revision) -> Result<usize, StorageFailure> {
    Ok(version_at(view, key, Some(at))?.map_or(0, |version| version.value_len()))
}

/// The revision of a later change of `key` that the request does not allow to be overwritten.
fn conflicting_change(
    view: &dyn StateView,
    key: &[u8],
    request: &UndoRequest,
    current: Revision,
) -> Result<Option<Revision>, StorageFailure> {
    // Later changes that cancel each other out are not a conflict.
    if differing(view, key, request.revision, Some(current))?.is_none() {
        return Ok(None);
    }

    let allowed_until = request.revision.max(request.overwrite_until);
    let later = last_change(view, key, allowed_until, current)?;
    Ok(if mutation!(UndoIgnoresConflicts) { None } else { later })
}

fn changes_objects(revision: Revision) -> Rejection {
    let why = format!(
        "it changed objects, which depend on each other; undo other keys with --prefix, and roll \
         back the objects with `raft-kv rollback to {} --prefix {DESIRED_PREFIX}`",
        revision - 1
    );
    Rejection::invalid("revision", why)
}

/// Returns the number of keys that an undo reads. Every [`VALUE_READ_BYTES`] of a value count as
/// one more key.
pub fn cost(
    view: &dyn StateView,
    request: &UndoRequest,
    is_limited: bool,
) -> Result<u64, ApplyError> {
    Ok(plan(view, Revisions::load(view)?, request, is_limited)?.cost)
}

/// Executes a validated undo.
pub fn undo(
    batch: &mut ApplyBatch,
    request: &UndoRequest,
    kubernetes_prefix: Option<&Bytes>,
) -> Result<CommandResponse, ApplyError> {
    let revisions = Revisions::new(batch.state.compacted, batch.state.revision);
    let steps = plan(batch.view(), revisions, request, batch.command.is_limited)?.steps;

    let mut conflicts = steps.iter().filter_map(|step| Some((&step.key, step.conflict?)));
    if let Some((key, changed)) = conflicts.next() {
        return Err(Rejection::UndoConflict {
            key: readable(key),
            changed,
            keys: 1 + conflicts.count() as u64,
        }
        .into());
    }

    let of_kubernetes = steps.iter().filter(|step| is_kubernetes_key(&step.key, kubernetes_prefix));
    note_reverted(batch, batch.next(), kubernetes_prefix, of_kubernetes.count() as u64);

    let keys = steps.len() as u64;
    for UndoStep { key, versions, .. } in steps {
        restore_key(batch, key, versions)?;
    }
    Ok(CommandResponse::Undone { keys })
}

/// Returns what an undo would do now.
pub fn preview(view: &dyn StateView, request: &UndoRequest) -> Result<UndoPreview, ApplyError> {
    validate(request)?;
    let revisions = Revisions::load(view)?;
    let UndoPlan { steps, kept, kept_keys, .. } = plan(view, revisions, request, false)?;

    let mut listed = PageBuilder::new(0);
    for key in kept {
        if listed.take_step() {
            listed.push_kept(key);
        }
    }

    let keys = steps.len() as u64;
    let mut conflicting_keys = 0;
    let mut changes = PageBuilder::new(0);
    let mut conflicts = PageBuilder::new(0);
    let mut authors = AuthorReader::new(view);

    for UndoStep { key, versions: VersionPair { then, now, .. }, conflict } in steps {
        conflicting_keys += u64::from(conflict.is_some());
        if let Some(revision) = conflict
            && conflicts.take_step()
        {
            let old = with_value(view, &key, version_at(view, &key, Some(request.revision))?)?;
            let new = with_value(view, &key, now.clone())?;
            let by = authors.of(revision)?;
            conflicts.push(KeyChange {
                key: key.clone(),
                revision,
                by,
                old,
                new,
                compacted: false,
            });
        }

        if changes.take_step() {
            let new = with_value(view, &key, then)?;
            changes.push(KeyChange {
                old: with_value(view, &key, now)?,
                new,
                key,
                revision: 0,
                by: None,
                compacted: false,
            });
        }
    }

    Ok(UndoPreview {
        revision: revisions.current,
        by: authors.of(request.revision)?,
        keys,
        changes: changes.changes,
        kept_keys,
        kept: listed.kept,
        conflicting_keys,
        conflicts: conflicts.changes,
    })
}
