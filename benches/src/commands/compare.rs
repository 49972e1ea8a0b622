//! `bench compare`: compares three members of etcd with three members of raft-kv.
//!
//! Both use the same machine, disk, client program and kind of certificates, and both sync their
//! logs. While one server is measured, the other is suspended with SIGSTOP. They take turns, so
//! that changes in the machine's speed affect both.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use futures_util::future::try_join_all;
use serde_json::json;
use test_kit::etcd_release;

use crate::compare::baseline::{Baseline, round_trips_per_second, serve_noop, start_noop};
use crate::compare::clusters::{MEMBERS, Server};
use crate::compare::html::page;
use crate::compare::keys::{LoadMode, fill, ready};
use crate::compare::large_data::{self, DATA_SETS};
use crate::compare::metric::Metrics;
use crate::compare::results::{CALLERS, ComparedWorkload, Report};
use crate::compare::targets::workloads_with_targets;
use crate::compare::workload::{DataSet, KEYS, WORKLOADS, Workload, measure_workload};
use crate::compare::{bulk, deletes, idle, many_keys};
use crate::error::Result;
use crate::load::{put_for, warm_up};
use crate::members::{leader, shut_down, start};
use crate::program::DataArgs;
use crate::{data, host};

/// Duration of the baseline measurements of the disk and of TLS.
const BASELINE_DURATION: Duration = Duration::from_secs(2);
/// Parts that `--only` accepts besides the workloads in [`WORKLOADS`].
const PARTS: [&str; 11] = [
    "baseline",
    "client",
    "million",
    "failover",
    "idle",
    DATA_SETS[0].1,
    DATA_SETS[1].1,
    DATA_SETS[2].1,
    "bulk",
    "queue",
    "expiry",
];
/// The servers that `--server` accepts, in the order of the tables.
const SERVERS: [&str; 2] = ["etcd", "raft-kv"];

fn words() -> PossibleValuesParser {
    PossibleValuesParser::new(WORKLOADS.iter().map(|(_, word, _)| *word).chain(PARTS))
}

/// Compares etcd with raft-kv under the same load
#[derive(clap::Args)]
pub struct Args {
    /// The raft-kv binary; without it etcd is compared with itself, which shows the noise
    #[arg(long)]
    bin: Option<PathBuf>,
    #[command(flatten)]
    data: DataArgs,
    /// Measure only the workloads with targets, in about 5 minutes instead of 70
    #[arg(long)]
    quick: bool,
    /// Measure only these parts, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = words())]
    only: Vec<String>,
    /// Measure only this server
    #[arg(long, value_parser = SERVERS)]
    server: Option<String>,
    /// Numbers of concurrent clients, separated by commas [default: 1,32,256; for ranges 64]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    clients: Vec<u64>,
    /// Seconds for each measurement in each round [default: 10, with --quick 3]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Number of rounds for each server
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Number of keys in the parts `million`, `bulk` and `queue`; `expiry` has a tenth as many leases
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// How often the leader is killed
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    kills: u64,
    /// Run as the server that does nothing, with certificates from --dir
    #[arg(long, hide = true)]
    serve_noop: bool,
}

impl Args {
    fn wants(&self, word: &str) -> bool {
        if self.only.is_empty() { !self.quick } else { self.only.iter().any(|only| only == word) }
    }

    /// The workloads to measure, with their numbers of clients.
    fn workloads(&self) -> Vec<(Workload, u64)> {
        if self.quick && self.only.is_empty() {
            let wanted = |clients: &u64| self.clients.is_empty() || self.clients.contains(clients);
            return workloads_with_targets()
                .into_iter()
                .filter(|(_, clients)| wanted(clients))
                .collect();
        }

        let wanted = WORKLOADS.into_iter().filter(|(_, word, _)| self.wants(word));
        let each = |(workload, ..): (Workload, _, _)| {
            workload.clients(&self.clients).into_iter().map(move |clients| (workload, clients))
        };
        wanted.flat_map(each).collect()
    }

