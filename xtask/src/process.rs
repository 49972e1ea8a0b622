//! The actions of the steps of `cargo xtask test` and `ci`: cargo commands and the project's own
//! programs.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::fuzz::{self, Fuzzer};
use crate::suites::Suites;
use crate::summary::TestSummary;
use crate::workspace::Workspace;
use crate::{bench, builds, check, deny, docs, package, setup, up};

/// The action of a step.
pub enum Action {
    /// A cargo command; `test result:` lines in its output are counted.
    Cargo(&'static [&'static str]),
    /// A cargo command for every package, with its options.
    Workspace(&'static str, &'static [&'static str]),
    /// A cargo command in the workspace of the fuzz targets.
    FuzzWorkspace(&'static [&'static str]),
    /// The documentation of all crates; warnings are errors.
    Docs,
    /// The documentation site (`cargo xtask docs`).
    Site,
    /// The program in the documentation that links the crate.
    LinkedProgram,
    /// The project's source rules (`cargo xtask check`).
    Rules,
    /// Every example of the crate except the simulator; each must exit successfully.
    Examples,
    /// The simulator with this many seeds.
    Sim(&'static str),
    /// Real processes under faults, with checks of what clients saw.
    Jepsen(&'static [&'static str]),
    /// A test of the Helm chart.
    Chart(&'static str),
    /// The instruction counts of the hot paths, compared with the saved ones.
    Counts,
    /// Members with many keys (`cargo xtask bench scale`), with these options.
    Scale(&'static [&'static str]),
    /// Every jepsen suite, once.
    Suites,
    /// Every fuzz target, for this many seconds each.
    Fuzz(u64),
    /// A program of the crate `conformance`, run against the server.
    Conformance(&'static [&'static str]),
    /// The web console in a browser, which is installed first.
    Console,
    /// Backups in an S3 server, if MinIO is installed or can be installed.
    ObjectStorage,
    /// Installs `cargo-deny`.
    InstallDeny,
    /// Checks licenses, bans, sources and advisories, if `cargo-deny` is installed.
    Deny,
    /// All packages of a release: they are built, installed and run.
    Packages,
    /// Managers and workers on this machine, with the tour (`up --check`).
    Up,
}

/// The result of a step.
pub enum Outcome {
    Passed(TestSummary),
    Failed(TestSummary, String),
    Skipped(String),
}

impl From<Result<(), String>> for Outcome {
    fn from(ended: Result<(), String>) -> Self {
        match ended {
            Ok(()) => Self::Passed(TestSummary::default()),
            Err(why) => Self::Failed(TestSummary::default(), why),
        }
    }
}

/// From this many seeds on, the longer build of the simulator with full optimization pays off.
const MANY_SEEDS: u64 = 50_000;

/// The simulator's command for this many seeds, without its arguments.
pub fn sim_command(workspace: &Workspace, seeds: u64) -> Command {
    let mut command = workspace.cargo();
    command.args([
        "run",
        "--quiet",
        "--profile",
        if seeds < MANY_SEEDS { "release" } else { "dist" },
        "-p",
        "raft-kv",
        "--no-default-features",
        "--features",
        "sim",
    ]);
    command.args(["--example", "sim", "--"]);
    command
}

/// The environment variable that sets how many tests run at the same time.
const THREADS: &str = "RUST_TEST_THREADS";

/// Three tests for two processors, because tests of whole members spend half of their time waiting
/// for elections and timeouts.
fn tests_at_once() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    processors + processors.div_ceil(2)
}

