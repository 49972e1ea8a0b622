//! `cargo xtask test`: the table of steps, and the loop that runs them and reports their results
//! and times. Only a failed build stops the other steps, so that one run shows all failures.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use test_kit::LOGS_VARIABLE;

use crate::arguments::Arguments;
use crate::builds::{self, Integrations, TestBuild};
use crate::deny::Advisories;
use crate::fuzz::{self, Fuzzer};
use crate::setup::{
    self, BROWSER, CONTAINERD, DISK_TOOLS, GO, JSONNET, MICROMAMBA, MINIO, NETWORK_TOOLS, NODE,
    Need, OPENSSL, PACKAGERS, PROTOC, PYTHON, ROOT, STRACE, VALGRIND,
};
use crate::suites::Suites;
use crate::tiers::Tier;
use crate::workspace::{Optimize, Workspace, run as output, run_or};
use crate::{bench, check, deny, docs, files, package, platforms, progress, sim, up};

/// The result of a step that did not fail.
#[derive(Debug)]
enum Verdict {
    Passed,
    /// The step, or a part of it, could not run for this reason.
    Skipped(String),
}

/// The result of a step. The error says why it has failed.
type Outcome = Result<Verdict, String>;

/// How many tests passed, failed and were skipped. A step that runs no test program counts as one
/// test.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Counts {
    passed: usize,
    failed: usize,
    skipped: usize,
}

impl Counts {
    /// Adds up the lines with which test programs end, such as `test result: ok. 3 passed; 0 failed`.
    /// Ignored tests do not count as skipped, because a later tier runs them.
    fn of_test_output(output: &str) -> Self {
        let results = || output.lines().filter(|line| line.starts_with("test result:"));
        let sum = |word: &str| {
            let number = |line: &str| line.split_once(word)?.0.rsplit(' ').next()?.parse().ok();
            results().filter_map::<usize, _>(number).sum()
        };
        Self { passed: sum(" passed"), failed: sum(" failed"), skipped: 0 }
    }

    fn is_success(self, tier: Tier) -> bool {
        self.failed == 0 && (self.skipped == 0 || tier < Tier::All)
    }
}

