//! A worker, which has its own certificate and a session with any available manager. It knows the
//! managers' addresses and its own tasks, but nothing else about the cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::pin::pin;

use raft_kv_worker::{Agent, Changes, Config, Error, TaskState};
use tokio::sync::mpsc::unbounded_channel;

use crate::process::TaskProcesses;
use crate::program::{BoxError, name_of, shutdown_signal};

#[derive(clap::Args, Debug)]
pub struct WorkerArgs {
    /// Name of the worker [default: the name of the data directory]
    #[arg(long)]
    name: Option<String>,
    /// File with the join token, as printed by `token worker`; a new worker needs it
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Addresses of managers (their --etcd); the worker learns of the others
    #[arg(long, required = true, value_delimiter = ',')]
    entry: Vec<String>,
}

/// Runs a worker until SIGTERM or SIGINT.
pub async fn run(args: WorkerArgs, data_dir: PathBuf) -> Result<(), BoxError> {
    let mut stop = pin!(shutdown_signal()?);
    let name = args.name.unwrap_or_else(|| name_of(&data_dir));
    let tasks = std::path::absolute(data_dir.join("tasks"))?;

    // The description tells users where the logs are.
    let mut config =
        Config::new(data_dir.join("certificate"), &name).description(tasks.display().to_string());
    config = args.entry.into_iter().fold(config, Config::manager);
    if let Some(file) = args.token_file {
        config = config.token(fs::read_to_string(file)?);
    }

    // Start the agent before touching any process, because this fails if another worker is using
    // the directory.
    let mut agent = tokio::select! {
        started = Agent::start(config) => started?,
        () = &mut stop => return Ok(()),
    };

    let (reports, mut pending_reports) = unbounded_channel();
    let mut processes = TaskProcesses::open(&tasks, reports)?;
    let reporter = agent.reporter();
    let mut running = BTreeSet::new();

    raft_kv::logging::print(format!(
        "{}\n",
        serde_json::json!({ "event": "working", "name": name })
    ));

    loop {
        tokio::select! {
            changes = agent.next() => match changes {
                Err(error @ Error::LockedOut(_)) => tracing::error!(%error, "waiting for a readmission"),
                changes => {
                    let changes = changes?;
                    running.extend(changes.start.iter().cloned());
                    apply_changes(&mut processes, &agent, &changes);
                }
            },
            // The report is repeated on new connections until a manager has stored it.
            Some((id, status)) = pending_reports.recv() => {
                if status.state.is_final() {
                    running.remove(&id);
                }
                reporter.report(id, status);
            }
            () = &mut stop => break,
        }
    }

    // This kills the tasks. They are reported, so that the managers replace them at once.
    drop(processes);
    for id in &running {
        reporter.report(id, TaskState::Shutdown);
    }
    agent.close().await;
    Ok(())
}

/// Starts, stops and forgets processes as the managers have requested.
fn apply_changes(processes: &mut TaskProcesses, agent: &Agent, changes: &Changes) {
    // No process outlives its worker, so an inherited task has ended.
    for id in changes.stop.iter().chain(&changes.inherited) {
        processes.stop(id);
    }

    for id in &changes.removed {
        processes.forget(id);
    }

    for id in &changes.start {
        let task = &agent.tasks()[id];
        processes.start(id, task.slot, &task.spec);
    }
}