/// Runs the action.
pub fn execute(workspace: &Workspace, action: &Action) -> Outcome {
    let failed = |why| Outcome::Failed(TestSummary::default(), why);
    match action {
        Action::Cargo(words) => counted(workspace.cargo().args(*words)),
        Action::Workspace(name, options) => {
            let mut command = workspace.cargo();
            if std::env::var_os(THREADS).is_none() {
                command.env(THREADS, tests_at_once().to_string());
            }
            counted(command.arg(name).args(builds::DEBUG).args(*options))
        }
        Action::FuzzWorkspace(words) => {
            let mut command = workspace.cargo();
            command.current_dir(workspace.root.join("fuzz")).args(*words);
            counted(&mut command)
        }
        Action::Docs => {
            let mut command = workspace.cargo();
            counted(
                command.arg("doc").args(builds::DEBUG).arg("--no-deps").env("RUSTDOCFLAGS", "-D warnings"),
            )
        }
        Action::Site => docs::build(workspace).map(drop).into(),
        Action::LinkedProgram => {
            docs::linked_program(workspace).map_or_else(failed, |mut command| counted(&mut command))
        }
        Action::Rules => check::run(workspace).into(),
        Action::Sim(seeds) => counted(sim_command(workspace, 0).args(["--seeds", seeds])),
        Action::Examples => examples(workspace).unwrap_or_else(failed),
        Action::Jepsen(words) => jepsen(workspace, "jepsen", words).unwrap_or_else(failed),
        Action::Chart(test) => jepsen(workspace, "chart", &[test]).unwrap_or_else(failed),
        Action::Counts => {
            bench::counts(workspace, false).map_or_else(failed, |mut command| counted(&mut command))
        }
        Action::Scale(words) => {
            let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
            bench::scale(workspace, &words).map_or_else(failed, |mut command| counted(&mut command))
        }
        Action::Suites => Suites::build(workspace).map_or_else(failed, |suites| run_all_suites(&suites)),
        Action::Fuzz(seconds) => all_targets(workspace, *seconds).unwrap_or_else(failed),
        Action::Conformance(words) => conformance(workspace, words).unwrap_or_else(failed),
        Action::Console => setup::ensure_browser()
            .and_then(|()| conformance(workspace, &["clients", "console"]))
            .unwrap_or_else(failed),
        Action::ObjectStorage if !["minio", "micromamba"].into_iter().any(setup::on_path) => {
            Outcome::Skipped("it needs `minio`, or `micromamba` to install it from conda-forge".to_owned())
        }
        Action::ObjectStorage => {
            conformance(workspace, &["clients", "object-storage"]).unwrap_or_else(failed)
        }
        Action::Deny if !deny::CARGO_DENY.is_installed(workspace) => {
            Outcome::Skipped("cargo-deny is not installed; `cargo xtask ci` installs it".to_owned())
        }
        Action::Deny => denied(workspace),
        Action::InstallDeny => deny::CARGO_DENY.install(workspace).into(),
        Action::Packages if !setup::is_root() => {
            Outcome::Skipped("only root can install packages in a copy of this system".to_owned())
        }
        Action::Packages => package::check(workspace).into(),
        Action::Up => up::up(workspace, &["--check".to_owned()]).into(),
    }
}

fn denied(workspace: &Workspace) -> Outcome {
    let looked = deny::check(workspace);
    if looked == Ok(false) {
        println!("advisories were NOT checked: their database can't be downloaded");
    }
    looked.map(drop).into()
}

fn run_all_suites(suites: &Suites) -> Outcome {
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let (mut summary, mut lines) = (TestSummary::default(), vec![]);
    for name in &suites.names {
        eprintln!("-- suite {name}");
        let dir = std::env::temp_dir().join(format!("jepsen-{name}-{seed}"));
        let (activity, ended) = suites.run(name, seed, &dir, None);
        println!("   {} operations checked, {} faults", activity.operations, activity.faults);
        match ended {
            Ok(()) => summary.passed += 1,
            Err(why) => {
                summary.failed += 1;
                lines.push(format!("{name}: {why}"));
            }
        }
    }
    if lines.is_empty() { Outcome::Passed(summary) } else { Outcome::Failed(summary, lines.join("; ")) }
}

fn all_targets(workspace: &Workspace, seconds: u64) -> Result<Outcome, String> {
    let targets = fuzz::targets(&workspace.root)?;
    let runs = Fuzzer::build(workspace, &targets)?.run_all(&targets, seconds, fuzz::cores());
    let (bad, good): (Vec<_>, Vec<_>) = runs.into_iter().partition(|run| run.failure.is_some());
    let summary = TestSummary { passed: good.len() as u64, failed: bad.len() as u64 };
    let lines: Vec<String> = bad.iter().map(fuzz::Run::line).collect();
    Ok(if lines.is_empty() { Outcome::Passed(summary) } else { Outcome::Failed(summary, lines.join("; ")) })
}

