//! `bench scale`: loads very many keys, and measures what might depend on their number: writes,
//! memory, disk space, the compaction of the history, a restart, and an empty member that joins.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::{CompactionRequest, PutRequest};
use raft_kv_jepsen::cluster::Cluster;

use crate::compare::clusters::Server;
use crate::compare::keys::{LoadMode, fill_with, key, put_request, ready};
use crate::compare::many_keys::{catch_up, restart};
use crate::error::Result;
use crate::program::ClusterArgs;
use crate::{data, host};

/// The maximum number of clients that load the keys.
const LOADERS: u64 = 64;
/// The maximum bytes of values in flight, because a member rejects writes if too many are queued.
const LOAD_BYTES: u64 = 8 << 20;
/// The maximum number of keys that are overwritten after the load.
const OVERWRITES: u64 = 1_000_000;
/// The load is measured in this many parts, to show whether writes become slower.
const PARTS: u64 = 10;
/// A prime that is larger than the maximum number of keys. Its multiples visit every key once, and
/// spread each batch over the whole key space.
const STRIDE: u64 = 1_618_033_999;
/// A compaction that takes longer has failed.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Measures a cluster with very many keys
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of keys
    #[arg(long, default_value_t = 100_000_000, value_parser = clap::value_parser!(u64).range(PARTS..=1_000_000_000))]
    keys: u64,
    /// Load the keys in scattered order instead of ascending order, which takes several times as
    /// long
    #[arg(long)]
    scattered: bool,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=8192))]
    value_bytes: u64,
    /// Number of members, before one more joins at the end
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
    members: u64,
    /// Fail if a member ever uses more memory than this, in megabytes
    #[arg(long)]
    max_memory: Option<u64>,
}

impl Args {
    /// Puts the keys at the positions `numbers` in the order of [`key_at`], and returns how long
    /// that took.
    async fn load(&self, server: &Server, numbers: Range<u64>, stride: u64) -> Result<Duration> {
        let (keys, bytes) = (self.keys, self.value_bytes as usize);
        let put = move |number| PutRequest {
            key: key(key_at(number, stride, keys)),
            value: data::value_of(bytes),
            ..PutRequest::default()
        };
        let loaders = LOADERS.min(LOAD_BYTES / (LoadMode::BATCHES.keys() * self.value_bytes));
        Ok(fill_with(server, numbers, loaders, LoadMode::BATCHES, put).await?.total)
    }

    /// Prints the table row for a step that has processed `keys` keys.
    fn report(
        &self,
        server: &Server,
        dir: &Path,
        step: &str,
        keys: Option<u64>,
        took: Duration,
    ) -> Result {
        let pids = server.pids();
        let memory = pids.iter().filter_map(|pid| host::peak_bytes(*pid)).max().unwrap_or(0) >> 20;
        for pid in pids.iter() {
            host::forget_peak(*pid);
        }
        let disk = host::dir_bytes(dir)? >> 20;
        let took = took.as_secs_f64();
        let rate = keys
            .map_or_else(|| "-".to_owned(), |keys| format!("{:.0}", keys as f64 / took.max(1e-9)));
        println!("| {step} | {took:.2} | {rate} | {memory} | {disk} |");

        match self.max_memory {
            Some(limit) if memory > limit => {
                Err(format!("{step}: a member has used {memory} MB of memory").into())
            }
            _ => Ok(()),
        }
    }
}

/// The key at this position of an order in which consecutive keys are `stride` apart.
fn key_at(number: u64, stride: u64, keys: u64) -> u64 {
    number * stride % keys
}

pub async fn run(args: Args) -> Result {
    let temp_dir = args.cluster.data.temp_dir("scale-")?;
    let dir = temp_dir.path();
    let members = Cluster::start_with_etcd(&args.cluster.bin, dir, args.members as usize)?;
    members.run_json(0, &["quota", "set", "off"]).map_err(String::from)?;
    let mut cluster = Server::of_members(members)?;
    ready(&cluster).await?;

    println!("{} keys, values of {} bytes, {} members", args.keys, args.value_bytes, args.members);
    println!("{}\n", host::describe());
    println!("| step | seconds | keys/s | MB of memory, largest member | MB on disk, all |");
    println!("|---|---:|---:|---:|---:|");

    let stride = if args.scattered { STRIDE } else { 1 };
    for part in 1..=PARTS {
        let numbers = args.keys * (part - 1) / PARTS..args.keys * part / PARTS;
        let (end, count) = (numbers.end, numbers.end - numbers.start);
        let took = args.load(&cluster, numbers, stride).await?;
        args.report(&cluster, dir, &format!("load up to {end} keys"), Some(count), took)?;
    }

    let count = OVERWRITES.min(args.keys);
    let took = args.load(&cluster, 0..count, STRIDE).await?;
    args.report(&cluster, dir, &format!("overwrite {count} scattered keys"), Some(count), took)?;

    let took = compact(&cluster).await?;
    args.report(&cluster, dir, "compact the history", None, took)?;

    let took = restart(&mut cluster).await?;
    args.report(&cluster, dir, "restart after SIGKILL, until the first read", None, took)?;

    let took = catch_up(&mut cluster).await?;
    args.report(&cluster, dir, "catch-up of an empty member", Some(args.keys), took)
}

/// Compacts the whole history. Returns the time until a member has removed all old versions.
async fn compact(server: &Server) -> Result<Duration> {
    let began = Instant::now();
    let mut client = KvClient::new(server.channel(&server.endpoints[0]));
    loop {
        let written = client.put(put_request("ready".into())).await?;
        let revision = written.into_inner().header.map_or(0, |header| header.revision);
        match client.compact(CompactionRequest { revision, physical: true }).await {
            Ok(_) => return Ok(began.elapsed()),
            // The request times out after a few seconds, but the members keep compacting.
            Err(status)
                if status.message().contains("timed out") && began.elapsed() < COMPACT_TIMEOUT => {}
            Err(status) => return Err(format!("compaction: {status}").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_key_is_loaded_once() {
        for keys in [10, 999, 10_000] {
            let loaded: BTreeSet<u64> =
                (0..keys).map(|number| key_at(number, STRIDE, keys)).collect();
            assert!(loaded.len() as u64 == keys && loaded.last() == Some(&(keys - 1)), "{keys}");
        }
    }
}
