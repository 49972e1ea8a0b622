//! Which commands each alarm forbids, and which always work.

use super::*;

fn raise(kind: AlarmKind) -> Command {
    Command::Alarm(AlarmRequest::Activate(VOTER, kind))
}

fn end(kind: AlarmKind) -> Command {
    Command::Alarm(AlarmRequest::Deactivate(VOTER, kind))
}

fn nested_put() -> Command {
    let put = PutRequest::new("k", "");
    let inner = Txn { failure: vec![TxnOp::Put(put)], ..Txn::default() };
    Command::Txn(Txn { success: vec![TxnOp::Txn(inner)], ..Txn::default() })
}

#[test]
fn low_space_rejects_writes_that_need_space() {
    let mut bench = Bench::new();
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.put("k", "v").unwrap();
    bench.ask(points::create("early", None, 1)).unwrap();

    bench.ask(raise(AlarmKind::NoSpace)).unwrap();
    let rejected = Err(Rejection::AlarmActive { kind: AlarmKind::NoSpace });
    let point = points::create("late", None, 1);
    for command in [put("k", "w"), Command::LeaseGrant { id: 2, ttl: 60 }, nested_put(), point] {
        assert_eq!(bench.ask(command), rejected);
    }

    // This also applies within the batch that activates it.
    bench.ask(end(AlarmKind::NoSpace)).unwrap();
    let batch = [raise(AlarmKind::NoSpace), put("k", "x"), end(AlarmKind::NoSpace), put("k", "y")];
    let applied = bench.entries(&[Vec::from(batch)]);
    let results: Vec<_> = applied.outcomes.iter().map(|outcome| outcome.result.is_ok()).collect();
    assert_eq!(results, [true, false, true, true]);

    bench.ask(raise(AlarmKind::NoSpace)).unwrap();
    for command in [
        delete(KeyRange::key("k")),
        Command::Compact { revision: 2 },
        Command::LeaseRevoke { id: 1 },
        points::rollback("early", None, 1),
    ] {
        assert!(bench.ask(command.clone()).is_ok(), "{command:?}");
    }

    assert_eq!(bench.view(read::check_read).unwrap(), Ok(()));
}

/// Changes the voters and learners.
fn config(bench: &mut Bench, change: ConfChange, voters: &[NodeId], learners: &[NodeId]) {
    let after = ConfState { voters: voters.into(), learners: learners.into() };
    bench.configure(change, after);
}

#[test]
fn a_voters_low_disk_rejects_only_writes_that_need_space() {
    let mut bench = Bench::new();
    let other = NodeId(8);
    let record = member(other, "two");
    config(&mut bench, ConfChange::AddLearner(record), &[VOTER], &[other]);

    let say = |bench: &mut Bench, kind, raised: bool| {
        let request = if raised {
            AlarmRequest::Activate(other, kind)
        } else {
            AlarmRequest::Deactivate(other, kind)
        };
        bench.ask(Command::Alarm(request)).unwrap();
    };

    let rejected = Err(Rejection::AlarmActive { kind: AlarmKind::DiskLow });
    say(&mut bench, AlarmKind::DiskLow, true);
    bench.put("k", "of a learner's disk nobody hears").unwrap();
    bench.ask(points::create("small", None, 1)).unwrap();
    bench.put("k", "of a learner's disk nobody hears at all").unwrap();
    bench.ask(points::create("large", None, 1)).unwrap();

    config(&mut bench, ConfChange::Promote(other), &[VOTER, other], &[]);
    assert_eq!(bench.put("k", ""), rejected);
    assert_eq!(bench.ask(nested_put()), rejected);
    assert_eq!(
        bench.view(|view| read::check_space(view, &put("k", "v"))).unwrap(),
        rejected.map(drop)
    );

    bench.reopen();
    let rejected = Err(Rejection::AlarmActive { kind: AlarmKind::DiskLow });
    assert_eq!(bench.put("k", ""), rejected);

    // Commands that free space or need none are accepted.
    bench.ask(points::rollback("small", None, 1)).unwrap();
    assert_eq!(bench.ask(points::rollback("large", None, 1)), rejected);
    bench.ask(Command::Compact { revision: 2 }).unwrap();
    bench.ask(delete(KeyRange::all())).unwrap();
    bench.ask(Command::Quota { bytes: None }).unwrap();

    // Deactivating one kind of alarm does not affect the other.
    say(&mut bench, AlarmKind::NoSpace, true);
    say(&mut bench, AlarmKind::DiskLow, false);
    assert_eq!(bench.put("k", ""), Err(Rejection::AlarmActive { kind: AlarmKind::NoSpace }));
    say(&mut bench, AlarmKind::DiskLow, true);
    say(&mut bench, AlarmKind::NoSpace, false);
    assert_eq!(bench.put("k", ""), rejected);

    // The alarm of a removed member has no effect.
    config(&mut bench, ConfChange::Remove(other), &[VOTER], &[]);
    assert_eq!(bench.view(read::alarms).unwrap(), []);
    bench.put("k", "v").unwrap();
}

#[test]
fn a_corrupt_state_rejects_reads_and_writes() {
    let mut bench = Bench::new();
    bench.put("k", "v").unwrap();
    bench.ask(raise(AlarmKind::Corrupt)).unwrap();

    let rejected = Rejection::AlarmActive { kind: AlarmKind::Corrupt };
    let commands = [
        put("k", "w"),
        delete(KeyRange::key("k")),
        nested_put(),
        Command::Compact { revision: 2 },
        Command::LeaseGrant { id: 2, ttl: 60 },
        Command::LeaseRevoke { id: 2 },
        Command::LeaseExpire { ids: vec![], term: 1 },
    ];
    for command in commands {
        assert_eq!(bench.ask(command), Err(rejected.clone()));
    }

    assert_eq!(bench.view(read::check_read).unwrap(), Err(rejected));
    assert_eq!(bench.view(read::alarms).unwrap(), [(VOTER, AlarmKind::Corrupt)]);

    bench.ask(Command::MemberUpdate(genesis().member)).unwrap();
    bench.ask(raise(AlarmKind::NoSpace)).unwrap();
    bench.reopen();
    assert_eq!(bench.view(read::alarms).unwrap().len(), 2);

    bench.ask(end(AlarmKind::Corrupt)).unwrap();
    bench.ask(end(AlarmKind::Corrupt)).unwrap();
    assert_eq!(bench.view(read::alarms).unwrap(), [(VOTER, AlarmKind::NoSpace)]);
    bench.ask(delete(KeyRange::key("k"))).unwrap();

    assert!(bench.ask(Command::Alarm(AlarmRequest::List(None))).is_err());
    let unknown_node = Command::Alarm(AlarmRequest::Activate(NodeId(1), AlarmKind::NoSpace));
    assert_eq!(bench.ask(unknown_node), Err(Rejection::MemberNotFound { id: NodeId(1) }));
}
