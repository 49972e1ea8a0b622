//! Tests of the simulator: seeds that once failed must pass, a seed always gives the same trace,
//! and mutations are found. `cargo xtask sim` runs many more seeds.

use std::time::Duration;

use raft_kv_sim::mutation::{self, Mutation};
use raft_kv_sim::{FOUND_BY_SIMULATION, MEETINGS, RunOptions, RunReport, quiet_panics, run};

/// Runs a seed that must pass.
fn check(seed: u64, options: &RunOptions) -> RunReport {
    let report = run(seed, options);
    assert_eq!(report.failure, None, "replay: cargo xtask sim --seed {seed}");
    report
}

#[test]
fn seeds_pass() {
    for seed in 0..12 {
        check(seed, &RunOptions::default());
    }
}

/// Seeds that failed once, each with a description of the bug.
const ONCE_RED: [u64; 15] = [
    // All members lost power before any of them had synced the commit of a third member's
    // promotion. The first one's disk was lost, and the others used a configuration that needed it.
    // Fixed: the state is flushed as soon as the configuration changes.
    2502,
    // The survivor of a recovery did not know a member that had joined late. That member was
    // neither admitted nor told that it was removed, so it waited forever. An operator must empty
    // the directory of such a machine.
    21,
    // A member missed a configuration change while it was off. After its restart it asked the
    // voters that it knew, one of which was lost, and stayed silent. Fixed: each response now
    // contains the current voters.
    127,
    // A member found damage while it published applied entries, and stopped. Its state was then
    // compared after it had lost the unflushed part.
    703,
    // A rotation completed without one of three voters. Shortly after, another voter was removed.
    // The remaining two rejected each other, and neither could elect a leader alone. Fixed: such a
    // removal is rejected.
    31_094,
    // An old image of a log was restored on a machine whose member had a new id by then. A member
    // never starts with the log of another one, and only an operator can help. The simulation no
    // longer does this.
    20_032,
    // The log was truncated after the record that identifies the writing run. Damage to the last
    // acknowledged record then looked like an incomplete write. Fixed: the previous record tells
    // which run a sector belongs to.
    26_745,
    // Two members of an old epoch came back together while it had only three voters. They are a
    // quorum and may elect a leader. The simulation had counted machines instead of voters.
    26_543, 26_643,
    // A member received a snapshot taken during a rollback. Its hash was compared with those of
    // members that had not started the rollback.
    31_856,
    // A limited range at an old revision was returned without a key whose version was in a damaged
    // block. The error was reported only after the keys that were read from other blocks.
    50_308,
    // An old image of a member's newest run was restored while all others were restarted. No member
    // could detect this, as docs/src/internals/disk-format.md explains, and data that only this
    // member and one other had was lost. The simulation no longer does this.
    57_984, 65_175,
    // A spare crashed just before it was promoted to replace a voter, so that two of four voters were
    // left. Fixed: a replacement is one change through a joint configuration.
    16_494,
    // A second power cut turned the disk of a host on again. The simulation no longer does this.
    17_739,
];

#[test]
fn seeds_that_failed_once_pass() {
    for seed in ONCE_RED {
        check(seed, &RunOptions::default());
    }
}

#[test]
fn without_faults_there_are_few_elections_and_no_failed_requests() {
    let report = check(3, &RunOptions { intensity: 0.0, ..RunOptions::default() });
    assert!(report.elections <= 2, "{report:?}");
    // While members join, snapshots skip the results of a few requests.
    assert!(report.unknown < report.requests / 100, "{report:?}");
}

#[test]
fn one_seed_gives_one_trace() {
    let options = RunOptions { text: true, faults: Duration::from_secs(10), ..RunOptions::default() };
    let (one, two) = (check(5, &options), check(5, &options));
    assert_eq!(one.trace, two.trace);
    assert_eq!(one.trace_hash, two.trace_hash);
}

/// Mutations that are found within a few seeds. `sim --mutation` checks all of them.
const QUICK: [Mutation; 12] = [
    mutation::SkipFsync,
    mutation::RespondBeforeQuorum,
    mutation::DropEvent,
    mutation::CompareAfterWrites,
    mutation::IgnoreVersionEnd,
    mutation::CompactNewestVersion,
    mutation::KeepLeaseOnPut,
    mutation::MarkerBeforeLog,
    mutation::ReuseUnstampedFile,
    mutation::SkipEvictedEvents,
    mutation::ReportProgressEarly,
    mutation::ExecuteRetries,
];

#[test]
fn mutations_are_found() {
    quiet_panics();
    for mutation in QUICK {
        assert!(FOUND_BY_SIMULATION.contains(&mutation));
        let options = RunOptions { mutation: Some(mutation), ..RunOptions::default() };
        let found = (0..20).find(|seed| run(*seed, &options).failure.is_some());
        assert!(found.is_some(), "{mutation:?} was not detected in 20 seeds");
    }
}

/// Runs as many seeds as it takes until each meeting has occurred.
#[test]
fn all_features_meet_and_keep_their_promises() {
    let mut missing = Vec::from(MEETINGS);
    for seed in 0..40 {
        let report = run(seed, &RunOptions { together: true, ..RunOptions::default() });
        assert_eq!(report.failure, None, "replay: cargo xtask sim --seed {seed} --together");
        missing.retain(|what| !report.counts.contains_key(*what));
        if missing.is_empty() {
            return;
        }
    }
    panic!("there were no {missing:?}");
}

#[test]
fn each_invariant_over_all_features_detects_a_mutation() {
    quiet_panics();
    for (mutation, check) in [
        (mutation::RollBackLeasedKeys, "no key outlives its lease"),
        (mutation::RollBackObservedState, "a task's state never goes back"),
        (mutation::RollBackControlState, "a fence never falls"),
        (mutation::RestoreKeepsFences, "earlier fences are invalid"),
        (mutation::MonitorSkipsEndedSessions, "a dead worker is reported in time"),
        (mutation::ForgetRevocation, "nothing revoked returns"),
        (mutation::RestoreUndoesRevocations, "nothing revoked returns"),
        (mutation::ArchiveOmitsSecurity, "a restored cluster equals the original"),
        (mutation::CompactIgnoresFeeds, "a feed misses nothing"),
    ] {
        let faults = Duration::from_secs(15);
        let options =
            RunOptions { together: true, mutation: Some(mutation), faults, ..RunOptions::default() };
        let is_found = |seed| run(seed, &options).failure.is_some_and(|it| it.check == check);
        assert!((0..40).any(is_found), "{check:?} did not detect {mutation:?} in 40 seeds");
    }
}
