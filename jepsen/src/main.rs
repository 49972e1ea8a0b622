//! `jepsen`: one run against a built `raft-kv`. It prints a summary and exits with code 1 if a
//! check fails.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use raft_kv_jepsen::checker::{self, Verdict};
use raft_kv_jepsen::fleet_programs::{FleetProgram, GoPrograms};
use raft_kv_jepsen::memory::floods;
use raft_kv_jepsen::run::{Machines, Options, run, until_signal};
use raft_kv_jepsen::suite::{self, SUITES};
use raft_kv_jepsen::workload::{self, Workload, lock};
use raft_kv_jepsen::{export, history, memory, nemesis, network, report, small_disks};

/// Violations of one check that are printed.
const SHOWN: usize = 10;

/// Tests raft-kv processes under real faults and checks what their clients saw
#[derive(Parser, Debug)]
#[command(name = "jepsen", version, subcommand_negates_reqs = true, disable_help_subcommand = true)]
struct Args {
    #[command(subcommand)]
    program: Option<FleetProgram>,
    /// The raft-kv binary to test
    #[arg(long, value_name = "PATH", required_unless_present_any = ["check", "list_suites"])]
    bin: Option<PathBuf>,
    /// Another build of it, for the fault `upgrade`: members switch to it and back while they serve
    #[arg(long, value_name = "PATH", conflicts_with = "check")]
    other_bin: Option<PathBuf>,
    /// Run nothing; check the history that an earlier run kept
    #[arg(long, value_name = "HISTORY", conflicts_with = "bin")]
    check: Option<PathBuf>,
    /// With --check: also write the history into this directory for Elle and Knossos
    #[arg(long, value_name = "DIR", requires = "check")]
    export: Option<PathBuf>,
    /// A named test suite: sets the members, machines, seconds, faults and workloads
    #[arg(long, value_name = "NAME")]
    suite: Option<String>,
    /// With --suite floods: send only the calls whose names contain one of these texts, separated by
    /// commas
    #[arg(long, value_name = "TEXT", value_delimiter = ',', requires = "suite")]
    calls: Vec<String>,
    /// Run nothing; list the test suites
    #[arg(long)]
    list_suites: bool,
    /// Minimum duration of the faults in seconds; every fault occurs at least once
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// The machines of the members; a suite uses unequal machines by default
    #[arg(long, default_value = "equal")]
    machines: Machines,
    /// Faults, separated by commas; `all` (except the disk damage faults bit-flip and old-image) or
    /// `none`
    #[arg(long, default_value = "all")]
    nemesis: String,
    /// Workloads to run at the same time, separated by commas
    #[arg(long, value_parser = workloads(), value_delimiter = ',', default_values = ["register", "append", "set"])]
    workload: Vec<&'static Workload>,
    /// Also run the unfenced lock, which must be found to fail; otherwise the run fails. Also valid
    /// with --check
    #[arg(long)]
    canary: bool,
    /// Clients for each workload [default: two for each member]
    #[arg(long)]
    clients: Option<usize>,
    /// Maximum pause of a client between two operations, in milliseconds; 0 for none
    #[arg(long, default_value_t = 12)]
    think: u64,
    /// Seed for all random choices of the test (the members' own choices are not repeatable)
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for data, logs and the history; must be empty and is kept. By default a new
    /// temporary directory, which is kept only if the run fails
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// The names in `workload::ALL`.
fn workloads() -> impl TypedValueParser<Value = &'static Workload> {
    let names =
        workload::ALL.map(|workload| PossibleValue::new(workload.name).help(workload.about));
    PossibleValuesParser::new(names)
        .map(|name| workload::named(&name).expect("clap only accepts these names"))
}

