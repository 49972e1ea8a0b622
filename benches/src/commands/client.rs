//! `bench client`: three members in one process on loopback, with concurrent puts of 256-byte values
//! through the leader's in-process client. Every acknowledged put is synced by a quorum.

use std::path::Path;
use std::time::Duration;

use raft_kv::Node;
use serde_json::{Value, json};

use crate::load::{LoadResult, put_for};
use crate::members::{leader, start};
use crate::program::DataArgs;
use crate::{data, host};

/// Time before each measurement.
const WARM_UP: Duration = Duration::from_secs(1);
const PROBE: Duration = Duration::from_secs(2);

/// Measures puts through the in-process client of a three-member cluster
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    data: DataArgs,
    /// Seconds for each measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Numbers of concurrent requests, separated by commas; each is measured
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 512], value_parser = clap::value_parser!(u64).range(1..))]
    callers: Vec<u64>,
    /// Number of members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    nodes: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub async fn run(args: Args) -> Result<(), String> {
    let dir = args.data.folder("client-")?;
    let report = measure(&args, dir.path()).await?;
    if args.json {
        println!("{report:#}");
    } else {
        print(&report);
    }
    Ok(())
}

async fn measure(args: &Args, dir: &Path) -> Result<Value, String> {
    let before = host::describe();
    let syncs = host::syncs_per_second(dir, PROBE).map_err(|error| error.to_string())?;
    let nodes = start(dir, args.nodes).await?;
    let mut rows = Vec::new();
    for &callers in &args.callers {
        let leader = leader(&nodes).await?;
        let client = nodes[leader].client();
        put_for(&client, callers, WARM_UP).await;
        let stats = || nodes.iter().map(Node::log_stats).collect::<Vec<_>>();
        let (stats_before, processor) = (stats(), host::processor_time());
        let seen = put_for(&client, callers, Duration::from_secs(args.seconds)).await;
        let (stats_after, processor) = (stats(), host::processor_time() - processor);
        let deltas = stats_before.iter().zip(&stats_after);
        let (fsyncs, bytes) = deltas.fold((0, 0), |(fsyncs, bytes), (before, after)| {
            (fsyncs + after.fsyncs - before.fsyncs, bytes + after.bytes - before.bytes)
        });
        rows.push(row(callers, &seen, nodes.len() as f64, (fsyncs, bytes), processor));
    }
    let syncs_after = host::syncs_per_second(dir, PROBE).map_err(|error| error.to_string())?;
    for node in nodes {
        node.shutdown().await.map_err(|error| error.to_string())?;
    }
    Ok(json!({
        "members": args.nodes,
        "value_bytes": data::VALUE_BYTES,
        "seconds": args.seconds,
        "host": before,
        "load_after": host::describe()["load"],
        "disk_syncs_per_second": { "before": syncs.round(), "after": syncs_after.round() },
        "rows": rows,
    }))
}

fn row(callers: u64, seen: &LoadResult, members: f64, log: (u64, u64), processor: Duration) -> Value {
    let puts = (seen.done() as f64).max(1.0);
    let round = |value: f64, places: i32| (value * 10f64.powi(places)).round() / 10f64.powi(places);
    json!({
        "callers": callers,
        "puts_per_second": seen.rate().round(),
        "p50_ms": round(seen.quantile(0.5), 2),
        "p99_ms": round(seen.quantile(0.99), 2),
        "max_ms": round(seen.quantile(1.0), 2),
        "errors": seen.errors,
        "fsyncs_per_put_and_member": round(log.0 as f64 / puts / members, 4),
        "bytes_per_fsync": (log.1 as f64 / (log.0 as f64).max(1.0)).round(),
        "processor_us_per_put": round(processor.as_secs_f64() * 1e6 / puts, 1),
    })
}

fn print(report: &Value) {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    println!(
        "{} members in one process, {}-byte values, {} s each; kernel {}, {} processors",
        report["members"],
        report["value_bytes"],
        report["seconds"],
        text(&report["host"]["kernel"]),
        report["host"]["processors"],
    );
    println!("load before {}, after {}", text(&report["host"]["load"]), text(&report["load_after"]));
    let baseline = &report["disk_syncs_per_second"];
    println!("this disk alone: {} fdatasync/s before, {} after\n", baseline["before"], baseline["after"]);
    let columns = [
        ("callers", "callers"),
        ("puts/s", "puts_per_second"),
        ("p50 ms", "p50_ms"),
        ("p99 ms", "p99_ms"),
        ("max ms", "max_ms"),
        ("errors", "errors"),
        ("fsyncs/put/member", "fsyncs_per_put_and_member"),
        ("bytes/fsync", "bytes_per_fsync"),
        ("cpu µs/put", "processor_us_per_put"),
    ];
    let heads: Vec<&str> = columns.iter().map(|(head, _)| *head).collect();
    println!("| {} |\n|{}", heads.join(" | "), "---:|".repeat(columns.len()));
    for row in report["rows"].as_array().into_iter().flatten() {
        let cells: Vec<String> = columns.iter().map(|(_, name)| row[*name].to_string()).collect();
        println!("| {} |", cells.join(" | "));
    }
}
