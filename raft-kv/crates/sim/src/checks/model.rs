//! A simple model of the key space: one map without history. The product's responses and events are
//! compared with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_store::{Command, CommandResponse};
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, Event, EventKind, KeptCounts,
    KeptKey, KeyChange, KeyRange, KeyValue, LeaseId, PutRequest, PutResponse, RangeRequest,
    RangeResponse, Revision, RevisionEvents, StateClass, Txn, TxnOp, TxnOpResponse, TxnResponse,
};

/// The keys at one revision.
#[derive(Clone, Debug, Default)]
pub struct KeyValueModel {
    keys: BTreeMap<Bytes, KeyValue>,
}

impl KeyValueModel {
    fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a KeyValue> + 'a {
        self.keys.values().filter(move |kv| range.contains(&kv.key))
    }

    /// Returns a key.
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key)
    }

    /// The keys that are attached to a lease.
    pub fn of_lease(&self, lease: LeaseId) -> Vec<&KeyValue> {
        self.keys.values().filter(|kv| kv.lease == lease).collect()
    }

    /// Executes a range request.
    pub fn range(&self, request: &RangeRequest) -> RangeResponse {
        let mut kvs: Vec<KeyValue> = self.within(&request.range).cloned().collect();

        let count = kvs.len() as i64;
        if request.count_only {
            return RangeResponse { kvs: Vec::new(), more: false, count };
        }

        let more = request.limit > 0 && count > request.limit;
        if more {
            kvs.truncate(request.limit as usize);
        }
        if request.keys_only {
            for kv in kvs.iter_mut() {
                kv.value = Bytes::new();
            }
        }
        RangeResponse { kvs, more, count }
    }

    fn put(
        &mut self,
        request: &PutRequest,
        revision: Revision,
        events: &mut Vec<Event>,
    ) -> PutResponse {
        let prev = self.keys.get(&request.key).cloned();
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: prev.as_ref().map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            value: request.value.clone(),
            lease: request.lease,
        };
        self.keys.insert(kv.key.clone(), kv.clone());
        events.push(Event { kind: EventKind::Put, kv, prev: prev.clone() });
        PutResponse { prev: if request.prev_kv { prev } else { None } }
    }

    /// Makes the same puts and deletes as `change`, and returns whether they produce the same
    /// events.
    pub fn repeat(&mut self, change: &RevisionEvents) -> bool {
        let mut events = Vec::new();
        for Event { kind, kv, .. } in &change.events {
            let request = PutRequest::new(kv.key.clone(), kv.value.clone()).with_lease(kv.lease);
            match kind {
                EventKind::Put => drop(self.put(&request, change.revision, &mut events)),
                EventKind::Delete => events.extend(self.remove(&kv.key, change.revision)),
            }
        }
        events == change.events
    }

    /// Deletes a key.
    pub fn remove(&mut self, key: &[u8], revision: Revision) -> Option<Event> {
        let prev = self.keys.remove(key)?;
        let kv = KeyValue { key: prev.key.clone(), mod_revision: revision, ..KeyValue::default() };
        Some(Event { kind: EventKind::Delete, kv, prev: Some(prev) })
    }

    fn delete(
        &mut self,
        request: &DeleteRequest,
        revision: Revision,
        events: &mut Vec<Event>,
    ) -> DeleteResponse {
        let is_deleted = |kv: &&KeyValue| {
            request.range.is_single() || class(&kv.key, [Some(*kv)]) != StateClass::Control
        };
        let prevs: Vec<KeyValue> =
            self.within(&request.range).filter(is_deleted).cloned().collect();
        events.extend(prevs.iter().filter_map(|prev| self.remove(&prev.key, revision)));
        let deleted = prevs.len() as i64;
        DeleteResponse { deleted, prevs: if request.prev_kv { prevs } else { Vec::new() } }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let holds_for = |kv: Option<&KeyValue>| {
            let none = KeyValue::default();
            let order = match (&compare.target, kv) {
                (CompareTarget::Value(_), None) => return false,
                (CompareTarget::Value(value), Some(kv)) => kv.value.cmp(value),
                (CompareTarget::Version(given), kv) => kv.unwrap_or(&none).version.cmp(given),
                (CompareTarget::Create(given), kv) => {
                    kv.unwrap_or(&none).create_revision.cmp(given)
                }
                (CompareTarget::Mod(given), kv) => kv.unwrap_or(&none).mod_revision.cmp(given),
                (CompareTarget::Lease(given), kv) => kv.unwrap_or(&none).lease.cmp(given),
            };
            match compare.op {
                CompareOp::Equal => order.is_eq(),
                CompareOp::NotEqual => order.is_ne(),
                CompareOp::Greater => order.is_gt(),
                CompareOp::Less => order.is_lt(),
            }
        };

        let mut found = self.within(&compare.range).peekable();
        // Comparing an empty range gives the same result as comparing a missing key.
        if found.peek().is_none() { holds_for(None) } else { found.all(|kv| holds_for(Some(kv))) }
    }

    fn txn(
        &mut self,
        before: &KeyValueModel,
        request: &Txn,
        revision: Revision,
        events: &mut Vec<Event>,
    ) -> TxnResponse {
        let succeeded = request.compares.iter().all(|compare| before.holds(compare));
        let operations = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::new();
        for operation in operations {
            responses.push(match operation {
                TxnOp::Range(request) => TxnOpResponse::Range(self.range(request)),
                TxnOp::Put(request) => TxnOpResponse::Put(self.put(request, revision, events)),
                TxnOp::Delete(request) => {
                    TxnOpResponse::Delete(self.delete(request, revision, events))
                }
                TxnOp::Txn(request) => {
                    TxnOpResponse::Txn(self.txn(before, request, revision, events))
                }
            });
        }
        TxnResponse { succeeded, responses }
    }

    /// Executes a command that changes keys, as revision `revision`. Returns `None` for any other
    /// command. A command without effect returns no events.
    pub fn command(
        &mut self,
        command: &Command,
        revision: Revision,
    ) -> Option<(Vec<Event>, CommandResponse)> {
        let mut events = Vec::new();
        let response = match command {
            Command::Put(request) => CommandResponse::Put(self.put(request, revision, &mut events)),
            Command::Delete(request) => {
                CommandResponse::Delete(self.delete(request, revision, &mut events))
            }
            Command::Txn(request) => {
                let before = self.clone();
                CommandResponse::Txn(self.txn(&before, request, revision, &mut events))
            }
            Command::LeaseRevoke { id } => {
                let keys: Vec<Bytes> =
                    self.of_lease(*id).into_iter().map(|kv| kv.key.clone()).collect();
                events.extend(keys.iter().filter_map(|key| self.remove(key, revision)));
                CommandResponse::Done
            }
            _ => return None,
        };

        Some((events, response))
    }
}

