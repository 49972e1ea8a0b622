//! Random client requests: changes, transactions and reads over a few keys.

use bytes::Bytes;
use raft_kv_store::Command;
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, DeleteRequest, KeyRange, LeaseId, PutRequest, RangeRequest,
    Txn, TxnOp,
};
use rand::RngExt;

use crate::KEYS;
use crate::cluster::Cluster;
use crate::scheduler::pick;
use crate::workload::{RequestKind, Workload};

impl Workload {
    pub(crate) fn some_lease(&mut self, client: usize) -> Option<LeaseId> {
        pick(&mut self.random, &self.clients[client].leases)
    }

    pub(crate) fn key(&mut self) -> Bytes {
        // Keys with low numbers are used more often.
        let key = self.random.random_range(0..KEYS).min(self.random.random_range(0..KEYS));
        format!("k{key}").into()
    }

    pub(crate) fn keys(&mut self) -> KeyRange {
        match self.random.random_range(0..4) {
            0 => KeyRange::prefix(Bytes::from_static(b"k")),
            1 => {
                let a = self.key();
                let b = self.key();
                if a < b { KeyRange::span(a, b) } else { KeyRange::all() }
            }
            _ => KeyRange::key(self.key()),
        }
    }

    pub(crate) fn put(&mut self, key: Bytes, lease: LeaseId) -> PutRequest {
        self.values += 1;
        let prev_kv = self.random.random_bool(0.3);
        let mut value = format!("v{}", self.values);

        if self.params.padding > 0 && self.random.random_bool(0.3) {
            let padding = self.random.random_range(0..self.params.padding);
            value.extend(std::iter::repeat_n('.', padding));
        }

        PutRequest { key, value: value.into(), lease, prev_kv, ..PutRequest::default() }
    }

    pub(crate) fn range(&mut self) -> RangeRequest {
        let old = self.random.random_bool(0.25) && self.newest > 2;
        let revision =
            if old { self.random.random_range((self.newest - 40).max(1)..=self.newest) } else { 0 };
        let range =
            if self.random.random_bool(0.6) { KeyRange::key(self.key()) } else { self.keys() };

        RangeRequest {
            range,
            revision,
            limit: if self.random.random_bool(0.2) { self.random.random_range(1..5) } else { 0 },
            keys_only: self.random.random_bool(0.1),
            count_only: self.random.random_bool(0.1),
            serializable: self.random.random_bool(self.params.serializable),
            ..RangeRequest::default()
        }
    }

    pub(crate) fn command(
        &mut self,
        cluster: &Cluster,
        client: usize,
        kind: RequestKind,
    ) -> Option<Command> {
        let now = cluster.now();
        Some(match kind {
            RequestKind::Delete => {
                let range = if self.random.random_bool(0.9) {
                    KeyRange::key(self.key())
                } else {
                    self.keys()
                };
                Command::Delete(DeleteRequest { range, prev_kv: self.random.random_bool(0.5) })
            }
            RequestKind::Txn => Command::Txn(self.txn()),
            RequestKind::GrantLease => {
                self.clients[client].made += 1;
                let id = (client as i64 + 1) << 32 | self.clients[client].made;
                let ttl = self.random.random_range(2..6);
                self.clients[client].leases.push(id);
                let leases = &mut self.clients[client].leases;
                if leases.len() > 3 {
                    leases.remove(0);
                }
                self.leases.asked_for(id, ttl, now);
                Command::LeaseGrant { id, ttl }
            }
            RequestKind::RevokeLease => {
                let id = self.some_lease(client)?;
                self.clients[client].leases.retain(|lease| *lease != id);
                self.revoked.push(id);
                Command::LeaseRevoke { id }
            }
            RequestKind::Compact => {
                let revision = self.newest - self.random.random_range(0..30);
                if revision < 2 {
                    return None;
                }
                self.compacted = self.compacted.max(revision);
                Command::Compact { revision }
            }
            _ => {
                let lease =
                    if self.random.random_bool(0.2) { self.some_lease(client) } else { None };
                let key = self.key();
                Command::Put(self.put(key, lease.unwrap_or(0)))
            }
        })
    }

    pub(crate) fn compare(&mut self, key: &Bytes) -> Compare {
        let known = self.known.get(key).cloned().unwrap_or_default();
        let target = match self.random.random_range(0..5) {
            0 => CompareTarget::Version(known.version),
            1 => CompareTarget::Create(known.create_revision),
            2 => CompareTarget::Value(known.value),
            3 => CompareTarget::Lease(known.lease),
            _ => CompareTarget::Mod(known.mod_revision),
        };
        let op = match self.random.random_range(0..10) {
            0 => CompareOp::NotEqual,
            1 => CompareOp::Less,
            2 => CompareOp::Greater,
            _ => CompareOp::Equal,
        };
        Compare { range: KeyRange::key(key.clone()), op, target }
    }

    /// A compare-and-set transaction. Some have a nested transaction that compares a key written by
    /// the outer one.
    pub(crate) fn txn(&mut self) -> Txn {
        let key = self.key();
        let other = self.key();
        let put = self.put(key.clone(), 0);
        let range = |key: &Bytes| TxnOp::get(key.clone());

        let mut success = vec![TxnOp::Put(put.clone()), range(&key)];
        if key != other && self.random.random_bool(0.4) {
            let target = CompareTarget::Value(put.value.clone());
            let compares =
                vec![Compare { range: KeyRange::key(key.clone()), op: CompareOp::Equal, target }];
            let inner = self.put(other.clone(), 0);
            success.push(TxnOp::Txn(Txn {
                compares,
                success: vec![TxnOp::Put(inner)],
                failure: vec![range(&other)],
            }));
        }

        let failure = if key != other && self.random.random_bool(0.2) {
            vec![TxnOp::Put(self.put(other, 0))]
        } else {
            vec![range(&key)]
        };
        Txn { compares: vec![self.compare(&key)], success, failure }
    }
}
