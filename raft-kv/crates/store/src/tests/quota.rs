//! The quota against a simple reference model: a map of keys and values whose size is always
//! computed from scratch.
//!
//! The commands, quotas, batches, restarts and crashes are random. The stored usage must equal the
//! computed one. Exactly the commands that would exceed the quota are rejected, both before they
//! are proposed and when they are applied.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::*;

/// The number of test cases.
pub const CASES: u32 = 256;

/// The stored size and number of keys.
pub fn noted(bench: &Bench) -> (u64, u64) {
    let usage = bench.machine.usage();
    (usage.bytes, usage.keys)
}

/// The computed size and number of keys.
pub fn counted(kvs: &[KeyValue]) -> (u64, u64) {
    (kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum(), kvs.len() as u64)
}

#[derive(Clone, Debug)]
enum Step {
    /// Applies these commands in one entry.
    Apply(Vec<Command>),
    Reopen,
    /// Crashes. All but this number of unflushed batches are lost, and Raft applies their entries
    /// again.
    Crash(u8),
}

fn key() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "a/long/name", "b", "c"])
}

fn put_request() -> impl Strategy<Value = PutRequest> {
    // Some values are large enough to be stored separately.
    let len = prop_oneof![0..12usize, format::MAX_INLINE_BYTES - 4..format::MAX_INLINE_BYTES + 6];
    let value = len.prop_map(|len| Bytes::from(vec![b'v'; len]));
    (
        key(),
        value,
        prop_oneof![3 => Just(0i64), 1 => Just(1)],
        prop_oneof![5 => Just(false), 1 => Just(true)],
    )
        .prop_map(|(key, value, lease, ignore_value)| PutRequest {
            key: bytes(key),
            value: if ignore_value { Bytes::new() } else { value },
            lease,
            ignore_value,
            ..PutRequest::default()
        })
}

fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![3 => key().prop_map(KeyRange::key), 1 => Just(KeyRange::prefix("a"))]
}

fn txn_request() -> impl Strategy<Value = Txn> {
    let delete = range().prop_map(|range| TxnOp::Delete(DeleteRequest { range, prev_kv: false }));
    let op = prop_oneof![3 => put_request().prop_map(TxnOp::Put), 2 => delete];
    let nested = prop::collection::vec(op.clone(), 0..3)
        .prop_map(|success| TxnOp::Txn(Txn { success, ..Txn::default() }));
    let list = || prop::collection::vec(prop_oneof![4 => op.clone(), 1 => nested.clone()], 0..4);
    let compare = key().prop_map(|key| Compare {
        range: KeyRange::key(key),
        op: CompareOp::Greater,
        target: CompareTarget::Version(0),
    });
    (prop::collection::vec(compare, 0..2), list(), list())
        .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        8 => put_request().prop_map(Command::Put),
        3 => range().prop_map(delete),
        4 => txn_request().prop_map(Command::Txn),
        2 => Just(Command::LeaseGrant { id: 1, ttl: 60 }),
        1 => Just(Command::LeaseRevoke { id: 1 }),
        1 => Just(Command::LeaseExpire { ids: vec![1], term: 1 }),
        3 => prop_oneof![1 => Just(None), 3 => (0..60u64).prop_map(Some), 3 => (0..3 * format::MAX_INLINE_BYTES as u64).prop_map(Some)]
            .prop_map(|bytes| Command::Quota { bytes }),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        12 => prop::collection::vec(command(), 1..5).prop_map(Step::Apply),
        1 => Just(Step::Reopen),
        2 => any::<u8>().prop_map(Step::Crash),
    ];
    prop::collection::vec(step, 1..30)
}

/// The keys with the size of their values, and the quota.
#[derive(Clone)]
struct QuotaModel {
    keys: BTreeMap<Bytes, (Bytes, LeaseId)>,
    lease: bool,
    quota: Option<u64>,
}

impl QuotaModel {
    fn bytes(&self) -> u64 {
        self.keys.iter().map(|(key, (value, _))| (key.len() + value.len()) as u64).sum()
    }

