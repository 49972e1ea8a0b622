//! Rollbacks.
//!
//! A rollback rewinds neither the log nor the revision. It creates one new revision, in which each
//! key that has changed since a point returns to the value that it had at that point. Watchers
//! therefore see ordinary events, unless they [belong to Kubernetes](crate::history::relist). The
//! rollback also adds a point for the state before it, so that it can be undone for seven days.
//!
//! A rollback is a [job](crate::job) that makes two passes over the changed keys. The first pass
//! only counts them, to check the space and to choose the revision. The second pass restores them.
//! A small rollback completes both passes in its first step.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::{KeptCountsExt, RollbackPointExt, SecretRollbackExt};
use raft_kv_types::footprint::Footprint;
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    KeyRange, PointChange, PointChangeResponse, PointOrigin, Revision, RollbackPoint,
    RollbackResult, undo_point_name,
};

use super::compare::{VersionPair, next_rewritten};
use super::edit::put_undo;
use super::records::known;
use super::segments::{ChangedSince, remove_revisit, revisits};
use super::stolen_secrets::check_stolen_secrets;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::history::relist::{is_kubernetes_key, note_reverted};
use crate::job::record::{Rollback, RollbackPlan, StagedRevision, Work};
use crate::limits::{APPLY_STEP_BYTES, UNDO_POINT_LIFETIME};
use crate::{mutation, quota, trust};

/// Number of keys that a rollback restores in each step if it needs several. These steps are smaller
/// than others, because requests are served between them. Changing this value also changes the
/// meaning of the log.
const RESTORE_STEP_KEYS: usize = 256;

/// Checks a rollback, and starts its job.
pub(super) fn start(
    batch: &mut ApplyBatch,
    change: &PointChange,
) -> Result<CommandResponse, ApplyError> {
    let PointChange::Rollback { point, prefix, secrets, kubernetes_prefix, .. } = change else {
        unreachable!("the caller passes only rollbacks");
    };
    let point = known(batch.view(), point)?;
    let Some(prefix) = point.common_prefix(prefix.as_ref()) else {
        let why = "the point undoes a rollback of other keys, and does not cover this prefix";
        return Err(Rejection::invalid("prefix", why).into());
    };

    let stolen_keys = trust::sealing(batch.view())?.stolen_object_keys;
    check_stolen_secrets(batch.view(), change, stolen_keys)?;

    let rollback = Rollback {
        target: point.revision,
        prefix,
        secrets: *secrets,
        kubernetes_prefix: kubernetes_prefix.clone(),
        ..Rollback::default()
    };
    batch.start_job(Work::Rollback(rollback))
}

/// Executes one step of a rollback. Returns the response if this was the last step.
pub fn step(
    batch: &mut ApplyBatch,
    change: &PointChange,
    rollback: &mut Rollback,
    staged: &mut Option<StagedRevision>,
) -> Result<Option<PointChangeResponse>, ApplyError> {
    if staged.is_none() {
        *staged = plan_next_keys(batch, rollback)?;
    }
    let Some(staged) = staged else { return Ok(None) };

    let StepKeys { keys, has_more } = StepKeys::read(batch, rollback, Pass::Restore)?;
    batch.stage(staged, !has_more, |batch| restore_keys(batch, rollback, keys))?;
    if has_more {
        return Ok(None);
    }

    let revision = batch.state.revision;
    note_reverted(batch, revision, rollback.kubernetes_prefix.as_ref(), rollback.kubernetes_keys);

    // If no key was restored, there is no new revision and nothing to undo.
    let events = staged.summary.events();
    let undo = (events > 0).then(|| create_undo_point(batch, change, rollback)).transpose()?;
    Ok(Some(PointChangeResponse::RolledBack(RollbackResult {
        to: rollback.target,
        revision,
        compared: rollback.compared,
        events,
        kept: rollback.kept,
        undo,
    })))
}

/// Adds the next keys to the plan. After the last key, checks that there is enough space and returns
/// the revision that the rollback will create.
fn plan_next_keys(
    batch: &mut ApplyBatch,
    rollback: &mut Rollback,
) -> Result<Option<StagedRevision>, ApplyError> {
    let StepKeys { keys, has_more } = StepKeys::read(batch, rollback, Pass::Plan)?;
    for (key, versions) in keys {
        rollback.plan.add(&key, &versions, rollback.secrets);
        rollback.last_key = key;
    }
    if has_more {
        return Ok(None);
    }

    quota::check_rollback(batch, rollback.plan)?;
    rollback.last_key = Bytes::new();

    // The keys that are restored from now on must be recorded as changed since the undo point.
    let revision = batch.next() + revisions_to_reserve(rollback.plan, batch.options.step_keys);
    batch.pin(revision - 1, rollback.prefix.clone());
    Ok(Some(StagedRevision::new(revision)))
}

