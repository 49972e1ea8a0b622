//! A small orchestrator of processes, as an example of a program that links raft-kv. It reads
//! Compose files. Managers store the desired state in the replicated store, and the leader
//! schedules tasks. Workers run them as real processes.
//!
//! This is only an example: it has no images, networks or secrets.

mod compose;
mod control;
mod logs;
mod manager;
mod output;
mod process;
mod program;
mod schedule;
mod state;
mod variables;
mod worker;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use raft_kv::logging::{self, Format};
use tokio::runtime::Builder;

use crate::control::ManagerCommand;
use crate::program::BoxError;

/// A small orchestrator of processes on raft-kv.
#[derive(Parser, Debug)]
#[command(name = "orchestrator")]
struct Args {
    #[command(subcommand)]
    action: Action,
    /// Data directory of this manager or worker, or of the manager that receives the command
    #[arg(long, global = true, env = "ORCHESTRATOR_DATA_DIR", default_value = "orchestrator")]
    data_dir: PathBuf,
    /// Print responses as JSON, with one line for each element of a list
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Run a manager: create a cluster, join one, or continue with an existing data directory
    Manager(manager::ManagerArgs),
    /// Run a worker
    Worker(worker::WorkerArgs),
    /// Print the output of tasks whose workers are on this machine
    Logs(logs::LogsArgs),
    #[command(flatten)]
    Send(ManagerCommand),
}

fn main() -> ExitCode {
    let _log =
        logging::init_with(Format::Text, std::env::var("RUST_LOG").as_deref().unwrap_or("warn"));
    match run(Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            logging::eprint(format!("orchestrator: {why}\n"));
            ExitCode::FAILURE
        }
    }
}

fn run(Args { action, data_dir, json }: Args) -> Result<(), BoxError> {
    match action {
        Action::Manager(args) => {
            Builder::new_multi_thread().enable_all().build()?.block_on(manager::run(args, data_dir))
        }
        Action::Worker(args) => Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(worker::run(args, data_dir)),
        Action::Logs(args) => logs::run(&args, &data_dir),
        Action::Send(command) => {
            if let ManagerCommand::Deploy { file, .. } = &command {
                for warning in &file.warnings {
                    eprintln!("warning: {warning}");
                }
            }
            let response = control::send(&data_dir, &command)?;
            let columns = (!json).then(|| command.columns());
            Ok(output::print(&response, columns, io::stdout())?)
        }
    }
}