/// Returns the class of a key that has had these versions. This deliberately does not use the
/// product's table, which is under test.
pub fn class<'a>(
    key: &[u8],
    versions: impl IntoIterator<Item = Option<&'a KeyValue>>,
) -> StateClass {
    match key.strip_prefix(b"_rk/") {
        _ if versions.into_iter().flatten().any(|kv| kv.lease != 0) => StateClass::Leased,
        None => StateClass::UserData,
        Some([b'o', ..]) => StateClass::Desired,
        Some([b'd' | b'f' | b'k', ..]) => StateClass::Control,
        Some(_) => StateClass::Observed,
    }
}

/// Returns whether two versions of a key differ in their value or lease, or only one of them
/// exists.
pub fn differ(one: Option<&KeyValue>, other: Option<&KeyValue>) -> bool {
    one.map(|kv| (&kv.value, kv.lease)) != other.map(|kv| (&kv.value, kv.lease))
}

/// Returns the differences between an older and a newer state, by key: first the changes that a
/// rollback reverts, then the keys that it leaves unchanged.
pub fn difference(
    then: &KeyValueModel,
    now: &KeyValueModel,
    range: &KeyRange,
) -> (Vec<KeyChange>, Vec<KeptKey>) {
    let keys: BTreeSet<&Bytes> =
        then.within(range).chain(now.within(range)).map(|kv| &kv.key).collect();
    let mut reverted = Vec::new();
    let mut kept = Vec::new();

    for key in keys.into_iter().filter(|key| differ(then.get(key), now.get(key))).cloned() {
        let old = then.get(&key);
        let new = now.get(&key);
        match class(&key, [old, new]) {
            StateClass::UserData | StateClass::Desired => {
                reverted.push(KeyChange {
                    key,
                    old: old.cloned(),
                    new: new.cloned(),
                    revision: 0,
                    by: None,
                    compacted: false,
                });
            }
            class => kept.push(KeptKey { key, class }),
        }
    }
    (reverted, kept)
}

/// Counts these keys by class.
pub fn count(kept: &[KeptKey]) -> KeptCounts {
    let of = |class| kept.iter().filter(|key| key.class == class).count() as u64;
    KeptCounts {
        leased: of(StateClass::Leased),
        observed: of(StateClass::Observed),
        control: of(StateClass::Control),
    }
}

impl KeyValueModel {
    /// Rolls a range back to an older state, in one revision. Returns its events, and how many keys
    /// it kept.
    pub fn roll_back(
        &mut self,
        then: &KeyValueModel,
        range: &KeyRange,
        revision: Revision,
    ) -> (Vec<Event>, KeptCounts) {
        let mut events = Vec::new();
        let (reverted, kept) = difference(then, self, range);
        for KeyChange { key, old: then, .. } in reverted {
            match then {
                Some(then) => {
                    drop(self.put(&PutRequest::new(key, then.value), revision, &mut events))
                }
                None => events.extend(self.remove(&key, revision)),
            }
        }
        (events, count(&kept))
    }
}

