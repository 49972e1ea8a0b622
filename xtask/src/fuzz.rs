//! `cargo xtask fuzz`: runs the libFuzzer targets in `fuzz/`. They are built with the stable
//! toolchain, because LLVM flags alone provide the coverage that guides the fuzzer. Memory is
//! limited. A run starts with the committed corpus and stores new inputs in the build cache.
//!
//! AddressSanitizer is not used: it needs another toolchain, and the crate has no unsafe code.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::{iter, thread};

use crate::arguments::Arguments;
use crate::workspace::{Workspace, run, run_or};
use crate::{files, setup};

/// The memory limit of a target.
const MEMORY_LIMIT_MB: u32 = 512;
/// The time limit for one input.
const INPUT_TIMEOUT_SECONDS: u32 = 20;
/// The size limit for one input.
const MAX_INPUT_BYTES: u32 = 4096;
/// How long each target runs by default.
const DEFAULT_SECONDS: u64 = 20;

/// The stable compiler flags that `cargo fuzz` uses.
const FLAGS: &[&str] = &[
    "--cfg=fuzzing",
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

/// The result of one target.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Run {
    /// The target.
    pub target: String,
    /// Number of executed inputs.
    pub executions: u64,
    /// Number of code locations that were reached.
    pub coverage: u64,
    /// Number of inputs in the corpus.
    pub corpus: u64,
    /// The failing input, or the reason why the target did not run.
    pub failure: Option<String>,
}

impl Run {
    /// One line for the summary.
    pub fn line(&self) -> String {
        let Self { target, executions, coverage, corpus, failure } = self;
        let end = match failure {
            None => "ok".to_owned(),
            Some(why) => format!("FAILED: {why}"),
        };
        format!(
            "{target:16} {executions:>10} executions, {coverage:>6} locations, {corpus:>5} inputs  \
             {end}"
        )
    }
}

/// Runs `cargo xtask fuzz`.
pub fn fuzz(workspace: &Workspace, args: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(
        args,
        &["--list", "--keep"],
        &["--seconds", "--target", "--replay", "--jobs"],
    )?;

    let all = targets(&workspace.root)?;
    if arguments.flag("--list") {
        for name in all.iter() {
            println!("{name}");
        }
        return Ok(());
    }

    let chosen = match arguments.value("--target") {
        None => all,
        Some(list) => choose(&all, list)?,
    };

    let fuzzer = Fuzzer::build(workspace)?;
    if let Some(input) = arguments.value("--replay") {
        let [target] = &chosen[..] else {
            return Err("--replay requires exactly one --target".to_owned());
        };
        return fuzzer.replay(target, Path::new(input));
    }
    if arguments.flag("--keep") {
        return chosen.iter().try_for_each(|target| fuzzer.keep(target));
    }

    let jobs = arguments.number("--jobs", cores())?;
    let runs = fuzzer.run_all(&chosen, arguments.number("--seconds", DEFAULT_SECONDS)?, jobs);
    report(&runs)
}

/// Prints a line for each target. Fails if any target has failed.
pub fn report(runs: &[Run]) -> Result<(), String> {
    println!();
    for run in runs.iter() {
        println!("{}", run.line());
    }

    match runs.iter().filter(|run| run.failure.is_some()).count() {
        0 => Ok(()),
        failed => Err(format!("{failed} of {} fuzz targets failed", runs.len())),
    }
}

/// Number of targets that can run at the same time.
pub fn cores() -> u64 {
    thread::available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// Returns the names of all targets, which are taken from the archives of their corpora.
pub fn targets(root: &Path) -> Result<Vec<String>, String> {
    let dir = root.join("fuzz/corpus");
    let entries = fs::read_dir(&dir).map_err(files::at(&dir))?;
    let name =
        |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(".tar")?.to_owned());
    let mut names: Vec<String> = entries.flatten().filter_map(name).collect();
    names.sort();
    if names.is_empty() { Err(format!("{} contains no targets", dir.display())) } else { Ok(names) }
}

/// Returns the targets in the comma-separated `list`, or an error if one of them is unknown.
fn choose(all: &[String], list: &str) -> Result<Vec<String>, String> {
    let find_target = |name: &str| {
        let found = all.iter().find(|known| *known == name).cloned();
        found.ok_or_else(|| format!("unknown target {name:?}; available: {}", all.join(", ")))
    };
    list.split(',').map(find_target).collect()
}

