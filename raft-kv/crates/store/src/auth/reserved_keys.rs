//! Protects the keys of tasks and state from clients while authentication is disabled. While it is
//! enabled, the ordinary permissions for these keys apply instead.
//!
//! The member that receives a request rejects all other writes to these keys, without looking at
//! the state; see `requests/access/reserved_keys`.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{DESIRED_PREFIX, KeyRange, LeaseId, PointChange, Txn, TxnOp, point_range};

use super::key_range_set::KeyRangeSet;
use crate::command::Command;
use crate::history::points;
use crate::kv::versions::{is_deleted, versions};
use crate::lease;
use crate::limits::ORCHESTRATION_PREFIX;
use crate::tables::StateView;

/// Returns whether a command could delete reserved keys or roll them back. It reads only a few keys
/// per range.
pub fn removes_reserved(view: &dyn StateView, command: &Command) -> Result<bool, StorageFailure> {
    match command {
        Command::Delete(request) => deletes(view, &request.range),
        Command::Txn(request) => txn(view, request),
        Command::LeaseRevoke { id } => holds_reserved(view, *id),
        Command::Point(PointChange::Rollback { point, prefix, .. }) => {
            let (pin, range) = points::rolled_back(view, point, prefix.as_ref())?.unzip();
            let Some(desired) =
                within(&range.unwrap_or_else(|| point_range(prefix.as_ref())), DESIRED_PREFIX)
            else {
                return Ok(false);
            };

            let exists = |at| {
                Ok::<_, StorageFailure>(versions(view, &desired, at).next().transpose()?.is_some())
            };
            // A rollback could also restore keys that were deleted since the point.
            Ok(exists(None)? || exists(pin)?)
        }
        _ => Ok(false),
    }
}

/// Whether a reserved key is attached to a lease.
pub fn holds_reserved(view: &dyn StateView, id: LeaseId) -> Result<bool, StorageFailure> {
    let reserved = KeyRange::prefix(ORCHESTRATION_PREFIX);
    let others =
        [KeyRange::span(&b"\0"[..], reserved.key), KeyRange::span(reserved.end, &b"\0"[..])];
    Ok(!lease::is_within(view, id, &KeyRangeSet::of(others.iter()))?)
}

/// Checks both branches, as permissions do.
fn txn(view: &dyn StateView, request: &Txn) -> Result<bool, StorageFailure> {
    for op in request.success.iter().chain(&request.failure) {
        let removes = match op {
            TxnOp::Delete(request) => deletes(view, &request.range)?,
            TxnOp::Txn(nested) => txn(view, nested)?,
            TxnOp::Range(_) | TxnOp::Put(_) => false,
        };
        if removes {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a delete of the range removes a reserved key.
fn deletes(view: &dyn StateView, range: &KeyRange) -> Result<bool, StorageFailure> {
    let Some(reserved) = within(range, ORCHESTRATION_PREFIX) else { return Ok(false) };
    for pair in versions(view, &reserved, None) {
        let (key, version) = pair?;
        if is_deleted(range, &key, &version) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the intersection of `range` and the keys with `prefix`, unless it is empty.
fn within(range: &KeyRange, prefix: &'static str) -> Option<KeyRange> {
    let all = KeyRange::prefix(prefix);
    let from = range.key.clone().max(all.key);
    let to = match range.upper() {
        Some(upper) => upper.min(all.end),
        None => all.end,
    };
    (from < to).then(|| KeyRange::span(from, to))
}
