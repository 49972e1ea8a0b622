//! Crashes at every operation, and random runs against the model.

use proptest::prelude::*;
use proptest::test_runner::{TestCaseError, TestRunner};

use super::super::*;
use super::model::*;

/// A run that covers everything: several segments, oversized records, truncations and a snapshot.
fn script() -> Vec<Op> {
    use Op::*;
    let mut script = vec![Append(vec![10, 200, 3]), Write(1), Vote(2), Write(1)];
    for round in 0..6_u8 {
        script.extend([
            Append(vec![300, 250, 17, 100]),
            Append(vec![90]),
            Vote(round),
            Write(3),
            Append(vec![900, 900]),
            Write(1),
            Overwrite { back: 3, sizes: vec![40, 50] },
            Append(vec![700]),
            Write(2),
            Prepare,
            Commit(200),
            Append(vec![1200]),
            Write(2),
            Truncate(5 + round),
            Write(2),
        ]);
    }
    script.extend([
        Append(vec![5000]),
        Append(vec![20]),
        Write(2),
        Snapshot(3),
        Write(1),
        Append(vec![10, 3500]),
        Write(1),
        Reopen,
        Append(vec![30]),
        Write(1),
    ]);
    script
}

// Runs the script until the power fails, crashes, recovers with a second crash in between, and
// continues.
fn crash_at(seed: u64, at: u64, again: u64) -> Result<u64, String> {
    let sim = disk(seed);
    sim.cut_power_after(at);

    let mut runner = match Runner::new(sim.clone()) {
        Ok(runner) => runner,
        Err(_) => {
            let sim = sim.crash();
            // The log is complete, or there is none.
            if RaftLog::find(&sim).map_err(|failed| failed.to_string())?.is_none() {
                Runner::new(sim).map_err(|failed| failed.to_string())?;
            } else {
                RaftLog::open(sim, OPTIONS, IDENTITY, Some(boundary(1, 1)))
                    .map_err(|failed| failed.to_string())?;
            }
            return Ok(1);
        }
    };

    for op in script() {
        let result = runner.run(&op);
        match result {
            Ok(check) => check?,
            Err(_) if runner.disk.is_off() => break,
            Err(failed) => return Err(failed.to_string()),
        }
    }

    let mut states = 1;
    let disk = runner.disk.crash();
    disk.cut_power_after(again);
    runner.disk = disk.clone();
    match RaftLog::open(disk.clone(), OPTIONS, IDENTITY, Some(runner.state.clone())) {
        Err(failed) if !disk.is_off() => return Err(failed.to_string()),
        Ok(OpenedLog::Incomplete { marker, end }) => {
            return Err(format!("incomplete: {marker:?} {end:?}"));
        }
        _ => states += 1,
    }

    runner.crash().map_err(|failed| failed.to_string())??;
    for op in [
        Op::Append(vec![60, 70]),
        Op::Write(1),
        Op::Append(vec![80]),
        Op::Crash,
        Op::Append(vec![5]),
    ] {
        runner.run(&op).map_err(|failed| failed.to_string())??;
    }
    Ok(states + 1)
}

fn all_crash_points(seeds: u64) -> Result<u64, String> {
    let sim = disk(0);
    let mut runner = Runner::new(sim).expect("a healthy disk");
    runner.run_all(script());
    let operations = runner.disk.counts().operations;
    let mut states = 0;
    for at in 0..=operations {
        for seed in 0..seeds {
            let again = (at * 7 + seed * 3) % 14;
            states += crash_at(at * 1000 + seed, at, again)
                .map_err(|why| format!("operation {at}, seed {seed}: {why}"))?;
        }
    }
    Ok(states)
}

#[test]
fn a_crash_at_any_operation_loses_nothing_durable() {
    let states = all_crash_points(6).expect("every crash is recovered from");
    println!("{states} states after a crash");
    assert!(states >= 2000, "{states} states");
}

fn random_run(ops: &[Op], seed: u64) -> Result<(), TestCaseError> {
    let mut runner = Runner::new(disk(seed)).expect("a healthy disk");
    for op in ops {
        let check = runner.run(op).map_err(|failed| TestCaseError::fail(failed.to_string()))?;
        check.map_err(TestCaseError::fail)?;
    }
    let last = runner.crash().map_err(|failed| TestCaseError::fail(failed.to_string()))?;
    last.map_err(TestCaseError::fail)
}

fn chance(cases: u32) -> Result<(), String> {
    let config = ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(
        config.clone(),
        proptest::test_runner::TestRng::deterministic_rng(config.rng_algorithm),
    );
    runner
        .run(&(proptest::collection::vec(op(), 1..80), any::<u64>()), |(ops, seed)| {
            random_run(&ops, seed)
        })
        .map_err(|error| error.to_string())
}

#[test]
fn random_runs_equal_the_model() {
    chance(1000).unwrap_or_else(|why| panic!("{why}"));
}
