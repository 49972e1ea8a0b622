//! The commands with which users control a manager. This module shows one way to reach a program
//! that links the crate. Each command and each response is one line of JSON on a Unix socket in the
//! manager's directory, which only its owner can open.
//!
//! Writes go through the manager's process, where the typed layer checks them, because clients
//! cannot write directly to the keys below `_rk/`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use raft_kv::orchestration::{
    Alert, Availability, Clock, ObjectBy, Page, SystemClock, Task, TaskBy, TaskState, Typed, Worker,
};
use raft_kv::{Error, LocalMember, NodeId, Rejection, Role};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};

use crate::compose::{self, Project, Service};
use crate::state::{self, Store};

/// The maximum length of a command in bytes.
const MAX_COMMAND_BYTES: u64 = 4 * 1024 * 1024;

/// The commands, as arguments on the command line and as messages on the socket.
#[derive(Subcommand, Debug, Serialize, Deserialize)]
pub enum ManagerCommand {
    /// Deploy a Compose file: replace the services of its project, after creating a rollback point
    Deploy {
        #[arg(value_name = "FILE", value_parser = compose::read)]
        file: Project,
        /// Name of the project [default: `name` in the file, or the name of its directory]
        #[arg(short, long, env = "COMPOSE_PROJECT_NAME", value_parser = compose::project_name)]
        project_name: Option<String>,
    },
    /// Remove all services of a project
    Rm { project: String },
    /// List the services
    Services,
    /// List the tasks
    Ps,
    /// Change the number of tasks of a service
    Scale {
        #[arg(value_name = "SERVICE=N", value_parser = pair::<u64>)]
        service: (String, u64),
    },
    /// Restore the services of a project from a rollback point [default: the one before the latest
    /// deployment]
    Rollback { project: String, point: Option<String> },
    /// List the workers
    Nodes,
    /// Change a worker's labels or availability
    Node {
        /// Name or ID; the first six digits of an ID are enough
        node: String,
        /// Label to set; may be repeated
        #[arg(long, value_name = "NAME=VALUE", value_parser = pair::<String>)]
        label: Vec<(String, String)>,
        #[arg(long, value_parser = ["active", "pause", "drain"])]
        availability: Option<String>,
    },
    /// List the alerts
    Alerts,
    /// Print a join token for a manager or a worker
    Token {
        #[arg(value_parser = ["manager", "worker"])]
        role: String,
    },
}

impl ManagerCommand {
    /// The columns of the table, if the response is a list.
    pub fn columns(&self) -> &'static [&'static str] {
        match self {
            Self::Services => &["service", "running", "replicas", "command"],
            Self::Ps => &["id", "service", "slot", "node", "state", "age", "error"],
            Self::Nodes => &["id", "name", "state", "availability", "labels"],
            Self::Alerts => &["kind", "subject", "count", "over", "text"],
            _ => &[],
        }
    }
}

fn pair<T: std::str::FromStr>(text: &str) -> Result<(String, T), String> {
    let parsed =
        text.split_once('=').and_then(|(name, value)| Some((name.to_owned(), value.parse().ok()?)));
    parsed.ok_or_else(|| "expected NAME=VALUE".to_owned())
}

/// Opens the socket of a manager. A socket file left by an earlier process is replaced.
pub fn listen(dir: &Path) -> io::Result<tokio::net::UnixListener> {
    let (_dir, path) = socket_path(dir)?;
    let _ = fs::remove_file(&path);

    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(listener)
}

/// Serves commands until the future is dropped.
pub async fn serve(listener: tokio::net::UnixListener, member: LocalMember) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let member = member.clone();
        tokio::spawn(async move {
            if let Err(error) = handle_connection(stream, &member).await {
                tracing::debug!(%error, "a command was interrupted");
            }
        });
    }
}

async fn handle_connection(stream: tokio::net::UnixStream, member: &LocalMember) -> io::Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut line = String::new();
    tokio::io::BufReader::new(reader.take(MAX_COMMAND_BYTES)).read_line(&mut line).await?;

    let response = match serde_json::from_str::<(String, _)>(&line) {
        Ok((user, command)) => {
            let store = Store::new(member.on_behalf_of(user), SystemClock);
            execute(&store, command).await.map_err(|error| error.to_string())
        }
        Err(error) => Err(error.to_string()),
    };

    writer.write_all(format!("{}\n", json!(response)).as_bytes()).await
}