/// The program that runs any target, and the directories of the inputs.
pub struct Fuzzer {
    program: PathBuf,
    committed: PathBuf,
    /// The directory in the build cache for new corpora, failing inputs and logs.
    cache: PathBuf,
}

impl Fuzzer {
    /// Builds the program.
    pub fn build(workspace: &Workspace) -> Result<Self, String> {
        setup::install(&[&setup::COMPILER])?;
        let host = run(Command::new("rustc").args(["--print", "host-tuple"]))?;

        // With an explicit target, cargo does not apply the flags to build scripts and macros.
        let flags = FLAGS.iter().map(|flag| format!("{flag:?}")).collect::<Vec<_>>().join(",");
        let mut command = workspace.cargo();
        command.env("CARGO_TARGET_DIR", workspace.target.join("fuzz"));
        command.args([
            "build",
            "-p",
            "raft-kv-fuzz",
            "--features",
            "libfuzzer-sys",
            "--bin",
            "fuzzer",
        ]);
        command.args(["--profile", "fuzz", "--target", &host, "--config"]);
        command.arg(format!("target.'cfg(all())'.rustflags=[{flags}]"));
        run_or(&mut command, "building the fuzz targets failed; cargo's output is above")?;

        Ok(Self {
            program: workspace.target.join("fuzz").join(host).join("fuzz/fuzzer"),
            committed: workspace.root.join("fuzz/corpus"),
            cache: workspace.cache.join("fuzz"),
        })
    }

    /// Runs every target for `seconds`, with `jobs` targets at a time.
    pub fn run_all(&self, targets: &[String], seconds: u64, jobs: u64) -> Vec<Run> {
        let waiting = Mutex::new(targets.iter());
        let next = || waiting.lock().ok()?.next();
        let run = |target: &String| {
            let not_run =
                |why| Run { target: target.clone(), failure: Some(why), ..Run::default() };
            self.run(target, seconds).unwrap_or_else(not_run)
        };
        let worker = || -> Vec<Run> {
            iter::from_fn(next).map(run).inspect(|run| eprintln!("{}", run.line())).collect()
        };

        let mut runs: Vec<Run> = thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(worker)).collect();
            workers
                .into_iter()
                .flat_map(|worker| worker.join().expect("a worker does not panic"))
                .collect()
        });

        runs.sort_by(|one, other| one.target.cmp(&other.target));
        runs
    }

    /// Creates and returns the cache directory for one `kind` of a target's files.
    fn dir(&self, kind: &str, target: &str) -> Result<PathBuf, String> {
        let dir = self.cache.join(kind).join(target);
        files::create(&dir)?;
        Ok(dir)
    }

    fn command(&self, target: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.env("RAFT_KV_FUZZ_TARGET", target);
        command
            .arg(format!("-rss_limit_mb={MEMORY_LIMIT_MB}"))
            .arg(format!("-timeout={INPUT_TIMEOUT_SECONDS}"));
        command.arg(format!("-max_len={MAX_INPUT_BYTES}"));
        command
    }

    /// Runs `tar` with the committed archive of a target.
    fn tar(&self, args: &[&str], target: &str, dir: &Path) -> Result<(), String> {
        let mut tar = Command::new("tar");
        tar.arg("-f").arg(self.committed.join(format!("{target}.tar"))).arg("-C").arg(dir);
        run_or(tar.args(args), "tar failed; its output is above")
    }

    /// Adds the committed inputs of a target to its cached corpus, and returns that directory.
    fn corpus(&self, target: &str) -> Result<PathBuf, String> {
        let dir = self.dir("corpus", target)?;
        self.tar(&["-xm"], target, &dir).map(|()| dir)
    }

    /// Runs one target, and writes its output to a log file.
    fn run(&self, target: &str, seconds: u64) -> Result<Run, String> {
        let (corpus, failed) = (self.corpus(target)?, self.dir("failed", target)?);
        let log = self.dir("log", target)?.join("last");
        let output = File::create(&log).map_err(files::at(&log))?;

        let mut command = self.command(target);
        command.arg(format!("-max_total_time={seconds}")).arg("-print_final_stats=1");
        command.arg(format!("-artifact_prefix={}/", failed.display()));
        command.arg(&corpus).stdin(Stdio::null()).stdout(Stdio::null());
        let status =
            command.stderr(output).status().map_err(|error| format!("{target}: {error}"))?;

        let bytes = fs::read(&log).map_err(files::at(&log))?;
        let mut run = read_log(target, &String::from_utf8_lossy(&bytes));
        if !status.success() {
            let input = run.failure.take().map_or_else(
                || format!("{status}"),
                |input| {
                    format!("{input}; replay: cargo xtask fuzz --target {target} --replay {input}")
                },
            );
            run.failure = Some(format!("{input}; its output is in {}", log.display()));
        } else if run.executions == 0 {
            run.failure =
                Some(format!("no input was executed; its output is in {}", log.display()));
        }
        Ok(run)
    }

    fn replay(&self, target: &str, input: &Path) -> Result<(), String> {
        let status = self.command(target).arg(input).status().map_err(files::at(&self.program))?;
        if status.success() { Ok(()) } else { Err(format!("{target}: {status}")) }
    }

    /// Replaces the committed corpus with the smallest set of inputs that has the coverage of all
    /// known inputs.
    fn keep(&self, target: &str) -> Result<(), String> {
        let (corpus, fresh) = (self.corpus(target)?, self.dir("kept", target)?);
        run_or(
            self.command(target).arg("-merge=1").args([&fresh, &corpus]),
            "merging the inputs failed",
        )?;

        self.tar(
            &["-c", "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner", "."],
            target,
            &fresh,
        )?;
        files::remove(&fresh)
    }
}

