//! Computes how much a rollback would change, without executing it.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::SecretRollbackExt;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{KeyRange, PointChange, Revision, SecretRollback};

use super::compare::{VersionPair, next_rewritten, rewritten};
use super::records::{known, pin_exists, rolled_back};
use super::segments::ChangedSince;
use crate::apply::error::ApplyError;
use crate::apply::limited_view::read_limited;
use crate::apply::request_budget::too_many_changes;
use crate::history::key_history::{ChangedKeys, Revisions};
use crate::job::record::RollbackPlan;
use crate::limits::{
    APPLY_STEP_KEYS, MAX_CLIENT_CHANGED_KEYS, SKIPPED_KEYS_PER_READ, VALUE_READ_BYTES,
};
use crate::quota::live_usage::written_size;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

impl RollbackPlan {
    /// Adds a key that has changed since the rollback's target.
    pub(super) fn add(&mut self, key: &[u8], versions: &VersionPair, secrets: SecretRollback) {
        self.keys += 1;
        self.bytes += Footprint::Change.of(key.len(), versions.value_bytes()) as u64;
        if versions.is_rolled_back() && !secrets.keeps(key) {
            self.growth += versions.growth(key);
            self.disk_bytes += written_size(key, versions.now.as_ref(), versions.then.as_ref());
        }
    }
}

/// Returns what the first pass of a rollback would find. The plan is empty if `change` is not a
/// rollback, or if its point does not exist.
///
/// Reads only records, not values, and holds the keys of one step at a time. The cost is
/// proportional to the changes since the point.
pub fn plan_rollback(
    view: &dyn StateView,
    change: &PointChange,
) -> Result<RollbackPlan, StorageFailure> {
    let mut plan = RollbackPlan::default();
    let PointChange::Rollback { point, prefix, secrets, .. } = change else { return Ok(plan) };
    let Some((pin, range)) = rolled_back(view, point, prefix.as_ref())? else { return Ok(plan) };

    let mut changed = ChangedSince::new(view, pin, &range, None)?;
    while let Some(found) = next_rewritten(view, &mut changed, APPLY_STEP_KEYS, pin)? {
        for (key, versions) in found {
            plan.add(&key, &versions, *secrets);
        }
    }
    Ok(plan)
}

/// Rejects a rollback that is too large for a non-administrator, because other jobs would have to
/// wait for it. Every [`VALUE_READ_BYTES`] of a value count as one more key. The check itself reads
/// a bounded number of records.
pub fn check_client_rollback(
    view: &dyn StateView,
    name: &str,
    prefix: Option<&Bytes>,
) -> Result<(), ApplyError> {
    known(view, name)?;
    let Some((pin, range)) = rolled_back(view, name, prefix)? else { return Ok(()) };

    let count = |view: &dyn StateView| {
        let mut keys = 0;
        for key in ChangedSince::new(view, pin, &range, None)? {
            let Some(VersionPair { then, now, .. }) = rewritten(view, &key?, pin, None)? else {
                continue;
            };
            let parts = |version: Option<VersionRecord>| {
                version.map_or(0, |version| (version.value_len() / VALUE_READ_BYTES) as u64)
            };
            keys += 1 + parts(then) + parts(now);
            if keys > MAX_CLIENT_CHANGED_KEYS {
                break;
            }
        }
        Ok::<u64, StorageFailure>(keys)
    };

    // A key is recorded once for each later point after which it changed, so allow for more records
    // than keys.
    let mut records = MAX_CLIENT_CHANGED_KEYS * SKIPPED_KEYS_PER_READ;
    match read_limited(view, &mut records, count)? {
        Some(keys) if keys <= MAX_CLIENT_CHANGED_KEYS => Ok(()),
        _ => Err(too_many_changes("rollback", "roll back longer prefixes one by one").into()),
    }
}

/// Rejects a new point at the revision `at` if too many changes since then have to be recorded for
/// it.
pub fn check_client_point(view: &dyn StateView, at: Revision) -> Result<(), ApplyError> {
    let Revisions { compacted, current } = Revisions::load(view)?;
    if !(compacted..current).contains(&at) || pin_exists(view, at, &KeyRange::all())? {
        return Ok(());
    }

    let mut changed = ChangedKeys::new(view, at, current);
    for _ in 0..=MAX_CLIENT_CHANGED_KEYS {
        if changed.next_key()?.is_none() {
            return Ok(());
        }
    }
    Err(too_many_changes("rollback point", "choose a newer revision").into())
}
