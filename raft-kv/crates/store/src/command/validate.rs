//! Checks whether a request is within its limits. The same checks are used before a command is
//! proposed and when it is applied.
//!
//! These checks never panic and are always fast. The limits determine the result of an entry, so
//! changing a limit changes the meaning of the log.

use raft_kv_types::error::Rejection;
use raft_kv_types::{
    Annotation, BackupReport, Caller, CompareTarget, KeyRange, LeaseId, Txn, TxnOp,
};

use super::field_limits::{member, text};
use super::proposal::Origin;
use crate::command::{Command, RetentionChange};
use crate::kv::txn_conflicts::check_overlaps;
use crate::limits::{
    MAX_AUTH_NAME_BYTES, MAX_BACKUP_PROBLEM_BYTES, MAX_LEASE_TTL, MAX_LEASES_PER_EXPIRY,
    MAX_REASON_BYTES, MAX_REQUEST_BYTES, MAX_STORE_TXN_OPS, MAX_TXN_DEPTH, MAX_TXN_RANGES,
    MIN_LEASE_TTL,
};

/// The overhead of an operation in a transaction, in bytes, besides its keys and values.
const OP_OVERHEAD: usize = 16;

/// Rejects a command that exceeds a limit.
pub fn validate(command: &Command) -> Result<(), Rejection> {
    match command {
        Command::Put(request) => request.validate(),
        Command::Delete(request) => request.validate(),
        Command::Txn(request) => validate_txn(request),
        Command::LeaseGrant { id, ttl } | Command::SessionLeaseGrant { id, ttl } => {
            lease_id(*id)?;
            if *ttl > MAX_LEASE_TTL {
                return Err(out_of_bounds("ttl", *ttl, MIN_LEASE_TTL, MAX_LEASE_TTL));
            }
            Ok(())
        }
        Command::LeaseExpire { ids, .. } if ids.len() > MAX_LEASES_PER_EXPIRY => {
            let why =
                format!("{} leases in one step, the limit is {MAX_LEASES_PER_EXPIRY}", ids.len());
            Err(Rejection::invalid("ids", why))
        }
        Command::MemberUpdate(record) if record.is_announced() => Err(Rejection::invalid(
            "member name",
            "it is empty; if the member has not joined yet, remove it and add it again",
        )),
        Command::MemberUpdate(record) => member(record),
        Command::Trust(change) => crate::trust::validate(change),
        Command::ResetFence { key } => super::field_limits::key_len(key),
        Command::Auth(change) => crate::auth::validate(change),
        Command::Point(change) => crate::history::points::validate(change),
        Command::Undo { request, .. } => crate::history::undo::validate(request),
        Command::Retention(
            RetentionChange::Set(retention) | RetentionChange::Options { retention, .. },
        ) => retention.validate(),
        Command::Quota { bytes: Some(0) } => {
            Err(Rejection::invalid("quota", "it is 0; use at least 1 byte, or none for no quota"))
        }
        #[cfg(any(test, feature = "test-hooks"))]
        Command::FutureCommand { .. } => Ok(()),
        Command::RecordBackup(BackupReport::ArchiverFailed { problem }) => {
            text("archiver's error", problem, MAX_BACKUP_PROBLEM_BYTES)
        }
        // Unknown leases and revisions are detected when the command is executed.
        Command::Compact { .. }
        | Command::RecordBackup(_)
        | Command::LeaseRevoke { .. }
        | Command::LeaseExpire { .. }
        | Command::Alarm(_)
        | Command::Quota { .. }
        | Command::Retention(
            RetentionChange::Enforce { .. }
            | RetentionChange::LimitRevisions
            | RetentionChange::DiskShare(_),
        )
        | Command::RecordIncarnation { .. }
        | Command::RaiseClusterVersion { .. }
        | Command::Noop
        | Command::ContinueJob => Ok(()),
    }
}

impl Origin {
    /// Rejects an origin that exceeds a limit, or whose caller has not been authenticated.
    pub fn validate(&self) -> Result<(), Rejection> {
        self.annotation.as_deref().map_or(Ok(()), validate_annotation)?;
        match &self.caller {
            Caller::User { name, .. } if name.len() > MAX_AUTH_NAME_BYTES => {
                Err(Rejection::invalid(
                    "caller",
                    format!("its name has more than {MAX_AUTH_NAME_BYTES} bytes"),
                ))
            }
            Caller::Bearer { .. } => {
                Err(Rejection::invalid("caller", "its token has not been checked"))
            }
            _ => Ok(()),
        }
    }
}

