//! What a command costs every member, counted in records that are read from the store.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use super::users::{enable, role_add, role_grant, user_add, user_grant};
use super::*;
use crate::limits::{
    MAX_CLIENT_CHANGED_KEYS, MAX_CLIENT_LEASE_BYTES, MAX_TXN_OPS, MAX_TXN_READ_KEYS,
    VALUE_READ_BYTES,
};
use crate::tables::Pairs;

/// More keys than one transaction may read.
const KEYS: u64 = MAX_TXN_READ_KEYS + 1000;
/// The records that a transaction reads besides its conditions and ranges.
const OVERHEAD: u64 = 100;

/// A state with [`KEYS`] keys.
static FILLED: LazyLock<MemoryStore> = LazyLock::new(|| {
    let mut bench = Bench::new();
    let put = |number: u64| TxnOp::put(key(number), "");
    for first in (0..KEYS).step_by(MAX_TXN_OPS) {
        let success = (first..KEYS.min(first + MAX_TXN_OPS as u64)).map(put).collect();
        bench.ask(Command::Txn(Txn { success, ..Default::default() })).unwrap();
    }
    bench.machine.store().clone()
});

/// A store that counts the records that are read.
#[derive(Clone)]
struct CountingStore {
    store: MemoryStore,
    read: Arc<AtomicU64>,
}

/// A view that counts the records that are read.
pub(super) struct CountingView<'a> {
    pub(super) view: &'a dyn StateView,
    pub(super) read: &'a AtomicU64,
}

impl StateView for CountingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        self.read.fetch_add(1, Ordering::Relaxed);
        self.view.get(table, key)
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        Box::new(self.view.scan(table, from, to).inspect(move |_| {
            self.read.fetch_add(1, Ordering::Relaxed);
        }))
    }
}

impl StateStore for CountingStore {
    fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R {
        self.store.view(|view| read(&CountingView { view, read: &self.read }))
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageFailure> {
        self.store.write(batch)
    }

    fn flush(&self) -> Result<(), StorageFailure> {
        self.store.flush()
    }
}

struct Member {
    machine: StateMachine<CountingStore>,
}

impl Member {
    fn new(has_client: bool) -> Self {
        let store = CountingStore { store: FILLED.snapshot(), read: Arc::default() };
        let machine = StateMachine::open(store).unwrap().unwrap();
        Self { machine: if has_client { machine.with_clients(VOTER, BOOT) } else { machine } }
    }

    /// Applies a command. Returns the result and how many records this has read.
    fn apply(
        &mut self,
        once: Option<IdempotencyKey>,
        command: Command,
    ) -> (Result<CommandResponse, Rejection>, u64) {
        let entries = self.entries([Proposal {
            origin: Origin { idempotency_key: once, ..Origin::default() },
            ..command.into()
        }]);
        let read = self.machine.store().read.clone();
        let before = read.load(Ordering::Relaxed);
        let result = self.machine.apply(entries).unwrap().outcomes.remove(0).result;
        (result, read.load(Ordering::Relaxed) - before)
    }

    /// The next entries, with one command each.
    fn entries<const N: usize>(
        &self,
        commands: [impl Into<Proposal> + Clone; N],
    ) -> Vec<CommittedEntry> {
        let next = self.machine.applied().index + 1;
        let entry = |(index, command)| CommittedEntry {
            index,
            term: 1,
            payload: payload(&[command], index),
        };
        (next..).zip(commands).map(entry).collect()
    }

    fn state(&self) -> (Revision, u64) {
        (self.machine.revision(), self.machine.store().view(read::hash).unwrap())
    }

