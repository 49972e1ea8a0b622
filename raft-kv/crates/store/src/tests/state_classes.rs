//! Walks the table of [`StateClass::effect`]: each operation is done on a state that has a piece of
//! every class, and what happened to each piece is compared with its cell. Also the rules of
//! fences.

use super::archive::replayed;
use super::points::{create, rollback};
use super::users::user_add;
use super::*;
use crate::archive::RecordChanges;

const FENCE: &str = "_rk/f/manager";

/// The key of the piece of a class, if its state consists of keys.
fn key_of(class: StateClass) -> Option<&'static str> {
    match class {
        StateClass::UserData => Some("data"),
        StateClass::Desired => Some("_rk/o/service/web"),
        StateClass::Observed => Some("_rk/s/task"),
        StateClass::Leased => Some("lock"),
        StateClass::Control => Some(FENCE),
        StateClass::Security
        | StateClass::Membership
        | StateClass::Settings
        | StateClass::History => None,
    }
}

fn fence(key: &'static str, term: u64) -> Command {
    Command::Put(PutRequest::new(key, FenceRecord { term, is_closed: false }.to_bytes()))
}

/// Changes the piece of a class. Each `round` gives it another value.
fn change(bench: &mut Bench, class: StateClass, round: u8) {
    let commands = match class {
        StateClass::UserData | StateClass::Desired | StateClass::Observed => {
            vec![put(key_of(class).unwrap(), &round.to_string())]
        }
        StateClass::Leased => {
            vec![
                Command::LeaseGrant { id: round.into(), ttl: 60 },
                put_leased("lock", round.into()),
            ]
        }
        StateClass::Control => vec![fence(FENCE, round.into())],
        StateClass::Security => vec![Command::Auth(user_add(&format!("user{round}")))],
        StateClass::Membership => {
            vec![Command::MemberUpdate(member(VOTER, &format!("member{round}")))]
        }
        StateClass::Settings => vec![Command::Quota { bytes: Some(1_000_000 + u64::from(round)) }],
        StateClass::History => vec![put("old", "1"), put("old", "2")],
    };

    for command in commands {
        bench.ask(command).unwrap();
    }
}

/// The piece of a class as a text; `None` if it does not exist.
fn piece(bench: &Bench, class: StateClass) -> Option<String> {
    let read = |view: &dyn StateView| match class {
        StateClass::Security => auth::users(view).unwrap().into_iter().map(|(name, _)| name).max(),
        StateClass::Membership => Some(format!("{:?}", read::members(view).unwrap())),
        StateClass::Settings => read::usage(view).unwrap().quota.map(|bytes| bytes.to_string()),
        // The revision of the first value of `old`, which no rollback point has.
        StateClass::History => {
            bench.range(&RangeRequest::key("old").at_revision(7)).ok().map(|_| String::new())
        }
        StateClass::Leased => {
            bench.get("lock", 0).map(|kv| format!("{} {:?}", kv.lease, read::leases(view)))
        }
        _ => bench.get(key_of(class).unwrap(), 0).map(|kv| format!("{:?}", kv.value)),
    };
    bench.view(read)
}

/// A state in which every class was changed, the point `p` was created, and `class` was changed
/// again. Also returns its piece at the point.
fn changed_twice(class: StateClass) -> (Bench, Option<String>) {
    let mut bench = Bench::new();
    for class in StateClass::ALL.iter() {
        change(&mut bench, *class, 1);
    }
    bench.ask(create("p", None, 1)).unwrap();
    let at_point = piece(&bench, class);
    change(&mut bench, class, 2);
    (bench, at_point)
}

/// Does an operation that changes the state, and returns what happened to the piece of `class`.
fn effect_of(
    class: StateClass,
    operation: impl FnOnce(&mut Bench) -> Result<(), Rejection>,
) -> Effect {
    let (mut bench, at_point) = changed_twice(class);
    let before = piece(&bench, class);
    let result = operation(&mut bench);
    let is_closed = |kv: KeyValue| FenceRecord::from_bytes(kv.value).unwrap().is_closed;
    match piece(&bench, class) {
        _ if result.is_err() => Effect::Rejected,
        after if after == before => Effect::Kept,
        None => Effect::Deleted,
        after if after == at_point => Effect::Reverted,
        _ if class == StateClass::Control && is_closed(bench.get(FENCE, 0).unwrap()) => {
            Effect::Closed
        }
        _ => Effect::Replaced,
    }
}

fn ask(command: Command) -> impl FnOnce(&mut Bench) -> Result<(), Rejection> {
    move |bench| bench.ask(command).map(drop)
}

