//! The simulator's command line, which runs many seeds on all cores, or a single seed with its
//! trace.
//!
//! Use it through `cargo xtask sim --seeds N`. Every failure is printed with the command that
//! replays it.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_sim::{
    FOUND_BY_SIMULATION, MEETINGS, RunOptions, RunReport, mutation_named, needs_all_features,
    quiet_panics, run,
};

const USAGE: &str =
    "usage: sim --seeds N [--start S] [--bug NAME] [--threads T] [--seconds S] [--intensity F]
           [--rotate] [--together] [--check-determinism PERCENT] [--keep-going] [--json] [--verbose]
       sim --seed X [--trace] [--bug NAME] [--seconds S] [--intensity F] [--rotate] [--together]
       sim --mutation [--seeds N] [--start S]     every mutation must be found within N seeds (2000)";

/// Number of seeds to try before a mutation counts as not found.
const SEEDS_FOR_A_BUG: u64 = 2000;

#[derive(Default)]
struct Arguments {
    seeds: u64,
    start: Option<u64>,
    seed: Option<u64>,
    threads: usize,
    determinism: u64,
    options: RunOptions,
    mutation: bool,
    keep_going: bool,
    json: bool,
    verbose: bool,
}

fn parse() -> Result<Arguments, String> {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let mut parsed = Arguments { threads: cores, determinism: 5, ..Arguments::default() };

    let split = |word: String| match word.split_once('=') {
        Some((name, value)) => vec![name.to_owned(), value.to_owned()],
        None => vec![word],
    };

    let mut words = std::env::args().skip(1).flat_map(split);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(format!("{word} needs a value"));
        let number =
            |text: String| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number"));
        match word.as_str() {
            "--seeds" => parsed.seeds = number(value()?)?,
            "--start" => parsed.start = Some(number(value()?)?),
            "--seed" => parsed.seed = Some(number(value()?)?),
            "--threads" => parsed.threads = number(value()?)?.max(1) as usize,
            "--seconds" => parsed.options.faults = Duration::from_secs(number(value()?)?),
            "--intensity" => {
                let text = value()?;
                parsed.options.intensity =
                    text.parse().map_err(|_| format!("{text:?} is not a number"))?;
            }
            "--check-determinism" => parsed.determinism = number(value()?)?,
            "--bug" => {
                let name = value()?;
                let unknown = || {
                    format!("there is no mutation {name}; available are {FOUND_BY_SIMULATION:?}")
                };
                parsed.options.mutation = Some(mutation_named(&name).ok_or_else(unknown)?);
            }
            "--trace" => parsed.options.text = true,
            "--rotate" => parsed.options.rotate = true,
            "--together" => parsed.options.together = true,
            "--mutation" => parsed.mutation = true,
            "--keep-going" => parsed.keep_going = true,
            "--json" => parsed.json = true,
            "--verbose" => parsed.verbose = true,
            _ => return Err(format!("unknown argument {word}")),
        }
    }

    if parsed.seed.is_none() && parsed.seeds == 0 && !parsed.mutation {
        return Err("give --seeds, --seed or --mutation".to_owned());
    }
    Ok(parsed)
}