    fn cost(&self, command: &Command) -> Result<u64, Rejection> {
        self.machine
            .store()
            .view(|view| read::check_cost(view, &Caller::Internal, command))
            .unwrap()
            .map(Option::unwrap)
    }
}

fn key(number: u64) -> Bytes {
    bytes(&format!("k{number:06}"))
}

fn first(keys: u64) -> KeyRange {
    KeyRange::span(key(0), key(keys))
}

fn count(range: KeyRange) -> TxnOp {
    TxnOp::Range(RangeRequest { range, count_only: true, ..Default::default() })
}

fn put_a() -> TxnOp {
    TxnOp::put("a", "")
}

/// A condition that holds for all keys, so that each of them is compared.
fn exist(range: KeyRange) -> Compare {
    Compare { range, op: CompareOp::Greater, target: CompareTarget::Version(0) }
}

fn is_too_costly<T>(result: &Result<T, Rejection>) -> bool {
    matches!(result, Err(Rejection::Invalid { field, .. }) if field == "transaction")
}

/// A transaction of 8 KB that counts all keys 120 times and puts one.
#[test]
fn ranges_in_a_transaction_cost_other_members_nothing() {
    let (mut asked, mut other) = (Member::new(true), Member::new(false));
    let mut success = vec![count(KeyRange::all()); 120];
    success.push(put_a());
    let command = Command::Txn(Txn { success, ..Default::default() });
    assert!(read::depends_on_keys(&command) && is_too_costly(&asked.cost(&command)));
    // If a member proposes it anyway, because the keys were added since, the members still agree.
    let (result, visited) = asked.apply(None, command.clone());
    assert_eq!(result, Ok(CommandResponse::TooLarge));
    assert!(visited <= MAX_TXN_READ_KEYS + OVERHEAD, "{visited}");
    let (result, visited) = other.apply(None, command);
    assert!(result.is_ok() && visited <= OVERHEAD, "{result:?} {visited}");
    assert_eq!(asked.state(), other.state());
}

#[test]
fn all_members_limit_the_conditions_of_a_transaction() {
    let (mut asked, mut other) = (Member::new(true), Member::new(false));

    let command = |compared: u64, counted: u64| {
        let compares = vec![exist(first(compared))];
        Command::Txn(Txn {
            compares,
            success: vec![count(first(counted)), put_a()],
            failure: vec![],
        })
    };

    let before = asked.state().0;
    let costly = command(MAX_TXN_READ_KEYS + 1, 1);
    assert!(is_too_costly(&asked.cost(&costly)));
    for member in [&mut asked, &mut other] {
        let (result, visited) = member.apply(None, costly.clone());
        assert!(
            is_too_costly(&result) && visited <= MAX_TXN_READ_KEYS + OVERHEAD,
            "{result:?} {visited}"
        );
        assert_eq!(member.state().0, before);
    }

    let largest = command(MAX_TXN_READ_KEYS - 50, 50);
    assert_eq!(asked.cost(&largest), Ok(MAX_TXN_READ_KEYS));
    let Ok(CommandResponse::Txn(response)) = asked.apply(None, largest.clone()).0 else {
        panic!("it is at the limit")
    };
    let counted = RangeResponse { count: 50, ..Default::default() };
    assert!(response.succeeded);
    assert_eq!(&response.responses[0], &TxnOpResponse::Range(counted));

    other.apply(None, largest).0.unwrap();
    assert_eq!(asked.state(), other.state());
}

#[test]
fn the_cost_of_a_command_includes_deletes() {
    let member = &Member::new(true);
    let delete = |range| DeleteRequest { range, prev_kv: false };

    let check = |command: Command, depends: bool, cost: u64| {
        assert_eq!(read::depends_on_keys(&command), depends, "{command:?}");
        assert_eq!(member.cost(&command), Ok(cost), "{command:?}");
    };

    check(Command::Delete(delete(KeyRange::all())), true, KEYS);
    check(Command::Delete(delete(KeyRange::key(key(1)))), false, 1);
    check(put("a", "b"), false, 0);

    let mixed = Txn {
        compares: vec![exist(first(100))],
        success: vec![count(first(20)), TxnOp::Delete(delete(first(3))), put_a()],
        // This path is not selected.
        failure: vec![TxnOp::Delete(delete(KeyRange::all()))],
    };
    check(Command::Txn(mixed), true, 123);

    // A range that rejects the transaction is not read.
    let future = RangeRequest::new(KeyRange::all()).at_revision(i64::MAX);
    check(
        Command::Txn(Txn { success: vec![TxnOp::Range(future), put_a()], ..Default::default() }),
        true,
        0,
    );
}

#[test]
fn the_cost_of_a_delete_includes_values() {
    let mut bench = Bench::new();
    bench.put("k", &"v".repeat(10 * VALUE_READ_BYTES)).unwrap();
    let delete = Command::Delete(DeleteRequest::new(KeyRange::all()));
    assert_eq!(
        bench.view(|view| read::check_cost(view, &Caller::Internal, &delete)).unwrap(),
        Ok(Some(11))
    );
}

/// Every member stores the response, so all of them read the keys.
#[test]
fn a_transaction_with_a_retry_id_reads_single_keys_on_every_member() {
    let (mut asked, mut other) = (Member::new(true), Member::new(false));
    let once = |seq| Some(IdempotencyKey { client: 1, seq });

    let get = TxnOp::get("a");
    let command = Command::Txn(Txn { success: vec![put_a(), get], ..Default::default() });

    let response = asked.apply(once(1), command.clone()).0;
    let Ok(CommandResponse::Txn(TxnResponse { responses, .. })) = &response else {
        panic!("{response:?}")
    };
    assert!(
        matches!(&responses[1], TxnOpResponse::Range(found) if found.count == 1),
        "{response:?}"
    );

    assert_eq!(other.apply(once(1), command.clone()).0, response);
    assert_eq!(other.apply(once(1), command).0, response, "the stored response");

    let ranges = Txn { success: vec![put_a(), count(first(2))], ..Default::default() };
    let nested = Command::Txn(Txn { failure: vec![TxnOp::Txn(ranges)], ..Default::default() });
    assert!(crate::command::validate::validate_repeatable(&nested).is_err());
    for member in [&mut asked, &mut other] {
        let rejected = member.apply(once(2), nested.clone()).0;
        assert!(matches!(&rejected, Err(Rejection::Invalid { field, .. }) if field == "retry ID"));
    }
}

/// A member that has to apply many large deletes, such as after a restart, holds one at a time in
/// memory.
#[test]
fn a_large_delete_is_written_before_the_next_entry() {
    let mut member = Member::new(false);
    // With previous values, so that it is one batch.
    let entries = member.entries([delete(KeyRange::all()), put("b", ""), put("c", "")]);
    let last = entries[2].index;
    let mut work = member.machine.begin(entries);
    assert!(member.machine.advance(&mut work).unwrap());
    let step_output = work.take_output();
    assert_eq!(step_output.outcomes.len(), 1);
    assert_eq!(step_output.changes[0].events.len() as u64, KEYS);
    assert_eq!(member.machine.applied().index, last - 2);
    assert!(!member.machine.advance(&mut work).unwrap());
    assert_eq!(work.take_output().outcomes.len(), 2);
    assert_eq!(member.machine.applied().index, last);
}

/// Enables authentication. Returns a user that may read and write all keys, but is not an
/// administrator.
fn plain_user(bench: &mut Bench) -> Caller {
    bench.auth_ok([
        user_add("root"),
        role_add("root"),
        user_grant("root", "root"),
        user_add("t"),
        role_add("t"),
    ]);
    bench.auth_ok([
        role_grant("t", PermissionKind::ReadWrite, KeyRange::all()),
        user_grant("t", "t"),
        enable(),
    ]);
    Caller::User { name: "t".into(), revision: bench.view(auth::status).unwrap().revision }
}

#[track_caller]
fn assert_too_many<T: std::fmt::Debug>(result: Result<T, Rejection>) {
    let text = result.unwrap_err().to_string();
    assert!(
        text.contains("more than 10000 keys") && text.contains("ask an administrator"),
        "{text}"
    );
}

/// The members reject it too, because a command can be proposed without a check, or after the keys
/// have changed.
#[test]
fn one_request_of_a_user_changes_few_keys() {
    let bench = &mut Bench::open(FILLED.snapshot());
    let all = delete(KeyRange::prefix("k"));
    let cost = |bench: &Bench, caller: &Caller, command: &Command| {
        bench.view(|view| read::check_cost(view, caller, command)).unwrap()
    };
    assert!(cost(bench, &Caller::Anonymous, &all).is_ok(), "authentication is disabled");
    let user = plain_user(bench);
    let assert_rejected = |bench: &mut Bench, command: Command| {
        assert_too_many(cost(bench, &user, &command));
        assert_too_many(bench.ask(by_caller(user.clone(), command)));
    };
    assert_rejected(bench, all.clone());
    let halves = [first(6000), KeyRange::span(key(6000), key(KEYS))];
    assert_rejected(
        bench,
        txn(halves.map(|range| TxnOp::Delete(DeleteRequest::new(range))).into()),
    );
    assert!(cost(bench, &user, &delete(first(MAX_CLIENT_CHANGED_KEYS))).is_ok());

    bench.ask(all).unwrap();
    let undo = UndoRequest::new(bench.machine.revision());
    assert_too_many(cost(bench, &user, &points::create("p", Some(undo.revision - 1), 1)));
    assert_rejected(bench, Command::undo(undo.clone()));
    let part = Command::undo(undo.range(first(100)));
    assert_eq!(bench.ask(by_caller(user, part)), Ok(CommandResponse::Undone { keys: 100 }));
}

/// Nobody can reject the expiry of a lease.
#[test]
fn a_user_attaches_few_keys_to_a_lease() {
    let bench = &mut Bench::new();
    let user = plain_user(bench);
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    const FITTING: u64 = 31;
    let value = Bytes::from(vec![0; MAX_CLIENT_LEASE_BYTES / (FITTING as usize + 1)]);
    let put = |number| {
        Command::Put(PutRequest { lease: 1, ..PutRequest::new(key(number), value.clone()) })
    };
    let accepted =
        (0..=FITTING).take_while(|number| bench.ask(by_caller(user.clone(), put(*number))).is_ok());
    assert_eq!(accepted.count() as u64, FITTING);
    bench.ask(put(FITTING)).unwrap();
    bench.ask(by_caller(user, put(0))).expect("the lease does not grow");
}
