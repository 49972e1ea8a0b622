//! Runs the tests of all packages in one pool, each in a process of its own. The tests that took
//! longest in the previous run start first, so that no processor is idle at the end.
//!
//! A test that fails is never repeated. Its output and the logs of its processes are kept.

use std::cmp::Reverse;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value, json};
use test_kit::{LOGS_VARIABLE, Process};

use crate::builds::{Program, TestBuild};
use crate::files;
use crate::summary::TestSummary;
use crate::workspace::{Workspace, now, run};

/// A test that is still running after this time has failed.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The number of slowest tests that are listed.
const SLOWEST: usize = 10;
/// The unit of the processor times in /proc; constant on Linux.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// One test or example.
pub struct Test {
    /// The directory of its package, its program, and its name there.
    pub name: String,
    /// Whether it is marked as ignored, because it needs root or a program besides the compilers.
    pub needs_tools: bool,
    command: Command,
    is_example: bool,
}

/// Lists all tests and examples of a build.
pub fn list(workspace: &Workspace, build: &TestBuild) -> Result<Vec<Test>, String> {
    let test = |program: &Program, name: Option<&str>, needs_tools: bool| {
        let package = program.package.strip_prefix(&workspace.root).unwrap_or(&program.package);
        let mut command = workspace.program(&program.path);
        command.current_dir(&program.package).env("CARGO_MANIFEST_DIR", &program.package);
        command.args(
            name.into_iter().flat_map(|name| ["--exact", name, "--include-ignored", "--nocapture"]),
        );
        let full =
            format!("{} {} {}", package.display(), program.name, name.unwrap_or("(example)"));
        // Without a cache, a test that needs etcd fails even on a machine that has Go.
        let cache = match needs_tools {
            true => workspace.cache.clone(),
            false => "/dev/null/a test that needs etcd must be marked as ignored".into(),
        };
        command.env("RAFT_KV_CACHE", cache);
        Test { name: full, needs_tools, command, is_example: name.is_none() }
    };
    // The example of the fuzz targets is a tool that writes their corpora.
    let examples = build.examples.iter().filter(|example| !example.package.ends_with("fuzz"));
    let mut tests: Vec<Test> = examples.map(|example| test(example, None, false)).collect();
    for program in &build.tests {
        let list = |which| {
            run(workspace.program(&program.path).args(["--list", "--format", "terse", which]))
        };
        let ignored = list("--ignored")?;
        for line in list("--include-ignored")?.lines() {
            let needs_tools = ignored.lines().any(|other| other == line);
            tests.extend(
                line.strip_suffix(": test").map(|name| test(program, Some(name), needs_tools)),
            );
        }
    }
    Ok(tests)
}

/// How a test has ended.
struct Ended {
    name: String,
    summary: TestSummary,
    took: Duration,
    /// That of the test, and of the processes for whose end it has waited.
    processor_time: Duration,
}

/// Runs the tests. Prints the output of those that fail, and the slowest ones. In `directory`,
/// `test-times.json` has the times of each test in its last run, and `test-logs` the logs of those
/// that have failed.
pub fn run_all(mut tests: Vec<Test>, directory: &Path) -> Result<TestSummary, String> {
    if tests.is_empty() {
        return Err("there is no such test".to_owned());
    }
    let times = directory.join("test-times.json");
    let saved = fs::read(&times).ok().and_then(|text| serde_json::from_slice(&text).ok());
    let mut known: Map<String, Value> = saved.unwrap_or_default();
    tests.sort_by_key(|test| {
        Reverse(known.get(&test.name).and_then(|times| times["ms"].as_u64()).unwrap_or(u64::MAX))
    });
    let count = tests.len();
    let logs = directory.join("test-logs");
    let waiting = Mutex::new(tests.into_iter().enumerate());
    let results = Mutex::new(vec![]);
    let next = || waiting.lock().ok()?.next();
    let worker = || {
        while let Some((number, test)) = next() {
            let ended = run_one(
                test,
                &logs.join(format!("{}-{}-{number}", now(), std::process::id())),
                TIMEOUT,
            );
            let mut results = results.lock().expect("no worker panics");
            results.push(ended);
            if results.len() % count.div_ceil(10) == 0 {
                eprintln!("{} of {count} tests have run", results.len());
            }
        }
    };
    thread::scope(|scope| (0..slots()).for_each(|_| drop(scope.spawn(worker))));

    let mut results: Vec<Ended> =
        results.into_inner().expect("no worker panics").into_iter().collect::<Result<_, _>>()?;
    results.sort_by_key(|ended| Reverse(ended.took));
    println!(
        "the slowest tests, with their time and their CPU time; all are in {}:",
        times.display()
    );
    let mut total = TestSummary::default();
    for (rank, Ended { name, summary, took, processor_time }) in results.into_iter().enumerate() {
        if rank < SLOWEST || summary.passed == 0 {
            println!(
                "  {:8} {:6.1} s {:6.1} s  {name}",
                summary.verdict(),
                took.as_secs_f64(),
                processor_time.as_secs_f64()
            );
        }
        known.insert(
            name,
            json!({ "ms": took.as_millis() as u64, "cpu_ms": processor_time.as_millis() as u64 }),
        );
        total.add(summary);
    }
    files::write(&times, &format!("{:#}", Value::Object(known)))?;
    Ok(total)
}