/// Parses the output of libFuzzer. `failure` is the path of the failing input, if there is one.
fn read_log(target: &str, text: &str) -> Run {
    let mut run = Run { target: target.to_owned(), ..Run::default() };
    for line in text.lines() {
        let mut args = line.split_whitespace();
        if let Some(count) = line.strip_prefix("stat::number_of_executed_units:") {
            run.executions = count.trim().parse().unwrap_or(0);
        } else if line.starts_with('#') {
            while let Some(word) = args.next() {
                let number = |word: Option<&str>| word?.split('/').next()?.parse().ok();
                match word {
                    "cov:" => run.coverage = number(args.next()).unwrap_or(run.coverage),
                    "corp:" => run.corpus = number(args.next()).unwrap_or(run.corpus),
                    _ => {}
                }
            }
        } else if let Some((_, path)) = line.split_once("Test unit written to ") {
            run.failure = Some(path.trim().to_owned());
        }
    }

    run
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libfuzzer_output_is_parsed() {
        let text = "INFO: Seed: 1\n#2\tINITED cov: 10 ft: 11 corp: 1/1b exec/s: 0 rss: 40Mb\n\
                    #4096\tpulse  cov: 20 ft: 31 corp: 7/90b lim: 4 exec/s: 2048 rss: 41Mb\n\
                    #9000\tDONE   cov: 21 ft: 32 corp: 8/99b lim: 8 exec/s: 900 rss: 42Mb\n\
                    stat::number_of_executed_units: 9000\nstat::peak_rss_mb: 42\n";
        let expect =
            Run { target: "t".into(), executions: 9000, coverage: 21, corpus: 8, failure: None };
        assert_eq!(read_log("t", text), expect);
        assert!(expect.line().ends_with("ok"));
    }

    #[test]
    fn a_crash_reports_its_input() {
        let text = "thread panicked\n==1== ERROR: libFuzzer: deadly signal\n\
                    artifact_prefix='/c/'; Test unit written to /c/crash-1\nBase64: AA==\n";
        let run = read_log("t", text);
        assert_eq!(run.failure.as_deref(), Some("/c/crash-1"));
        assert!(run.line().contains("FAILED"));
    }

    #[test]
    fn targets_are_chosen_by_name() {
        let all = ["one".to_owned(), "two".to_owned()];
        assert_eq!(choose(&all, "two").unwrap(), ["two"]);
        assert_eq!(choose(&all, "one,two").unwrap(), all);
        assert!(choose(&all, "three").unwrap_err().contains("one, two"));
    }
}
