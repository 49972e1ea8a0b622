//! Measures a cluster with as much data as a large Kubernetes cluster has.

use std::path::Path;
use std::time::Duration;

use raft_kv_grpc::etcdserverpb::CompactionRequest;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;

use super::clusters::Server;
use super::keys::{LoadMode, fill_with, ready, revision};
use super::metric::{Metrics, record_metric};
use super::workload::{DataSet, RANGE_CLIENTS, Workload, measure_workload};
use crate::data::{json_of, value_of};
use crate::error::Result;
use crate::host::disk_written_bytes;
use crate::stats::quantile;

/// The data sets, each with its name for `--only` and its name in tables.
pub const DATA_SETS: [(DataSet, &str, &str); 3] = [
    (DataSet { keys: 1_000_000, ..DataSet::SMALL }, "many-values", "1,000,000 × 256 B"),
    (LARGE, "large-values", "200,000 × 3 kB"),
    (DataSet { value: json_of, ..LARGE }, "json-values", "200,000 × 3 kB of JSON"),
];
const LARGE: DataSet = DataSet { keys: 200_000, value_bytes: 3000, value: value_of };
const CLIENTS: u64 = 256;
/// A round of writes lasts this many times as long as a round of reads.
const WRITE_FACTOR: u32 = 4;

/// Loads the keys, overwrites random keys for one warm-up round and `rounds` measured rounds, and
/// then measures reads.
///
/// As in Kubernetes, each round of writes begins by compacting the history up to the start of the
/// previous round.
///
/// # Errors
/// The first request that failed.
pub async fn measure(
    server: &Server,
    (data, name): (DataSet, &'static str),
    dir: &Path,
    rounds: u64,
    during: Duration,
    metrics: &mut Metrics,
) -> Result {
    let mut record = |unit, value| record_metric(server, (name, unit), vec![value], metrics);
    let run = async |workload, clients, during| -> Result<_> {
        let result =
            measure_workload(server, data, server.leader().await?, workload, clients, during).await;
        result.error.clone().map_or(Ok(result), |why| Err(why.into()))
    };

    ready(server).await?;
    fill_with(server, 0..data.keys, 4, LoadMode::BATCHES, |number| data.put(number)).await?;

    let channel = server.channel(&server.endpoints[0]);
    let mut began = revision(&channel, false).await?;
    run(Workload::Put, CLIENTS, during * WRITE_FACTOR).await?;

    for _ in 0..rounds {
        let written = disk_written_bytes(dir)?;
        KvClient::new(channel.clone())
            .compact(CompactionRequest { revision: began, physical: false })
            .await?;

        began = revision(&channel, false).await?;
        let puts = run(Workload::Put, CLIENTS, during * WRITE_FACTOR).await?;
        let count = revision(&channel, false).await? - began;

        record("puts/s", puts.rate());
        record("99th percentile of puts, ms", puts.p99());
        record("slowest put, ms", quantile(&puts.latencies, 1.0));
        record("disk bytes for a put", (disk_written_bytes(dir)? - written) as f64 / count as f64);
        record("memory, MiB", (server.resident().iter().sum::<u64>() >> 20) as f64);
    }

    for _ in 0..rounds {
        record("linearizable gets/s", run(Workload::Get, CLIENTS, during).await?.rate());
        record(
            "ranges of 100 keys/s",
            run(Workload::Range(100), RANGE_CLIENTS, during).await?.rate(),
        );
    }
    Ok(())
}
