//! Tests of the simulator: seeds pass, a seed always gives the same trace, and mutations are found.
//! `cargo xtask sim` runs many more seeds.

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

#[test]
#[ignore = "slow"]
fn without_faults_there_are_few_elections_and_no_failed_requests() {
    let report = check(3, &RunOptions { intensity: 0.0, ..RunOptions::default() });
    assert!(report.elections <= 2, "{report:?}");
    // While members join, snapshots skip the results of a few requests.
    assert!(report.unknown < report.requests / 100, "{report:?}");
}

#[test]
#[ignore = "slow"]
fn one_seed_gives_one_trace() {
    let options =
        RunOptions { text: true, faults: Duration::from_secs(10), ..RunOptions::default() };
    let (one, two) = (check(5, &options), check(5, &options));
    assert_eq!(one.trace, two.trace);
    assert_eq!(one.trace_hash, two.trace_hash);
}

/// Mutations that are found within a few seeds. `sim --mutation` checks all of them.
const QUICK: [Mutation; 3] = [mutation::SkipFsync, mutation::DropEvent, mutation::IgnoreVersionEnd];

#[test]
#[ignore = "slow"]
fn mutations_are_found() {
    quiet_panics();
    for mutation in QUICK {
        assert!(FOUND_BY_SIMULATION.contains(&mutation));
        let options = RunOptions { mutation: Some(mutation), ..RunOptions::default() };
        let failing_seed = (0..20).find(|seed| run(*seed, &options).failure.is_some());
        assert!(failing_seed.is_some(), "{mutation:?} was not detected in 20 seeds");
    }
}

#[test]
#[ignore = "slow"]
fn lasting_faults_detect_a_leader_that_stays_and_renewals_that_wait() {
    for mutation in [mutation::StalledLeaderStays, mutation::RenewAfterApply] {
        let faults = Duration::from_secs(1);
        let options = RunOptions { mutation: Some(mutation), faults, ..RunOptions::default() };
        let is_found = |seed| {
            run(seed, &options).failure.is_some_and(|failure| failure.check.contains("lasting"))
        };
        assert!((0..200).any(is_found), "{mutation:?} was not detected in 200 seeds");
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
#[ignore = "slow"]
fn each_invariant_over_all_features_detects_a_mutation() {
    quiet_panics();

    for (mutation, check) in [
        (mutation::RollBackLeasedKeys, "no key outlives its lease"),
        (mutation::RollBackObservedState, "a task's state never goes back"),
        (mutation::RollBackControlState, "a fence never falls"),
        (mutation::RestoreKeepsFences, "earlier fences are invalid"),
        (mutation::MonitorSkipsEndedSessions, "a dead worker is reported in time"),
        (mutation::RestoreUndoesRevocations, "nothing revoked returns"),
        (mutation::ArchiveOmitsSecurity, "a restored cluster equals the original"),
    ] {
        let faults = Duration::from_secs(15);
        let options = RunOptions {
            together: true,
            mutation: Some(mutation),
            faults,
            ..RunOptions::default()
        };
        let is_found =
            |seed| run(seed, &options).failure.is_some_and(|failure| failure.check == check);
        assert!((0..40).any(is_found), "{check:?} did not detect {mutation:?} in 40 seeds");
    }
}