/// The number of revisions that are left for other writes while the keys are restored.
///
/// This is roughly one revision per key, which is enough because a member restores keys faster than
/// it accepts individual writes. Reserving many more would let the revision overtake the clock,
/// from which a restored cluster derives its first revision.
fn revisions_to_reserve(plan: RollbackPlan, step_keys: usize) -> Revision {
    let step_keys = step_keys as u64;
    let steps = plan.keys.div_ceil(step_keys).max(plan.bytes.div_ceil(APPLY_STEP_BYTES as u64));
    if steps > 1 { (steps * step_keys) as Revision } else { 0 }
}

/// Restores the keys of one step that differ from the target.
fn restore_keys(
    batch: &mut ApplyBatch,
    rollback: &mut Rollback,
    keys: Vec<(Bytes, VersionPair)>,
) -> Result<(), StorageFailure> {
    for (key, versions) in keys {
        if key <= rollback.last_key {
            remove_revisit(&mut batch.overlay, &key);
        } else {
            rollback.last_key = key.clone();
        }
        rollback.compared += 1;

        // A key that was changed and changed back needs no event.
        if rollback.secrets.keeps(&key) || versions.are_equal(batch.view(), &key)? {
            continue;
        }
        if versions.is_rolled_back() {
            let is_of_kubernetes = is_kubernetes_key(&key, rollback.kubernetes_prefix.as_ref());
            rollback.kubernetes_keys += u64::from(is_of_kubernetes);
            restore_key(batch, key, versions)?;
        } else {
            // For example, the key has a lease, or holds what a worker has observed.
            rollback.kept.add(versions.class);
        }
    }
    Ok(())
}

/// Creates the point that undoes the rollback in the current revision. Returns its name.
fn create_undo_point(
    batch: &mut ApplyBatch,
    change: &PointChange,
    rollback: &Rollback,
) -> Result<String, ApplyError> {
    let PointChange::Rollback { point, author, now, .. } = change else {
        unreachable!("the caller passes only rollbacks");
    };
    let revision = batch.state.revision;
    let name = undo_point_name(revision);
    let prefix = rollback.prefix.clone();

    let undo = RollbackPoint {
        name: name.clone(),
        revision: revision - 1,
        created: from_millis(*now),
        expires: Some(from_millis(*now) + UNDO_POINT_LIFETIME),
        author: author.clone(),
        comment: String::new(),
        origin: PointOrigin::Rollback { to: point.clone(), revision, prefix },
    };
    put_undo(batch, undo)?;
    Ok(name)
}

#[derive(Clone, Copy, PartialEq)]
enum Pass {
    Plan,
    Restore,
}

/// The keys of one step in ascending order, with their versions at the target and now.
struct StepKeys {
    keys: Vec<(Bytes, VersionPair)>,
    has_more: bool,
}

impl StepKeys {
    /// Reads the keys of the next step. Keys that exist neither at the target nor now do not count
    /// toward the size of the step, because other members may already have forgotten them.
    fn read(batch: &ApplyBatch, rollback: &Rollback, pass: Pass) -> Result<Self, StorageFailure> {
        let view = batch.view();
        let step_keys = batch.options.step_keys;
        let max_keys = match pass {
            Pass::Restore if revisions_to_reserve(rollback.plan, step_keys) > 0 => {
                step_keys.min(RESTORE_STEP_KEYS)
            }
            _ => step_keys,
        };

        // The keys to revisit are never above `last_key`, so the order stays ascending.
        let range = KeyRange::prefix(rollback.prefix.clone());
        let last_key = Some(&rollback.last_key[..]).filter(|key| !key.is_empty());
        let remaining = ChangedSince::new(view, rollback.target, &range, last_key)?;
        let mut changed = revisits(view).chain(remaining);

        let mut keys = Vec::new();
        let mut bytes = 0;
        while let Some(found) = next_rewritten(view, &mut changed, max_keys, rollback.target)? {
            for (key, versions) in found {
                if keys.len() >= max_keys || bytes >= APPLY_STEP_BYTES {
                    return Ok(Self { keys, has_more: true });
                }
                let loaded_bytes = if pass == Pass::Restore { versions.value_bytes() } else { 0 };
                bytes += Footprint::Change.of(key.len(), loaded_bytes);
                keys.push((key, versions));
            }
        }
        Ok(Self { keys, has_more: false })
    }
}

/// Restores a key that has no lease.
pub fn restore_key(
    batch: &mut ApplyBatch,
    key: Bytes,
    versions: VersionPair,
) -> Result<(), StorageFailure> {
    match (versions.then, versions.now) {
        (Some(then), now) => {
            let value = then.value(batch.view(), &key)?;
            batch.put(key, value, 0, now)
        }
        (None, Some(_)) if mutation!(KeepCreatedSince) => Ok(()),
        (None, Some(now)) => batch.delete(key, now),
        (None, None) => unreachable!("a key that exists in neither state does not differ"),
    }
}