/// Returns the effect that `operation` really has on `class`.
fn observed_effect(operation: Operation, class: StateClass) -> Effect {
    let effect = |is_shown| if is_shown { Effect::Shown } else { Effect::Omitted };

    match operation {
        Operation::Rollback => effect_of(class, ask(rollback("p", None, 2))),
        Operation::Undo => effect_of(class, |bench| {
            let undo = Command::undo(UndoRequest::new(bench.machine.revision()));
            // An undo also fails if it would keep every key of its revision.
            let is_kept = |why: &Rejection| why.to_string().contains("restores only data");
            bench.ask(undo).map(drop).or_else(|why| if is_kept(&why) { Ok(()) } else { Err(why) })
        }),
        Operation::DeleteRange => effect_of(class, ask(delete(KeyRange::all()))),
        Operation::Compaction => effect_of(class, |bench| {
            ask(Command::Compact { revision: bench.machine.revision() })(bench)
        }),
        Operation::Quota => {
            let mut bench = Bench::new();
            change(&mut bench, class, 1);
            bench.ask(delete(KeyRange::key("old"))).unwrap();
            if bench.view(read::usage).unwrap().bytes > 0 {
                Effect::Counted
            } else {
                Effect::Omitted
            }
        }
        Operation::History => {
            let mut bench = Bench::new();
            change(&mut bench, class, 1);
            let page =
                bench.view(|view| read::changes(view, &HistoryRequest::new(KeyRange::all())));
            effect(!page.unwrap().unwrap().changes.is_empty())
        }
        Operation::Watch => {
            let mut bench = Bench::new();
            change(&mut bench, class, 1);
            effect(!bench.history(1).unwrap().is_empty())
        }
        Operation::Restore => effect_of(class, |bench| {
            StateMachine::restore(bench.machine.store(), &restore::plan(false)).unwrap()?;
            bench.reopen();
            Ok(())
        }),
        Operation::Recover => effect_of(class, |bench| {
            let new = epoch::new_epoch(bench, bench.machine.revision());
            bench.machine.begin_epoch(&new).unwrap();
            Ok(())
        }),
        Operation::Backup => {
            let (bench, _) = changed_twice(class);
            let copy = piece(&Bench::open(bench.machine.store().snapshot()), class);
            if copy.is_some() && copy == piece(&bench, class) {
                Effect::Copied
            } else {
                Effect::Omitted
            }
        }
        Operation::Archive => {
            let (full, (bench, _)) =
                (Bench::new().machine.store().snapshot(), changed_twice(class));
            let (events, records) =
                (bench.history(1).unwrap(), bench.view(RecordChanges::complete).unwrap());
            let to = records.position;
            let is_rebuilt = |records: &[RecordChanges]| {
                piece(&Bench::open(replayed(&full, &events, records, to)), class)
                    == piece(&bench, class)
            };
            match (is_rebuilt(&[]), is_rebuilt(&[records])) {
                (true, true) => Effect::Replayed,
                (false, true) => Effect::Copied,
                (_, false) => Effect::Omitted,
            }
        }
    }
}

#[test]
fn every_operation_does_what_the_table_says() {
    for (&operation, &class) in Operation::ALL
        .iter()
        .flat_map(|operation| StateClass::ALL.iter().map(move |class| (operation, class)))
    {
        assert_eq!(
            observed_effect(operation, class),
            class.effect(operation),
            "{operation:?} of {class:?}"
        );
    }
}

/// A lock changes its holder, a task ends, and a fence rises, all since the point.
#[test]
fn a_rollback_and_its_preview_name_what_they_keep() {
    let (mut bench, _) = changed_twice(StateClass::UserData);

    for class in [StateClass::Observed, StateClass::Control] {
        change(&mut bench, class, 2);
    }

    let holder = [
        Command::LeaseRevoke { id: 1 },
        Command::LeaseGrant { id: 2, ttl: 60 },
        put_leased("lock2", 2),
    ];
    bench.entries(&[holder.to_vec()]);

    let page =
        bench.view(|view| read::diff(view, &DiffRequest::since_point("p", None))).unwrap().unwrap();
    let kept: Vec<_> =
        page.kept.iter().map(|kept| (readable(&kept.key), kept.class.name())).collect();
    let expected =
        [(FENCE, "control"), ("_rk/s/task", "observed"), ("lock", "leased"), ("lock2", "leased")];
    assert_eq!(kept, expected.map(|(key, class)| (key.to_owned(), class)));

    let counts = KeptCounts { leased: 2, observed: 1, control: 1 };
    assert_eq!(page.changes.len(), 1);
    assert_eq!(page.counts.differing(), 1);
    assert_eq!(page.counts.kept, counts);

    let Ok(CommandResponse::Point(PointChangeResponse::RolledBack(done))) =
        bench.ask(rollback("p", None, 2))
    else {
        panic!("the rollback has failed");
    };
    assert_eq!(done.events, 1);
    assert_eq!(done.kept, counts);

    assert_eq!(bench.get("lock", 0), None);
    assert_eq!(bench.get("lock2", 0).map(|kv| kv.lease), Some(2));
}

