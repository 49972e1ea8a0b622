//! `bench stall`: how long other requests wait during a rollback, in a cluster of three members in
//! one process. Clients put other keys and read them linearizably at a fixed rate, before and during
//! the rollback, and another client keeps a short lease alive. Also measures peak memory, elections
//! and timer delays of the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::history::NewPoint;
use raft_kv::{Client, Node, Reply};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::error::Result;
use crate::load::{Load, LoadResult, put, put_keys};
use crate::members::{leader, shut_down, start};
use crate::program::{DataArgs, print_json};
use crate::stats::timed;
use crate::{data, host};

/// The prefix of the keys that are rolled back.
const PREFIX: &str = "key/";
/// The time to live of the lease that must survive the rollback.
const LEASE_TTL: Duration = Duration::from_secs(2);
/// How long the clients are measured before the rollback.
const CALM: Duration = Duration::from_secs(3);
/// The number of keys that the clients write and read.
const OTHER_KEYS: u64 = 6;
/// How often memory usage is sampled. It equals the heartbeat interval, so the same timer shows how
/// late a heartbeat could be.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Measures how long other requests wait during a rollback
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    data: DataArgs,
    /// Number of keys, with values of 256 bytes
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Numbers of keys changed before each rollback, separated by commas; they are spread over all
    /// keys
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 10_000])]
    changed: Vec<u64>,
    /// Instead, one rollback that changes every key
    #[arg(long, conflicts_with = "changed")]
    all: bool,
    /// Number of puts per second, and of gets per second
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

pub async fn run(args: Args) -> Result {
    let dir = args.data.temp_dir("stall-")?;
    let before = host::describe();
    let nodes = start(dir.path(), 3).await?;
    let client = nodes[leader(&nodes).await?].client();
    put_keys(&client, 512, 0..args.keys).await;

    let mut rows = Vec::new();
    for changed in if args.all { vec![args.keys] } else { args.changed } {
        let point = format!("p{changed}");
        client.create_point(&point, NewPoint::default()).await?;
        put_keys(&client, 256, data::spread(changed, args.keys)).await;

        let ((), calm) = run_with_clients(&nodes, args.rate, sleep(CALM)).await?;

        let rollback = timed(client.rollback(&point, Some(PREFIX.into())));
        let resident = host::resident_bytes(std::process::id());
        let over = Arc::new(AtomicBool::new(false));
        let monitor = std::thread::spawn({
            let over = over.clone();
            move || monitor(&over)
        });
        let measured = async {
            let measured = run_with_clients(&nodes, args.rate, rollback).await;
            over.store(true, Ordering::Relaxed);
            measured
        };

        let changes = join_all(nodes.iter().map(|node| leadership_changes(node, &over)));
        let (changes, measured) = tokio::join!(changes, measured);
        let (done, during) = measured?;
        let (peak, late) = monitor.join().expect("the monitor does not panic");
        let (Reply { body: done, .. }, took) = done?;

        // The terms reveal elections that retries would hide.
        let terms = nodes.iter().map(|node| node.leadership().borrow().term).collect::<Vec<_>>();
        rows.push(json!({
            "changed": changed,
            "events": done.events,
            "rollback_ms": took.as_millis() as u64,
            "resident_bytes_before": resident,
            "resident_bytes_peak": peak,
            "leadership_changes": changes.iter().sum::<u64>(),
            "terms": terms,
            "timer_latest_ms": late.as_millis() as u64,
            "during_rollback": during,
            "before_rollback": calm,
        }));
    }

    shut_down(nodes).await?;
    print_json(
        &json!({ "keys": args.keys, "members": 3, "rate": args.rate, "host": before, "rounds": rows }),
    )
}

/// Returns the peak resident bytes and the longest timer delay until `over` is set. This runs on a
/// dedicated thread, as the members' heartbeats do.
fn monitor(over: &AtomicBool) -> (u64, Duration) {
    let (mut peak, mut late) = (0, Duration::ZERO);
    while !over.load(Ordering::Relaxed) {
        let began = Instant::now();
        std::thread::sleep(POLL_INTERVAL);
        late = late.max(began.elapsed().saturating_sub(POLL_INTERVAL));
        peak = peak.max(host::resident_bytes(std::process::id()).unwrap_or(0));
    }
    (peak, late)
}

/// Counts the changes of the leadership that a member sees until `over` is set.
async fn leadership_changes(node: &Node, over: &AtomicBool) -> u64 {
    let (mut leadership, mut changes) = (node.leadership(), 0);
    leadership.mark_unchanged();
    while !over.load(Ordering::Relaxed) {
        match tokio::time::timeout(POLL_INTERVAL, leadership.changed()).await {
            Ok(Err(_)) => break,
            changed => changes += u64::from(changed.is_ok()),
        }
    }
    changes
}

/// Runs `work` while clients write and read through all members. Also returns their latencies.
async fn run_with_clients<R>(
    nodes: &[Node],
    rate: u32,
    work: impl Future<Output = R>,
) -> Result<(R, Value)> {
    let members: Vec<Client> = nodes.iter().map(Node::client).collect();
    let client_of = move |caller: u64| members[caller as usize % members.len()].clone();
    let (writer_of, reader_of) = (client_of.clone(), client_of.clone());
    let lease = client_of(0).grant_lease(LEASE_TTL).await?;

    let key = |number| format!("other/{}", number % OTHER_KEYS);
    let puts = Load::at_rate(rate, move |number| put(writer_of(number), key(number)));
    let gets = Load::at_rate(rate, move |number| {
        let reader = reader_of(number);
        async move { reader.get(key(number)).await }
    });
    let renewals = Load::start(1, LEASE_TTL / 4, move |caller, _| {
        let holder = client_of(caller);
        async move { holder.keep_lease_alive(lease).await }
    });

    let result = work.await;
    let (puts, gets, renewals) = tokio::join!(puts.stop(), gets.stop(), renewals.stop());
    let latencies =
        json!({ "put": summary(&puts), "get": summary(&gets), "renewal": summary(&renewals) });
    Ok((result, latencies))
}

fn summary(load: &LoadResult) -> Value {
    json!({
        "requests": load.done.len(),
        "failed": load.failed.len(),
        "p50_ms": load.quantile(0.5),
        "p99_ms": load.quantile(0.99),
        "longest_ms": load.longest_ms(),
    })
}
