//! Measures what a cluster uses while it has no clients.

use std::time::{Duration, Instant};

use raft_kv::config::LogRetention;

use super::clusters::Server;
use super::keys::ready;
use super::metric::{Metric, Metrics, record_metric};
use crate::error::Result;
use crate::host;

/// CPU time of all members.
pub const IDLE_CPU: Metric = ("idle: CPU time of the members", "% of a processor");
/// The bytes that all members write to files.
pub const IDLE_WRITES: Metric = ("idle: disk writes of the members", "bytes/s");

/// Duration of the measurement. The kernel reports CPU time in steps of 10 ms.
const DURATION: Duration = Duration::from_secs(40);
/// Time for a flush, and for the truncation of the log that follows it.
const FLUSH_TIME: Duration = Duration::from_secs(5);

/// Writes a key, waits until the members have flushed it, and measures them.
///
/// # Errors
/// The cluster does not serve.
pub async fn measure(server: &Server, metrics: &mut Metrics) -> Result {
    ready(server).await?;
    tokio::time::sleep(LogRetention::default().flush_after + FLUSH_TIME).await;

    let written = || server.pids().into_iter().map(host::written_bytes_of).sum::<u64>();
    let (began, processor, bytes) = (Instant::now(), server.cpu_time(), written());
    tokio::time::sleep(DURATION).await;
    let (processor, bytes) =
        (server.cpu_time().saturating_sub(processor), written().saturating_sub(bytes));
    let seconds = began.elapsed().as_secs_f64();

    record_metric(server, IDLE_CPU, vec![100.0 * processor.as_secs_f64() / seconds], metrics);
    record_metric(server, IDLE_WRITES, vec![bytes as f64 / seconds], metrics);
    Ok(())
}
