//! The usage and the limits of tenants.

use proptest::prelude::*;
use raft_kv_types::report;

use super::*;
use crate::limits::TENANT_COUNT_STEPS;

fn prefix(prefix: &str) -> Tenant {
    Tenant::Prefix(bytes(prefix))
}

fn set(tenant: Tenant, limits: TenantLimits) -> Command {
    Command::Tenant(TenantChange::Set(tenant, limits))
}

fn usage(bench: &Bench, tenant: &Tenant) -> TenantUsage {
    bench.view(read::tenants).unwrap().into_iter().find(|status| status.tenant == *tenant).unwrap().usage
}

/// What a command exceeds; empty if it is accepted.
fn exceeds(bench: &mut Bench, proposal: impl Into<Proposal>) -> String {
    let proposal = proposal.into();
    let Proposal { origin, command, .. } = &proposal;
    let before = bench.view(|view| read::check_space(view, origin, command)).unwrap().err();
    let tenants = bench.machine.tenants().clone();
    let is_near = bench.view(|view| read::is_near_limit(view, &tenants, origin, command)).unwrap();
    let rejection = bench.ask(proposal).err();
    assert!(before == rejection && (is_near || rejection.is_none()), "{before:?} {rejection:?} {is_near}");
    match rejection {
        Some(Rejection::LimitExceeded { what, .. }) => what,
        other => other.map(|other| other.to_string()).unwrap_or_default(),
    }
}

#[test]
fn a_prefix_stays_within_its_limits() {
    let mut bench = Bench::new();
    bench.put("a/old", "12345").unwrap();
    bench.ask(set(prefix("a/"), TenantLimits::default().bytes(20).keys(2))).unwrap();
    assert_eq!(exceeds(&mut bench, put("a/new", "123456")), "bytes");
    assert_eq!(exceeds(&mut bench, put("a/new", "1")), "");
    assert_eq!(exceeds(&mut bench, put("a/3", "")), "keys");
    // Other keys are not affected, unless their transaction is rejected.
    assert_eq!(exceeds(&mut bench, put("a", &long('1'))), "");
    assert_eq!(exceeds(&mut bench, put("b/", &long('1'))), "");
    let both = Txn::new().then([TxnOp::put("c", ""), TxnOp::put("a/3", "")]);
    assert_eq!(exceeds(&mut bench, Command::Txn(both)), "keys");
    assert_eq!(bench.get("c", 0), None);
    // Only the result of a transaction counts.
    let delete = TxnOp::delete("a/old");
    assert_eq!(exceeds(&mut bench, Command::Txn(Txn::new().then([TxnOp::put("a/3", ""), delete]))), "");
    // Above a limit, everything is accepted that does not use more.
    bench.ask(set(prefix("a/"), TenantLimits::default().bytes(1))).unwrap();
    bench.reopen();
    assert_eq!(exceeds(&mut bench, put("a/new", "2")), "");
    assert_eq!(exceeds(&mut bench, put("a/new", "22")), "bytes");
    assert_eq!(usage(&bench, &prefix("a/")), report!(TenantUsage { bytes: 9, keys: 2 }));
    bench.ask(Command::Tenant(TenantChange::Remove(prefix("a/")))).unwrap();
    assert_eq!(exceeds(&mut bench, put("a/new", "22")), "");
}

#[test]
fn tenants_in_a_wrong_order_are_damage() {
    let record = TenantRecord { id: 0, limits: TenantLimits::default() };
    for (prefixes, is_valid) in [(["a", "b"], true), (["b", "a"], false), (["a", "a"], false)] {
        let tenants = Tenants { added: 2, all: prefixes.map(|it| (prefix(it), record)).into() };
        let store = Bench::new().machine.store().clone();
        let write = (Table::Meta, format::meta::TENANTS.into(), Some(tenants.to_bytes()));
        store.write(StateBatch { writes: vec![write] }).unwrap();
        assert_eq!(StateMachine::open(store).is_ok(), is_valid, "{prefixes:?}");
    }
}

#[test]
fn leases_count_for_the_certificate_that_got_them() {
    let mut bench = Bench::new();
    let (own, external) = (Tenant::Certificate("one".into()), Tenant::Certificate("app".into()));
    let grant = |id| from_node(VOTER, Command::LeaseGrant { id, ttl: 9 });
    let grant_external =
        |id| annotated(Annotation { common_name: "app".into(), ..Annotation::default() }, grant(id));
    bench.ask(grant(1)).unwrap();
    for tenant in [&own, &external] {
        bench.ask(set(tenant.clone(), TenantLimits::default().leases(1))).unwrap();
    }
    let granted = [grant(2), grant(3), grant_external(4), grant_external(5)];
    assert_eq!(granted.map(|grant| exceeds(&mut bench, grant)), ["", "leases", "", "leases"]);
    bench.ask(put_leased("k", 2)).unwrap();
    // The first lease is older than the limit, so its end frees nothing.
    bench.ask(Command::LeaseRevoke { id: 1 }).unwrap();
    assert_eq!(exceeds(&mut bench, grant(3)), "leases");
    bench.ask(Command::LeaseExpire { ids: vec![2], term: 1 }).unwrap();
    assert_eq!(exceeds(&mut bench, grant(3)), "");
    // The same holds after the tenant was removed and added again.
    bench.ask(Command::Tenant(TenantChange::Remove(own.clone()))).unwrap();
    bench.ask(set(own.clone(), TenantLimits::default())).unwrap();
    bench.ask(grant(6)).unwrap();
    bench.ask(Command::LeaseRevoke { id: 3 }).unwrap();
    assert_eq!(usage(&bench, &own).leases, 1);
}