fn main() -> ExitCode {
    let arguments = match parse() {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("sim: {why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    quiet_panics();
    let has_passed = match arguments.seed {
        Some(seed) => run_one_seed(seed, &arguments),
        None if arguments.mutation => mutation(&arguments),
        None => run_many_seeds(&arguments),
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay_line(report: &RunReport, options: &RunOptions) -> String {
    let mutation =
        options.mutation.map(|mutation| format!(" --bug {mutation:?}")).unwrap_or_default();
    let rotate = if options.rotate { " --rotate" } else { "" };
    let together = if options.together { " --together" } else { "" };
    format!("cargo xtask sim --seed {}{mutation}{rotate}{together}", report.seed)
}

fn run_one_seed(seed: u64, arguments: &Arguments) -> bool {
    let began = Instant::now();
    let report = run(seed, &arguments.options);
    let took = began.elapsed();

    for line in &report.trace {
        println!("{line}");
    }
    print_one(&report);
    let ratio = report.simulated.as_secs_f64() / took.as_secs_f64();
    println!("  took {took:.2?}, {ratio:.0} times real time, trace {:016x}", report.trace_hash);
    report.failure.is_none()
}

fn print_one(report: &RunReport) {
    println!(
        "seed {}: {:.1} s of cluster time, {} events, {} of {} requests done, {} unknown, {} \
         terms, {} batches watched",
        report.seed,
        report.simulated.as_secs_f64(),
        report.events,
        report.ok,
        report.requests,
        report.unknown,
        report.elections,
        report.watched
    );
    for (what, count) in &report.counts {
        println!("  {count:>8}  {what}");
    }
    if let Some(failure) = &report.failure {
        println!(
            "  FAILED after {:.3} s: {}: {}",
            failure.at.as_secs_f64(),
            failure.check,
            failure.detail
        );
    }
}

#[derive(Default)]
struct Total {
    seeds: u64,
    simulated: Duration,
    events: u64,
    ok: u64,
    unknown: u64,
    elections: u64,
    counts: BTreeMap<String, u64>,
    /// Number of runs in which each event occurred.
    runs: BTreeMap<String, u64>,
    failed: Vec<RunReport>,
}

impl Total {
    fn add(&mut self, report: RunReport) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.events += report.events;
        self.ok += report.ok;
        self.unknown += report.unknown;
        self.elections += report.elections;
        for (what, count) in &report.counts {
            *self.counts.entry(what.clone()).or_default() += count;
            *self.runs.entry(what.clone()).or_default() += 1;
        }
        if report.failure.is_some() {
            self.failed.push(report);
        }
    }
}

fn run_many_seeds(arguments: &Arguments) -> bool {
    // Seeds that have passed before are unlikely to find anything, so the default start is random.
    let start = arguments.start.unwrap_or_else(|| rand::random::<u32>().into());
    eprintln!("the first seed is {start}; `--start {start}` repeats this run");

    let began = Instant::now();
    let total = sweep(arguments, arguments.options, start, arguments.seeds, arguments.keep_going);
    let took = began.elapsed();

    let vacuous = find_rare_event(&total, arguments);
    if arguments.json {
        print_json(&total, took);
    } else {
        print_total(&total, took, arguments);
    }

    for report in total.failed.iter().take(20) {
        let failure = report.failure.as_ref().expect("it failed");
        println!("FAILED seed {}: {}: {}", report.seed, failure.check, failure.detail);
        println!("  replay: {}", replay_line(report, &arguments.options));
    }
    if let Some(what) = &vacuous {
        println!("FAILED: an event was too rare in {} seeds: {what}", total.seeds);
    }

    total.failed.is_empty() && vacuous.is_none()
}

/// Returns an event that must occur in a large batch of seeds but was too rare. Without such
/// events, a successful run proves nothing.
fn find_rare_event(total: &Total, arguments: &Arguments) -> Option<String> {
    if total.seeds < 200
        || arguments.options.mutation.is_some()
        || arguments.options.intensity < 1.0
    {
        return None;
    }

    const REQUIRED_EVENTS: [&str; 44] = [
        "stopped: crashed",
        "stopped: gracefully",
        "stopped: its disk failed",
        "stopped: its log lacked acknowledged entries",
        "stopped: it was removed",
        "frames lost at a cut",
        "frames delivered twice",
        "frames reordered",
        "sectors lost in a crash",
        "files torn in a crash",
        "batches of state lost in a crash",
        "snapshots installed",
        "logs compacted",
        "reads of history for watchers",
        "leases expired",
        "bits flipped",
        "roots introduced on top of others",
        "rotations aborted",
        "rotations settled",
        "rotations settled without pending nodes",
        "members readmitted",
        "leaders that crashed at a step of a rotation",
        "rollback points created at older revisions",
        "maintenance requests for rollback points",
        "lists of rollback points",
        "pages of differences after the first",
        "reads at rollback points below the compacted revision",
        "reads during an unfinished job",
        "rollbacks done",
        "rollbacks undone",
        "rollbacks with writes between their steps",
        "rollbacks interrupted by a crash",
        "starts with an unfinished job",
        "quotas set below the usage",
        "requests rejected because of the quota",
        "requests rejected because of low disk space",
        "changes made above the quota",
        "disk space alarms cleared",
        "members that found their state damaged",
        "cluster versions raised",
        "hosts upgraded",
        "hosts downgraded",
        "user requests allowed by their roles",
        "user requests denied by their roles",
    ];

    // During a CA rotation, the simulator damages or removes only members that the cluster can do
    // without.
    const RARE_DURING_ROTATIONS: [&str; 4] = [
        "stopped: it was removed",
        "stopped: its log lacked acknowledged entries",
        "bits flipped",
        "members that found their state damaged",
    ];

    let is_excused =
        |what: &&&str| arguments.options.rotate && RARE_DURING_ROTATIONS.contains(*what);
    let too_few =
        |what: &&&str| total.counts.get(**what).is_none_or(|count| *count < total.seeds / 100);
    let together = if arguments.options.together { &MEETINGS[..] } else { &[] };
    let missing =
        REQUIRED_EVENTS.iter().chain(together).filter(|what| !is_excused(what)).find(too_few);

    let elections = (total.elections < total.seeds * 3).then(|| "elections".to_owned());

    // A type of fault that never has an effect tests nothing.
    let faults = total
        .counts
        .iter()
        .filter_map(|(what, count)| Some((what.strip_prefix("fault: ")?, count)));
    let ineffective = faults
        .filter(|(_, count)| **count >= 50)
        .find(|(fault, _)| effective_faults(total, fault) == 0);
    let ineffective = ineffective.map(|(fault, _)| format!("{fault} never had an effect"));

    // In one percent of the runs, faults may have left the cluster without a leader for too long.
    let idle = total
        .counts
        .get("runs in which almost nothing happened")
        .is_some_and(|idle| *idle > total.seeds / 100);
    let idle = idle.then(|| "runs in which enough happened".to_owned());

    missing.map(|what| (*what).to_owned()).or(elections).or(ineffective).or(idle)
}

fn sweep(
    arguments: &Arguments,
    options: RunOptions,
    start: u64,
    seeds: u64,
    keep_going: bool,
) -> Total {
    let total = Mutex::new(Total::default());
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let began = Instant::now();

    std::thread::scope(|scope| {
        for _ in 0..arguments.threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= seeds {
                        return;
                    }
                    let report = run_checked(start + offset, &options, arguments);
                    let failed = report.failure.is_some();
                    if failed && options.mutation.is_none() {
                        eprintln!("failed: {}", replay_line(&report, &options));
                    }

                    let mut total = total.lock().expect("no thread panics while it holds the lock");
                    total.add(report);
                    if failed && !keep_going {
                        stop.store(true, Ordering::Relaxed);
                    }
                    if options.mutation.is_none() && !arguments.json && total.seeds % 100 == 0 {
                        progress(&total, seeds, began.elapsed());
                    }
                }
            });
        }
    });
    total.into_inner().expect("no thread panics while it holds the lock")
}