    fn during(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(if self.quick { 3 } else { 10 }))
    }

    /// The servers to measure, as indices into [`SERVERS`].
    fn servers(&self) -> Vec<usize> {
        (0..SERVERS.len())
            .filter(|at| self.server.as_ref().is_none_or(|only| only == SERVERS[*at]))
            .collect()
    }

    /// Starts a server with its data in `dir`.
    fn start(&self, server: usize, dir: &Path) -> Result<Server> {
        match &self.bin {
            _ if server == 0 => Server::etcd("etcd", &dir.join("etcd")),
            Some(bin) => Server::raft_kv(bin, &dir.join("raft-kv")),
            None => Server::etcd("etcd 2", &dir.join("etcd-2")),
        }
    }
}

pub async fn run(args: Args) -> Result {
    if args.serve_noop {
        return serve_noop(&args.data.dir).await;
    }

    let dir = args.data.temp_dir("compare-")?;
    let mut report = Report {
        about: json!({
            "host": host::describe(),
            "etcd": etcd_release(),
            "members": 3,
            "value_bytes": data::VALUE_BYTES,
            "seconds": args.during().as_secs(),
            "rounds": args.rounds,
            "keys": args.keys,
        }),
        names: ["etcd", if args.bin.is_some() { "raft-kv" } else { "etcd 2" }],
        has_targets: args.bin.is_some() && args.server.is_none(),
        baseline: baseline(&args, dir.path()).await?,
        ..Report::default()
    };

    take_turns(&args, dir.path(), &mut report).await?;
    many_keys(&args, dir.path(), &mut report).await?;

    let during = args.during();
    for (data, word, name) in DATA_SETS {
        on_new_clusters(&args, word, &mut report, async |server, metrics| {
            large_data::measure(server, (data, name), dir.path(), args.rounds, during, metrics)
                .await
        })
        .await?;
    }
    on_new_clusters(&args, "bulk", &mut report, async |server, metrics| {
        bulk::measure(server, args.keys, dir.path(), metrics).await
    })
    .await?;
    on_new_clusters(&args, "queue", &mut report, async |server, metrics| {
        deletes::queue(server, args.keys, during, metrics).await
    })
    .await?;
    let leases = u32::try_from(args.keys / 10)?;
    on_new_clusters(&args, "expiry", &mut report, async |server, metrics| {
        deletes::expiry(server, leases, metrics).await
    })
    .await?;

    if args.wants("idle") {
        idle(&args, dir.path(), &mut report).await?;
    }

    let markdown = report.markdown();
    print!("{markdown}");
    let json = format!("{:#}\n", report.json());
    for (ending, text) in [("md", markdown), ("json", json), ("html", page(&report))] {
        let path = args.data.dir.join("compare").with_extension(ending);
        std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    eprintln!(
        "compare: saved the report in {}/compare.md, .json and .html",
        args.data.dir.display()
    );

    match report.excluded().len() {
        0 => Ok(()),
        excluded => {
            Err(format!("{excluded} measurements failed and are excluded from the report").into())
        }
    }
}

/// Measures the limits that apply to both servers. The disk is always measured, because all writes
/// depend on it.
async fn baseline(args: &Args, dir: &Path) -> Result<Baseline> {
    let syncs = host::syncs_per_second(dir, BASELINE_DURATION)?;
    if !args.wants("baseline") {
        return Ok(Baseline { syncs, ..Baseline::default() });
    }

    let round_trips = round_trips_per_second(dir, BASELINE_DURATION)?;
    let server = start_noop(&dir.join("noop"))?;
    let mut noop = Vec::new();
    for workload in [Workload::Put, Workload::Get] {
        for clients in workload.clients(&args.clients) {
            let result =
                measure_workload(&server, DataSet::SMALL, 0, workload, clients, args.during())
                    .await;
            if let Some(error) = result.error {
                return Err(format!("the server that does nothing: {error}").into());
            }
            noop.push((workload, clients, result));
        }
    }

    Ok(Baseline { syncs, round_trips, noop })
}

/// Runs all workloads on the servers in turn, and measures puts through the in-process client.
async fn take_turns(args: &Args, dir: &Path, report: &mut Report) -> Result {
    let row =
        |(workload, clients)| ComparedWorkload { workload, clients, seen: Default::default() };
    report.rows = args.workloads().into_iter().map(row).collect();

    let mut clusters = Vec::new();
    for server in args.servers().into_iter().filter(|_| !report.rows.is_empty()) {
        let cluster = args.start(server, dir)?;
        ready(&cluster).await?;
        fill(&cluster, KEYS, 1, LoadMode::BATCHES).await?;
        cluster.suspend()?;
        clusters.push((server, cluster));
    }

    for round in 1..=args.rounds {
        // The order alternates (A B, then B A), so that steady drift favors neither server.
        clusters.reverse();
        for (server, cluster) in clusters.iter().rev() {
            cluster.resume()?;
            ready(cluster).await?;
            let first = cluster.leader().await?;
            let (name, pids) = (cluster.name, cluster.pids());
            eprintln!(
                "compare: round {round}, {name}: processes {pids:?}, the leader is {}",
                pids[first]
            );

            for row in &mut report.rows {
                let result = measure_workload(
                    cluster,
                    DataSet::SMALL,
                    first,
                    row.workload,
                    row.clients,
                    args.during(),
                )
                .await;
                eprintln!(
                    "compare: round {round}, {name}: {}: {:.0}/s, {:.1} µs of CPU each {}",
                    row.name(),
                    result.rate(),
                    result.cpu_micros_each(),
                    result.error.as_deref().unwrap_or_default()
                );
                row.seen[*server].push(result);
            }
            cluster.suspend()?;
        }

        if args.wants("client") && args.bin.is_some() && args.servers().contains(&1) {
            let rate = in_process_client(&dir.join(format!("client-{round}")), args.during()).await;
            match rate {
                Ok(rate) => report.in_process.push(rate),
                Err(why) => report.failed.push(format!("in-process client, round {round}: {why}")),
            }
        }
    }

    for (_, mut cluster) in clusters {
        cluster.resume()?;
        // Stop the members gracefully, because an instrumented build writes its profile when it
        // exits.
        let stopped = (0..MEMBERS).try_for_each(|index| cluster.stop(index));
        report.failed.extend(stopped.err().map(|why| why.to_string()));
    }
    Ok(())
}

/// Puts per second with three members in this process.
async fn in_process_client(dir: &Path, during: Duration) -> Result<f64> {
    let nodes = start(dir, 3).await?;
    let client = nodes[leader(&nodes).await?].client();
    warm_up(&client, CALLERS).await;
    let result = put_for(&client, CALLERS, during).await;
    eprintln!(
        "compare: in-process client: {:.0} puts/s, {} errors",
        result.rate(),
        result.failed.len()
    );

    shut_down(nodes).await?;
    if result.failed.is_empty() {
        Ok(result.rate())
    } else {
        Err(format!("{} puts failed", result.failed.len()).into())
    }
}

/// Measures new clusters with many keys, one after the other.
async fn many_keys(args: &Args, dir: &Path, report: &mut Report) -> Result {
    let keys = if args.wants("million") { args.keys } else { 0 };
    if keys == 0 && !args.wants("failover") {
        return Ok(());
    }

    for server in args.servers() {
        let mut cluster = args.start(server, &dir.join("many"))?;
        let metrics = &mut report.metrics[server];
        if let Err(why) = many_keys::measure(&mut cluster, dir, keys, args.kills, metrics).await {
            eprintln!("compare: {}: {why}", cluster.name);
            report.failed.push(format!("many keys: {}: {why}", cluster.name));
        }
    }
    Ok(())
}

/// If `part` was requested, measures it on a new cluster of each server.
async fn on_new_clusters(
    args: &Args,
    part: &str,
    report: &mut Report,
    measure: impl AsyncFn(&Server, &mut Metrics) -> Result,
) -> Result {
    if !args.wants(part) {
        return Ok(());
    }

    for server in args.servers() {
        let dir = args.data.temp_dir(part)?;
        let cluster = args.start(server, dir.path())?;
        if let Err(why) = measure(&cluster, &mut report.metrics[server]).await {
            report.failed.push(format!("{part}: {}: {why}", cluster.name));
        }
    }
    Ok(())
}

/// Measures new clusters without clients, at the same time.
async fn idle(args: &Args, dir: &Path, report: &mut Report) -> Result {
    let mut measurements = Vec::new();
    for (server, metrics) in report.metrics.iter_mut().enumerate() {
        if args.servers().contains(&server) {
            let cluster = args.start(server, &dir.join("idle"))?;
            measurements.push(async move { idle::measure(&cluster, metrics).await });
        }
    }
    try_join_all(measurements).await.map(drop)
}