    /// The state after a command, if only the quota can reject it. Whether another rule rejects it
    /// is taken from the state machine, because other models test those rules.
    fn after(&self, command: &Command) -> Self {
        let mut after = self.clone();
        match command {
            Command::Put(request) => after.put(request),
            Command::Delete(request) => after.keys.retain(|key, _| !request.range.contains(key)),
            Command::Txn(request) => after.txn(self, request),
            Command::LeaseGrant { .. } => after.lease = true,
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. } => {
                after.lease = false;
                after.keys.retain(|_, (_, lease)| *lease == 0);
            }
            Command::Quota { bytes } => after.quota = *bytes,
            _ => {}
        }
        after
    }

    fn put(&mut self, request: &PutRequest) {
        let kept = if request.ignore_value { self.keys.get(&request.key) } else { None };
        let value = kept.map_or_else(|| request.value.clone(), |(value, _)| value.clone());
        self.keys.insert(request.key.clone(), (value, request.lease));
    }

    fn txn(&mut self, before: &Self, request: &Txn) {
        let holds =
            request.compares.iter().all(|compare| before.keys.contains_key(&compare.range.key));
        for op in if holds { &request.success } else { &request.failure } {
            match op {
                TxnOp::Put(request) => self.put(request),
                TxnOp::Delete(request) => self.keys.retain(|key, _| !request.range.contains(key)),
                TxnOp::Txn(nested) => self.txn(before, nested),
                TxnOp::Range(_) => {}
            }
        }
    }

    /// Whether the quota should reject a command that would result in `after`.
    fn refuses(&self, command: &Command, after: &Self) -> bool {
        let (before, after) = (self.bytes(), after.bytes());
        match self.quota {
            None => false,
            Some(quota) if matches!(command, Command::LeaseGrant { .. }) => before >= quota,
            Some(quota) => after > quota && after > before,
        }
    }
}

fn check_entry(
    bench: &mut Bench,
    naive: &mut QuotaModel,
    commands: &[Command],
) -> Result<CommittedEntry, TestCaseError> {
    let index = bench.machine.applied().index + 1;
    let entry = CommittedEntry { index, term: 1, payload: bench.proposals(commands) };

    let first =
        commands.first().map(|first| bench.view(|view| read::check_space(view, first)).unwrap());
    let applied = bench.machine.apply(vec![entry.clone()]).unwrap();
    let result = applied.outcomes.first().map(|outcome| match &outcome.result {
        Err(rejection @ Rejection::QuotaExceeded { .. }) => Err(rejection.clone()),
        _ => Ok(()),
    });
    same("what is said beforehand", first, result)?;

    let mut revision = None;
    for (command, outcome) in commands.iter().zip(applied.outcomes) {
        let after = naive.after(command);
        match outcome.result {
            Err(Rejection::QuotaExceeded { live, quota }) => {
                same(&format!("{command:?} goes over"), naive.refuses(command, &after), true)?;
                same("what is said", (live, Some(quota)), (naive.bytes(), naive.quota))?;
                same(
                    "no revision is made",
                    revision.is_none_or(|before| before == outcome.revision),
                    true,
                )?;
            }
            Err(_) => {}
            Ok(_) => {
                same(&format!("{command:?} goes over"), naive.refuses(command, &after), false)?;
                *naive = after;
            }
        }
        revision = Some(outcome.revision);
    }

    Ok(entry)
}

fn check_state(bench: &Bench, naive: &QuotaModel) -> Verdict {
    let usage = Usage { bytes: naive.bytes(), keys: naive.keys.len() as u64, quota: naive.quota };
    same("usage", bench.machine.usage(), usage)?;
    same("usage in the store", bench.view(read::usage).unwrap(), usage)?;
    same("a recount", bench.view(read::recount).unwrap(), usage)?;
    let all = RangeRequest::new(KeyRange::all());
    let kvs: Vec<_> =
        bench.range(&all).unwrap().kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    let expected = naive.keys.iter().map(|(key, (value, _))| (key.clone(), value.clone()));
    same("keys", kvs, expected.collect())
}

