//! `bench catchup`: an empty fourth member joins three that hold many keys, while clients keep writing.
//! Measures the time until it has caught up, and the effect on the writers. etcd and raft-kv are
//! measured one after the other in one run, with the same client program, load, disk and kind of
//! certificates.

use std::time::{Duration, Instant};

use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, sleep_until};

use crate::compare::clusters::Server;
use crate::compare::keys::{LoadMode, connections, fill, key, put_request, ready};
use crate::compare::many_keys::{SETTLED, catch_up};
use crate::error::Result;
use crate::load::Load;
use crate::program::{ClusterArgs, print_json};
use crate::{data, host};

/// Concurrent transactions while loading the keys.
const LOADERS: u64 = 16;
/// The pause of a writer after an error.
const RETRY_DELAY: Duration = Duration::from_millis(10);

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

pub async fn run(args: Args) -> Result {
    let dir = args.cluster.data.folder("catchup-")?;
    let before = host::describe();
    let syncs = host::syncs_per_second(dir.path(), Duration::from_secs(1))?;
    let etcd = if args.without_etcd {
        None
    } else {
        Some(measure(&args, Server::etcd("etcd", &dir.path().join("etcd"))?).await?)
    };
    let ours = measure(&args, Server::raft_kv(&args.cluster.bin, &dir.path().join("raft-kv"))?).await?;
    let ratio = etcd.as_ref().map(|etcd| ours.catch_up_seconds / etcd.catch_up_seconds);
    print_json(&json!({
        "keys": args.keys,
        "value_bytes": data::VALUE_BYTES,
        "members": 3,
        "writers": args.writers,
        "host": before,
        "fdatasyncs_per_second": syncs.round(),
        "etcd": etcd,
        "raft_kv": ours,
        "catch_up_seconds_ratio_to_etcd": ratio,
        "target": { "raft_kv.writes_kept": 0.8 },
    }))
}

/// The results of one server.
#[derive(Serialize)]
struct ServerResult {
    load_seconds: f64,
    writes_per_second_before: f64,
    writes_per_second_during: f64,
    writes_per_second_after: f64,
    writes_kept: f64,
    writes_during: usize,
    longest_write_during_ms: u64,
    errors: usize,
    catch_up_seconds: f64,
}

async fn measure(args: &Args, mut cluster: Server) -> Result<ServerResult> {
    ready(&cluster).await?;
    let (settled, name) = (Instant::now() + SETTLED, cluster.name);
    eprintln!("catchup: {name}: loading {} keys", args.keys);
    let load_seconds = fill(&cluster, args.keys, LOADERS, LoadMode::Hundreds).await?.as_secs_f64();
    eprintln!("catchup: {name}: loaded in {load_seconds:.0} s");
    let writers = start_writers(&cluster, args.writers, args.keys);
    sleep(Duration::from_secs(1)).await;
    sleep_until(settled.into()).await;
    let calm = async || {
        let began = Instant::now();
        sleep(Duration::from_secs(args.seconds)).await;
        began..Instant::now()
    };
    let before = calm().await;
    let catch_up_seconds = catch_up(&mut cluster).await?.as_secs_f64();
    eprintln!("catchup: {name}: caught up after {catch_up_seconds:.2} s");
    let after = calm().await;
    let writes = writers.stop().await;
    let during = before.end..after.start;
    let [before, during, after] = [before, during, after].map(|time| writes.within(time));
    Ok(ServerResult {
        load_seconds,
        writes_per_second_before: before.rate().round(),
        writes_per_second_during: during.rate().round(),
        writes_per_second_after: after.rate().round(),
        writes_kept: during.rate() / before.rate().max(1e-9),
        writes_during: during.done.len(),
        longest_write_during_ms: during.longest_ms(),
        errors: writes.failed.len(),
        catch_up_seconds,
    })
}

/// Starts writers that overwrite existing keys, spread over the whole key space.
fn start_writers(cluster: &Server, writers: u64, keys: u64) -> Load {
    let channels = connections(cluster, 0, writers);
    Load::start(writers, Duration::ZERO, move |writer, _| {
        let mut client = KvClient::new(channels[writer as usize % channels.len()].clone());
        async move {
            let written = client.put(put_request(key(rand::random_range(0..keys)))).await;
            if written.is_err() {
                sleep(RETRY_DELAY).await;
            }
            written
        }
    })
}