/// Runs a seed. Some seeds are run twice to check that both traces are equal.
fn run_checked(seed: u64, options: &RunOptions, arguments: &Arguments) -> RunReport {
    let mut report = run(seed, options);
    // Multiplicative hashing selects the given percentage of seeds, and always the same ones.
    let is_run_twice = options.mutation.is_none()
        && (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 100 < arguments.determinism;
    if is_run_twice && report.failure.is_none() {
        let hash = run(seed, options).trace_hash;
        *report.counts.entry("run twice".to_owned()).or_default() += 1;
        if hash != report.trace_hash {
            report.failure = Some(raft_kv_sim::RunFailure {
                check: "one seed, one trace".to_owned(),
                detail: format!("{:016x}, then {hash:016x}", report.trace_hash),
                at: report.simulated,
            });
        }
    }

    if arguments.verbose {
        print_one(&report);
    }
    report
}

fn progress(total: &Total, seeds: u64, took: Duration) {
    eprintln!(
        "{} of {seeds} seeds, {:.1} seeds/s, {:.1} h of cluster time, {} failed",
        total.seeds,
        total.seeds as f64 / took.as_secs_f64(),
        total.simulated.as_secs_f64() / 3600.0,
        total.failed.len()
    );
}

fn print_total(total: &Total, took: Duration, arguments: &Arguments) {
    for (what, count) in &total.counts {
        let runs = total.runs[what];
        if let Some(fault) = what.strip_prefix("fault: ") {
            println!(
                "{count:>12}  {what} (in {runs} runs), {} of them had an effect",
                effective_faults(total, fault)
            );
        } else if !what.starts_with("mattered: ") {
            println!("{count:>12}  {what} (in {runs} runs)");
        }
    }

    let kinds = total.counts.keys().filter(|what| what.starts_with("fault: ")).count();
    let mattered = total.counts.keys().filter(|what| what.starts_with("mattered: ")).count();
    println!("{mattered} of {kinds} types of fault changed or delayed the result of a request");
    let ratio = total.simulated.as_secs_f64() / took.as_secs_f64();
    println!(
        "{} seeds, {:.2} h of cluster time in {:.1} s: {ratio:.0} times real time on {} threads, \
         {:.0} a thread; {} events, {} requests done, {} unknown, {} terms, {} failed",
        total.seeds,
        total.simulated.as_secs_f64() / 3600.0,
        took.as_secs_f64(),
        arguments.threads,
        ratio / arguments.threads as f64,
        total.events,
        total.ok,
        total.unknown,
        total.elections,
        total.failed.len()
    );
}

/// Number of faults of a type that changed or delayed the result of a request.
fn effective_faults(total: &Total, fault: &str) -> u64 {
    total.counts.get(&format!("mattered: {fault}")).copied().unwrap_or(0)
}

fn print_json(total: &Total, took: Duration) {
    let counts: Vec<String> =
        total.counts.iter().map(|(what, count)| format!("{what:?}: {count}")).collect();
    println!(
        "{{\"seeds\": {}, \"failed\": {}, \"simulated_seconds\": {}, \"seconds\": {}, \"events\": \
         {}, \"ok\": {}, \"unknown\": {}, \"terms\": {}, \"counts\": {{{}}}}}",
        total.seeds,
        total.failed.len(),
        total.simulated.as_secs(),
        took.as_secs_f64(),
        total.events,
        total.ok,
        total.unknown,
        total.elections,
        counts.join(", ")
    );
}

/// Checks that every mutation is found.
fn mutation(arguments: &Arguments) -> bool {
    let seeds = if arguments.seeds == 0 { SEEDS_FOR_A_BUG } else { arguments.seeds };
    let mut missed = Vec::new();
    let mut slowest = (Duration::ZERO, None);
    println!("| mutation | seeds | seconds | found by | replay |\n|---|---|---|---|---|");

    for mutation in FOUND_BY_SIMULATION {
        let began = Instant::now();
        let together = arguments.options.together || needs_all_features(*mutation);
        let options = RunOptions { mutation: Some(*mutation), together, ..arguments.options };
        let total = sweep(arguments, options, arguments.start.unwrap_or(0), seeds, false);

        let first = total.failed.iter().min_by_key(|report| report.seed);
        match first.and_then(|report| Some((report, report.failure.as_ref()?))) {
            Some((report, failure)) => println!(
                "| `{mutation:?}` | {} | {:.1} | {} | `{}` |",
                total.seeds,
                began.elapsed().as_secs_f64(),
                failure.check,
                replay_line(report, &options)
            ),
            None => {
                let took = began.elapsed().as_secs_f64();
                println!("| `{mutation:?}` | {} | {took:.1} | NOT FOUND | |", total.seeds);
                missed.push(*mutation);
            }
        }
        slowest = slowest.max((began.elapsed(), Some(format!("{mutation:?}"))));
    }

    println!(
        "{} of {} mutations found; the slowest took {:.1} s: {}",
        FOUND_BY_SIMULATION.len() - missed.len(),
        FOUND_BY_SIMULATION.len(),
        slowest.0.as_secs_f64(),
        slowest.1.unwrap_or_default()
    );
    missed.is_empty()
}
