//! Commands for which a disk has no room, and the size of the responses that are stored for retries.

use super::*;
use crate::limits::MAX_RETRY_RESPONSE_BYTES;

const LEASE: LeaseId = 7;

/// Lets the next entries write this many bytes in total.
fn set_room(bench: &mut Bench, growth: u64, deletes: u64) {
    let written = bench.machine.disk_usage().written;
    bench.disk_limit =
        DiskLimit { growth: written + growth, deletes: written + deletes, essential: u64::MAX };
}

fn small_put(number: usize, lease: LeaseId) -> Command {
    Command::Put(PutRequest { lease, ..PutRequest::new(format!("k/{number:03}"), vec![7; 500]) })
}

/// A store with a lease and 100 keys, whose jobs take steps of 2 keys.
fn with_keys(lease: LeaseId) -> Bench {
    let mut bench = Bench::new();
    bench.machine = bench.machine.with_steps(2);
    bench.ask(Command::LeaseGrant { id: LEASE, ttl: 10 }).unwrap();
    for number in 0..100 {
        bench.ask(small_put(number, lease)).unwrap();
    }
    bench
}

/// Checks that `command` is rejected without any change, and returns the room that it needs.
#[track_caller]
fn needed_room(bench: &mut Bench, command: &Command) -> u64 {
    let before = (bench.machine.revision(), bench.machine.disk_usage());
    let result = bench.ask(command.clone());
    assert_eq!((bench.machine.revision(), bench.machine.disk_usage()), before);
    match result {
        Err(Rejection::NoDiskRoom { needed, .. }) => needed,
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_kind_of_delete_needs_room_for_what_it_writes() {
    let delete = DeleteRequest::prefix("k/");
    for command in [
        Command::Delete(delete.clone()),
        Command::Delete(DeleteRequest { prev_kv: true, ..delete.clone() }),
        Command::Txn(Txn::new().then([TxnOp::Delete(delete)])),
        Command::LeaseRevoke { id: LEASE },
    ] {
        let mut bench = with_keys(LEASE);
        set_room(&mut bench, 0, 1000);
        let needed = needed_room(&mut bench, &command);

        set_room(&mut bench, 0, needed);
        bench.ask(command).unwrap();
        assert_eq!(bench.machine.usage().keys, 0);
        assert_eq!(bench.machine.disk_usage().written, bench.disk_limit.deletes);
        assert_eq!(bench.machine.disk_usage().leased, 0);
    }
}

#[test]
fn a_rollback_needs_room_and_reserves_it_until_it_ends() {
    let mut bench = with_keys(0);
    let (name, author) = ("p".to_owned(), "a".to_owned());
    let create = PointChange::Create {
        name: name.clone(),
        comment: String::new(),
        author: author.clone(),
        at: None,
        expires: None,
        now: 1,
    };
    bench.ask(Command::Point(create)).unwrap();
    bench.ask(Command::Delete(DeleteRequest::prefix("k/"))).unwrap();

    let (prefix, secrets) = (Some(bytes("k/")), SecretRollback::default());
    let rollback = Command::Point(PointChange::Rollback {
        point: name,
        prefix,
        author,
        now: 2,
        secrets,
        kubernetes_prefix: None,
    });
    set_room(&mut bench, 1000, 1 << 30);
    let needed = needed_room(&mut bench, &rollback);
    let dry_run = bench.view(|view| read::dry_run(view, &rollback, bench.disk_limit)).unwrap();
    assert_eq!(dry_run, Err(Rejection::NoDiskRoom { needed, room: 1000 }));

    set_room(&mut bench, needed, 1 << 30);
    bench.apply(rollback);
    while bench.view(read::running_job).unwrap().unwrap().total.is_none() {
        bench.apply(Command::ContinueJob);
    }
    needed_room(&mut bench, &put("elsewhere", "v"));
    bench.finish_job();
    assert_eq!(bench.machine.disk_usage().written, bench.disk_limit.growth);
}

#[test]
fn puts_leave_room_for_the_expiry_of_their_lease() {
    let mut bench = with_keys(0);
    set_room(&mut bench, 100_000, 100_000);
    let accepted = (100..999).take_while(|key| bench.ask(small_put(*key, LEASE)).is_ok()).count();
    assert!((50..100).contains(&accepted), "{accepted}");

    bench.ask(Command::LeaseExpire { ids: vec![LEASE], term: 1 }).unwrap();
    assert_eq!(bench.machine.usage().keys, 100);
}

#[test]
fn an_expiry_without_room_waits_and_lets_smaller_leases_pass() {
    let mut bench = with_keys(LEASE);
    bench.ask(Command::LeaseGrant { id: 8, ttl: 10 }).unwrap();
    bench.ask(small_put(100, 8)).unwrap();

    set_room(&mut bench, 0, 5000);
    bench.ask(Command::LeaseExpire { ids: vec![LEASE, 8], term: 1 }).unwrap();
    assert_eq!(bench.view(read::leases).unwrap(), [(LEASE, 10)]);
}

#[test]
fn a_write_whose_response_is_too_large_to_store_changes_nothing() {
    let mut bench = Bench::new();
    bench.put("large", &"v".repeat(MAX_RETRY_RESPONSE_BYTES)).unwrap();
    let read = TxnOp::Range(RangeRequest::key("large"));
    let txn = Command::Txn(Txn::new().then([TxnOp::put("k", "v"), read]));

    let result = bench.ask_with_key(1, 1, txn);
    assert!(matches!(&result, Err(Rejection::Invalid { field, .. }) if field == "retry ID"));
    assert_eq!(bench.get("k", 0), None);
}

#[test]
fn the_response_to_the_most_writes_in_one_request_is_stored() {
    let mut bench = with_keys(0);
    let write = |number: usize| match number % 3 {
        0 => TxnOp::put(format!("k/{number:03}"), ""),
        _ => TxnOp::Delete(DeleteRequest::key(format!("k/{number:03}"))),
    };
    let group = |first| TxnOp::Txn(Txn::new().then((first..first + 64).map(write)));
    let read = TxnOp::Range(RangeRequest::key("k/000"));
    let txn = Command::Txn(Txn::new().then((0..12_800).step_by(64).map(group).chain([read])));

    let first = bench.ask_with_key(1, 1, txn.clone()).unwrap();
    assert!(bench.ask_with_key(1, 1, txn) == Ok(first));
}
