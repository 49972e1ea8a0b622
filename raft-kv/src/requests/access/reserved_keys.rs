//! Rejects raw writes from the network to the keys that are reserved for tasks and state. Only the
//! typed layer may write those keys, so that its invariants always hold. Reads and watches are
//! allowed, subject to permissions.
//!
//! A delete that covers the whole reserved prefix is accepted, because it removes everything except
//! the control keys, and so breaks no invariant. This check depends only on the command, not on the
//! state. When such a delete is applied, the store's `auth` module decides whether the caller may
//! remove the existing tasks and state.

use raft_kv_store::Command;
use raft_kv_types::error::Rejection;
use raft_kv_types::{KeyRange, Txn, TxnOp, is_user_key};

use crate::internal_limits::ORCHESTRATION_PREFIX;

/// Rejects a command that could write some of the reserved keys, or that grants a lease for a
/// reserved key.
pub fn check(command: &Command) -> Result<(), Rejection> {
    let writes = match command {
        Command::Put(put) => !is_user_key(&put.key),
        Command::Delete(delete) => covers_partially(&delete.range),
        Command::Txn(txn) => txn_writes(txn),
        Command::SessionLeaseGrant { .. } => true,
        _ => false,
    };
    if writes { Err(Rejection::ReservedPrefix) } else { Ok(()) }
}

/// Checks both branches, because the state decides which one runs. The nesting depth was checked
/// before.
fn txn_writes(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        TxnOp::Range(_) => false,
        TxnOp::Put(put) => !is_user_key(&put.key),
        TxnOp::Delete(delete) => covers_partially(&delete.range),
        TxnOp::Txn(nested) => txn_writes(nested),
    })
}

/// Whether a range contains some of the reserved keys but not all.
fn covers_partially(range: &KeyRange) -> bool {
    if range.is_single() {
        return !is_user_key(&range.key);
    }
    let reserved_range = KeyRange::prefix(ORCHESTRATION_PREFIX);
    let start = reserved_range.key;
    let end = reserved_range.end;

    let upper = range.upper();
    let is_empty = upper.as_ref().is_some_and(|upper| *upper <= range.key);
    let overlaps =
        range.key < end && upper.as_ref().is_none_or(|upper| *upper > start) && !is_empty;
    let covers = range.key <= start && upper.as_ref().is_none_or(|upper| *upper >= end);
    overlaps && !covers
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{DeleteRequest, PutRequest};

    use super::*;

    fn put(key: &'static str) -> TxnOp {
        TxnOp::Put(PutRequest { key: key.into(), ..Default::default() })
    }

    fn delete(key: &'static str, end: &'static str) -> TxnOp {
        TxnOp::Delete(DeleteRequest { range: KeyRange::span(key, end), prev_kv: false })
    }

    fn command(op: TxnOp) -> Command {
        match op {
            TxnOp::Put(put) => Command::Put(put),
            TxnOp::Delete(delete) => Command::Delete(delete),
            TxnOp::Txn(txn) => Command::Txn(txn),
            TxnOp::Range(_) => unreachable!("not a write"),
        }
    }

    /// The operation alone, in each branch of a transaction, and nested.
    fn all_ways(op: &TxnOp) -> Vec<Command> {
        let success = Txn { success: vec![op.clone()], ..Default::default() };
        let failure = Txn { failure: vec![op.clone()], ..Default::default() };
        let nested = Txn { failure: vec![TxnOp::Txn(success.clone())], ..Default::default() };
        let deeper = Txn { success: vec![TxnOp::Txn(nested.clone())], ..Default::default() };
        let mut all: Vec<Command> = [success, failure, nested, deeper].map(Command::Txn).into();
        all.push(command(op.clone()));
        all
    }

    fn run() {
        let rejected = [
            put("_rk/"),
            put("_rk/t/1"),
            put("_rk/f"),
            delete("_rk/o/service/1", ""),
            delete("_rk/", ""),
            delete("_rk/o/", "_rk/o0"),
            delete("_rk/t/1", "\0"),
            delete("a", "_rk0x"),
            delete("_rj", "_rk/t"),
            delete("_rk/\0", "_rk0"),
        ];

        // `a` is after the prefix, so that range is empty.
        let (rejected, empty): (Vec<_>, Vec<_>) =
            rejected.into_iter().partition(|op| *op != delete("a", "_rk0x"));
        let open = [
            put("_rk"),
            put("_rk0"),
            put("a"),
            delete("_rk0", ""),
            delete("_rk", "_rk/"),
            delete("_rk0", "\0"),
            delete("_rk/", "_rk0"),
            delete("\0", "\0"),
            delete("A", "z"),
            delete("_rk/t", "_rk/a"),
        ];

        for op in rejected {
            for command in all_ways(&op) {
                assert_eq!(check(&command), Err(Rejection::ReservedPrefix), "{command:?}");
            }
        }
        assert_eq!(
            check(&Command::SessionLeaseGrant { id: 1, ttl: 9 }),
            Err(Rejection::ReservedPrefix)
        );

        for op in open.into_iter().chain(empty) {
            for command in all_ways(&op) {
                assert_eq!(check(&command), Ok(()), "{command:?}");
            }
        }
    }

    #[test]
    fn raw_writes_to_reserved_keys_are_rejected() {
        run();
    }

    /// Requests for other keys pay almost nothing for this check. It needs only the command, looks
    /// at each of its keys once, and does not run for reads and watches.
    #[test]
    fn other_keys_need_only_a_comparison() {
        let _has_nothing_else: fn(&Command) -> Result<(), Rejection> = check;
        let elsewhere = |number: usize| match number % 3 {
            0 => TxnOp::Range(raft_kv_types::RangeRequest::prefix("_rk/")),
            1 => put("app/key"),
            _ => delete("app/", "app0"),
        };
        let ops: Vec<TxnOp> = (0..crate::limits::MAX_TXN_OPS).map(elsewhere).collect();
        let txn = Txn { success: ops.clone(), failure: ops, ..Default::default() };
        assert_eq!(check(&Command::Txn(txn)), Ok(()));
        // A read-only transaction may read reserved keys.
        let reads = Txn { success: vec![elsewhere(0)], ..Default::default() };
        assert_eq!(check(&Command::Txn(reads)), Ok(()));
    }
}