/// The values that a command may write.
pub fn values(command: &Command) -> Vec<Bytes> {
    fn of_txn(request: &Txn, values: &mut Vec<Bytes>) {
        for operation in request.success.iter().chain(&request.failure) {
            match operation {
                TxnOp::Put(request) => values.push(request.value.clone()),
                TxnOp::Txn(request) => of_txn(request, values),
                TxnOp::Range(_) | TxnOp::Delete(_) => {}
            }
        }
    }
    let mut values = Vec::new();
    match command {
        Command::Put(request) => values.push(request.value.clone()),
        Command::Txn(request) => of_txn(request, &mut values),
        _ => {}
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), prev_kv: true, ..PutRequest::default() }
    }

    #[test]
    fn it_counts_versions_and_finds_ranges() {
        let mut model = KeyValueModel::default();
        for (revision, value) in [(2, "a"), (3, "b")] {
            model.command(&Command::Put(put("k", value)), revision).unwrap();
        }
        let kv = model.get(b"k").unwrap();
        assert_eq!(kv.create_revision, 2);
        assert_eq!(kv.mod_revision, 3);
        assert_eq!(kv.version, 2);
        let request = RangeRequest::new(KeyRange::all());
        assert_eq!(model.range(&request).count, 1);
        let delete = DeleteRequest { range: KeyRange::all(), prev_kv: true };
        let (events, response) = model.command(&Command::Delete(delete), 4).unwrap();
        assert_eq!(events.len(), 1);
        assert!(matches!(response, CommandResponse::Delete(DeleteResponse { deleted: 1, .. })));
    }

    #[test]
    fn rollback_reverts_only_data_and_desired_state() {
        let mut model = KeyValueModel::default();
        let on_lease = |key, value| PutRequest { lease: 7, ..put(key, value) };
        for request in [put("a", "1"), put("b", "1"), on_lease("c", "1"), put("d", "1")] {
            model.command(&Command::Put(request), 2).unwrap();
        }

        let then = model.clone();

        model.command(&Command::Delete(DeleteRequest::key("b")), 3).unwrap();
        let reserved = ["_rk/o/web", "_rk/s/1", "_rk/f"].map(|key| put(key, "1"));
        let others =
            [put("a", "2"), put("c", "1"), put("d", "1"), put("e", "1"), on_lease("f", "1")];
        for request in reserved.into_iter().chain(others) {
            model.command(&Command::Put(request), 4).unwrap();
        }

        let check = |range: KeyRange, expect: &[&str], expect_kept: KeptCounts| {
            let mut after = model.clone();
            let (events, kept) = after.roll_back(&then, &range, 5);
            let actual: Vec<String> = events
                .iter()
                .map(|event| format!("{:?} {}", event.kind, event.kv.key.escape_ascii()))
                .collect();
            assert_eq!(actual, expect);
            assert_eq!(kept, expect_kept);
            assert_eq!(difference(&then, &after, &range).0, Vec::new(), "no differences remain");
        };

        let kept = KeptCounts { leased: 2, observed: 1, control: 1 };
        check(KeyRange::all(), &["Delete _rk/o/web", "Put a", "Put b", "Delete e"], kept);
        check(KeyRange::prefix("b"), &["Put b"], KeptCounts::default());
    }

    #[test]
    fn empty_range_compares_like_a_missing_key() {
        let holds = |target| {
            KeyValueModel::default().holds(&Compare {
                range: KeyRange::all(),
                op: CompareOp::Equal,
                target,
            })
        };
        assert!(!holds(CompareTarget::Value("".into())) && !holds(CompareTarget::Version(1)));
        assert!(holds(CompareTarget::Version(0)) && holds(CompareTarget::Lease(0)));
    }

    #[test]
    fn compares_use_the_state_before_the_transaction() {
        let mut model = KeyValueModel::default();

        let absent = Compare {
            range: KeyRange::key("k"),
            op: CompareOp::Equal,
            target: CompareTarget::Version(0),
        };
        let inner = Txn { compares: vec![absent.clone()], ..Txn::default() };
        let request = Txn {
            compares: vec![absent],
            success: vec![TxnOp::Put(put("k", "v")), TxnOp::Txn(inner)],
            failure: Vec::new(),
        };

        assert_eq!(values(&Command::Txn(request.clone())), [Bytes::from("v")]);
        let (events, reply) = model.command(&Command::Txn(request.clone()), 2).unwrap();
        let CommandResponse::Txn(response) = reply else { panic!() };
        assert!(events.len() == 1 && response.succeeded);

        let TxnOpResponse::Txn(inner) = &response.responses[1] else { panic!() };
        assert!(inner.succeeded, "the inner comparison uses the state before the outer put");

        let (events, reply) = model.command(&Command::Txn(request), 3).unwrap();
        assert!(
            events.is_empty()
                && matches!(reply, CommandResponse::Txn(TxnResponse { succeeded: false, .. }))
        );
    }
}