/// A program of the crate `jepsen`.
fn jepsen(workspace: &Workspace, program: &str, words: &[&str]) -> Result<Outcome, String> {
    let programs = builds::debug(workspace, &["raft-kv", program])?;
    let mut command = workspace.program(&programs.join(program));
    Ok(counted(command.arg("--bin").arg(programs.join("raft-kv")).args(words)))
}

/// Packages that the client tests install are kept in the build cache.
fn conformance(workspace: &Workspace, words: &[&str]) -> Result<Outcome, String> {
    let (program, rest) = words.split_first().expect("a program is named");
    let programs = builds::debug(workspace, &["raft-kv", program])?;
    let mut command = workspace.program(&programs.join(program));
    command.arg("--bin").arg(programs.join("raft-kv"));
    if *program == "clients" {
        command.arg("--tools").arg(workspace.target.join("clients"));
    }
    Ok(counted(command.args(rest)))
}

fn examples(workspace: &Workspace) -> Result<Outcome, String> {
    let names = example_names(&workspace.root.join("raft-kv/examples"))?;
    if names.is_empty() {
        return Err("raft-kv/examples has no example".to_owned());
    }
    let programs = builds::debug(workspace, &["raft-kv"])?.join("examples");
    let mut summary = TestSummary::default();
    for name in &names {
        eprintln!("-- example {name}");
        match workspace.program(&programs.join(name)).status() {
            Ok(status) if status.success() => summary.passed += 1,
            _ => summary.failed += 1,
        }
    }
    Ok(if summary.failed == 0 {
        Outcome::Passed(summary)
    } else {
        Outcome::Failed(summary, "an example failed".to_owned())
    })
}

/// The examples of the library; the simulator's command line is excluded.
fn example_names(dir: &PathBuf) -> Result<Vec<String>, String> {
    let entries = fs::read_dir(dir).map_err(|error| format!("raft-kv/examples: {error}"))?;
    let mut names: Vec<String> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".rs").map(str::to_owned))
        .filter(|name| name != "sim")
        .collect();
    names.sort();
    Ok(names)
}

/// Runs a command, prints its output, and counts the tests in it.
fn counted(command: &mut Command) -> Outcome {
    let mut summary = TestSummary::default();
    let mut child = match command.stdout(Stdio::piped()).spawn() {
        Ok(child) => child,
        Err(error) => {
            return Outcome::Failed(summary, format!("{}: {error}", command.get_program().display()));
        }
    };
    let output = child.stdout.take().expect("stdout is piped");
    for line in BufReader::new(output).split(b'\n') {
        let Ok(line) = line else { break };
        let line = String::from_utf8_lossy(&line);
        summary.read(&line);
        println!("{line}");
    }
    match child.wait() {
        Ok(status) if status.success() => Outcome::Passed(summary),
        Ok(status) => Outcome::Failed(summary, format!("its output is above ({status})")),
        Err(error) => Outcome::Failed(summary, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_counts_and_failures_are_read() {
        let lines = "echo 'test result: FAILED. 2 passed; 1 failed; 0 ignored'; exit 3";
        match counted(Command::new("sh").args(["-c", lines])) {
            Outcome::Failed(summary, _) => assert_eq!(summary, TestSummary { passed: 2, failed: 1 }),
            _ => panic!("a failing command must fail its step"),
        }
        match counted(Command::new("sh").args(["-c", "echo 'test result: ok. 4 passed; 0 failed'"])) {
            Outcome::Passed(summary) => assert_eq!(summary.passed, 4),
            _ => panic!("a command that succeeds passes its step"),
        }
        assert!(matches!(counted(&mut Command::new("no-such-command-here")), Outcome::Failed(..)));
    }

    #[test]
    fn the_simulator_is_excluded_from_the_examples() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["sim.rs", "manager.rs", "notes.md"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(example_names(&dir.path().to_owned()).unwrap(), ["manager"]);
    }
}
