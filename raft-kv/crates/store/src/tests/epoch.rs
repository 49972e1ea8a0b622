//! A new epoch: its only member, the data it keeps, and revisions that are never reused.

use raft_kv_types::ext::CertifiedNodeExt;

use super::*;

const NEW: NodeId = NodeId(70);
const MARGIN: Revision = 1000;

fn certificate(id: u64, role: Role) -> Command {
    let record = CertifiedNode::new(NodeId(id), role, format!("n{id}"), RootDigest([1; 32]));
    let node = CertifiedNode { expires: until(5000), issued: from_seconds(10), ..record };
    Command::Trust(TrustChange::Issue { node: node.into(), renewal: false, now: 10 })
}

/// A state with two more members, a client, a worker, a manager that never joined, keys and points.
fn before() -> Bench {
    let mut bench = Bench::new();
    for id in [8, 9] {
        bench.ask(certificate(id, Role::Manager)).unwrap();
        let mut conf = bench.machine.applied().conf;
        conf.learners.push(NodeId(id));
        let change = ConfChange::AddLearner(member(NodeId(id), &format!("m{id}")));
        bench.configure(change, conf.clone());
        conf.learners.clear();
        conf.voters.push(NodeId(id));
        bench.configure(ConfChange::Promote(NodeId(id)), conf);
    }
    bench.ask(certificate(20, Role::Client)).unwrap();
    bench.ask(certificate(21, Role::Worker)).unwrap();
    bench.ask(certificate(22, Role::Manager)).unwrap();
    bench.ask(Command::Alarm(AlarmRequest::Activate(NodeId(8), AlarmKind::Corrupt))).unwrap();
    bench
}

pub fn new_epoch(bench: &Bench, last_committed: Revision) -> NewEpoch {
    NewEpoch {
        member: MemberRecord { id: NEW, ..genesis().member },
        node: CertifiedNode {
            expires: until(5000),
            ..CertifiedNode::new(NEW, Role::Manager, "one", RootDigest([1; 32]))
        },
        term: bench.machine.applied().term + 5,
        revision: bench.machine.revision() + MARGIN,
        last_committed,
    }
}

/// All managers of the previous epoch are revoked; other nodes are unchanged.
#[test]
fn a_new_epoch_has_one_member_and_rejects_all_others() {
    let mut bench = before();
    let applied = bench.machine.applied();
    let new = new_epoch(&bench, bench.machine.revision());

    let boundary = bench.machine.begin_epoch(&new).unwrap();
    assert_eq!(boundary.index, applied.index + 1);
    assert_eq!(boundary.term, new.term);
    assert_eq!(boundary.conf, ConfState { voters: vec![NEW], ..ConfState::default() });

    // The state was flushed, so a crash right afterwards changes nothing.
    bench.machine.store().crash(0);
    bench.reopen();
    assert_eq!(bench.machine.applied(), boundary);

    let ids: Vec<_> =
        bench.view(read::members).unwrap().iter().map(|member| member.record.id).collect();
    assert_eq!(ids, [NEW]);

    let check = |id, expect| {
        assert_eq!(bench.standing(id), expect, "{id}");
    };
    for id in [VOTER.0, 8, 9, 22] {
        check(id, NodeStanding::Removed);
    }
    check(NEW.0, NodeStanding::Known(Role::Manager));
    check(20, NodeStanding::Known(Role::Client));
    check(21, NodeStanding::Known(Role::Worker));
    check(23, NodeStanding::Unknown);

    assert_eq!(bench.view(read::alarms).unwrap(), []);
    assert_eq!(bench.view(read::tokens).unwrap().len(), 1);
    assert_eq!(bench.view(read::epoch).unwrap(), 2);
}

/// No revision that may have been used before is used again or readable, and the keys are kept.
#[test]
fn a_new_epoch_reuses_no_revision() {
    let mut bench = Bench::new();
    bench.put("a", "1").unwrap();
    bench.put("a", "2").unwrap();

    let point = |name| points::create(name, None, 1);
    bench.ask(point("sure")).unwrap();
    let last_committed = bench.machine.revision();
    bench.put("b", "3").unwrap();
    bench.ask(point("doubtful")).unwrap();

    let last = bench.machine.revision();
    let new = new_epoch(&bench, last_committed);
    bench.machine.begin_epoch(&new).unwrap();
    bench.reopen();

    assert_eq!(bench.machine.revision(), last + MARGIN);
    for revision in [last_committed - 1, last, last + 1, last + MARGIN - 1] {
        let compacted =
            |rejected: Option<Rejection>| matches!(rejected, Some(Rejection::Compacted { .. }));
        assert!(compacted(bench.history(revision).err()), "{revision}");
        let request = RangeRequest::key("a").at_revision(revision);
        assert!(compacted(bench.range(&request).err()), "{revision}");
    }

    let points: Vec<_> =
        bench.view(read::points).unwrap().into_iter().map(|point| point.name).collect();
    assert_eq!(points, ["sure"], "another member may have had other data at that revision");
    assert_eq!(bench.get("a", last_committed).unwrap().value, "2");
    assert_eq!(bench.get("b", 0).unwrap().value, "3");

    bench.collect_all();
    assert_eq!(bench.get("a", last_committed).unwrap().value, "2");

    bench.term = new.term;
    bench.put("c", "4").unwrap();
    assert_eq!(bench.get("c", 0).unwrap().mod_revision, last + MARGIN + 1);
    assert_eq!(bench.history(last + MARGIN + 1).unwrap().len(), 1);
}

#[test]
fn each_recovery_increases_the_epoch() {
    let mut bench = before();
    for (epoch, id) in [(1, 70), (2, 71), (3, 72)] {
        assert_eq!(bench.view(read::epoch).unwrap(), epoch);
        let mut new = new_epoch(&bench, bench.machine.revision());
        new.member.id = NodeId(id);
        new.node.id = NodeId(id);
        bench.machine.begin_epoch(&new).unwrap();
    }
    assert_eq!(bench.standing(71), NodeStanding::Removed);
}

/// A new cluster accepts changes with enough voters, or after a recovery.
#[test]
fn a_new_cluster_accepts_changes_when_enough_members_vote() {
    let new_cluster = || {
        let store = MemoryStore::new();
        StateMachine::create(&store, &Genesis { voters: 3, ..genesis() }).unwrap();
        Bench::open(store)
    };

    let mut bench = new_cluster();
    for (change, voters, forming) in [
        (ConfChange::Promote(NodeId(8)), vec![VOTER, NodeId(8)], Some(3)),
        (ConfChange::Promote(NodeId(9)), vec![VOTER, NodeId(8), NodeId(9)], None),
        (ConfChange::Remove(NodeId(9)), vec![VOTER, NodeId(8)], None),
    ] {
        let after = ConfState { voters, ..ConfState::default() };
        bench.configure(change, after);
        assert_eq!(bench.view(read::forming).unwrap(), forming);
    }

    let mut bench = new_cluster();
    assert!(!bench.view(read::had_other_members).unwrap());

    let new = new_epoch(&bench, bench.machine.revision());
    bench.machine.begin_epoch(&new).unwrap();
    assert!(bench.view(read::had_other_members).unwrap());
    assert_eq!(bench.view(read::forming).unwrap(), None);
}