async fn execute(store: &Store, command: ManagerCommand) -> Result<Value, Error> {
    match command {
        ManagerCommand::Deploy { file, project_name } => {
            let project = project_name.unwrap_or(file.name);
            let point = state::deploy(store, &project, file.services).await?;
            Ok(json!({ "project": project, "point": point }))
        }
        ManagerCommand::Rm { project } => {
            let not_found = || Rejection::invalid("project", format!("{project:?} does not exist"));
            let point =
                state::deploy(store, &project, BTreeMap::new()).await?.ok_or_else(not_found)?;
            Ok(json!({ "project": project, "point": point }))
        }
        ManagerCommand::Services => services(store).await,
        ManagerCommand::Scale { service: (service, replicas) } => {
            state::scale(store, &service, replicas).await?;
            Ok(json!({ "service": service, "replicas": replicas }))
        }
        ManagerCommand::Rollback { project, point } => {
            let (point, changed) = state::roll_back(store, &project, point, None).await?;
            Ok(json!({ "point": point, "changed": changed }))
        }
        ManagerCommand::Ps => ps(store).await,
        ManagerCommand::Nodes => {
            Ok(store.workers(Page::all()).await?.items.iter().map(node_value).collect())
        }
        ManagerCommand::Node { node: given, label, availability } => {
            let workers = store.workers(Page::all()).await?.items;
            let [node] = NodeId::select(&given, &workers, |node| (node.id, &node.name))[..] else {
                return Err(Rejection::invalid(
                    "node",
                    format!("{given:?} matches no node, or several"),
                )
                .into());
            };

            let mut node = node.clone();
            node.labels.retain(|(name, _)| label.iter().all(|(new, _)| new != name));
            node.labels.extend(label);
            node.availability = match availability.as_deref() {
                None => node.availability,
                Some("pause") => Availability::Pause,
                Some("drain") => Availability::Drain,
                Some(_) => Availability::Active,
            };

            Ok(node_value(&store.update_worker(node).await?))
        }
        ManagerCommand::Alerts => {
            let all = store.alerts().all().await?.into_iter();
            let row = |alert: Alert| {
                json!({
                    "kind": alert.kind.as_str(), "subject": alert.subject, "text": alert.text,
                    "count": alert.count, "over": alert.ended.is_some(),
                })
            };
            Ok(all.map(row).collect())
        }
        ManagerCommand::Token { role } => {
            let role = if role == "worker" { Role::Worker } else { Role::Manager };
            Ok(json!(store.store().join_token(role).await?))
        }
    }
}

async fn services(store: &Store) -> Result<Value, Error> {
    let tasks = store.tasks(TaskBy::All, Page::all()).await?.items;
    let row = |Typed { id, name, spec: service, .. }: Typed<Service>| {
        let is_running = |task: &&Task| {
            task.service == id
                && (task.desired, task.status.state) == (TaskState::Running, TaskState::Running)
        };
        json!({
            "service": name,
            "project": service.project,
            "running": tasks.iter().filter(is_running).count(),
            "replicas": if service.is_global() { json!("global") } else { json!(service.deploy.replicas) },
            "command": service.run.command.join(" "),
        })
    };

    let mut services = store.list::<Service>(ObjectBy::All).await?;
    services.valid.sort_by_key(|service| service.name.clone());
    let invalid = services
        .invalid
        .iter()
        .map(|(object, error)| json!({ "service": object.name, "command": error.to_string() }));
    Ok(services.valid.into_iter().map(row).chain(invalid).collect())
}

async fn ps(store: &Store) -> Result<Value, Error> {
    let now = store.clock().now();
    let nodes = store.workers(Page::all()).await?.items;
    let mut tasks = store.tasks(TaskBy::All, Page::all()).await?.items;

    // The tasks of a deleted service show its ID.
    for service in store.list::<Service>(ObjectBy::All).await? {
        let own = tasks.iter_mut().filter(|task| task.service == service.id);
        for task in own {
            task.service.clone_from(&service.name);
        }
    }
    tasks.sort_by_key(|task| (task.service.clone(), task.slot, task.status.state, task.created));

    let row = |task: &Task| {
        let node = nodes.iter().find(|node| Some(node.id) == task.node);
        let run: Value = serde_json::from_slice(&task.spec).unwrap_or_default();
        let age =
            Duration::from_secs(now.duration_since(task.status.at).unwrap_or_default().as_secs());

        // Each worker reports the directory of its logs as its description.
        let log = |node: &Worker| {
            format!("{}/{}.log", String::from_utf8_lossy(&node.description), task.id)
        };

        json!({
            "id": task.id,
            "service": task.service,
            "slot": task.slot,
            "node": node.map(|node| node.name.as_str()),
            "desired": task.desired.as_str(),
            "state": task.status.state.as_str(),
            "age": humantime::format_duration(age).to_string(),
            "error": task.status.error,
            "exit_code": task.status.exit_code,
            "command": run["command"],
            "environment": run["environment"],
            "log": node.filter(|_| task.status.state >= TaskState::Running).map(log),
        })
    };
    Ok(tasks.iter().map(row).collect())
}

fn node_value(node: &Worker) -> Value {
    let state = node.state.as_str();
    let availability = node.availability.as_str();
    let labels: BTreeMap<&String, &String> =
        node.labels.iter().map(|(name, value)| (name, value)).collect();
    json!({
        "id": node.id.to_string(), "name": node.name, "state": state,
        "availability": availability, "labels": labels,
    })
}

/// Sends a command to the manager with the data directory `dir`.
pub fn send(dir: &Path, command: &ManagerCommand) -> Result<Value, String> {
    let exchange = || {
        let (_dir, path) = socket_path(dir)?;
        let mut stream = UnixStream::connect(path)?;

        let user =
            std::env::var("SUDO_USER").or_else(|_| std::env::var("USER")).unwrap_or_default();
        writeln!(stream, "{}", serde_json::to_string(&(user, command))?)?;

        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok::<Result<Value, String>, io::Error>(serde_json::from_str(&line)?)
    };

    exchange().map_err(|error| format!("no manager responds in {}: {error}", dir.display()))?
}

/// Returns a path to the socket, which stays valid while the returned directory is open. A socket's
/// path is limited to about 100 bytes, but the directory's own path can be much longer. On Linux,
/// the path therefore goes through the directory's file descriptor.
fn socket_path(dir: &Path) -> io::Result<(File, PathBuf)> {
    let open_dir = File::open(dir)?;
    let short_dir = PathBuf::from(format!("/proc/self/fd/{}", open_dir.as_raw_fd()));
    let dir = if cfg!(target_os = "linux") { &short_dir } else { dir };
    Ok((open_dir, dir.join("orchestrator.sock")))
}
