//! Protects the keys of tasks and state from clients while authentication is disabled. While it is
//! enabled, the permissions for these keys decide.
//!
//! The member that receives a request rejects all other writes to these keys, without looking at the
//! state; see `service/reserved_keys`.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, PointChange, Revision, Txn, TxnOp, point_range};

use super::key_range_set::KeyRangeSet;
use crate::command::Command;
use crate::history::points;
use crate::kv::versions::versions;
use crate::lease;
use crate::limits::ORCHESTRATION_PREFIX;
use crate::tables::StateView;

/// Whether a command could delete reserved keys or roll them back. Looks at one key for each range.
pub fn removes_reserved(view: &dyn StateView, command: &Command) -> Result<bool, StorageFailure> {
    match command {
        Command::Delete(request) => exists(view, &request.range, None),
        Command::Txn(request) => txn(view, request),
        Command::LeaseRevoke { id } => {
            let reserved = KeyRange::prefix(ORCHESTRATION_PREFIX);
            let others = [KeyRange::span(&b"\0"[..], reserved.key), KeyRange::span(reserved.end, &b"\0"[..])];
            Ok(!lease::is_within(view, *id, &KeyRangeSet::of(others.iter()))?)
        }
        Command::Point(PointChange::Rollback { point, prefix, .. }) => {
            let range = point_range(prefix.as_ref());
            if exists(view, &range, None)? {
                return Ok(true);
            }
            // A rollback could also restore keys that were deleted since the point.
            match points::point(view, point)? {
                Some(point) => exists(view, &range, Some(point.revision)),
                None => Ok(false),
            }
        }
        _ => Ok(false),
    }
}

/// Checks both branches, as permissions do.
fn txn(view: &dyn StateView, request: &Txn) -> Result<bool, StorageFailure> {
    for op in request.success.iter().chain(&request.failure) {
        let removes = match op {
            TxnOp::Delete(request) => exists(view, &request.range, None)?,
            TxnOp::Txn(nested) => txn(view, nested)?,
            TxnOp::Range(_) | TxnOp::Put(_) => false,
        };
        if removes {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the range contains a reserved key at the revision `at`, or now for `None`.
fn exists(view: &dyn StateView, range: &KeyRange, at: Option<Revision>) -> Result<bool, StorageFailure> {
    let reserved = KeyRange::prefix(ORCHESTRATION_PREFIX);
    let from = range.key.clone().max(reserved.key);
    let to = match range.upper() {
        Some(upper) => upper.min(reserved.end),
        None => reserved.end,
    };
    Ok(from < to && versions(view, &KeyRange::span(from, to), at).next().transpose()?.is_some())
}
