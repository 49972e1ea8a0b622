//! Checks that a restored cluster equals the original at the time of the backup, class by class.
//! The only differences are that its fences are closed, its members are different, and it has no
//! history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_store::{MemoryStore, StateMachine, StateStore, Table, class_of, read};
use raft_kv_types::codec::Wire;
use raft_kv_types::{FenceRecord, KeyFamily, KeyRange, KeyValue, RangeRequest, StateClass};

use super::model::class;
use super::{CheckResult, violation};

/// The name of the check.
pub const CHECK: &str = "a restored cluster equals the original";

/// All keys of a state.
pub fn keys(store: &MemoryStore) -> Vec<KeyValue> {
    let result = store.view(|view| read::range(view, &RangeRequest::new(KeyRange::all())));
    result
        .expect("the in-memory store does not fail")
        .expect("the current revision is readable")
        .1
        .kvs
}

fn is_fence(kv: &KeyValue) -> bool {
    KeyFamily::of(&kv.key) == Some(KeyFamily::Fence)
}

/// Returns all keys except fences, and all other records, grouped by class.
fn by_class(store: &MemoryStore) -> BTreeMap<StateClass, BTreeSet<(Table, Bytes, Bytes)>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for kv in keys(store).into_iter().filter(|kv| !is_fence(kv)) {
        all.entry(class(&kv.key, [Some(&kv)])).or_default().insert((
            Table::Live,
            kv.key.clone(),
            kv.to_bytes(),
        ));
    }

    // A running delete has already detached keys from their leases, although they still exist.
    let store = store.snapshot();
    let mut machine = StateMachine::open(store.clone()).ok().flatten().expect("there is a state");
    machine.discard_job().expect("it is in memory");
    store.view(|view| {
        for table in
            Table::ALL.into_iter().filter(|table| !matches!(table, Table::Live | Table::Values))
        {
            for (key, value) in
                view.scan(table, b"", None).map(|pair| pair.expect("it is in memory"))
            {
                let value = match (table, &key[..]) {
                    // Log positions and stored responses have no meaning in another cluster.
                    (Table::Retries, _) | (Table::Meta, b"applied" | b"erase" | b"retries") => {
                        continue;
                    }
                    // This record also contains the size of the history, which may differ.
                    (Table::Meta, b"used") => {
                        read::usage(view).expect("it is in memory").to_bytes()
                    }
                    _ => value,
                };
                all.entry(class_of(table, &key)).or_default().insert((table, key, value));
            }
        }
    });
    all
}

fn compare(original: &MemoryStore, restored: &MemoryStore, except: &[StateClass]) -> CheckResult {
    let mut original = by_class(original);
    let mut restored = by_class(restored);
    for class in StateClass::ALL.iter().filter(|class| !except.contains(class)) {
        let [one, other] =
            [&mut original, &mut restored].map(|all| all.remove(class).unwrap_or_default());
        if one != other {
            let lost: Vec<_> = one.difference(&other).collect();
            let added: Vec<_> = other.difference(&one).collect();
            return violation(
                CHECK,
                format!("of the class {class:?}, it lacks {lost:?}, and has {added:?}"),
            );
        }
    }
    Ok(())
}

fn fences(store: &MemoryStore) -> Vec<KeyValue> {
    keys(store).into_iter().filter(is_fence).collect()
}

fn users_and_roles(store: &MemoryStore) -> Vec<(Bytes, Bytes)> {
    store.view(|view| {
        let all = view.scan(Table::Trust, b"", None).map(|pair| pair.expect("it is in memory"));
        all.filter(|(key, _)| key.starts_with(b"user/") || key.starts_with(b"role/")).collect()
    })
}

/// Checks a state that was rebuilt from an archive.
pub fn check_replayed(original: &MemoryStore, replayed: &MemoryStore) -> CheckResult {
    let one = fences(original);
    let other = fences(replayed);
    if one != other {
        return violation(CHECK, format!("it has the fences {other:?} instead of {one:?}"));
    }
    compare(original, replayed, &[StateClass::History])
}

/// Checks the first state of a cluster that was restored or recovered from `original`. Among the
/// security records, only the users and roles stay the same, because the new cluster rejects the
/// former members.
pub fn check_successor(original: &MemoryStore, successor: &MemoryStore) -> CheckResult {
    let before = fences(original);
    let after = fences(successor);
    let record = |kv: &KeyValue| FenceRecord::from_bytes(kv.value.clone()).ok();
    // A leader's writes compare the revision of its fence, so that revision must change.
    let is_closed = |(old, new): (&KeyValue, &KeyValue)| {
        let closed = record(old).map(|old| FenceRecord { is_closed: true, ..old });
        old.key == new.key && new.mod_revision > old.mod_revision && record(new) == closed
    };
    if before.len() != after.len() || !before.iter().zip(&after).all(is_closed) {
        return violation(
            "earlier fences are invalid",
            format!("the fences {before:?} have become {after:?}"),
        );
    }

    let one = users_and_roles(original);
    let other = users_and_roles(successor);
    if one != other {
        return violation(
            CHECK,
            format!("it has the users and roles {other:?} instead of {one:?}"),
        );
    }

    compare(
        original,
        successor,
        &[StateClass::History, StateClass::Membership, StateClass::Security],
    )
}

#[cfg(test)]
mod tests {
    use raft_kv_store::Command;
    use raft_kv_store::bench::Bench;
    use raft_kv_types::{AuthChange, PutRequest};

    use super::*;

    fn state(commands: &[Command]) -> MemoryStore {
        let mut bench = Bench::new();
        for command in commands.iter() {
            bench.ask(command.clone()).unwrap();
        }
        bench.machine.store().snapshot()
    }

    #[test]
    fn a_difference_in_any_class_is_found() {
        let fence = FenceRecord { term: 1, is_closed: false }.to_bytes();
        let all = [
            Command::Put(PutRequest::new("a", "1")),
            Command::Put(PutRequest::new("_rk/f/a", fence)),
            Command::LeaseGrant { id: 7, ttl: 10 },
            Command::Quota { bytes: Some(1000) },
        ];
        check_replayed(&state(&all), &state(&all)).unwrap();
        for len in 1..=all.len() {
            assert!(check_replayed(&state(&all[..len]), &state(&all[..len - 1])).is_err(), "{len}");
        }
        check_successor(&state(&all[..1]), &state(&all[..1])).unwrap();
        assert!(check_successor(&state(&all), &state(&all)).is_err(), "the fence is still valid");
        let user = AuthChange::UserAdd { name: "u".into(), password: None };
        for change in [user, AuthChange::RoleAdd { role: "r".into() }] {
            assert!(check_successor(&state(&[Command::Auth(change)]), &state(&[])).is_err());
        }
    }
}
