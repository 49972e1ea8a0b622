//! Checks that each path through a transaction changes a key at most once. Putting a key twice, or
//! putting and deleting it, is rejected in any order and across nested transactions. Deletes may
//! overlap. The two branches of a transaction are independent, because only one of them is
//! executed.
//!
//! etcd misses one case: a nested put followed by a delete in a later nested transaction of the
//! same list. It is rejected here, like the opposite order.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use raft_kv_types::error::Rejection;
use raft_kv_types::{KeyRange, Txn, TxnOp, readable};

/// Rejects a transaction if one of its paths changes a key twice. The running time is nearly linear
/// in the number of operations.
pub fn check_overlaps(request: &Txn) -> Result<(), Rejection> {
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

/// The keys that a list of operations may change.
#[derive(Default)]
struct KeyChanges {
    puts: BTreeSet<Bytes>,
    /// Disjoint ranges by their start. `None` means that a range has no end.
    deletes: BTreeMap<Bytes, Option<Bytes>>,
}

/// Returns the keys that `ops` may change, and rejects conflicts among them.
fn changes(ops: &[TxnOp]) -> Result<KeyChanges, Rejection> {
    let mut all = KeyChanges::default();
    for op in ops {
        match op {
            TxnOp::Range(_) => {}
            TxnOp::Put(request) => all.check_put(&request.key)?,
            TxnOp::Delete(request) => {
                all.check_delete(&request.range.key, request.range.upper().as_ref())?
            }
            TxnOp::Txn(nested) => {
                let branches = [changes(&nested.success)?, changes(&nested.failure)?];
                // Each branch is checked against the neighboring operations, but not against the
                // other branch.
                for branch in &branches {
                    branch.puts.iter().try_for_each(|key| all.check_put(key))?;
                    branch
                        .deletes
                        .iter()
                        .try_for_each(|(from, to)| all.check_delete(from, to.as_ref()))?;
                }
                for branch in branches {
                    all.add(branch);
                }
                continue;
            }
        }

        // The operation conflicts with no earlier one, so record it for the checks of later ones.
        match op {
            TxnOp::Put(request) => drop(all.puts.insert(request.key.clone())),
            TxnOp::Delete(request) => all.add_delete(&request.range),
            TxnOp::Range(_) | TxnOp::Txn(_) => {}
        }
    }
    Ok(all)
}

impl KeyChanges {
    fn check_put(&self, key: &Bytes) -> Result<(), Rejection> {
        let before = self.deletes.range::<Bytes, _>(..=key).next_back();
        let deleted = before.is_some_and(|(_, to)| to.as_ref().is_none_or(|to| key < to));
        if deleted || self.puts.contains(key) {
            return Err(Rejection::DuplicateKey { key: readable(key) });
        }
        Ok(())
    }

    fn check_delete(&self, from: &Bytes, to: Option<&Bytes>) -> Result<(), Rejection> {
        // An empty range deletes nothing, and `BTreeSet::range` panics if the bounds are reversed.
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        match self.puts.range::<Bytes, _>((Bound::Included(from), upper)).next() {
            Some(key) => Err(Rejection::DuplicateKey { key: readable(key) }),
            None => Ok(()),
        }
    }

    fn add_delete(&mut self, range: &KeyRange) {
        self.add_span(range.key.clone(), range.upper());
    }

    fn add(&mut self, other: KeyChanges) {
        self.puts.extend(other.puts);
        for (from, to) in other.deletes {
            self.add_span(from, to);
        }
    }

    /// Adds a range and merges it with adjacent ones, so that the ranges stay disjoint.
    fn add_span(&mut self, mut from: Bytes, mut to: Option<Bytes>) {
        if to.as_ref().is_some_and(|to| *to <= from) {
            return;
        }

        // If the preceding range overlaps or touches the new one, begin at that range's start.
        if let Some((start, end)) = self.deletes.range::<Bytes, _>(..=&from).next_back()
            && end.as_ref().is_none_or(|end| *end >= from)
        {
            from = start.clone();
        }

        // Absorb every range that starts within the new range or at its end.
        while let Some((start, end)) = self.deletes.range::<Bytes, _>(&from..).next() {
            if to.as_ref().is_some_and(|to| start > to) {
                break;
            }
            let start = start.clone();
            let end = end.clone();
            to = match (to, end) {
                (Some(a), Some(b)) => Some(a.max(b)),
                _ => None,
            };
            self.deletes.remove(&start);
        }

        self.deletes.insert(from, to);
    }
}