fn main() -> ExitCode {
    match run_command_line() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("jepsen: {why}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all checks passed. An error means that the run could not begin.
fn run_command_line() -> Result<bool, String> {
    let argv =
        suite::expand(std::env::args().collect()).map_err(|why| format!("--suite: {why}"))?;
    let args = Args::parse_from(argv);
    let runtime = || tokio::runtime::Runtime::new().expect("the runtime starts");

    if let Some(program) = args.program {
        return Err(runtime().block_on(program.run()));
    }

    if args.list_suites {
        for suite in SUITES.iter() {
            println!("{suite}");
        }
        println!("{:12} {}", memory::NAME, memory::ABOUT);
        println!("{:12} {}", floods::NAME, floods::ABOUT);
        println!("{:12} {}", small_disks::NAME, small_disks::ABOUT);
        return Ok(true);
    }

    if let Some(path) = &args.check {
        return check(path, args.export.as_deref(), args.canary);
    }

    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seed = args.seed.unwrap_or(since.as_secs());
    let fresh =
        || std::env::temp_dir().join(format!("jepsen-{}-{}", since.as_secs(), std::process::id()));
    let dir = args.dir.clone().unwrap_or_else(fresh);
    if dir.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} is not empty; choose another --dir", dir.display()));
    }

    if args.suite.as_deref() == Some(memory::NAME) {
        let binary = args.bin.unwrap_or_default();
        let result = runtime().block_on(until_signal(memory::run(&binary, &dir)));
        return Ok(conclude(&result, &dir, args.dir.is_some()));
    }
    if args.suite.as_deref() == Some(floods::NAME) {
        let binary = args.bin.unwrap_or_default();
        let result = runtime().block_on(until_signal(floods::run(&binary, &dir, &args.calls)));
        return Ok(conclude(&result, &dir, args.dir.is_some()));
    }
    if args.suite.as_deref() == Some(small_disks::NAME) {
        network::enter(true)?;
        let binary = args.bin.unwrap_or_default();
        let result = runtime().block_on(until_signal(small_disks::run(&binary, &dir, seed)));
        println!("jepsen: seed {seed}");
        return Ok(conclude(&result, &dir, args.dir.is_some()));
    }

    let members = usize::from(args.nodes);
    let faults = nemesis::named(&args.nemesis, members, args.other_bin.is_some())
        .map_err(|why| format!("--nemesis: {why}"))?;
    if args.workload.iter().any(|workload| workload.name == workload::fleet::IN_GO.name) {
        // No module can be downloaded inside the network namespace.
        GoPrograms::build()?;
    }
    let network =
        args.machines == Machines::Unequal || faults.iter().any(|fault| fault.needs.network);
    if network || faults.iter().any(|fault| fault.needs.disks) {
        network::enter(network)?;
    }

    let mut workloads = args.workload;
    if args.canary {
        workloads.push(&lock::UNFENCED);
    }
    let options = Options {
        binary: args.bin.unwrap_or_default(),
        other_binary: args.other_bin,
        dir: dir.clone(),
        nodes: usize::from(args.nodes),
        machines: args.machines,
        duration: Duration::from_secs(args.seconds),
        faults,
        workloads: workload::complete(workloads),
        canary: args.canary,
        clients: args.clients.unwrap_or(usize::from(args.nodes) * 2),
        think: Duration::from_millis(args.think),
        seed,
    };

    let began = Instant::now();
    let runtime = runtime();
    let result = runtime.block_on(async { until_signal(run(&options)).await });
    println!(
        "jepsen: {} members, seed {seed}, {:.0} s",
        options.nodes,
        began.elapsed().as_secs_f64()
    );

    let has_passed = conclude(&result, &dir, args.dir.is_some());
    if dir.exists()
        && let Err(why) = write_report(&options, &args.nemesis, &result)
    {
        eprintln!("jepsen: the report can't be written: {why}");
    }
    Ok(has_passed)
}

/// Prints the result of a run, and returns whether it passed. If it did, its directory is removed
/// unless `keeps_dir` is set.
fn conclude(result: &Result<Vec<Verdict>, String>, dir: &Path, keeps_dir: bool) -> bool {
    let verdicts = result.as_deref().inspect_err(|why| println!("  FAILED  {why}"));
    let has_passed = verdicts.is_ok_and(show);

    if has_passed && !keeps_dir {
        let _ = std::fs::remove_dir_all(dir);
    } else {
        println!("  the files of the run are in {}", dir.display());
    }
    has_passed
}

/// Writes `report.html` beside the history.
fn write_report(
    options: &Options,
    nemesis: &str,
    result: &Result<Vec<Verdict>, String>,
) -> Result<(), String> {
    let args: Vec<&str> = options.workloads.iter().map(|workload| workload.name).collect();
    let title = report::ReportTitle {
        command: format!(
            "jepsen --bin {} --seed {} --nodes {} --seconds {} --nemesis {nemesis} --workload {} \
             --clients {} --think {}{}{}",
            options.binary.display(),
            options.seed,
            options.nodes,
            options.duration.as_secs(),
            args.join(","),
            options.clients,
            options.think.as_millis(),
            if options.machines == Machines::Unequal { " --machines unequal" } else { "" },
            if options.canary { " --canary" } else { "" },
        ),
        failed: result.as_ref().err().cloned(),
    };

    let path = options.dir.join("history.jsonl");
    let page = report::page(&title, &history::read(&path)?, result.as_deref().unwrap_or_default());
    let path = options.dir.join("report.html");
    std::fs::write(&path, page).map_err(|error| format!("{}: {error}", path.display()))
}

/// Runs every check but coverage, which needs the plan of the run.
fn check(path: &Path, to: Option<&Path>, canary: bool) -> Result<bool, String> {
    let history = history::read(path).map_err(|why| format!("{}: {why}", path.display()))?;
    if let Some(dir) = to {
        println!("  {} contains {}", dir.display(), export::write(&history, dir)?.join(", "));
    }
    Ok(show(&checker::all(&history, canary)))
}

/// Prints the verdicts and returns whether all checks passed.
fn show(verdicts: &[Verdict]) -> bool {
    for Verdict { property, checked, violations } in verdicts {
        println!(
            "  {}  {property}: {checked}",
            if violations.is_empty() { "ok    " } else { "FAILED" }
        );
        for violation in violations.iter().take(SHOWN) {
            println!("          {violation}");
        }
        if violations.len() > SHOWN {
            println!("          … and {} more", violations.len() - SHOWN);
        }
    }
    verdicts.iter().all(|verdict| verdict.violations.is_empty())
}
