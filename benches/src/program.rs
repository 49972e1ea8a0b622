//! What the measurements share: their options, and the runtime of their clients.

use std::fs;
use std::path::PathBuf;

use raft_kv_jepsen::run::until_signal;
use tempfile::TempDir;

/// The place for a measurement's data.
#[derive(clap::Args)]
pub struct DataArgs {
    /// Directory for the data, on the disk to be measured; the data is removed at the end
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
}

impl DataArgs {
    /// Creates a temporary directory below `--dir`, which is created if necessary. It is removed when it
    /// is dropped.
    ///
    /// # Errors
    /// The directory can't be created.
    pub fn folder(&self, prefix: &str) -> Result<TempDir, String> {
        let dir = &self.dir;
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        tempfile::Builder::new().prefix(prefix).tempdir_in(dir).map_err(|error| error.to_string())
    }
}

/// The options for a cluster of processes.
#[derive(clap::Args)]
pub struct ClusterArgs {
    /// The raft-kv binary
    #[arg(long)]
    pub bin: PathBuf,
    /// The place for the members' data.
    #[command(flatten)]
    pub data: DataArgs,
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

/// Like [`run_measurement`], with a thread for each processor. Members in this process need that.
///
/// # Errors
/// See [`run_measurement`].
pub fn run_on_all_processors(measurement: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let runtime = tokio::runtime::Runtime::new();
    runtime.map_err(|error| format!("failed to start: {error}"))?.block_on(until_signal(measurement))
}
