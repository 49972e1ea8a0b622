//! Compares the versions of a key at two revisions.
//!
//! A rollback and the preview of it use the same function, so each key that differs here becomes
//! exactly one event of the rollback.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{LeaseId, Revision};

use crate::kv::versions::{superseded_at, version_at};
use crate::lease;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

/// A key that differs, with its version at the point and the later one.
pub struct Differing {
    /// The version at the point.
    pub then: Option<VersionRecord>,
    /// The version at the later revision.
    pub now: Option<VersionRecord>,
}

/// Compares `key` at the revision `now`, or the current one for `None`, with its state at `pin`.
///
/// Two versions are equal if both exist with the same value and lease. A lease of the old version
/// that has ended is ignored.
pub fn differing(
    view: &dyn StateView,
    key: &[u8],
    pin: Revision,
    now: Option<Revision>,
) -> Result<Option<Differing>, StorageFailure> {
    compare(view, key, pin, now, |then, now| same_lease(view, then, now))
}

/// Like [`differing`], but every other lease is a difference, also if the old one has ended.
pub fn differing_exactly(
    view: &dyn StateView,
    key: &[u8],
    pin: Revision,
    now: Revision,
) -> Result<Option<Differing>, StorageFailure> {
    compare(view, key, pin, Some(now), |then, now| Ok(then.lease == now.lease))
}

fn compare(
    view: &dyn StateView,
    key: &[u8],
    pin: Revision,
    now: Option<Revision>,
    same_lease: impl Fn(&VersionRecord, &VersionRecord) -> Result<bool, StorageFailure>,
) -> Result<Option<Differing>, StorageFailure> {
    let now = version_at(view, key, now)?;
    if now.as_ref().is_some_and(|now| now.mod_revision <= pin) {
        return Ok(None);
    }
    // The version at `now` is newer than the point, so the one at the point was superseded.
    let then = superseded_at(view, key, pin)?.map(|(_, past)| past.stored);
    let same = match (&then, &now) {
        (None, None) => true,
        (Some(then), Some(now)) => same_lease(then, now)? && same_value(view, key, then, now)?,
        _ => false,
    };
    Ok((!same).then_some(Differing { then, now }))
}

/// The lease that a restored version is attached to: its own if that still exists, otherwise none.
pub fn restored_lease(view: &dyn StateView, then: &VersionRecord) -> Result<LeaseId, StorageFailure> {
    let lives = lease::exists(view, then.lease)? || (crate::mutation!(RestoreEndedLease) && then.lease != 0);
    Ok(if lives { then.lease } else { 0 })
}

/// A lease that has ended since is not a difference, because it cannot be restored.
fn same_lease(
    view: &dyn StateView,
    then: &VersionRecord,
    now: &VersionRecord,
) -> Result<bool, StorageFailure> {
    Ok(then.lease == now.lease || (then.lease != 0 && restored_lease(view, then)? == 0))
}

fn same_value(
    view: &dyn StateView,
    key: &[u8],
    then: &VersionRecord,
    now: &VersionRecord,
) -> Result<bool, StorageFailure> {
    Ok(then.value_len() == now.value_len() && then.value(view, key)? == now.value(view, key)?)
}
