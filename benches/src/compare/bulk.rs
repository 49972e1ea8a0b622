//! Measures a bulk load, overwrites of the same keys, and a large delete.

use std::path::Path;
use std::time::Duration;

use raft_kv_grpc::etcdserverpb::DeleteRangeRequest;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

use super::clusters::Server;
use super::keys::{LoadMode, LoadTimes, fill, key, put_request, ready};
use super::metric::{Metrics, record_metric};
use crate::error::Result;
use crate::host::disk_written_bytes;
use crate::load::Load;
use crate::stats::timed;

const CLIENTS: u64 = 16;
const TRANSACTIONS: LoadMode = LoadMode::Transactions(50);
/// The name of each pass over the keys, as tables show it.
const PASSES: [&str; 3] = ["bulk load", "bulk overwrite", "bulk overwrite"];
/// The percentage of the keys that a single request then deletes.
const DELETED_PERCENT: u64 = 30;
/// The pause between the puts that are sent during the delete.
const PUT_PAUSE: Duration = Duration::from_millis(10);

/// Loads `keys` keys, overwrites them twice, and deletes some of them. `dir` is on the members' disk.
///
/// # Errors
/// The first request that failed.
pub async fn measure(server: &Server, keys: u64, dir: &Path, metrics: &mut Metrics) -> Result {
    let mut record = |name, unit, value| record_metric(server, (name, unit), vec![value], metrics);
    ready(server).await?;
    let first_term = server.term().await?;

    for name in PASSES {
        let (written_before, cpu_before) = (disk_written_bytes(dir)?, server.cpu_time());
        let LoadTimes { total, slowest } = fill(server, keys, CLIENTS, TRANSACTIONS).await?;
        let cpu = server.cpu_time().saturating_sub(cpu_before);
        let written = disk_written_bytes(dir)? - written_before;

        record(name, "puts/s", keys as f64 / total.as_secs_f64());
        record(name, "slowest transaction, ms", slowest.as_secs_f64() * 1e3);
        record(name, "CPU µs for a put", cpu.as_secs_f64() * 1e6 / keys as f64);
        record(name, "disk bytes for a put", written as f64 / keys as f64);
    }
    record("bulk load and overwrites", "elections", (server.term().await? - first_term) as f64);

    let leader = server.channel(&server.endpoints[server.leader().await?]);
    let (took, slowest_put_ms) = delete(&leader, keys * DELETED_PERCENT / 100).await?;
    record("bulk delete", "s", took.as_secs_f64());
    record("bulk delete", "slowest concurrent put, ms", slowest_put_ms as f64);
    Ok(())
}

/// Deletes the first `keys` keys, while a client writes another key. Returns how long the delete
/// took, and the latency of that client's slowest put in milliseconds.
async fn delete(channel: &Channel, keys: u64) -> Result<(Duration, u64)> {
    let mut client = KvClient::new(channel.clone());
    let writer = client.clone();
    let puts = Load::start(1, PUT_PAUSE, move |_, _| {
        let mut writer = writer.clone();
        async move { writer.put(put_request("other".into())).await }
    });

    let request = DeleteRangeRequest { key: key(0), range_end: key(keys), prev_kv: false };
    let deleted = timed(client.delete_range(request)).await;
    let puts = puts.stop().await;
    Ok((deleted?.1, puts.longest_ms()))
}
