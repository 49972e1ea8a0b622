//! `cargo xtask test` and `ci`: the table of steps, and the loop that runs them and reports their
//! results and times. A failing step does not stop the others, so that one run shows all failures.

use std::time::Instant;

use crate::arguments::Arguments;
use crate::process::{Action, Outcome, execute, sim_command};
use crate::setup;
use crate::summary::TestSummary;
use crate::workspace::Workspace;

/// How thorough a run is. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Takes a few minutes.
    Fast,
    /// Required for every change.
    Test,
    /// Required for every release; takes less than an hour on two cores.
    Ci,
}

/// One step of the table.
struct Step {
    name: &'static str,
    action: Action,
    /// The lowest level that includes it.
    level: Level,
}

const fn step(name: &'static str, level: Level, action: Action) -> Step {
    Step { name, action, level }
}

/// One of each kind of fault that makes members unavailable; the suites of `ci` contain all faults.
const FAULTS: &str = "kill,pause,kill-leader,kill-all,power-cut,power-cut-all,isolate,isolate-leader,bridge";

/// All steps, the fastest first.
const STEPS: &[Step] = &[
    step("format", Level::Fast, Action::Cargo(&["fmt", "--all", "--check"])),
    step("source rules (layers, names, words, links)", Level::Fast, Action::Rules),
    step("lints", Level::Fast, Action::Workspace("clippy", &["--all-targets", "--", "-D", "warnings"])),
    step(
        "the core builds without RocksDB and sockets",
        Level::Fast,
        Action::Cargo(&["check", "-p", "raft-kv", "--no-default-features", "--features", "sim"]),
    ),
    step(
        "tests of the workspace, with mutations and fuzz corpora",
        Level::Fast,
        Action::Workspace("test", &["--no-fail-fast"]),
    ),
    step("examples", Level::Fast, Action::Examples),
    step("the program in the documentation compiles", Level::Test, Action::LinkedProgram),
    step("fuzz targets compile", Level::Test, Action::FuzzWorkspace(&["check", "--quiet"])),
    step("simulator, 500 seeds", Level::Test, Action::Sim("500")),
    step(
        "simulated managers and workers, 200 seeds",
        Level::Test,
        Action::Cargo(&[
            "test",
            "--release",
            "-p",
            "raft-kv",
            "--no-default-features",
            "--features",
            "sim",
            "--test",
            "simulated_managers",
        ]),
    ),
    step(
        "real processes under faults, 30 s",
        Level::Test,
        Action::Jepsen(&["--seconds", "18", "--nodes", "3", "--nemesis", FAULTS]),
    ),
    step(
        "responses of etcd and raft-kv to 10,000 requests",
        Level::Test,
        Action::Conformance(&["differential", "--requests", "10000"]),
    ),
    step("every etcdctl subcommand", Level::Test, Action::Conformance(&["clients", "etcdctl"])),
    step("etcd client for Rust", Level::Test, Action::Conformance(&["clients", "rust"])),
    step(
        "etcd clients for Python and Node",
        Level::Test,
        Action::Conformance(&["clients", "python", "node"]),
    ),
    step(
        "etcd clients for Rust, Python and Node on a read replica",
        Level::Test,
        Action::Conformance(&["clients", "--replica", "rust", "python", "node"]),
    ),
    step("Patroni's leader lock and failover", Level::Test, Action::Conformance(&["clients", "patroni"])),
    step(
        "Prometheus with the alerts and dashboards of raft-kv and etcd",
        Level::Test,
        Action::Conformance(&["clients", "prometheus"]),
    ),
    step("the console in a browser", Level::Test, Action::Console),
    step("backups in object storage", Level::Test, Action::ObjectStorage),
    step("tests for past bugs of etcd", Level::Test, Action::Conformance(&["clients", "bugs"])),
    step("etcd client for Go during CA rotations", Level::Test, Action::Conformance(&["clients", "go"])),
    step("manifests of the Helm chart", Level::Test, Action::Chart("manifests")),
    step("pods of the Helm chart, in a network of their own", Level::Test, Action::Chart("pods")),
    step("packages are built, installed and run", Level::Test, Action::Packages),
    step("Kubernetes' storage layer", Level::Ci, Action::Conformance(&["clients", "kubernetes"])),
    step("installation of cargo-deny", Level::Ci, Action::InstallDeny),
    step("licenses, bans, sources and advisories of dependencies", Level::Test, Action::Deny),
    step("instruction counts of the hot paths", Level::Ci, Action::Counts),
    step(
        "memory with four million keys",
        Level::Ci,
        Action::Scale(&["--profile", "release", "--keys", "4000000", "--scattered", "--max-memory", "512"]),
    ),
    step("documentation without warnings", Level::Ci, Action::Docs),
    step("documentation site", Level::Ci, Action::Site),
    step("every fuzz target, 20 s", Level::Ci, Action::Fuzz(20)),
    step("every jepsen suite", Level::Ci, Action::Suites),
    step("local cluster with managers and workers", Level::Ci, Action::Up),
];

