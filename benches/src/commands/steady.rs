//! `bench steady`: runs three members at full load for a configurable time and checks whether memory,
//! disk usage and latency stay constant. Old revisions are compacted regularly, as operators
//! configure it.

use std::time::Duration;

use raft_kv_grpc::etcdserverpb::CompactionRequest;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;

use crate::compare::clusters::Server;
use crate::compare::keys::{LoadMode, fill, ready};
use crate::compare::workload::{DataSet, KEYS, Workload, cell};
use crate::error::Result;
use crate::host;
use crate::program::ClusterArgs;

/// Measures whether a cluster at full load stays stable
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of intervals, each of which is a line of the table
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    slices: u64,
    /// Seconds for each interval
    #[arg(long, default_value_t = 59, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of concurrent clients, with one put for every nine linearizable gets
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..))]
    clients: u64,
}

/// The results of one interval.
struct Slice {
    rate: f64,
    median: f64,
    slow: f64,
    resident: f64,
    disk: f64,
}

pub async fn run(args: Args) -> Result {
    let dir = args.cluster.data.folder("steady-")?;
    let server = Server::raft_kv(&args.cluster.bin, dir.path())?;
    ready(&server).await?;
    fill(&server, KEYS, 1, LoadMode::Hundreds).await?;
    println!("{}", host::describe());
    println!("| interval | requests/s | p50 ms | p99 ms | MB resident, largest member | MB on disk, all |");
    println!("|---:|---:|---:|---:|---:|---:|");
    let (mut slices, mut compacted) = (Vec::new(), 0);
    for number in 1..=args.slices {
        let first = server.leader().await?;
        let seen = cell(
            &server,
            DataSet::SMALL,
            first,
            Workload::Mixed,
            args.clients,
            Duration::from_secs(args.seconds),
        )
        .await;
        if let Some(error) = seen.error {
            return Err(format!("interval {number}: {error}").into());
        }
        let slice = Slice {
            rate: seen.rate(),
            median: seen.median(),
            slow: seen.slow(),
            resident: megabytes(server.resident().into_iter().max().unwrap_or(0)),
            disk: megabytes(host::folder_bytes(dir.path())?),
        };
        let Slice { rate, median, slow, resident, disk } = slice;
        println!("| {number} | {rate:.0} | {median:.1} | {slow:.1} | {resident:.0} | {disk:.0} |");
        slices.push(slice);
        compacted = compact(&server, compacted).await?;
    }
    println!("\n{}", drift(&slices));
    Ok(())
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Compacts the history up to `revision`. Returns the current revision, for the next call.
async fn compact(server: &Server, revision: i64) -> Result<i64> {
    let mut client = KvClient::new(server.channel(&server.endpoints[0]));
    let failed = |status: tonic::Status| format!("compaction: {status}");
    if revision > 0 {
        client.compact(CompactionRequest { revision, physical: false }).await.map_err(failed)?;
    }
    let request = raft_kv_grpc::etcdserverpb::RangeRequest { key: "x".into(), ..Default::default() };
    let header = client.range(request).await.map_err(failed)?.into_inner().header;
    Ok(header.map_or(0, |header| header.revision))
}

/// Compares the last quarter of the run with the second one; in the first quarter caches are still
/// filling.
fn drift(slices: &[Slice]) -> String {
    let quarter = (slices.len() / 4).max(1);
    let of = |from: usize, what: fn(&Slice) -> f64| {
        let part = &slices[from.min(slices.len() - 1)..(from + quarter).min(slices.len())];
        part.iter().map(what).sum::<f64>() / part.len().max(1) as f64
    };
    let ratio = |what| of(slices.len() - quarter, what) / of(quarter, what);
    format!(
        "last quarter relative to the second: requests {:.2}, p50 {:.2}, p99 {:.2}, resident {:.2}, disk {:.2}",
        ratio(|slice| slice.rate),
        ratio(|slice| slice.median),
        ratio(|slice| slice.slow),
        ratio(|slice| slice.resident),
        ratio(|slice| slice.disk),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_detected() {
        let slice = |number: u32| {
            let grows = f64::from(number);
            Slice { rate: 100.0, median: 1.0, slow: 2.0, resident: grows, disk: 50.0 }
        };
        let slices: Vec<_> = (1..=8).map(slice).collect();
        assert!(drift(&slices).ends_with("p99 1.00, resident 2.14, disk 1.00"), "{}", drift(&slices));
        assert!(drift(&slices[..1]).contains("resident 1.00"));
    }
}