/// A step: its name, what it needs besides the compilers, and what it does.
struct Step(&'static str, &'static [&'static Need], fn(&Run) -> Outcome);

/// If a step whose name begins with this word fails, the remaining steps are skipped.
const BUILD: &str = "build";
/// The name of the step that `--filter` selects.
const TESTS: &str = "tests of the workspace";
/// The steps that `--bin` selects.
const FOR_BINARY: &str =
    "has no hooks,the guide,responses of etcd,every jepsen suite,Porcupine,upgrade from";

/// The npm package in which Buf publishes its linter.
const BUF_PACKAGE: &str = "@bufbuild/buf@1.76.0";

const TEST: &[Step] = &[
    Step("format", &[], |run| succeeds(run.workspace.cargo().args(["fmt", "--all", "--check"]))),
    Step("source rules", &[], |run| passed(check::run(run.workspace))),
    Step("build with test hooks", &[], |run| passed(run.build())),
    Step("lints", &[], |run| run.lints()),
    Step(TESTS, &[], |run| match run.filter {
        "" => {
            // Make the cache unusable, so that a test that needs etcd fails even if Go is
            // installed.
            let no_cache = "/dev/null/a test that needs etcd must be marked as ignored";
            run.count_tests(run.cargo_test()?.env("RAFT_KV_CACHE", no_cache))
        }
        filter => run.filtered_tests(filter),
    }),
];

const CI: &[Step] = &[
    // Only doc tests have a file name in their name. `--doc` would select them too, but would also
    // compile `raft-kv-features`.
    Step("examples in doc comments", &[], |run| {
        let mut command = builds::cargo_test(run.workspace, run.tier);
        run.count_tests(command.args(["--no-fail-fast", "--quiet", "--", ".rs"]))
    }),
    // The simulator's own tests already cover the seeds below 12.
    Step("simulator, 24 seeds", &[], |run| {
        succeeds(run.program("sim")?.args(["--start=12", "--seeds=24"]))
    }),
    Step("build as shipped", &[], |run| passed(run.shipped())),
    // Every other build includes the server, which enables the library's feature `serving`.
    Step("the library compiles as users link it", &[], |run| {
        builds::prepare(run.workspace, Optimize::Little)?;
        succeeds(run.workspace.cargo().args(["check", "--locked", "-p", "raft-kv"]))
    }),
    Step("the shipped program has no hooks", &[], |run| run.hooks()),
    Step("real processes that are killed and paused", &[], |run| {
        run.against_shipped(
            "jepsen",
            &["--seconds=10", "--nemesis=kill,pause,kill-leader,kill-all"],
        )
    }),
    Step("a fleet whose managers are killed and paused", &[], |run| {
        run.against_shipped(
            "jepsen",
            &["--workload=fleet", "--seconds=1", "--nemesis=pause,kill-all"],
        )
    }),
    Step("floods of a few calls", &[], |run| {
        run.against_shipped("jepsen", &["--suite=floods", "--calls=EnrollNode,KV/Put"])
    }),
    Step(
        "slow tests, and tests that need tools or root",
        &[&ROOT, &GO, &OPENSSL, &DISK_TOOLS, &NETWORK_TOOLS, &STRACE],
        |run| {
            eprintln!("building etcd, unless the cache has it");
            test_kit::etcdctl()?;
            run.count_tests(run.cargo_test()?.args(["--ignored", run.filter]))
        },
    ),
    Step(
        "real processes with partitions and power cuts",
        &[&ROOT, &DISK_TOOLS, &NETWORK_TOOLS],
        |run| {
            let faults = "kill,pause,kill-leader,kill-all,power-cut,power-cut-all,isolate,isolate-leader,bridge";
            run.against_shipped("jepsen", &["--seconds=18", "--nemesis", faults])
        },
    ),
    Step("the guides for the first start and for backups", setup::GUIDES, |run| {
        run.guides(&["README", "quickstart", "backup"])
    }),
    Step("responses of etcd and raft-kv to 10,000 requests", &[&GO], |run| {
        run.against_shipped("differential", &["--requests=10000"])
    }),
];

const ALL: &[Step] = &[
    Step("the guides for operators", setup::GUIDES, |run| {
        run.guides(&["members", "recovery", "key-compromise", "monitoring"])
    }),
    Step(
        "the guide for migration, with Patroni and PostgreSQL",
        &[&ROOT, &GO, &NETWORK_TOOLS, &PYTHON, &setup::POSTGRES],
        |run| run.guides(&["migrate-from-etcd"]),
    ),
    Step("every etcdctl subcommand", &[&GO], |run| run.clients(&["etcdctl"])),
    Step("etcd's own tests", &[&ROOT, &GO, &NETWORK_TOOLS], |run| run.clients(&["etcd-tests"])),
    Step("etcd clients for Rust, Python and Node", &[&PYTHON, &NODE], |run| {
        run.clients(&["rust", "python", "node"])
    }),
    Step("the same clients on a read replica", &[&PYTHON, &NODE], |run| {
        run.clients(&["--replica", "rust", "python", "node"])
    }),
    Step("Patroni's leader lock and failover", &[&PYTHON], |run| run.clients(&["patroni"])),
    Step(
        "Prometheus with the alerts and dashboards of raft-kv and etcd",
        &[&PYTHON, &JSONNET],
        |run| run.clients(&["prometheus"]),
    ),
    Step("the console in a browser", &[&PYTHON, &BROWSER], |run| run.clients(&["console"])),
    Step("backups in object storage", &[&PYTHON, &MINIO], |run| run.clients(&["object-storage"])),
    Step("tests for past bugs of etcd", &[&GO], |run| run.clients(&["bugs"])),
    Step("etcd client for Go during a rollback and CA rotations", &[&GO], |run| {
        run.clients(&["go"])
    }),
    Step("Kubernetes' storage layer", &[&GO], |run| run.clients(&["kubernetes"])),
    Step(
        "real programs through rollbacks and a CA rotation",
        &[&PYTHON, &GO, &OPENSSL, &MICROMAMBA],
        |run| run.clients(&["real-programs"]),
    ),
    Step("buf lint accepts the protocol", &[&NODE], |run| {
        let mut command = Command::new("npx");
        command.args(["--yes", BUF_PACKAGE, "lint"]);
        succeeds(command.current_dir(run.workspace.root.join("raft-kv-server/crates/grpc/proto")))
    }),
    Step("the Go module", &[&GO, &PROTOC], |run| run.clients(&["go-module"])),
    Step("the examples in Go and Python", &[&PYTHON, &GO], |run| run.clients(&["examples"])),
    Step("manifests of the Helm chart", &[&GO], |run| run.against_shipped("chart", &["manifests"])),
    Step("pods of the Helm chart", &[&ROOT, &GO, &NETWORK_TOOLS], |run| {
        run.against_shipped("chart", &["pods"])
    }),
    Step(
        "packages are built, installed and run",
        &[&ROOT, &PACKAGERS, &CONTAINERD, &NETWORK_TOOLS],
        |run| passed(package::check(run.workspace)),
    ),
    Step(
        "the other architecture: a mixed cluster, and packages",
        &[&ROOT, &NETWORK_TOOLS, &setup::CURL, &PACKAGERS],
        |run| passed(platforms::check_other_architecture(run.workspace, run.shipped()?)),
    ),
    Step("compiles and links for macOS", &[&PYTHON], |run| {
        passed(platforms::check_macos(run.workspace))
    }),
    Step("every jepsen suite", setup::SUITES, |run| {
        // The suites `memory`, `floods` and `small-disks` need an optimized binary.
        let server = run.binary.clone().map_or_else(|| builds::release(run.workspace), Ok)?;
        passed(Suites::build(run.workspace, run.tier, server)?.run_all())
    }),
    Step("Porcupine accepts a history, and rejects a mutation's history", &[&GO], |run| {
        run.porcupine(&run.shipped()?, "", "Ok")?;
        run.porcupine(run.build()?.program("raft-kv")?, stringify!(ReadBeforeApplied), "Illegal")
    }),
    Step("a fleet detects its mutation", &[], |run| {
        let mut command = run.program("jepsen")?;
        command.arg("--bin").arg(run.shipped()?).args(["--workload=fleet", "--nemesis=pause"]);
        // With fewer members, so many workers would fall silent that it counts as an outage.
        command.arg("--nodes=4");
        let output = command.env("RAFT_KV_MUTATION", stringify!(StayWithHungManager)).output();
        let verdicts = String::from_utf8_lossy(&output.map_err(|error| error.to_string())?.stdout)
            .into_owned();
        if verdicts.contains("the healthy task") { Ok(Verdict::Passed) } else { Err(verdicts) }
    }),
    Step("upgrade from the commit of the newest fixture", &[], |run| {
        let earlier = builds::of_newest_fixture(run.workspace)?;
        let shipped = run.shipped()?;
        let mut command = run.program("jepsen")?;
        command.arg("--bin").arg(earlier).arg("--other-bin").arg(shipped);
        command.arg("--workload=register,append,set,lease,tasks,workers");
        succeeds(command.args(["--seconds=30", "--nemesis=upgrade-all"]))
    }),
    Step("the programs in the documentation, built from packaged crates", &[], |run| {
        succeeds(&mut docs::linked_program(run.workspace)?)
    }),
    Step("rehearsal of publishing the crates", &[], |run| {
        builds::prepare(run.workspace, Optimize::Little)?;
        let mut command = run.workspace.cargo();
        succeeds(command.args(["publish", "--workspace", "--locked", "--dry-run", "--allow-dirty"]))
    }),
    // When the workspace is built together, one crate can enable a feature that another lacks.
    Step("each published crate compiles on its own", &[], |run| {
        for (name, _) in run.workspace.published_crates()? {
            succeeds(run.workspace.cargo().args(["check", "--locked", "-p", &name]))?;
        }
        Ok(Verdict::Passed)
    }),
    Step("documentation without warnings", &[], |run| {
        let mut command = run.workspace.cargo();
        command.args([
            "doc",
            "--workspace",
            "--no-default-features",
            "--features=integrations",
            "--no-deps",
        ]);
        succeeds(command.env("RUSTDOCFLAGS", "-D warnings"))
    }),
    Step("documentation site", &[], |run| passed(docs::build(run.workspace))),
    Step("simulator, 500 seeds", &[], |run| {
        // An optimized build must ignore this variable, even with test hooks. Otherwise, seeds
        // fail.
        succeeds(
            sim::command(run.workspace, &["--seeds", "500"])?.env("RAFT_KV_MUTATION", "SkipFsync"),
        )
    }),
    Step("simulator with all features together, 300 seeds", &[], |run| {
        succeeds(&mut sim::command(run.workspace, &["--seeds", "300", "--together"])?)
    }),
    Step("every mutation of the simulator", &[], |run| {
        succeeds(&mut sim::command(run.workspace, &["--mutation"])?)
    }),
    Step("simulated managers and workers, 200 seeds", &[], |run| {
        let mut command = run.workspace.cargo();
        succeeds(command.args([
            "test",
            "--release",
            "-p",
            sim::PACKAGE,
            "--test",
            "managers",
            "--",
            "--include-ignored",
        ]))
    }),
    Step("every fuzz target, 20 s", &[], |run| {
        let targets = fuzz::targets(&run.workspace.root)?;
        passed(fuzz::report(&Fuzzer::build(run.workspace)?.run_all(&targets, 20, fuzz::cores())))
    }),
    Step("licenses, bans, sources and advisories of dependencies", &[], |run| {
        Ok(match deny::check(run.workspace)? {
            Advisories::Checked => Verdict::Passed,
            Advisories::Unavailable => Verdict::Skipped(
                "the advisories were NOT checked, because their database can't be downloaded"
                    .into(),
            ),
        })
    }),
    Step("instruction counts of the hot paths", &[&VALGRIND], |run| {
        succeeds(&mut bench::command(run.workspace, &["counts"])?)
    }),
    Step("memory with four million keys", &[], |run| {
        let words = ["scale", "--keys=4000000", "--scattered", "--max-memory=512"];
        succeeds(&mut bench::command(run.workspace, &words)?)
    }),
    // This is the last step, because the tour catches Ctrl-C.
    Step("local cluster with managers and workers", &[], |run| {
        passed(up::up(run.workspace, &["--check".to_owned()]))
    }),
];

/// Runs `cargo xtask test`.
pub fn test(workspace: &Workspace, args: &[String]) -> Result<(), String> {
    let began = Instant::now();
    let arguments = Arguments::parse(args, &["--ci", "--all"], &["--only", "--filter", "--bin"])?;
    let binary = arguments
        .value("--bin")
        .map(|path| std::fs::canonicalize(path).map_err(files::at(path.as_ref())))
        .transpose()?;
    let (tier, steps) = select(&arguments)?;
    let filter = arguments.value("--filter").unwrap_or_default();
    let run = Run { workspace, tier, binary, filter, tests: Cell::default() };

    let mut needs = setup::BUILD.to_vec();
    needs.extend((tier == Tier::All).then_some(&PROTOC));
    needs.extend(
        steps.iter().filter(|step| setup::unavailable(step.1).is_none()).flat_map(|step| step.1),
    );
    setup::install(&needs)?;
    eprintln!("build cache: {}", workspace.target.display());

    let (mut counts, mut lines, mut is_built) = (Counts::default(), vec![], true);
    for (number, Step(name, needs, action)) in steps.iter().enumerate() {
        eprintln!("\n== [{}/{}] {name}", number + 1, steps.len());
        let started = Instant::now();
        let outcome = match setup::unavailable(needs) {
            Some(what) => Ok(Verdict::Skipped(format!("it needs {what}"))),
            None if !is_built => Ok(Verdict::Skipped("a build has failed".to_owned())),
            None => action(&run),
        };
        is_built &= !(name.starts_with(BUILD) && outcome.is_err());

        let tests = run.tests.take();
        counts.passed += tests.passed.max(matches!(outcome, Ok(Verdict::Passed)).into());
        counts.failed += tests.failed.max(outcome.is_err().into());
        counts.skipped += usize::from(matches!(outcome, Ok(Verdict::Skipped(_))));

        let (word, detail) = match outcome {
            Ok(Verdict::Passed) if tests.passed > 0 => ("ok", format!(": {} tests", tests.passed)),
            Ok(Verdict::Passed) => ("ok", String::new()),
            Ok(Verdict::Skipped(why)) => ("skipped", format!(": {why}")),
            Err(why) => ("FAILED", format!(": {why}")),
        };
        let line = format!("{word:8} {:7.1} s  {name}{detail}", started.elapsed().as_secs_f64());
        eprintln!("== {line}");
        lines.push(line);
    }

    println!("\nsteps, {:.0} s in total:", began.elapsed().as_secs_f64());
    for line in lines.iter() {
        println!("  {line}");
    }
    if args.is_empty() {
        println!(
            "`cargo xtask test --ci` adds the ignored tests, and faults of disks and networks"
        );
    }
    println!("\n{} passed, {} failed, {} skipped", counts.passed, counts.failed, counts.skipped);
    if counts.is_success(tier) { Ok(()) } else { Err(String::new()) }
}

/// Returns the steps that the arguments select, and the lowest tier that contains them all.
fn select(arguments: &Arguments) -> Result<(Tier, Vec<&'static Step>), String> {
    let mut tier = match (arguments.flag("--all"), arguments.flag("--ci")) {
        (true, _) => Tier::All,
        (_, true) => Tier::Ci,
        _ => Tier::Test,
    };

    let only = arguments.value("--only").or(arguments.value("--filter").and(Some(TESTS)));
    let only =
        only.or(arguments.value("--bin").filter(|_| tier == Tier::Test).and(Some(FOR_BINARY)));

    let tiers = [(Tier::Test, TEST), (Tier::Ci, CI), (Tier::All, ALL)];
    let mut selected = vec![];
    for (own, step) in tiers.iter().flat_map(|(own, steps)| steps.iter().map(|step| (*own, step))) {
        if only.map_or(own <= tier, |args| args.split(',').any(|word| step.0.contains(word))) {
            selected.push(step);
            tier = tier.max(own);
        }
    }

    if selected.is_empty() {
        let names: Vec<&str> =
            tiers.iter().flat_map(|(_, steps)| steps.iter().map(|step| step.0)).collect();
        return Err(format!("no step has a matching name; available:\n  {}", names.join("\n  ")));
    }
    Ok((tier, selected))
}

/// The context that the steps of one run share.
struct Run<'a> {
    workspace: &'a Workspace,
    tier: Tier,
    /// The binary to test instead of the shipped build.
    binary: Option<PathBuf>,
    /// Only tests with this in their name are run.
    filter: &'a str,
    /// The tests that the current step has run.
    tests: Cell<Counts>,
}

impl Run<'_> {
    fn build(&self) -> Result<TestBuild, String> {
        progress::showing("building", || TestBuild::new(self.workspace, self.tier))
    }

    /// Returns the binary without test hooks. In CI, it is the same binary that `up` uses, which
    /// saves a build.
    fn shipped(&self) -> Result<PathBuf, String> {
        let integrations =
            if self.tier == Tier::All { Integrations::With } else { Integrations::Without };
        self.binary.clone().map_or_else(|| builds::shipped(self.workspace, integrations), Ok)
    }

    fn lints(&self) -> Outcome {
        let warnings = self.build()?.warnings;
        for warning in warnings.iter() {
            eprint!("{warning}");
        }
        if warnings.is_empty() {
            Ok(Verdict::Passed)
        } else {
            Err("the warnings are above".to_owned())
        }
    }

    /// Returns a `cargo test` command for all tests except doc tests. Any arguments that the caller
    /// adds are passed to the test programs.
    fn cargo_test(&self) -> Result<Command, String> {
        // This also prepares RocksDB, in case the step for the build was not selected.
        self.build()?;

        let mut command = builds::cargo_test(self.workspace, self.tier);
        command.args(["--tests", "--no-fail-fast", "--", "--quiet"]);
        command.env(LOGS_VARIABLE, self.workspace.target.join("test-logs"));
        if std::env::var_os("RUST_TEST_THREADS").is_none() {
            // Tests of whole members spend half of their time waiting for elections and timeouts.
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            command.env("RUST_TEST_THREADS", (2 * cores).to_string());
        }
        Ok(command)
    }

    /// Runs test programs, shows their output, and counts their tests.
    fn count_tests(&self, command: &mut Command) -> Outcome {
        let failed = |error: io::Error| format!("cargo: {error}");
        let mut cargo = command.stdout(Stdio::piped()).spawn().map_err(failed)?;

        let mut output = String::new();
        for line in BufReader::new(cargo.stdout.take().expect("stdout is piped")).split(b'\n') {
            let line = String::from_utf8_lossy(&line.map_err(failed)?).into_owned() + "\n";
            print!("{line}");
            output += &line;
        }
        self.tests.set(Counts::of_test_output(&output));

        let has_passed = cargo.wait().map_err(failed)?.success();
        if has_passed { Ok(Verdict::Passed) } else { Err("the details are above".to_owned()) }
    }

    /// Runs the tests with `filter` in their name, even if they are marked as ignored.
    fn filtered_tests(&self, filter: &str) -> Outcome {
        // Cargo succeeds if a misspelled filter selects nothing.
        let listed = output(self.cargo_test()?.args(["--include-ignored", "--list", filter]))?;
        if !listed.contains(": test") {
            return Err(format!("no test has {filter:?} in its name"));
        }
        self.count_tests(self.cargo_test()?.args(["--include-ignored", filter]))
    }

    /// Checks that the shipped binary has no test hooks. As a control, the same search must find
    /// them in the test build.
    fn hooks(&self) -> Outcome {
        builds::reject_test_hooks(&self.shipped()?)?;
        if builds::has_test_hooks(self.build()?.program("raft-kv")?)? {
            Ok(Verdict::Passed)
        } else {
            Err("no hooks were found in the program that is built with them".to_owned())
        }
    }

    /// A program of the build with test hooks.
    fn program(&self, name: &str) -> Result<Command, String> {
        Ok(self.workspace.program(self.build()?.program(name)?))
    }

    /// Runs a program that tests `raft-kv` as it is shipped.
    fn against_shipped(&self, program: &str, args: &[&str]) -> Outcome {
        let shipped = self.shipped()?;
        succeeds(self.program(program)?.arg("--bin").arg(shipped).args(args))
    }

    /// Records a history of registers, and compares Porcupine's verdict with the expected one.
    fn porcupine(&self, server: &Path, mutation: &str, expected: &str) -> Outcome {
        let dir =
            self.workspace.target.join(format!("porcupine-{}-{expected}", std::process::id()));
        let mut jepsen = self.program("jepsen")?;
        jepsen.arg("--bin").arg(server).arg("--dir").arg(&dir).env("RAFT_KV_MUTATION", mutation);
        // Only the history is needed, so jepsen's own verdict is ignored.
        jepsen
            .args(["--workload=register", "--nemesis=kill,pause"])
            .output()
            .map_err(files::at(&dir))?;

        let checker = dir.join("porcupine");
        test_kit::build_go(&self.workspace.root.join("jepsen/porcupine"), ".", &checker)?;
        let output = Command::new(&checker)
            .arg(dir.join("history.jsonl"))
            .output()
            .map_err(files::at(&checker))?;
        match output.stdout.starts_with(expected.as_bytes()) {
            true => passed(files::remove(&dir)),
            false => Err(format!("the history in {} is not {expected}: {output:?}", dir.display())),
        }
    }

    /// Runs the shell blocks of these pages of the documentation.
    fn guides(&self, pages: &[&str]) -> Outcome {
        let etcd = PathBuf::from(test_kit::etcdctl()?.get_program()).with_file_name("");
        let mut command = self.workspace.program(&self.workspace.root.join("jepsen/guides/run"));
        succeeds(command.arg(self.shipped()?).arg(etcd).args(pages))
    }

    /// Runs other projects' clients. The packages that they install are kept in the build cache.
    fn clients(&self, args: &[&str]) -> Outcome {
        let tools = self.workspace.target.join("clients");
        self.against_shipped("clients", &[&["--tools", &tools.to_string_lossy()], args].concat())
    }
}

