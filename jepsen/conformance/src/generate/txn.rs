//! Transactions with every kind of comparison, nesting up to depth 3, duplicate keys, and more
//! operations than allowed.

use raft_kv_grpc::etcdserverpb::compare::TargetUnion;
use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_grpc::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::Generator;

const MAX_DEPTH: usize = 3;

impl Generator {
    /// Generates a transaction.
    pub(super) fn txn(&mut self) -> TxnRequest {
        if self.one_in(150) {
            return self.wide_txn();
        }
        self.txn_at(1)
    }

    fn txn_at(&mut self, depth: usize) -> TxnRequest {
        let (compares, success, failure) = (self.number(4), self.number(4), self.number(3));
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: (0..success).map(|_| self.op(depth)).collect(),
            failure: (0..failure).map(|_| self.op(depth)).collect(),
        }
    }

    /// A transaction with a number of operations near the limit.
    fn wide_txn(&mut self) -> TxnRequest {
        let count = self.pick(&[127, 128, 129, 130, 100]);
        let mut txn = TxnRequest::default();
        match self.number(4) {
            0 => txn.compare = (0..count).map(|_| self.compare()).collect(),
            1 => txn.success = (0..count).map(|n| self.distinct_put(n)).collect(),
            2 => txn.failure = (0..count).map(|n| self.distinct_put(n)).collect(),
            _ => {
                // The operations of a nested transaction count towards its parent's limit.
                let inner = TxnRequest {
                    success: (0..count - 10).map(|n| self.distinct_put(n)).collect(),
                    ..Default::default()
                };
                txn.success = (200..200 + self.number(20)).map(|n| self.distinct_put(n)).collect();
                txn.success.push(RequestOp { request: Some(Request::RequestTxn(inner)) });
            }
        }

        txn
    }

    fn distinct_put(&mut self, n: i64) -> RequestOp {
        let mut put = self.put_request();
        put.key = format!("w/{n}").into();
        put.lease = 0;
        put.ignore_lease = false;
        put.ignore_value = false;
        put.value.truncate(300);
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn op(&mut self, depth: usize) -> RequestOp {
        let request = match self.number(20) {
            0 if self.one_in(3) => None,
            0..=6 => Some(Request::RequestRange(self.inner_range())),
            7..=13 => {
                let mut put = self.put_request();
                put.value.truncate(300);
                Some(Request::RequestPut(put))
            }
            14..=16 => Some(Request::RequestDeleteRange(self.delete_request())),
            _ if depth < MAX_DEPTH => Some(Request::RequestTxn(self.txn_at(depth + 1))),
            _ => Some(Request::RequestRange(self.inner_range())),
        };
        RequestOp { request }
    }

    fn inner_range(&mut self) -> raft_kv_grpc::etcdserverpb::RangeRequest {
        let mut range = self.range_request();
        // Most ranges use a readable revision. Otherwise almost every transaction would fail.
        if range.revision != 0 && !self.one_in(6) {
            let span = self.known.revision - self.known.compacted;
            range.revision =
                if span > 0 { self.known.compacted + self.number(span + 1) } else { 0 };
        }
        range
    }

    fn compare(&mut self) -> Compare {
        let key = if self.one_in(30) { self.key() } else { self.good_key() };
        let mut compare = Compare {
            key: key.into(),
            result: self.pick(&[0, 1, 2, 3, 0, 1, 2, 3, 0, 1, 2, 3, 0, 0, 0, 9]),
            ..Default::default()
        };

        let value = match self.number(4) {
            0 => 0,
            1 => self.number(4),
            _ => self.revision(),
        };

        // The numbers below are the values of `CompareTarget` in etcd's API.
        compare.target = self.number(5) as i32;
        let union = match compare.target {
            0 => TargetUnion::Version(self.number(4)),
            1 => TargetUnion::CreateRevision(value),
            2 => TargetUnion::ModRevision(value),
            3 => TargetUnion::Value(self.value().into()),
            _ => TargetUnion::Lease(if self.one_in(2) { 0 } else { self.number(8) }),
        };

        if self.one_in(25) {
            // The target does not match the value.
            compare.target = self.pick(&[0, 1, 2, 3, 4, 8]);
        }
        compare.target_union = if self.one_in(12) { None } else { Some(union) };

        if self.one_in(4) {
            let (_, end) = self.range();
            compare.range_end = end.into();
        }
        compare
    }
}