fn validate_annotation(annotation: &Annotation) -> Result<(), Rejection> {
    let Annotation { reason, common_name, user, on_behalf_of, .. } = annotation;
    if !reason.is_empty() {
        text("reason", reason, MAX_REASON_BYTES)?;
    }
    if common_name.len().max(user.len()).max(on_behalf_of.len()) > MAX_AUTH_NAME_BYTES {
        return Err(Rejection::invalid(
            "author",
            format!("its name has more than {MAX_AUTH_NAME_BYTES} bytes"),
        ));
    }
    Ok(())
}

/// Rejects a command with a retry ID if it reads ranges. Every member stores the response, so every
/// member would have to read them.
pub fn validate_repeatable(command: &Command) -> Result<(), Rejection> {
    match command {
        Command::Txn(request) if reads_ranges(request) => {
            let why = "a transaction with a retry ID can read only single keys; read ranges in a \
                       request of their own";
            Err(Rejection::invalid("retry ID", why))
        }
        _ => Ok(()),
    }
}

fn reads_ranges(request: &Txn) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match op {
        TxnOp::Range(request) => !request.range.is_single(),
        TxnOp::Txn(nested) => reads_ranges(nested),
        TxnOp::Put(_) | TxnOp::Delete(_) => false,
    })
}

/// The size of a transaction, including its nested transactions.
#[derive(Default)]
struct TxnSize {
    bytes: usize,
    ranges: usize,
}

impl TxnSize {
    fn add_range(&mut self, range: &KeyRange) {
        self.bytes += range.key.len() + range.end.len() + OP_OVERHEAD;
        self.ranges += usize::from(!range.is_single());
    }
}

/// Rejects a transaction that has too many operations or ranges, is nested too deeply, contains too
/// much data, or has a branch that changes a key twice.
pub fn validate_txn(request: &Txn) -> Result<(), Rejection> {
    validate_txn_within(request, MAX_STORE_TXN_OPS)
}

/// Like [`validate_txn`], with at most `ops` operations in each list.
pub fn validate_txn_within(request: &Txn, ops: usize) -> Result<(), Rejection> {
    let mut size = TxnSize::default();
    txn_level(request, ops, 1, &mut size)?;

    let TxnSize { bytes, ranges } = size;
    if bytes > MAX_REQUEST_BYTES {
        return Err(Rejection::RequestTooLarge {
            len: bytes as u64,
            max: MAX_REQUEST_BYTES as u64,
        });
    }
    if ranges > MAX_TXN_RANGES {
        let why = format!("it has {ranges} ranges, the limit is {MAX_TXN_RANGES}; split it");
        return Err(Rejection::invalid("transaction", why));
    }

    check_overlaps(request)
}

/// Checks one level of a transaction. A nested transaction may only have as many operations as its
/// parents left over.
fn txn_level(request: &Txn, ops: usize, depth: usize, size: &mut TxnSize) -> Result<(), Rejection> {
    if depth > MAX_TXN_DEPTH {
        return Err(Rejection::NestedTooDeep { max: MAX_TXN_DEPTH as u64 });
    }

    let lists = [
        ("compare", request.compares.len()),
        ("success", request.success.len()),
        ("failure", request.failure.len()),
    ];
    for (list, len) in lists {
        if len > ops {
            return Err(Rejection::TooManyOps {
                list: list.into(),
                len: len as u64,
                max: ops as u64,
            });
        }
    }

    let remaining_ops = ops - lists.into_iter().map(|(_, len)| len).max().unwrap_or(0);
    for compare in &request.compares {
        compare.validate()?;
        size.add_range(&compare.range);
        if let CompareTarget::Value(given) = &compare.target {
            size.bytes += given.len();
        }
    }

    for op in request.success.iter().chain(&request.failure) {
        match op {
            TxnOp::Range(request) => {
                request.validate()?;
                size.add_range(&request.range);
            }
            TxnOp::Put(request) => {
                request.validate()?;
                size.bytes += request.key.len() + request.value.len() + OP_OVERHEAD;
            }
            TxnOp::Delete(request) => {
                request.validate()?;
                size.add_range(&request.range);
            }
            TxnOp::Txn(nested) => {
                size.bytes += OP_OVERHEAD;
                txn_level(nested, remaining_ops, depth + 1, size)?;
            }
        }
    }
    Ok(())
}

fn lease_id(id: LeaseId) -> Result<(), Rejection> {
    if id == 0 {
        return Err(out_of_bounds("id", id, 1, LeaseId::MAX));
    }
    Ok(())
}

fn out_of_bounds(field: &str, value: i64, min: i64, max: i64) -> Rejection {
    Rejection::LeaseOutOfBounds { field: field.into(), value, min, max }
}