/// Runs all steps up to a level. `only` is a comma-separated list of words; if given, only steps
/// whose name contains one of them are run.
pub fn test(workspace: &Workspace, level: Level, only: Option<&str>) -> Result<(), String> {
    let began = Instant::now();
    let wanted =
        |step: &&Step| only.is_none_or(|words| words.split(',').any(|word| step.name.contains(word)));
    let steps: Vec<&Step> = STEPS.iter().filter(|step| step.level <= level).filter(wanted).collect();
    if steps.is_empty() {
        let names: Vec<&str> = STEPS.iter().map(|step| step.name).collect();
        return Err(format!("no step has a matching name; available:\n  {}", names.join("\n  ")));
    }
    setup::ensure(workspace)?;
    eprintln!("build cache: {}", workspace.target.display());
    let mut total = TestSummary::default();
    let mut lines = vec![];
    for (number, step) in steps.iter().enumerate() {
        eprintln!("\n== [{}/{}] {}", number + 1, steps.len(), step.name);
        let started = Instant::now();
        let outcome = execute(workspace, &step.action);
        let seconds = started.elapsed().as_secs_f64();
        let line = match &outcome {
            // A step that reports no test counts is counted as one test.
            Outcome::Passed(summary) => {
                let summary = if *summary == TestSummary::default() {
                    TestSummary { passed: 1, failed: 0 }
                } else {
                    *summary
                };
                total.add(summary);
                format!("ok       {seconds:7.1} s  {} ({})", step.name, summary.line())
            }
            Outcome::Failed(summary, why) => {
                total.add(TestSummary { failed: summary.failed.max(1), ..*summary });
                format!("FAILED   {seconds:7.1} s  {}: {why}", step.name)
            }
            Outcome::Skipped(why) => format!("skipped  {seconds:7.1} s  {}: {why}", step.name),
        };
        eprintln!("== {line}");
        lines.push(line);
    }
    println!("\nsteps, {:.0} s in total:", began.elapsed().as_secs_f64());
    lines.iter().for_each(|line| println!("  {line}"));
    println!("\n{}", total.line());
    if total.failed > 0 { Err(String::new()) } else { Ok(()) }
}

/// Checks the arguments and runs the simulator with them.
pub fn sim(workspace: &Workspace, words: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(
        words,
        &["--verbose", "--trace", "--mutation", "--keep-going", "--json"],
        &[
            "--seeds",
            "--start",
            "--seed",
            "--bug",
            "--seconds",
            "--intensity",
            "--threads",
            "--check-determinism",
        ],
    )?;
    let seeds = arguments.number("--seeds", 0)?;
    arguments.number("--start", 0)?;
    arguments.number("--seed", 0)?;
    let much = arguments.value("--seeds").is_some() || arguments.value("--seed").is_some();
    if !much && !arguments.flag("--mutation") {
        return Err("one of --seeds N, --seed X or --mutation is required".to_owned());
    }
    let status =
        sim_command(workspace, seeds).args(words).status().map_err(|error| format!("cargo: {error}"))?;
    if status.success() { Ok(()) } else { Err(String::new()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_level_has_steps_of_its_own() {
        for level in [Level::Fast, Level::Test, Level::Ci] {
            assert!(STEPS.iter().any(|step| step.level == level), "{level:?} adds nothing");
        }
    }
}