fn check(steps: &[Step]) -> Verdict {
    let (mut bench, mut other) = (Bench::new(), Bench::new());
    let mut naive = QuotaModel { keys: BTreeMap::new(), lease: false, quota: Some(8 << 30) };
    let mut unflushed: Vec<CommittedEntry> = Vec::new();

    for step in steps {
        match step {
            Step::Apply(commands) => {
                let entry = check_entry(&mut bench, &mut naive, commands)?;
                other.machine.apply(vec![entry.clone()]).unwrap();
                unflushed.push(entry);
            }
            Step::Reopen => bench.reopen(),
            Step::Crash(keep) => {
                let store = bench.machine.store().clone();
                store.crash(usize::from(*keep) % (store.unflushed() + 1));
                bench.reopen();
                let applied = bench.machine.applied().index;
                unflushed.retain(|entry| entry.index > applied);
                bench.machine.apply(std::mem::take(&mut unflushed)).unwrap();
                store.flush().unwrap();
            }
        }

        check_state(&bench, &naive)?;
        same("hash", bench.hash(), other.hash())?;
    }

    Ok(())
}

/// Runs `cases` test cases. A failing case is reduced in up to `max_shrink_iters` attempts.
pub fn run(cases: u32, max_shrink_iters: u32) -> Result<(), String> {
    run_cases(cases, max_shrink_iters, &steps(), |steps| check(&steps))
}

#[test]
fn live_bytes_are_exact_and_never_exceed_the_quota() {
    run(CASES, 2000).unwrap();
}

fn set(bench: &mut Bench, bytes: u64) {
    bench.ask(Command::Quota { bytes: Some(bytes) }).unwrap();
}

#[test]
fn writes_that_free_space_are_accepted_above_the_quota() {
    let mut bench = Bench::new();
    let full = |live, quota| Err(Rejection::QuotaExceeded { live, quota });
    assert_eq!(bench.machine.usage(), Usage { bytes: 0, keys: 0, quota: Some(8 << 30) });

    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.ask(put_leased("leased", 1)).unwrap();
    bench.put("k1", "12345678").unwrap();
    bench.put("k2", "12345678").unwrap();
    assert_eq!(bench.machine.usage(), Usage { bytes: 26, keys: 3, quota: Some(8 << 30) });

    set(&mut bench, 10);
    let revision = bench.machine.revision();

    assert_eq!(bench.put("k1", "123456789"), full(26, 10));
    assert_eq!(bench.put("k3", ""), full(26, 10));
    assert_eq!(bench.ask(Command::LeaseGrant { id: 2, ttl: 60 }), full(26, 10));
    assert_eq!(bench.machine.revision(), revision, "nothing was made");

    bench.put("k1", "87654321").unwrap();
    bench.put("k1", "8765432").unwrap();

    let swap = |key: &str, value: &str| {
        let delete = TxnOp::delete("k2");
        let put = PutRequest::new(bytes(key), bytes(value));
        Command::Txn(Txn { success: vec![TxnOp::Put(put), delete], ..Txn::default() })
    };
    assert_eq!(bench.ask(swap("k3", "123456789")), full(25, 10));
    assert!(bench.get("k3", 0).is_none() && bench.get("k2", 0).is_some(), "neither half was done");
    bench.ask(swap("k3", "12345678")).unwrap();

    bench.ask(Command::Compact { revision }).unwrap();
    bench.ask(points::create("p", None, 1)).unwrap();
    bench.ask(Command::MemberUpdate(genesis().member)).unwrap();
    bench.ask(Command::LeaseRevoke { id: 1 }).unwrap();

    assert_eq!(noted(&bench), (19, 2));
    bench.ask(delete(KeyRange::key("k1"))).unwrap();
    assert_eq!(noted(&bench), (10, 1));
    assert_eq!(bench.put("k", ""), full(10, 10));
    assert_eq!(bench.ask(Command::LeaseGrant { id: 2, ttl: 60 }), full(10, 10));

    bench.ask(Command::Quota { bytes: None }).unwrap();
    bench.put("k", "").unwrap();
    bench.ask(Command::LeaseGrant { id: 2, ttl: 60 }).unwrap();

    assert!(bench.ask(Command::Quota { bytes: Some(0) }).is_err());
    assert_eq!(bench.machine.usage(), Usage { bytes: 11, keys: 2, quota: None });
}

