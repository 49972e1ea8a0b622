//! `bench stall`: how long other requests wait during a rollback, in a cluster of three members in one
//! process. Clients put their own keys and read them linearizably, before and during the rollback.
//! Also measures peak memory, elections and timer delays of the process.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use raft_kv::{Client, KeyRange, NewPoint, Node, RangeRequest};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::load::put_keys;
use crate::members::{leader, start};
use crate::program::DataArgs;
use crate::{data, host};

/// Number of clients that write, and of clients that read.
const CALLERS: usize = 4;
/// How long these clients are measured before the rollback, and after it.
const CALM: Duration = Duration::from_secs(3);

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
}

pub async fn run(args: Args) -> Result<(), String> {
    let dir = args.data.folder("stall-")?;
    println!("{:#}", measure(&args, dir.path()).await?);
    Ok(())
}

async fn measure(args: &Args, dir: &Path) -> Result<Value, String> {
    let told = |error: raft_kv::Error| error.to_string();
    let before = host::describe();
    let nodes = start(dir, 3).await?;
    let client = nodes[leader(&nodes).await?].client();
    put_keys(&client, 512, args.keys).await;
    let mut rows = Vec::new();
    let changed = if args.all { vec![args.keys] } else { args.changed.clone() };
    for changed in changed {
        let point = format!("p{changed}");
        client.point_create(&point, NewPoint::default()).await.map_err(told)?;
        let step = (args.keys / changed.max(1)).max(1);
        let puts =
            stream::iter(0..changed).map(|at| client.put_with(data::put(format!("key/{:012}", at * step))));
        puts.buffer_unordered(256)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(told)?;
        let calm = run_with_clients(&client, async { tokio::time::sleep(CALM).await }).await;
        let mut took = Duration::ZERO;
        let rollback = async {
            let began = Instant::now();
            let done = client.rollback(&point, None).await;
            took = began.elapsed();
            tokio::time::sleep(CALM).await;
            done
        };
        let resident = host::resident_bytes(std::process::id());
        let monitor = ResourceMonitor::begin(&nodes);
        let (done, longest) = run_with_clients(&client, rollback).await;
        let (peak, elections, late) = monitor.end().await;
        let (_, done) = done.map_err(told)?;
        // The terms reveal elections that retries would hide.
        let leaders = nodes.iter().map(|node| node.leadership().borrow().term).collect::<Vec<_>>();
        rows.push(json!({
            "changed": changed,
            "events": done.events,
            "rollback_ms": took.as_millis() as u64,
            "resident_bytes_before": resident,
            "resident_bytes_peak": peak,
            "leadership_changes": elections,
            "terms": leaders,
            "timer_latest_ms": late.as_millis() as u64,
            "longest_ms": longest.shown(),
            "longest_without_rollback_ms": calm.1.shown(),
        }));
    }
    for node in nodes {
        node.shutdown().await.map_err(told)?;
    }
    Ok(json!({ "keys": args.keys, "members": 3, "callers": 2 * CALLERS, "host": before, "rounds": rows }))
}

/// Polling interval for memory, and period of the timer whose delay is measured, which is that of a
/// heartbeat.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Monitors the process in the background.
struct ResourceMonitor {
    over: Arc<AtomicBool>,
    memory: JoinSet<(u64, Duration)>,
    elections: JoinSet<u64>,
}

impl ResourceMonitor {
    fn begin(nodes: &[Node]) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let (mut memory, mut elections) = (JoinSet::new(), JoinSet::new());
        let told = over.clone();
        // Its own thread, like the threads of the members: a heartbeat may be as late as this
        // timer.
        memory.spawn_blocking(move || {
            let (mut peak, mut late) = (0, Duration::ZERO);
            while !told.load(Ordering::Relaxed) {
                let began = Instant::now();
                std::thread::sleep(POLL_INTERVAL);
                late = late.max(began.elapsed().saturating_sub(POLL_INTERVAL));
                peak = peak.max(host::resident_bytes(std::process::id()).unwrap_or(0));
            }
            (peak, late)
        });
        for node in nodes {
            let (mut leadership, told) = (node.leadership(), over.clone());
            leadership.mark_unchanged();
            elections.spawn(async move {
                let mut changes = 0;
                while !told.load(Ordering::Relaxed) {
                    let changed = tokio::time::timeout(POLL_INTERVAL, leadership.changed()).await;
                    changes += u64::from(matches!(changed, Ok(Ok(()))));
                    if matches!(changed, Ok(Err(_))) {
                        break;
                    }
                }
                changes
            });
        }
        Self { over, memory, elections }
    }

    /// Peak resident bytes, leadership changes seen by all members, and the longest timer delay.
    async fn end(mut self) -> (u64, u64, Duration) {
        self.over.store(true, Ordering::Relaxed);
        let (mut peak, mut late, mut changes) = (0, Duration::ZERO, 0);
        while let Some(Ok((bytes, by))) = self.memory.join_next().await {
            (peak, late) = (bytes.max(peak), by.max(late));
        }
        while let Some(Ok(seen)) = self.elections.join_next().await {
            changes += seen;
        }
        (peak, changes, late)
    }
}

/// The longest time that any client waited.
#[derive(Default)]
struct LongestWaits {
    put: Duration,
    get: Duration,
    errors: u64,
}

impl LongestWaits {
    fn shown(&self) -> Value {
        json!({ "put": self.put.as_millis() as u64, "get": self.get.as_millis() as u64, "errors": self.errors })
    }
}

/// Runs `work` while clients write and read; also returns their longest waits.
async fn run_with_clients<R>(client: &Client, work: impl Future<Output = R>) -> (R, LongestWaits) {
    let over = Arc::new(AtomicBool::new(false));
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        for puts in [true, false] {
            callers.spawn(call(client.clone(), over.clone(), caller, puts));
        }
    }
    let result = work.await;
    over.store(true, Ordering::Relaxed);
    let mut all = LongestWaits::default();
    while let Some(one) = callers.join_next().await {
        let one = one.expect("a client does not panic");
        all.put = all.put.max(one.put);
        all.get = all.get.max(one.get);
        all.errors += one.errors;
    }
    (result, all)
}

/// One client. It pauses between requests, because the goal is to measure waiting and not to create
/// load.
async fn call(client: Client, over: Arc<AtomicBool>, caller: usize, puts: bool) -> LongestWaits {
    let mut longest = LongestWaits::default();
    let key = format!("other/{caller}");
    while !over.load(Ordering::Relaxed) {
        let began = Instant::now();
        let done = if puts {
            client.put_with(data::put(key.clone())).await.is_ok()
        } else {
            let range = KeyRange::key(key.clone());
            client.range(RangeRequest { range, ..RangeRequest::default() }).await.is_ok()
        };
        let waited = if puts { &mut longest.put } else { &mut longest.get };
        *waited = (*waited).max(began.elapsed());
        longest.errors += u64::from(!done);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    longest
}
