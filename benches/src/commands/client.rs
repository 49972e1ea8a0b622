//! `bench client`: three members in one process on loopback, with concurrent puts of 256-byte values
//! through the leader's in-process client. Every acknowledged put is synced by a quorum.

use std::time::Duration;

use raft_kv::Node;
use serde_json::{Value, json};

use crate::error::Result;
use crate::load::{put_for, warm_up};
use crate::members::{Usage, leader, shut_down, start};
use crate::program::{DataArgs, print_json};
use crate::stats::round;
use crate::{data, host};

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

pub async fn run(args: Args) -> Result {
    let folder = args.data.folder("client-")?;
    let dir = folder.path();
    let before = host::describe();
    let syncs = host::syncs_per_second(dir, PROBE)?;
    let nodes = start(dir, args.nodes).await?;
    let mut rows = Vec::new();
    for &callers in &args.callers {
        rows.push(measure(&nodes, callers, Duration::from_secs(args.seconds)).await?);
    }
    let syncs_after = host::syncs_per_second(dir, PROBE)?;
    shut_down(nodes).await?;
    let report = json!({
        "members": args.nodes,
        "value_bytes": data::VALUE_BYTES,
        "seconds": args.seconds,
        "host": before,
        "load_after": host::describe()["load"],
        "disk_syncs_per_second": { "before": syncs.round(), "after": syncs_after.round() },
        "rows": rows,
    });
    if args.json {
        return print_json(&report);
    }
    print(&report);
    Ok(())
}

/// Measures one number of concurrent requests.
async fn measure(nodes: &[Node], callers: u64, during: Duration) -> Result<Value> {
    let client = nodes[leader(nodes).await?].client();
    warm_up(&client, callers).await;
    let before = Usage::of(nodes);
    let seen = put_for(&client, callers, during).await;
    let (used, puts) = (Usage::of(nodes).since(&before), seen.done.len().max(1) as f64);
    Ok(json!({
        "callers": callers,
        "puts_per_second": seen.rate().round(),
        "p50_ms": round(seen.quantile(0.5), 2),
        "p99_ms": round(seen.quantile(0.99), 2),
        "max_ms": round(seen.quantile(1.0), 2),
        "errors": seen.failed.len(),
        "fsyncs_per_put_and_member": round(used.fsyncs / puts / nodes.len() as f64, 4),
        "bytes_per_fsync": (used.bytes / used.fsyncs.max(1.0)).round(),
        "processor_us_per_put": round(used.processor_micros / puts, 1),
    }))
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