/// The usage is maintained without additional reads. A put reads the previous version of its key,
/// the alarms once in each batch, and the name of its author once in each entry.
#[test]
fn the_quota_needs_no_additional_reads() {
    let mut bench = Bench::new();
    set(&mut bench, 1000);
    bench.put("k", "v").unwrap();
    bench.view(|view| {
        let looks = ranges::CountingView(view, RefCell::default());
        let payload =
            bench.proposals(&[put("k", "new"), put("l", "value"), delete(KeyRange::key("k"))]);
        let entry = CommittedEntry { index: bench.machine.applied().index + 1, term: 1, payload };
        let prepared = bench.machine.prepare(&looks, &mut [entry].into_iter()).unwrap();
        assert_eq!(
            prepared.state.used.usage(Some(1000)),
            Usage { bytes: 6, keys: 1, quota: Some(1000) }
        );
        let expect = BTreeMap::from([(Table::Live, 2), (Table::Members, 1), (Table::Trust, 1)]);
        assert_eq!(looks.1.borrow().gets, expect);
    });
}

/// Within one entry and batch, each command sees the usage after the previous one.
#[test]
fn concurrent_writes_are_accepted_until_the_quota_is_reached() {
    let mut bench = Bench::new();
    set(&mut bench, 10);
    let puts = (0..5).map(|n| put(&format!("k{n}"), "12")).collect();
    let is_accepted: Vec<bool> =
        bench.entries(&[puts]).outcomes.iter().map(|outcome| outcome.result.is_ok()).collect();
    assert_eq!(is_accepted, [true, true, false, false, false]);
    assert_eq!(noted(&bench), (8, 2));
    assert_eq!(bench.machine.revision(), 3);
}

#[test]
fn a_retried_request_gets_its_response_above_the_quota() {
    let mut bench = Bench::new();
    let first = bench.ask_with_key(1, 1, put("k", "value"));
    set(&mut bench, 1);
    assert_eq!(bench.ask_with_key(1, 1, put("k", "value")), first);
    // The rejection is stored for retries, like every other one.
    let rejected = bench.ask_with_key(1, 2, put("k", "longer value"));
    assert_eq!(rejected, Err(Rejection::QuotaExceeded { live: 6, quota: 1 }));
    bench.ask(Command::Quota { bytes: None }).unwrap();
    assert_eq!(bench.ask_with_key(1, 2, put("k", "longer value")), rejected);
}

#[test]
fn a_rollback_is_rejected_only_if_it_exceeds_the_quota() {
    let mut bench = Bench::new();
    bench.machine = bench.machine.with_steps(2);

    for n in 0..5 {
        bench.put(&format!("a/{n}"), "12345678").unwrap();
        bench.put(&format!("b/{n}"), "1").unwrap();
    }
    bench.ask(points::create("large", None, 1)).unwrap();
    assert_eq!(noted(&bench), (75, 10));

    bench.ask(delete(KeyRange::prefix("a/"))).unwrap();
    bench.ask(points::create("small", None, 1)).unwrap();
    bench.put("b/0", "12345").unwrap();
    set(&mut bench, 60);

    let (before, revision) = (bench.hash(), bench.machine.revision());
    let rejected = Err(Rejection::QuotaExceeded { live: 24, quota: 60 });
    assert_eq!(bench.ask(points::rollback("large", None, 1)), rejected);
    assert_eq!(bench.ask(points::rollback("large", Some(bytes("a/")), 1)), rejected);

    assert_eq!(noted(&bench), (24, 5));
    assert_eq!(bench.machine.revision(), revision);
    assert_ne!(bench.hash(), before, "an entry was applied");

    bench.ask(points::rollback("large", Some(bytes("a/0")), 1)).unwrap();
    assert_eq!(noted(&bench), (35, 6));
    bench.ask(points::rollback("large", Some(bytes("b/")), 1)).unwrap();
    assert_eq!(noted(&bench), (31, 6));

    set(&mut bench, 20);
    bench.ask(points::rollback("small", None, 1)).unwrap();
    assert_eq!(noted(&bench), (20, 5));

    set(&mut bench, 75);
    bench.ask(points::rollback("large", None, 1)).unwrap();
    assert_eq!(noted(&bench), (75, 10));

    bench.reopen();
    assert_eq!(noted(&bench), (75, 10));
}