#[test]
fn objects_are_rolled_back_together_with_their_indexes() {
    let (mut bench, _) = changed_twice(StateClass::Desired);
    for prefix in ["_rk/o/", "_rk/o/service/", "_rk/oi"] {
        let preview = DiffRequest::since_point("p", Some(bytes(prefix)));
        let previewed = bench.view(|view| read::diff(view, &preview)).unwrap().unwrap_err();
        assert!(previewed.to_string().contains("use the prefix _rk/o"), "{previewed}");
        assert_eq!(bench.ask(rollback("p", Some(bytes(prefix)), 2)), Err(previewed));
    }
    bench.ask(rollback("p", Some(bytes("_rk/o")), 2)).unwrap();
    assert_eq!(bench.get("_rk/o/service/web", 0).unwrap().value, "1");
}

#[test]
fn no_writer_lowers_or_deletes_a_fence() {
    let mut bench = Bench::new();
    bench.term = 3;
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.entries(&[vec![fence(FENCE, 500), fence("_rk/f", 2)]]);
    let before = bench.range(&RangeRequest::prefix("_rk/f")).unwrap();

    let Command::Put(higher) = fence(FENCE, 501) else { unreachable!() };

    for command in [
        fence(FENCE, 499),
        fence(FENCE, 500),
        put(FENCE, "anything"),
        Command::Put(higher.clone().with_lease(1)),
        delete(KeyRange::key(FENCE)),
        txn(vec![TxnOp::Txn(Txn::new().then([TxnOp::delete("_rk/f")]))]),
        // The next leader could not acquire it.
        fence("_rk/f", 4),
        fence(FENCE, 1_800_000_000),
        Command::ResetFence { key: "_rk/f".into() },
    ] {
        assert!(bench.ask(command.clone()).is_err(), "{command:?}");
    }

    assert_eq!(before.kvs.len(), 2);
    assert_eq!(bench.range(&RangeRequest::prefix("_rk/f")).unwrap(), before.clone());

    assert!(bench.ask(Command::Put(higher)).is_ok() && bench.ask(fence("_rk/f", 3)).is_ok());
}

#[test]
fn the_number_of_fences_is_limited() {
    let mut bench = Bench::new();
    bench.term = 3;
    let record = |term| FenceRecord { term, is_closed: false }.to_bytes();
    let named = |name: usize, term| TxnOp::put(format!("_rk/f/{name}"), record(term));
    let names = Vec::from_iter((1..crate::limits::MAX_FENCES).map(|name| named(name, 1)));
    for part in names.chunks(100) {
        bench.ask(txn(part.to_vec())).unwrap();
    }
    let max = crate::limits::MAX_FENCES;
    let too_many = Err(Rejection::TooManyFences { max: max as u64 });
    assert_eq!(bench.ask(txn(vec![named(0, 1), named(max, 1)])), too_many);
    bench.ask(txn(vec![named(0, 1)])).unwrap();
    assert_eq!(bench.ask(txn(vec![named(max, 1)])), too_many);
    bench.ask(txn(vec![named(0, 2)])).unwrap();
    bench.ask(fence("_rk/f", 3)).unwrap();
}

/// A leader may have acquired its fence in the first revision that the copy lacks.
#[test]
fn a_closed_fence_has_a_revision_that_no_leader_knows() {
    let (mut bench, _) = changed_twice(StateClass::Control);
    let restored =
        StateMachine::restore(bench.machine.store(), &restore::plan(false)).unwrap().unwrap();
    bench.reopen();
    bench.term = restored.applied.term;
    assert_eq!(bench.get(FENCE, 0).unwrap().mod_revision, restored.revision);
    assert_eq!(bench.view(read::epoch).unwrap(), 2);
    bench.ask(fence("_rk/f", 1)).unwrap();
    assert_eq!(
        bench.view(read::fence_count).unwrap(),
        1,
        "the store acquires its own fence by itself"
    );
    assert!(bench.ask(fence(FENCE, 2)).is_err() && bench.ask(fence(FENCE, 3)).is_ok());
}

#[test]
fn a_full_cluster_still_records_fences_workers_and_alerts() {
    for full in [
        Command::Quota { bytes: Some(1) },
        Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::DiskLow)),
    ] {
        let mut bench = Bench::new();
        bench.ask(full).unwrap();
        bench.ask(fence(FENCE, 1)).unwrap();
        bench
            .ask(txn(vec![TxnOp::put("_rk/w/7", "down"), TxnOp::put("_rk/e/node-down/7", "")]))
            .unwrap();
        assert!(
            bench
                .ask(txn(vec![TxnOp::put("_rk/w/7", "ready"), TxnOp::put("_rk/ts/1", "")]))
                .is_err()
        );
        bench.ask(Command::SessionLeaseGrant { id: 1, ttl: 60 }).unwrap();
        bench.ask(put_leased("_rk/a/7", 1)).unwrap();
    }
}
