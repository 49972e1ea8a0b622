//! `bench steady`: whether writes keep their latency while the members flush, merge and compact.
//! Each server receives puts at a fixed rate, first on fast disks and then on throttled disks.

use std::path::Path;
use std::time::{Duration, Instant};

use plotters::prelude::*;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::{CompactionRequest, PutRequest};
use raft_kv_jepsen::cluster::DedicatedResources;
use raft_kv_jepsen::disk::WriteLimit;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::compare::clusters::{MEMBERS, Server};
use crate::compare::keys::{LoadMode, fill_with, key, ready, revision};
use crate::data;
use crate::error::Result;
use crate::load::{Load, LoadResult};
use crate::plot::{ETCD_COLOR, RAFT_KV_COLOR};
use crate::program::ClusterArgs;

const KEYS: u64 = 50_000;
/// Half of the keys have each size. raft-kv stores small and large values differently.
const VALUE_BYTES: [usize; 2] = [256, 3000];
const COMPACTION_INTERVAL: Duration = Duration::from_secs(30);

/// Plots the slowest write of each second under a constant load, for etcd and raft-kv
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of puts per second; their values have 1.6 kB on average
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Write speed of the throttled disks, in MiB/s
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u64).range(1..))]
    disk_speed: u64,
    /// Seconds for each server on each kind of disk
    #[arg(long, default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// The result of one server on one kind of disk.
struct Run {
    began: Instant,
    puts: LoadResult,
    elections: u64,
}

/// The runs of etcd and raft-kv on one kind of disk.
struct Comparison {
    disks: String,
    etcd: Run,
    raft_kv: Run,
}

pub async fn run(args: Args) -> Result {
    let mut comparisons = Vec::new();
    for speed in [None, Some(args.disk_speed)] {
        let disks = speed.map_or("fast disks".into(), |speed| format!("disks of {speed} MiB/s"));
        let resources = DedicatedResources { disks: speed.is_some(), ..DedicatedResources::NONE };
        let dir = args.cluster.data.temp_dir("steady-")?;

        eprintln!("steady: etcd on {disks}");
        let server = Server::etcd_with(&dir.path().join("etcd"), resources)?;
        let etcd = measure(&args, server, speed).await?;

        eprintln!("steady: raft-kv on {disks}");
        let binary = &args.cluster.bin;
        let server = Server::raft_kv_with(binary, &dir.path().join("raft-kv"), resources)?;
        let raft_kv = measure(&args, server, speed).await?;
        comparisons.push(Comparison { disks, etcd, raft_kv });
    }

    print_table(&comparisons);
    let file = args.cluster.data.dir.join("steady.svg");
    plot(&file, &comparisons, args.seconds)?;
    println!("\nThe plots are in {}.", file.display());
    Ok(())
}

/// Loads the keys, limits the disks to `speed` MiB/s if it is given, and then measures the puts.
async fn measure(args: &Args, mut server: Server, speed: Option<u64>) -> Result<Run> {
    ready(&server).await?;
    fill_with(&server, 0..KEYS, 4, LoadMode::BATCHES, put).await?;

    // Data of the initial load must not be written during the measurement.
    rustix::fs::sync();
    if let Some(mebibytes) = speed {
        for member in 0..MEMBERS {
            server.disk(member)?.throttle(WriteLimit::Bytes, mebibytes << 20)?;
        }
    }

    let channels = Vec::from_iter(server.endpoints.iter().map(|endpoint| server.channel(endpoint)));
    let compactions = compact_periodically(channels[0].clone());
    let first_term = server.term().await?;
    let began = Instant::now();
    let load = Load::at_rate(args.rate, move |number| {
        let mut client = KvClient::new(channels[number as usize % MEMBERS].clone());
        let request = put(rand::random_range(0..KEYS));
        async move { client.put(request).await }
    });

    // The compactions end early only if one of them fails.
    let compacted = timeout(Duration::from_secs(args.seconds), compactions).await;
    let puts = load.stop().await;
    compacted.unwrap_or(Ok(())).map_err(|why| format!("{}, compacting: {why}", server.name))?;
    Ok(Run { began, puts, elections: server.term().await? - first_term })
}

fn put(number: u64) -> PutRequest {
    let value = data::value_of(VALUE_BYTES[number as usize % VALUE_BYTES.len()]);
    PutRequest { key: key(number), value, ..PutRequest::default() }
}

/// As in Kubernetes, each compaction goes up to the revision that was current at the previous one.
async fn compact_periodically(channel: Channel) -> Result {
    loop {
        let revision = revision(&channel, false).await?;
        sleep(COMPACTION_INTERVAL).await;
        let request = CompactionRequest { revision, physical: false };
        KvClient::new(channel.clone()).compact(request).await?;
    }
}

fn print_table(comparisons: &[Comparison]) {
    println!("| Server | Median, ms | p99, ms | Slowest, ms | Failed puts | Elections |");
    println!("|---|---:|---:|---:|---:|---:|");
    for Comparison { disks, etcd, raft_kv } in comparisons {
        for (name, Run { puts, elections, .. }) in [("etcd", etcd), ("raft-kv", raft_kv)] {
            println!(
                "| {name} on {disks} | {:.1} | {:.1} | {} | {} | {elections} |",
                puts.quantile(0.5),
                puts.quantile(0.99),
                puts.longest_ms(),
                puts.failed.len(),
            );
        }
    }
}

/// Returns the latency of the slowest successful put that was due in each second, in milliseconds.
fn slowest_by_second(run: &Run, seconds: u64) -> Vec<f64> {
    let mut slowest = vec![0.0_f64; seconds as usize];
    for put in &run.puts.done {
        if let Some(worst) = slowest.get_mut((put.start - run.began).as_secs() as usize) {
            *worst = worst.max((put.end - put.start).as_secs_f64() * 1e3);
        }
    }
    slowest
}

fn plot(file: &Path, comparisons: &[Comparison], seconds: u64) -> Result {
    let page = SVGBackend::new(file, (1050, 340)).into_drawing_area();
    page.fill(&WHITE)?;
    let title = "The slowest put of each second, in ms: etcd (gray) and raft-kv (blue)";
    let areas = page.titled(title, ("sans-serif", 20))?.split_evenly((1, comparisons.len()));

    for (Comparison { disks, etcd, raft_kv }, area) in comparisons.iter().zip(areas) {
        let lines = [(etcd, ETCD_COLOR), (raft_kv, RAFT_KV_COLOR)]
            .map(|(run, color)| (slowest_by_second(run, seconds), color));
        let highest = lines.iter().flat_map(|(line, _)| line).copied().fold(1.0, f64::max);

        let mut chart = ChartBuilder::on(&area)
            .caption(disks, ("sans-serif", 16))
            .margin(12)
            .x_label_area_size(20)
            .y_label_area_size(45)
            .build_cartesian_2d(0..seconds, 0.0..highest * 1.05)?;
        chart.configure_mesh().disable_mesh().x_labels(7).y_labels(6).draw()?;
        for (line, color) in lines {
            chart.draw_series(LineSeries::new((0..).zip(line), color.stroke_width(2)))?;
        }
    }
    Ok(page.present()?)
}
