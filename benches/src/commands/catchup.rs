//! `bench catchup`: an empty fourth member joins three that hold many keys, while clients keep writing.
//! Measures the time until it has caught up, and the effect on the writers. etcd and raft-kv are
//! measured one after the other in one run, with the same client program, load, disk and kind of
//! certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_grpc::etcd_client::channel;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::compare::clusters::{Cluster, RaftKv};
use crate::compare::etcd::Etcd;
use crate::compare::keys::{LoadMode, caught_up, connections, fill, key, put_request, ready};
use crate::program::ClusterArgs;
use crate::{data, host};

/// Concurrent transactions while loading the keys.
const LOADERS: u64 = 16;
/// etcd rejects a new member until the existing ones have been connected for five seconds.
const SETTLED: Duration = Duration::from_secs(8);

/// Measures how fast an empty member of etcd and of raft-kv catches up while clients write
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of keys, with values of 256 bytes
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of clients that write; each sends its next request as soon as the last one is
    /// complete
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..))]
    writers: u64,
    /// Seconds for which writes are measured before the member joins, and again after it has caught
    /// up
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Measure only raft-kv
    #[arg(long)]
    without_etcd: bool,
}

pub async fn run(args: Args) -> Result<(), String> {
    let dir = args.cluster.data.folder("catchup-")?;
    let before = host::describe();
    let syncs = host::syncs_per_second(dir.path(), Duration::from_secs(1)).map_err(|e| e.to_string())?;
    let etcd = if args.without_etcd {
        None
    } else {
        Some(measure(&args, Etcd::start("etcd", &dir.path().join("etcd"))?).await?)
    };
    let ours = measure(&args, RaftKv::start(&args.cluster.bin, &dir.path().join("raft-kv"))?).await?;
    let ratio = etcd.as_ref().map(|etcd| ours.catch_up.as_secs_f64() / etcd.catch_up.as_secs_f64());
    println!(
        "{:#}",
        json!({
            "keys": args.keys,
            "value_bytes": data::VALUE_BYTES,
            "members": 3,
            "writers": args.writers,
            "host": before,
            "fdatasyncs_per_second": syncs.round(),
            "etcd": etcd.as_ref().map(ServerResult::shown),
            "raft_kv": ours.shown(),
            "catch_up_seconds_ratio_to_etcd": ratio,
            "target": { "raft_kv.writes_kept": 0.8 },
        })
    );
    Ok(())
}

/// The results of one server.
struct ServerResult {
    load: Duration,
    before: f64,
    during: f64,
    after: f64,
    catch_up: Duration,
    writes: u64,
    longest: Duration,
    errors: u64,
}

impl ServerResult {
    fn shown(&self) -> Value {
        json!({
            "load_seconds": self.load.as_secs_f64(),
            "writes_per_second_before": self.before.round(),
            "writes_per_second_during": self.during.round(),
            "writes_per_second_after": self.after.round(),
            "writes_kept": self.during / self.before.max(1e-9),
            "writes_during": self.writes,
            "longest_write_during_ms": self.longest.as_millis() as u64,
            "errors": self.errors,
            "catch_up_seconds": self.catch_up.as_secs_f64(),
        })
    }
}

/// Counters of the writers.
#[derive(Default)]
struct Counts {
    done: AtomicU64,
    errors: AtomicU64,
    longest_micros: AtomicU64,
    over: AtomicBool,
}

async fn measure(args: &Args, mut cluster: impl Cluster) -> Result<ServerResult, String> {
    ready(&cluster).await?;
    let settled = Instant::now() + SETTLED;
    let name = cluster.name().to_owned();
    eprintln!("catchup: {name}: loading {} keys", args.keys);
    let load = fill(&cluster, args.keys, LOADERS, LoadMode::Hundreds).await?;
    eprintln!("catchup: {name}: loaded in {:.0} s", load.as_secs_f64());
    let counts = Arc::new(Counts::default());
    let channels = connections(&cluster, 0, args.writers);
    let mut writers = JoinSet::new();
    for number in 0..args.writers {
        let channel = channels[number as usize % channels.len()].clone();
        writers.spawn(write(channel, number, args.keys, counts.clone()));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    tokio::time::sleep_until(settled.into()).await;
    let calm = Duration::from_secs(args.seconds.max(1));
    let before = rate(&counts, tokio::time::sleep(calm)).await.1;
    counts.longest_micros.store(0, Ordering::Relaxed);
    let (from, began) = (counts.done.load(Ordering::Relaxed), Instant::now());
    let (catch_up, during) = rate(&counts, async {
        let place = cluster.join().await?;
        let new = channel(&[place], 0, Some(cluster.tls()));
        caught_up(channels[0].clone(), new).await.map(|()| began.elapsed())
    })
    .await;
    let (catch_up, writes) = (catch_up?, counts.done.load(Ordering::Relaxed) - from);
    let longest = Duration::from_micros(counts.longest_micros.load(Ordering::Relaxed));
    eprintln!("catchup: {name}: caught up after {:.2} s", catch_up.as_secs_f64());
    let after = rate(&counts, tokio::time::sleep(calm)).await.1;
    counts.over.store(true, Ordering::Relaxed);
    while let Some(ended) = writers.join_next().await {
        ended.map_err(|error| error.to_string())?;
    }
    let errors = counts.errors.load(Ordering::Relaxed);
    Ok(ServerResult { load, before, during, after, catch_up, writes, longest, errors })
}

/// Runs `task`; returns its result and the writes per second during it.
async fn rate<R>(counts: &Counts, task: impl Future<Output = R>) -> (R, f64) {
    let (from, began) = (counts.done.load(Ordering::Relaxed), Instant::now());
    let result = task.await;
    let done = counts.done.load(Ordering::Relaxed) - from;
    (result, done as f64 / began.elapsed().as_secs_f64().max(1e-9))
}

/// One writer, which overwrites existing keys spread over the whole key space.
async fn write(channel: Channel, writer: u64, keys: u64, counts: Arc<Counts>) {
    let mut client = KvClient::new(channel);
    let mut number = writer;
    while !counts.over.load(Ordering::Relaxed) {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let began = Instant::now();
        match client.put(put_request(key((number >> 16) % keys.max(1)))).await {
            Ok(_) => {
                counts.done.fetch_add(1, Ordering::Relaxed);
                let took = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
                counts.longest_micros.fetch_max(took, Ordering::Relaxed);
            }
            Err(_) => {
                counts.errors.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