/// The number of tests that run at the same time: `RUST_TEST_THREADS`, or two for each processor.
/// Tests of whole members spend half of their time waiting for elections and timeouts.
fn slots() -> usize {
    let given = env::var("RUST_TEST_THREADS").ok().and_then(|number| number.parse().ok());
    given.unwrap_or_else(|| 2 * thread::available_parallelism().map_or(1, usize::from)).max(1)
}

/// Whether a child has exited, and its processor time. Waiting for it would discard that.
fn state_of(child: u32) -> Result<(bool, Duration), String> {
    let stat = files::read(Path::new(&format!("/proc/{child}/stat")))?;
    // From the third field in `man proc_pid_stat`; the name before it can contain anything.
    let fields: Vec<&str> =
        stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks: u32 = fields[11..15].iter().filter_map(|field| field.parse::<u32>().ok()).sum();
    let state = fields[0];
    let threads = fields[17];
    Ok((state == "Z" && threads == "1", CLOCK_TICK * ticks))
}

/// Runs one test, and ends the processes that it leaves. The directory `logs` stays if it fails.
fn run_one(mut test: Test, logs: &Path, timeout: Duration) -> Result<Ended, String> {
    files::create(logs)?;
    let began = Instant::now();
    let process = Process::start_in(logs, "test", test.command.env(LOGS_VARIABLE, logs))?;
    let processor_time = loop {
        let (has_exited, used) = state_of(process.id())?;
        if has_exited || began.elapsed() >= timeout {
            break used;
        }
        thread::sleep(
            (began.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(100)),
        );
    };
    let summary = verdict(&test, process).unwrap_or_else(|output| {
        println!("FAILED  {}\n{output}\nits logs are in {}\n", test.name, logs.display());
        TestSummary::FAILED
    });
    if summary.failed == 0 {
        files::remove(logs)?;
    }
    Ok(Ended { name: test.name, summary, took: began.elapsed(), processor_time })
}

/// Ends the processes of a test. The error is its output.
fn verdict(test: &Test, mut process: Process) -> Result<TestSummary, String> {
    let status = process.exit_status();
    if let Some(group) = Pid::from_raw(process.id().cast_signed()) {
        // This fails if no process is left.
        let _ = kill_process_group(group, Signal::KILL);
    }
    let (stdout, stderr) = (process.stdout.rest(), process.stderr.rest());
    // A test may print the results of other tests before its own.
    let counted = stdout.lines().rev().find_map(TestSummary::parse);
    match (status, counted) {
        (Some(status), _) if status.success() && test.is_example => Ok(TestSummary::PASSED),
        (Some(status), Some(counted))
            if status.success() && counted.passed + counted.skipped == 1 =>
        {
            Ok(counted)
        }
        (Some(status), _) => Err(format!("{stdout}{stderr}the test has not passed ({status})")),
        (None, _) => Err(format!("{stdout}{stderr}the test has not ended in time")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSES: &str = "echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";

    fn test(script: &str) -> Test {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Test { name: script.to_owned(), needs_tools: false, command, is_example: false }
    }

    #[test]
    fn only_a_test_that_reports_success_passes() {
        let times = tempfile::tempdir().unwrap();
        let ignored = "echo 'test result: ok. 0 passed; 0 failed; 1 ignored'";
        let absent = "echo 'test result: ok. 0 passed; 0 failed; 0 ignored'";
        let tests = [PASSES, ignored, absent, "exit 0", &format!("{PASSES}; exit 1")].map(test);
        let total = run_all(tests.into(), times.path());
        assert_eq!(total, Ok(TestSummary { passed: 1, failed: 3, skipped: 1 }));
        assert!(
            fs::read_to_string(times.path().join("test-times.json")).unwrap().contains("exit 0")
        );
        assert_eq!(fs::read_dir(times.path().join("test-logs")).unwrap().count(), 3);
        assert!(run_all(vec![], times.path()).is_err());
    }

    #[test]
    fn a_test_that_hangs_is_ended_with_its_children() {
        let logs = tempfile::tempdir().unwrap();
        let hangs = test("sleep 600 & echo $!; while :; do :; done");
        let ended = run_one(hangs, logs.path(), Duration::from_secs(2)).unwrap();
        assert!(ended.summary == TestSummary::FAILED && !ended.processor_time.is_zero());
        let output = fs::read_to_string(logs.path().join("test.out")).unwrap();
        let child = format!("/proc/{}/cmdline", output.lines().next().unwrap());
        let has_ended = || Ok(fs::read(&child).unwrap_or_default().is_empty().then_some(()));
        test_kit::wait_for("the end of the child", test_kit::LIMIT, has_ended).unwrap();
    }
}
