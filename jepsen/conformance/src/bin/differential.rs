//! Sends random requests to etcd and to raft-kv. The last line of the output is a summary. The
//! program fails if there was an unknown difference.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use parking_lot::Mutex;
use raft_kv_conformance::differential::sequence;
use raft_kv_conformance::report::{DifferentialConfig, SequenceReport, ServerUnderTest};
use raft_kv_conformance::shrink::shrink;

/// Send the same random requests to etcd and to raft-kv, and compare the responses.
#[derive(Debug, Parser)]
struct Arguments {
    /// Total number of requests.
    #[arg(long, default_value_t = 20_000)]
    requests: usize,
    /// Seed of the first sequence; the others use the following numbers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Requests in one sequence; each sequence has its own servers.
    #[arg(long, default_value_t = 1_000)]
    length: usize,
    /// Sequences that run at the same time.
    #[arg(long, default_value_t = 12)]
    pairs: usize,
    /// The raft-kv binary; without it a second etcd, which must show no difference.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// Falsify the response to this step of each sequence, to test that the comparison detects it.
    #[arg(long)]
    falsify: Option<usize>,
    /// Run only sequences with (true) or without (false) authentication.
    #[arg(long)]
    auth: Option<bool>,
    /// Seconds spent on reducing each kind of difference to a short sequence.
    #[arg(long, default_value_t = 0)]
    shrink: u64,
    /// Print one example of each kind of known difference.
    #[arg(long)]
    show_known: bool,
}

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct Summary {
    sequences: usize,
    /// The counts of all sequences.
    all: SequenceReport,
    differences: usize,
    /// For each kind of unknown difference: the seed and step of the first one, and their number.
    kinds: BTreeMap<String, (u64, usize, usize)>,
    errors: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let server = arguments.bin.clone().map_or(ServerUnderTest::Etcd, ServerUnderTest::RaftKv);
    let request_count = Arc::new(AtomicUsize::default());
    let config = DifferentialConfig {
        server,
        falsify: arguments.falsify,
        request_count: Arc::clone(&request_count),
    };

    let began = Instant::now();
    let total = Arc::new(Mutex::new(Summary::default()));
    let sequences = arguments.requests.div_ceil(arguments.length) as u64;
    let seeds = Arc::new(Mutex::new(arguments.seed..arguments.seed + sequences));

    let mut tasks = Vec::new();
    for _ in 0..arguments.pairs.max(1) {
        let (config, total, seeds) = (config.clone(), Arc::clone(&total), Arc::clone(&seeds));
        let (length, auth, limit) = (arguments.length, arguments.auth, arguments.shrink);
        let next_seed = move || seeds.lock().next();
        tasks.push(tokio::spawn(async move {
            while let Some(seed) = next_seed() {
                match sequence(&config, seed, auth.unwrap_or(seed % 5 == 4), length).await {
                    Ok(report) => add_report(&config, &total, seed, report, limit).await,
                    Err(why) => total.lock().errors.push(format!("seed {seed}: {why}")),
                }
            }
        }));
    }

    let progress =
        tokio::spawn(print_progress(Arc::clone(&total), request_count, arguments.requests, began));
    for task in tasks {
        if let Err(error) = task.await {
            total.lock().errors.push(error.to_string());
        }
    }
    progress.abort();
    print_summary(&total.lock(), began.elapsed(), arguments.show_known)
}

/// Prints the progress of the run at regular intervals.
async fn print_progress(
    total: Arc<Mutex<Summary>>,
    request_count: Arc<AtomicUsize>,
    requests: usize,
    began: Instant,
) {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let (asked, seconds) =
            (request_count.load(Ordering::Relaxed), began.elapsed().as_secs_f64());
        let total = total.lock();
        println!(
            "{seconds:5.0} s: {asked} of {requests} requests ({:.0}/s), {} sequences done, {} \
             known differences, {} unknown, {} errors",
            asked as f64 / seconds,
            total.sequences,
            total.all.known.values().sum::<usize>(),
            total.differences,
            total.errors.len()
        );
    }
}

async fn add_report(
    config: &DifferentialConfig,
    total: &Mutex<Summary>,
    seed: u64,
    report: SequenceReport,
    limit: u64,
) {
    let mut fresh = Vec::new();
    {
        let mut total = total.lock();
        total.sequences += 1;
        total.all.add_counts(&report);
        total.differences += report.differences.len();
        for one in &report.differences {
            let (.., count) = total.kinds.entry(one.kind.clone()).or_insert((seed, one.at, 0));
            *count += 1;
            if *count == 1 {
                println!("DIFFERENCE seed {seed} step {} [{}]\n  {}", one.at, one.kind, one.text);
                fresh.push(one.clone());
            }
        }
    }

    for one in fresh.iter().filter(|_| limit > 0) {
        match shrink(&config.server, &report.steps, one, Duration::from_secs(limit)).await {
            Ok((steps, found)) => {
                println!("REDUCED seed {seed} [{}] to {} steps:", one.kind, steps.len());
                for step in &steps {
                    println!("  {step:?}");
                }
                println!("  {}", found.text);
            }
            Err(why) => println!("seed {seed}: could not be reduced: {why}"),
        }
    }
}

fn print_summary(total: &Summary, took: Duration, show_known: bool) -> ExitCode {
    println!("\nrequests (sent, rejected by etcd):");
    for (name, (count, rejected)) in &total.all.calls {
        println!("  {name:22} {count:7} {rejected:7}");
    }

    println!("etcd's rejections:");
    for (text, count) in &total.all.rejections {
        println!("  {count:7} {text}");
    }

    for (name, count) in &total.all.known {
        println!("known difference: {name} {count}");
        let kinds = total.all.kinds.iter().filter(|((of, _), _)| show_known && of == name);
        for ((_, kind), (count, text)) in kinds {
            println!("  {count:7} {kind}\n    {text}");
        }
    }

    for (phase, spent) in &total.all.spent {
        println!("time in all sequences: {phase} {:.0} s", spent.as_secs_f64());
    }
    for (kind, (seed, at, count)) in &total.kinds {
        println!("UNKNOWN DIFFERENCE {count:5} first at seed {seed} step {at}: {kind}");
    }
    for error in &total.errors {
        println!("ERROR {error}");
    }

    let seconds = took.as_secs_f64();
    println!(
        "{} requests in {} sequences, {:.0} s ({:.0}/s), {} known differences, {} unknown",
        total.all.requests,
        total.sequences,
        seconds,
        total.all.requests as f64 / seconds,
        total.all.known.values().sum::<usize>(),
        total.differences
    );
    if total.differences == 0 && total.errors.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
