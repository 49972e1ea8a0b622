//! Checks that etcd omits for a part of a transaction.
//!
//! If raft-kv rejects a transaction for such a reason, the transaction must not be sent to etcd,
//! which would carry it out. These functions look at requests only, never at responses.

use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_grpc::etcdserverpb::{RequestOp, TxnRequest};

/// Whether `is` holds for any operation of the transaction or of a nested transaction.
fn any_op(txn: &TxnRequest, is: &dyn Fn(&Request) -> bool) -> bool {
    let ops = txn.success.iter().chain(&txn.failure);
    ops.filter_map(|op| op.request.as_ref()).any(|request| match request {
        Request::RequestTxn(inner) => is(request) || any_op(inner, is),
        _ => is(request),
    })
}

/// Whether the transaction contains an empty range. etcd requires a permission for it, raft-kv does
/// not.
pub fn contains_empty_range(txn: &TxnRequest) -> bool {
    let compares = |txn: &TxnRequest| {
        txn.compare.iter().any(|compare| is_empty(&compare.key, &compare.range_end))
    };
    compares(txn)
        || any_op(txn, &|request| match request {
            Request::RequestRange(range) => is_empty(&range.key, &range.range_end),
            Request::RequestDeleteRange(delete) => is_empty(&delete.key, &delete.range_end),
            Request::RequestTxn(inner) => compares(inner),
            Request::RequestPut(_) => false,
        })
}

/// Whether a range is empty because its end is not greater than its start.
pub fn is_empty(key: &[u8], end: &[u8]) -> bool {
    !end.is_empty() && end != b"\0" && end <= key
}

/// Whether the range from `start` to `end` contains `key`.
pub fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    if end.is_empty() { key == start } else { key >= start && (end == b"\0" || key < end) }
}

/// A change that one operation makes.
#[derive(Clone, Debug)]
enum KeyChange {
    Put(Vec<u8>),
    Delete { key: Vec<u8>, end: Vec<u8> },
}

impl KeyChange {
    fn conflicts_with(&self, other: &KeyChange) -> bool {
        match (self, other) {
            (Self::Put(one), Self::Put(two)) => one == two,
            (Self::Put(put), Self::Delete { key, end })
            | (Self::Delete { key, end }, Self::Put(put)) => contains(key, end, put),
            (Self::Delete { .. }, Self::Delete { .. }) => false,
        }
    }
}

/// Whether some path through the transaction puts a key twice, or puts and deletes it. raft-kv
/// rejects all of these.
pub fn has_duplicate_key(txn: &TxnRequest) -> bool {
    paths(txn).iter().any(|path| has_conflict(path))
}

/// Whether etcd certainly rejects the transaction for a duplicate key: one list of operations
/// contains both changes. etcd never compares a put with an open-ended deletion, nor with a
/// deletion in a later nested transaction.
pub fn has_obvious_duplicate_key(txn: &TxnRequest) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|list| {
        let bounded =
            |change: &KeyChange| !matches!(change, KeyChange::Delete { end, .. } if end == b"\0");
        let changes: Vec<KeyChange> = list.iter().filter_map(key_change).filter(bounded).collect();
        let nested = |op: &RequestOp| match &op.request {
            Some(Request::RequestTxn(inner)) => has_obvious_duplicate_key(inner),
            _ => false,
        };
        has_conflict(&changes) || list.iter().any(nested)
    })
}

fn has_conflict(changes: &[KeyChange]) -> bool {
    changes
        .iter()
        .enumerate()
        .any(|(at, one)| changes[at + 1..].iter().any(|other| one.conflicts_with(other)))
}

fn key_change(op: &RequestOp) -> Option<KeyChange> {
    match &op.request {
        Some(Request::RequestPut(put)) => Some(KeyChange::Put(put.key.to_vec())),
        Some(Request::RequestDeleteRange(delete)) => {
            Some(KeyChange::Delete { key: delete.key.to_vec(), end: delete.range_end.to_vec() })
        }
        _ => None,
    }
}

