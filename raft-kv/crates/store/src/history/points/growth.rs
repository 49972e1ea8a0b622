//! Computes how much a rollback would change, without executing it.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, PointChange, Revision};

use super::compare::{VersionPair, next_rewritten, rewritten};
use super::records::{known, pin_exists, rolled_back};
use super::segments::ChangedSince;
use crate::apply::error::ApplyError;
use crate::apply::limited_view::read_limited;
use crate::apply::request_budget::too_many_changes;
use crate::history::key_history::{ChangedKeys, Revisions};
use crate::limits::{
    APPLY_STEP_KEYS, MAX_CLIENT_CHANGED_KEYS, SKIPPED_KEYS_PER_READ, VALUE_READ_BYTES,
};
use crate::sizes::disk_size;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

/// Returns the increase of the live keys and values in bytes; negative if they would shrink. 0 if
/// `change` is not a rollback or its point does not exist.
///
/// Reads only records, not values, and holds the keys of one step at a time. The cost is
/// proportional to the changes since the point.
pub fn growth(view: &dyn StateView, change: &PointChange) -> Result<i64, StorageFailure> {
    sum_over_changes(view, change, |key, versions| versions.growth(key))
}

/// Like [`growth`], for what a rollback writes to the disk.
pub fn disk_growth(view: &dyn StateView, change: &PointChange) -> Result<i64, StorageFailure> {
    sum_over_changes(view, change, |key, VersionPair { then, now, .. }| {
        let len = |version: Option<VersionRecord>| version.map_or(0, |it| it.value_len());
        disk_size(key.len(), len(now)) as i64 + len(then) as i64
    })
}

/// Adds up the `size` of each key that a rollback would change.
fn sum_over_changes(
    view: &dyn StateView,
    change: &PointChange,
    size: impl Fn(&[u8], VersionPair) -> i64,
) -> Result<i64, StorageFailure> {
    let PointChange::Rollback { point: name, prefix, secrets, .. } = change else { return Ok(0) };
    let Some((pin, range)) = rolled_back(view, name, prefix.as_ref())? else { return Ok(0) };
    let mut changed = ChangedSince::new(view, pin, &range, None)?;

    let mut sum = 0;
    while let Some(found) = next_rewritten(view, &mut changed, APPLY_STEP_KEYS, pin)? {
        for (key, versions) in found {
            if versions.is_rolled_back() && !secrets.keeps(&key) {
                sum += size(&key, versions);
            }
        }
    }
    Ok(sum)
}

/// Rejects a rollback that is too large for a client that is not an administrator, because other
/// jobs wait for it. Every [`VALUE_READ_BYTES`] of a value count as another key. Reads a
/// limited number of records.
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
    // A key is recorded once for each later point since which it changed.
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