#[test]
fn only_an_administrator_can_roll_back_above_a_limit() {
    let mut bench = Bench::new();
    bench.ask(set(prefix("a/"), TenantLimits::default().bytes(10))).unwrap();
    bench.put("a/1", "12345").unwrap();
    bench.ask(super::points::create("full", None, 1)).unwrap();
    bench.ask(delete(KeyRange::key("a/1"))).unwrap();
    bench.put("a/2", "12345").unwrap();
    let rollback = |prefix| points::rollback("full", Some(bytes(prefix)), 1);
    let of_client = |prefix| by_caller(Caller::Anonymous, rollback(prefix));
    assert!(matches!(bench.ask(of_client("a/1")), Err(Rejection::LimitExceeded { .. })));
    bench.ask(rollback("a/1")).unwrap();
    assert_eq!(usage(&bench, &prefix("a/")).bytes, 16);
    bench.ask(of_client("a")).unwrap();
    assert_eq!(usage(&bench, &prefix("a/")).bytes, 8);
}

#[test]
fn invalid_changes_are_rejected() {
    let mut bench = Bench::new();
    let (none, user) = (TenantLimits::default(), || Tenant::User("u".into()));
    bench.ask(set(prefix("a/"), none)).unwrap();
    let before = bench.view(read::tenants);
    for (command, expected) in [
        (set(prefix(""), none), "set the quota"),
        (set(prefix("a"), none), "shares keys with the prefix a/"),
        (set(prefix("a/b"), none), "shares keys with the prefix a/"),
        (set(prefix("b"), none.leases(1)), "leases do not belong to a prefix"),
        (set(user(), none.keys(1)), "keys do not belong to a user"),
        (set(user(), none.reads(0)), "a rate is 0"),
        (set(Tenant::User(String::new()), none), "empty"),
        (Command::Tenant(TenantChange::Remove(user())), "raft-kv quota tenant ls"),
    ] {
        let error = bench.ask(command).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(bench.view(read::tenants), before);
}

/// Counts the prefix `a` step by step while its keys change. Each operation is a kind, a key and a size.
fn count_during(operations: &[(u8, u8, usize)]) {
    let mut bench = Bench::new();
    bench.machine = bench.machine.with_steps(1);
    let key = |number: u8| format!("{}{number:02}", ["a", "a", "b"][usize::from(number % 3)]);
    (0..10 * TENANT_COUNT_STEPS as u8).for_each(|number| drop(bench.put(&key(number), "old")));
    let count = || set(prefix("a"), TenantLimits::default());
    bench.ask(count()).unwrap();
    for (kind, number, size) in operations {
        let command = match kind {
            0 => count(),
            1 => delete(KeyRange::span(key(*number), key(number + 3))),
            _ => put(&key(*number), &"v".repeat(*size)),
        };
        bench.ask(command).unwrap();
        assert_eq!(bench.view(read::miscounted_tenant).unwrap(), None);
    }
    while usage(&bench, &prefix("a")).uncounted.is_some() {
        bench.ask(count()).unwrap();
    }
    let kvs = bench.range(&RangeRequest::prefix("a")).unwrap().kvs;
    let bytes = kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum();
    assert_eq!(usage(&bench, &prefix("a")), report!(TenantUsage { bytes, keys: kvs.len() as u64 }));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn keys_that_change_while_they_are_counted_count_once(
        operations in prop::collection::vec((0..5u8, 0..60u8, 0..700usize), 0..40),
    ) {
        count_during(&operations);
    }

    /// Members divide the same log into different batches.
    #[test]
    fn batches_do_not_change_the_usage(operations in prop::collection::vec((0..9u8, 0..6u8, 0..9u64), 0..60)) {
        let key = |number: u8| format!("{}{number}", ["a", "b", "c"][usize::from(number % 3)]);
        let command = |&(kind, number, size): &(u8, u8, u64)| match kind {
            0 | 1 => set(prefix(&key(number)[..1]), TenantLimits::default().bytes(2 * size)),
            2 => Command::Tenant(TenantChange::Remove(prefix(&key(number)[..1]))),
            3 => delete(KeyRange::span(key(number), "c")),
            4 => Command::Txn(Txn::new().then([number, number + 1].map(|it| TxnOp::put(key(it), "value")))),
            _ => put(&key(number), &"v".repeat(size as usize)),
        };
        let entries: Vec<_> = operations.iter().map(|operation| vec![command(operation)]).collect();
        let (mut together, mut singly) = (Bench::new(), Bench::new());
        together.entries(&entries);
        entries.chunks(1).for_each(|entry| drop(singly.entries(entry)));
        prop_assert_eq!(together.view(read::miscounted_tenant), Ok(None));
        prop_assert_eq!(together.view(read::tenants), singly.view(read::tenants));
        prop_assert_eq!(together.hash(), singly.hash());
    }
}

#[test]
fn mutations_are_detected() {
    use crate::mutation::{self, Mutation};
    let tests: [(Mutation, fn()); 2] = [
        (mutation::SkipTenantLimitsOnApply, a_prefix_stays_within_its_limits),
        (mutation::CountKeysTwice, || count_during(&[(2, 57, 1)])),
    ];
    for (mutation, test) in tests {
        test();
        mutations::check(mutation, test);
    }
}
