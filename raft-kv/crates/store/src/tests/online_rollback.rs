//! What other requests can do while a rollback runs, and what its gap means afterwards. The model in
//! `points.rs` checks the resulting keys for random histories.

use raft_kv_types::JobKind;
use raft_kv_types::time::from_millis;

use super::points::{create, rollback};
use super::*;
use crate::limits::APPLY_STEP_KEYS;

const KEYS: usize = 8;
const LEASE: LeaseId = 7;
const BLOCKED: Result<CommandResponse, Rejection> = Err(Rejection::BlockedByJob);

/// A member whose keys `app/0` to `app/7` were "before" at the point `good`, and are "bad" now. A
/// step processes two keys.
fn damaged() -> Bench {
    let mut bench = Bench::new();
    bench.machine = bench.machine.with_steps(2);
    bench.ask(Command::LeaseGrant { id: LEASE, ttl: 9 }).unwrap();

    put_all(&mut bench, "before");
    bench.ask(create("good", None, 1)).unwrap();
    put_all(&mut bench, "bad");
    bench
}

fn put_all(bench: &mut Bench, value: &str) {
    for number in 0..KEYS {
        bench.put(&format!("app/{number}"), value).unwrap();
    }
}

fn roll_back_app() -> Command {
    rollback("good", Some(bytes("app/")), 1)
}

/// Starts the rollback, and applies its steps until it has processed this number of keys.
fn roll_back_until(bench: &mut Bench, keys: usize) {
    bench.apply(roll_back_app());
    while bench.view(read::running_job).unwrap().unwrap().done < keys as u64 {
        bench.apply(Command::ContinueJob);
    }
}

/// Like [`damaged`], after the rollback has staged `app/0` and `app/1`.
fn rolling_back() -> Bench {
    let mut bench = damaged();
    roll_back_until(&mut bench, 2);
    bench
}

/// A member that has finished the rollback, with the last revision before the gap.
fn rolled_back() -> (Bench, Revision) {
    let mut bench = rolling_back();
    bench.put("other", "during").unwrap();
    let previous = bench.machine.revision();
    bench.finish_job();
    assert!(bench.machine.revision() > previous + 2, "there is a gap");
    (bench, previous)
}

#[test]
fn only_conflicting_commands_wait() {
    for (command, waits) in [
        (put("other", "v"), false),
        (put_leased("app/lock", LEASE), false),
        (Command::LeaseRevoke { id: LEASE }, false),
        (Command::Compact { revision: 12 }, false),
        (create("during", None, 1), false),
        (Command::Point(PointChange::Remove { name: "good".into() }), false),
        (put("app/0", "v"), true),
        (put("app/7", "v"), true),
        (put("app/new", "v"), true),
        (put_leased("app/0", LEASE), true),
        (delete(KeyRange::key("app/7")), true),
        (rollback("good", Some(bytes("other")), 1), true),
        (create("earlier", Some(3), 1), true),
    ] {
        let mut bench = rolling_back();
        let expected = if waits { BLOCKED.map(drop) } else { Ok(()) };
        assert_eq!(bench.ask(command.clone()).map(drop), expected, "{command:?}");

        bench.collect_all();
        bench.finish_job();
        assert_eq!(bench.get("app/7", 0).unwrap().value, "before", "{command:?}");
    }
}

#[test]
fn tasks_do_not_wait_for_a_rollback_of_all_keys() {
    let mut bench = damaged();
    bench.apply(rollback("good", None, 1));

    bench.put("_rk/t/1", "task").unwrap();
    assert_eq!(bench.put("_rk/o/service/1", "object"), BLOCKED);
}

#[test]
fn a_transaction_sees_the_state_before_the_rollback() {
    let mut bench = rolling_back();
    let all = RangeRequest::prefix("app/");
    let target = CompareTarget::Value(bytes("bad"));
    let request = Txn {
        compares: vec![Compare { range: all.range.clone(), op: CompareOp::Equal, target }],
        success: vec![TxnOp::Range(all.clone()), TxnOp::Put(PutRequest::new("other", "v"))],
        failure: Vec::new(),
    };

    let Ok(CommandResponse::Txn(response)) = bench.ask(Command::Txn(request)) else { panic!() };
    assert_eq!(response.responses[0], TxnOpResponse::Range(damaged().range(&all).unwrap()));
}

/// The range looks empty, so no limit would stop the command from skipping every restored key.
#[test]
fn a_range_with_many_staged_keys_waits() {
    let mut bench = Bench::new();
    let keys = 0..3 * APPLY_STEP_KEYS;
    bench.entries(&[keys.map(|number| put(&format!("app/{number}"), "")).collect()]);
    bench.ask(create("good", None, 1)).unwrap();
    let delete_all = Command::Delete(DeleteRequest::prefix("app/"));
    bench.ask(delete_all.clone()).unwrap();

    roll_back_until(&mut bench, 2 * APPLY_STEP_KEYS);
    assert_eq!(bench.ask(delete_all), BLOCKED);
    bench.ask(txn(vec![TxnOp::Range(RangeRequest::prefix("app/1/lock/"))])).unwrap();
}