/// The outcome of a step that has passed unless `result` is an error.
fn passed<T>(result: Result<T, String>) -> Outcome {
    result.map(|_| Verdict::Passed)
}

/// Runs a command that prints its own results, and passes if it exits with 0.
fn succeeds(command: &mut Command) -> Outcome {
    passed(run_or(command, "the details are above"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(line: &str) -> Result<(Tier, usize), String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let arguments =
            Arguments::parse(&args, &["--ci", "--all"], &["--only", "--filter", "--bin"])?;
        select(&arguments).map(|(tier, steps)| (tier, steps.len()))
    }

    #[test]
    fn every_tier_includes_those_before_it() {
        assert_eq!(selected(""), Ok((Tier::Test, TEST.len())));
        assert_eq!(selected("--ci"), Ok((Tier::Ci, TEST.len() + CI.len())));
        assert_eq!(selected("--all"), Ok((Tier::All, TEST.len() + CI.len() + ALL.len())));
    }

    #[test]
    fn steps_of_every_tier_are_selected_by_name() {
        assert_eq!(selected("--only format,console"), Ok((Tier::All, 2)));
        assert_eq!(selected("--filter leases"), Ok((Tier::Test, 1)));
        assert_eq!(selected("--bin raft-kv"), Ok((Tier::All, 8)));
        assert!(selected("--only nothing").unwrap_err().contains("lints"));
    }

    #[test]
    fn the_first_tier_needs_only_the_compilers() {
        assert!(TEST.iter().all(|step| step.1.is_empty()));
    }

    #[test]
    fn the_tests_of_all_programs_are_counted() {
        let output = "test result: ok. 12 passed; 0 failed; 3 ignored\n\
                      a test says that 5 passed\n\
                      test result: FAILED. 1 passed; 2 failed; 0 ignored\n";
        assert_eq!(Counts::of_test_output(output), Counts { passed: 13, failed: 2, skipped: 0 });
    }

    #[test]
    fn a_skipped_step_fails_only_the_last_tier() {
        let passed = Counts { passed: 1, ..Counts::default() };
        let skipped = Counts { skipped: 1, ..passed };
        assert!(passed.is_success(Tier::All));
        assert!(skipped.is_success(Tier::Ci) && !skipped.is_success(Tier::All));
        assert!(!Counts { failed: 1, ..passed }.is_success(Tier::Test));
    }
}
