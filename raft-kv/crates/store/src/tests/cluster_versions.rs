//! The cluster version: when it can be raised.

use super::*;
use crate::members::cluster_version::NEWEST;
use crate::members::newer_build;

const NEXT: ClusterVersion = NEWEST + 1;
const OTHER: NodeId = NodeId(8);

fn incarnation(number: u64) -> Incarnation {
    Incarnation { number, boot: number }
}

/// A state that this build has created, with two members.
fn two_members() -> Bench {
    let mut bench = Bench::new();
    let record = member(OTHER, "two");
    let after = ConfState { voters: vec![VOTER], learners: vec![OTHER] };
    bench.configure(ConfChange::AddLearner(record), after);
    bench.ask(Command::RecordIncarnation { id: OTHER, incarnation: incarnation(3) }).unwrap();
    bench
}

#[test]
fn the_cluster_version_requires_the_newest_incarnation_of_every_member() {
    let check = |counted: &[(NodeId, u64)], rises: bool| {
        let mut bench = two_members();
        let _build = newer_build::enter(true);
        let counted = counted.iter().map(|(id, number)| (*id, incarnation(*number))).collect();
        let result = bench.ask(Command::RaiseClusterVersion { to: NEXT, counted });
        assert_eq!(result.is_ok(), rises, "{result:?}");
        let expect = if rises { NEXT } else { NEWEST };
        assert_eq!(bench.machine.cluster_version(), expect);
        assert_eq!(bench.view(read::cluster_version).unwrap(), expect);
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
    let mut bench = two_members();
    let _build = newer_build::enter(true);
    let counted = vec![(VOTER, incarnation(1)), (OTHER, incarnation(3))];
    let mut raise = |to| {
        let command = Command::RaiseClusterVersion { to, counted: counted.clone() };
        let entry = CommittedEntry {
            index: bench.machine.applied().index + 1,
            term: 1,
            payload: bench.proposals(&[command]),
        };
        (bench.machine.apply(vec![entry]).map(drop), bench.machine.cluster_version())
    };
    assert_eq!(raise(NEXT), (Ok(()), NEXT));
    assert_eq!(raise(NEWEST), (Ok(()), NEXT));
    let (stopped, cluster_version) = raise(NEXT + 1);
    assert!(stopped.unwrap_err().next.contains("the newer raft-kv"));
    assert_eq!(cluster_version, NEXT);
}

/// It has joined and forwards requests of its clients before it has received the state.
#[test]
fn a_member_without_a_state_accepts_commands_of_all_versions() {
    assert_eq!(upgrade::check_command(&Command::Noop, 0), Ok(()));
}

#[test]
fn a_new_command_waits_for_its_cluster_version() {
    let command = Command::FutureCommand { mark: crate::FutureValue(1) };
    upgrade::check_command(&command, NEWEST).unwrap_err();
    upgrade::check_command(&command, NEXT).unwrap();
}