#[test]
fn a_key_whose_lease_ends_after_its_step_is_restored() {
    let mut bench = damaged();
    bench.ask(put_leased("app/0", LEASE)).unwrap();
    roll_back_until(&mut bench, 2);

    bench.ask(Command::LeaseRevoke { id: LEASE }).unwrap();
    bench.finish_job();
    assert_eq!(bench.get("app/0", 0).unwrap().value, "before");
}

#[test]
fn all_writes_wait_once_the_reserved_revisions_are_used_up() {
    let mut bench = rolling_back();
    for _ in 0..KEYS {
        bench.put("other", "v").unwrap();
    }
    assert_eq!(bench.put("other", "v"), BLOCKED);

    let last = bench.machine.revision();
    bench.finish_job();
    assert_eq!(bench.machine.revision(), last + 1);
}

#[test]
fn a_large_lease_expires_after_the_rollback_and_a_small_one_during_it() {
    let mut bench = rolling_back();
    bench.ask(Command::LeaseGrant { id: 8, ttl: 9 }).unwrap();
    for (key, lease) in [("a", LEASE), ("b", LEASE), ("c", LEASE), ("lock", 8)] {
        bench.ask(put_leased(key, lease)).unwrap();
    }

    let expiry = Command::LeaseExpire { ids: vec![LEASE, 8], term: 1 };
    assert_eq!(bench.run(expiry.clone()).leases, [LeaseChange::Ended { id: 8 }]);
    bench.finish_job();
    assert_eq!(bench.run(expiry).leases, [LeaseChange::Ended { id: LEASE }]);
}

#[test]
fn other_writes_cannot_use_the_quota_that_the_rollback_needs() {
    let mut bench = rolling_back();
    let quota = (KEYS * "app/0before".len()) as u64;
    bench.ask(Command::Quota { bytes: Some(quota) }).unwrap();

    assert_eq!(bench.put("k", "v"), Err(Rejection::QuotaExceeded { live: quota, quota }));
    bench.finish_job();
    assert_eq!(bench.machine.usage().bytes, quota);
}

#[test]
fn retries_are_executed_exactly_once() {
    let mut bench = damaged();
    bench.apply(with_key(IdempotencyKey { client: 1, seq: 1 }, roll_back_app()));
    assert_eq!(bench.ask_with_key(1, 1, roll_back_app()), BLOCKED);
    assert_eq!(bench.ask_with_key(2, 1, put("app/0", "v")), BLOCKED);

    let result = bench.finish_job().outcomes.remove(0).result;
    bench.ask_with_key(2, 1, put("app/0", "v")).unwrap();
    assert_eq!(bench.ask_with_key(1, 1, roll_back_app()), result);
    assert_eq!(bench.get("app/0", 0).unwrap().value, "v");
}

#[test]
fn progress_is_reported() {
    let mut bench = rolling_back();
    let job = bench.view(read::running_job).unwrap().unwrap();
    assert_eq!((job.kind, job.target.as_str()), (JobKind::Rollback, "good"));
    assert_eq!((job.done, job.total, job.blocks_writes), (2, Some(KEYS as u64), false));

    bench.finish_job();
    assert_eq!(bench.view(read::running_job), Ok(None));
}

#[test]
fn retention_does_not_count_skipped_revisions() {
    let (mut bench, previous) = rolled_back();
    let retention = Retention { revisions: Some(3), ..Retention::default() };

    bench.ask(Command::Retention(RetentionChange::Set(retention))).unwrap();
    assert_eq!(bench.machine.compacted(), previous - 2);
    assert!(!bench.view(read::has_too_many_revisions).unwrap());
}

#[test]
fn times_are_resolved_across_a_gap() {
    let (mut bench, previous) = rolled_back();
    let revision_at = |bench: &Bench, millis| {
        let request = DiffRequest::new(Moment::Time { at: from_millis(millis) }, Moment::Now);
        bench.view(|view| read::diff(view, &request)).unwrap().map(|page| page.from)
    };

    // Entries are 10 ms apart, and three steps have followed the last put.
    let ended = 10 * bench.machine.applied().index as i64;
    let last_put = ended - 30;
    assert_eq!(revision_at(&bench, ended), Ok(bench.machine.revision()));
    assert_eq!(revision_at(&bench, ended - 1), Ok(previous));
    assert_eq!(revision_at(&bench, last_put - 1), Ok(previous - 1));

    bench.ask(Command::Compact { revision: previous + 2 }).unwrap();
    bench.collect_all();
    assert_eq!(revision_at(&bench, last_put), Ok(previous + 2));
    assert!(revision_at(&bench, last_put - 1).is_err(), "that state was compacted");
}
