//! What the programs share that measure a cluster of processes.

use std::path::PathBuf;

use raft_kv_jepsen::run::until_signal;

/// The options for the cluster.
#[derive(clap::Args)]
pub struct ClusterArgs {
    /// The raft-kv binary
    #[arg(long)]
    pub bin: PathBuf,
    /// Directory for the members' data, on the disk to be measured; the data is removed at the end
    #[arg(long)]
    pub dir: PathBuf,
}

/// Runs a measurement until it ends or a signal arrives. Its clients get half of the processors. With
/// more threads, they would mostly wake each other and interrupt the members.
///
/// # Errors
/// The error of the measurement, or the name of the signal.
pub fn run_measurement(measurement: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let threads = std::thread::available_parallelism().map_or(1, |processors| processors.get().div_ceil(2));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    runtime.map_err(|error| format!("failed to start: {error}"))?.block_on(until_signal(measurement))
}