/// Every path through a transaction, as the list of its changes.
fn paths(txn: &TxnRequest) -> Vec<Vec<KeyChange>> {
    let mut all = Vec::new();
    for list in [&txn.success, &txn.failure] {
        let mut ways: Vec<Vec<KeyChange>> = vec![Vec::new()];
        for op in list {
            let next = match (key_change(op), &op.request) {
                (Some(change), _) => vec![vec![change]],
                (None, Some(Request::RequestTxn(inner))) => paths(inner),
                (None, _) => continue,
            };
            let joined =
                ways.iter().flat_map(|way| next.iter().map(|more| [&way[..], more].concat()));
            ways = joined.collect();
        }
        all.extend(ways);
    }
    all
}

#[cfg(test)]
pub(crate) mod tests {
    use raft_kv_grpc::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest};

    use super::*;

    pub(crate) fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    pub(crate) fn put(key: &'static str) -> RequestOp {
        op(Request::RequestPut(PutRequest { key: key.into(), ..Default::default() }))
    }

    fn delete(key: &'static str, end: &'static str) -> RequestOp {
        let (key, range_end) = (key.into(), end.into());
        op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..Default::default() }))
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        op(Request::RequestTxn(TxnRequest { success, failure, ..Default::default() }))
    }

    #[test]
    fn duplicate_keys_are_found_on_every_path() {
        let check = |success: Vec<RequestOp>, failure: Vec<RequestOp>, expect: bool| {
            let txn = TxnRequest { success, failure, ..Default::default() };
            assert_eq!(has_duplicate_key(&txn), expect, "{txn:?}");
        };
        check(vec![put("a"), put("b")], vec![], false);
        check(vec![put("a")], vec![put("a")], false);
        check(vec![put("a"), put("a")], vec![], true);
        check(vec![], vec![delete("a", "\0"), put("z")], true);
        check(vec![put("b"), delete("a", "b")], vec![], false);
        check(vec![put("b"), delete("a", "c")], vec![], true);
        check(vec![delete("a", ""), delete("a", "c")], vec![], false);
        check(vec![put("a"), nested(vec![], vec![put("a")])], vec![], true);
        check(vec![nested(vec![put("a")], vec![put("a")])], vec![], false);
        check(
            vec![nested(vec![put("a")], vec![]), nested(vec![], vec![delete("a", "")])],
            vec![],
            true,
        );
    }

    pub(crate) fn txn(success: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { success, ..Default::default() }
    }

    #[test]
    fn etcd_finds_duplicate_keys_in_one_list() {
        let check = |ops: Vec<RequestOp>, expect: bool| {
            assert_eq!(has_obvious_duplicate_key(&txn(ops)), expect)
        };
        check(vec![put("a"), put("b")], false);
        check(vec![put("a"), put("a")], true);
        check(vec![delete("a", "c"), put("b")], true);
        check(vec![delete("a", "\0"), put("b")], false);
        check(vec![nested(vec![put("a")], vec![]), nested(vec![delete("a", "")], vec![])], false);
        check(vec![nested(vec![], vec![put("a"), delete("a", "")])], true);
    }

    #[test]
    fn empty_ranges_are_detected_at_every_depth() {
        let check = |txn: TxnRequest, expect: bool| assert_eq!(contains_empty_range(&txn), expect);
        let compare = |key: &'static str, end: &'static str| TxnRequest {
            compare: vec![Compare { key: key.into(), range_end: end.into(), ..Default::default() }],
            ..Default::default()
        };
        let range = RangeRequest { key: "b".into(), range_end: "b".into(), ..Default::default() };
        check(txn(vec![put("a"), delete("a", "b")]), false);
        check(txn(vec![delete("b", "a")]), true);
        check(txn(vec![op(Request::RequestRange(range))]), true);
        check(compare("k", "\0"), false);
        check(compare("k1", "a"), true);
        check(txn(vec![op(Request::RequestTxn(compare("k1", "a")))]), true);
    }
}
