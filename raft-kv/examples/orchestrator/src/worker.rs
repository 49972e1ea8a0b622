//! A worker: it has its own certificate, a session with any available manager, and the tasks
//! assigned to it. It knows the managers' addresses and its tasks, and nothing else of the cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use raft_kv::{Client, Error, enroll, read_credentials_in, write_credentials};
use raft_kv_grpc::worker_client::{Changes, WorkerClient};
use tokio::sync::mpsc::unbounded_channel;

use crate::process::TaskProcesses;
use crate::program::{BoxError, name_of, shutdown_signal};

/// The pause before the managers are contacted again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub struct WorkerArgs {
    /// Name of the worker [default: the name of the data directory]
    #[arg(long)]
    name: Option<String>,
    /// File with the join token, as printed by `token worker`; a new worker needs it
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Addresses of managers for joining and certificate renewal (their --listen)
    #[arg(long, required = true, value_delimiter = ',')]
    authority: Vec<String>,
    /// Addresses of managers for the session (their --etcd)
    #[arg(long, required = true, value_delimiter = ',')]
    entry: Vec<String>,
}

/// Runs a worker until SIGTERM or SIGINT.
pub async fn run(args: WorkerArgs, data_dir: PathBuf) -> Result<(), BoxError> {
    tokio::select! {
        ended = run_session(args, &data_dir) => ended,
        () = shutdown_signal()? => Ok(()),
    }
}

async fn run_session(args: WorkerArgs, data_dir: &Path) -> Result<(), BoxError> {
    let name = args.name.unwrap_or_else(|| name_of(data_dir));
    let certificate = data_dir.join("certificate");
    if !certificate.join("key.pem").exists() {
        let token = fs::read_to_string(args.token_file.ok_or("a new worker needs --token-file")?)?;
        let credentials = enroll(&token, &args.authority, &name).await?;
        fs::create_dir_all(&certificate)?;
        write_credentials(&certificate, &credentials)?;
    }
    let (reports, mut pending_reports) = unbounded_channel();
    let tasks = std::path::absolute(data_dir.join("tasks"))?;
    let mut processes = TaskProcesses::open(&tasks, reports)?;
    // This client renews the certificate in time and follows rotations of the root.
    let renewing_client = connect(&args.authority, &certificate).await?;
    let mut renewals = renewing_client.renewals().ok_or("the certificate is not renewed automatically")?;
    let credentials = read_credentials_in(&certificate)?;
    // The description tells users where the logs are.
    let description = Bytes::from(tasks.display().to_string());
    let mut client = WorkerClient::new(args.entry, &credentials, name.clone(), description)?;
    let reporter = client.reporter();
    println!("{}", serde_json::json!({ "event": "working", "name": name }));
    loop {
        tokio::select! {
            changes = client.next() => apply_changes(&mut processes, &client, changes?)?,
            // The report is repeated on new connections until a manager has stored it.
            Some((id, status)) = pending_reports.recv() => reporter.report(id, status),
            Ok(()) = renewals.changed() => {
                renewals.mark_unchanged();
                client.renew(&read_credentials_in(&certificate)?)?;
            }
        }
    }
}

/// Waits until a manager responds, so that the worker does not have to be restarted.
async fn connect(endpoints: &[String], certificate: &Path) -> Result<Client, Error> {
    loop {
        match Client::connect_renewing(endpoints, certificate).await {
            Err(error @ (Error::NotDone(_) | Error::Unknown(_))) => {
                tracing::info!(%error, "no manager responds");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            other => return other,
        }
    }
}

/// Carries out the managers' orders.
fn apply_changes(
    processes: &mut TaskProcesses,
    client: &WorkerClient,
    changes: Changes,
) -> Result<(), BoxError> {
    let mut gone = changes.removed;
    if changes.complete {
        gone.extend(processes.known_ids()?.into_iter().filter(|id| !client.tasks().contains_key(id)));
    }
    gone.iter().for_each(|id| processes.forget(id));
    for task in changes.tasks.iter().filter_map(|id| client.tasks().get(id)) {
        if !task.reported.is_final() {
            processes.set_desired(&task.id, task.slot, &task.spec, task.desired);
        }
    }
    Ok(())
}
