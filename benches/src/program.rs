//! What the measurements share: their options, and the runtime of their clients.

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use raft_kv_jepsen::run::until_signal;
use tempfile::TempDir;

use crate::error::Result;

/// The place for a measurement's data.
#[derive(clap::Args)]
pub struct DataArgs {
    /// Directory for the data, on the disk to be measured; the data is removed at the end
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
}

impl DataArgs {
    /// Creates a temporary directory below `--dir`, which is created if necessary. It is removed
    /// when it is dropped.
    ///
    /// # Errors
    /// The directory can't be created.
    pub fn temp_dir(&self, prefix: &str) -> Result<TempDir> {
        let dir = &self.dir;
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(tempfile::Builder::new().prefix(prefix).tempdir_in(dir)?)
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

/// Prints the results of a measurement.
///
/// # Errors
/// Standard output is closed.
pub fn print_json(results: &serde_json::Value) -> Result {
    Ok(writeln!(std::io::stdout(), "{results:#}")?)
}

/// Runs a measurement with this many threads, until it ends or a signal arrives.
///
/// # Errors
/// The error of the measurement, or the name of the signal.
pub fn run_measurement(threads: usize, measurement: impl Future<Output = Result>) -> Result {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let runtime = runtime.map_err(|error| format!("failed to start: {error}"))?;
    runtime.block_on(until_signal(async { Ok(measurement.await) }))?
}
