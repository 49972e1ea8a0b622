//! The cluster version: when it can be raised, and the state of older builds.

use super::*;

const OTHER: NodeId = NodeId(8);

fn run(number: u64) -> MemberRun {
    MemberRun { number, boot: number }
}

/// A state of the first cluster version, as an older build leaves it, with two members.
fn old() -> Bench {
    let mut bench = Bench::new();
    set_first_cluster_version(bench.machine.store()).unwrap();
    bench.reopen();
    let record = MemberRecord { id: OTHER, name: "two".into(), addr: "two:1".into(), ..Default::default() };
    let after = ConfState { voters: vec![VOTER], learners: vec![OTHER], ..ConfState::default() };
    bench.payload(CommittedPayload::Config { change: ConfChange::AddLearner(record), request: None, after });
    bench.ask(Command::RecordRun { id: OTHER, run: run(3) }).unwrap();
    bench
}

#[test]
fn the_cluster_version_requires_the_newest_run_of_every_member() {
    let check = |counted: &[(NodeId, u64)], rises: bool| {
        let mut bench = old();
        let counted = counted.iter().map(|(id, number)| (*id, run(*number))).collect();
        let told = bench.ask(Command::RaiseClusterVersion { to: cluster_version::NEWEST, counted });
        assert_eq!(told.is_ok(), rises, "{told:?}");
        let expect = if rises { cluster_version::NEWEST } else { cluster_version::FIRST };
        assert_eq!(
            (bench.machine.cluster_version(), bench.view(read::cluster_version).unwrap()),
            (expect, expect)
        );
        bench.reopen();
        assert_eq!(bench.machine.cluster_version(), expect);
    };
    check(&[(VOTER, 1), (OTHER, 3)], true);
    check(&[(VOTER, 1), (OTHER, 4)], true);
    check(&[(VOTER, 1), (OTHER, 2)], false);
    check(&[(VOTER, 1)], false);
}

#[test]
fn the_cluster_version_never_decreases_or_exceeds_the_build() {
    let mut bench = old();
    let counted = vec![(VOTER, run(1)), (OTHER, run(3))];
    let mut raise = |to| {
        let command = Command::RaiseClusterVersion { to, counted: counted.clone() };
        let entry = CommittedEntry {
            index: bench.machine.applied().index + 1,
            term: 1,
            payload: bench.proposals(&[(None, command)]),
        };
        (bench.machine.apply(vec![entry]).map(drop), bench.machine.cluster_version())
    };
    assert_eq!(raise(cluster_version::NEWEST), (Ok(()), cluster_version::NEWEST));
    assert_eq!(raise(cluster_version::FIRST), (Ok(()), cluster_version::NEWEST));
    let (stopped, cluster_version) = raise(cluster_version::NEWEST + 1);
    assert!(stopped.unwrap_err().next.contains("the newer raft-kv"));
    assert_eq!(cluster_version, cluster_version::NEWEST);
}

/// Members that have not been upgraded compute the same hash; this value comes from such a build.
#[test]
fn the_first_cluster_version_keeps_the_hash_of_older_builds() {
    assert_eq!(old().hash(), 0x95ae_d2e7_be60_5c3a);
}

/// It has joined and forwards requests of its clients before it has received the state.
#[test]
fn a_member_without_a_state_accepts_commands_of_all_versions() {
    assert_eq!(upgrade::check_command(&Command::Noop, 0), Ok(()));
}
