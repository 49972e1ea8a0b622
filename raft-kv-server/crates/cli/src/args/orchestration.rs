//! The options of `state`, `task`, `worker` and `alert`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use raft_kv::Revision;
use raft_kv::history::Moment;
use raft_kv::orchestration::{AlertKind, Availability, TaskState};

use super::ConnectArgs;
use super::moment::parse_moment;

#[derive(Args, Debug)]
pub struct StateArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: StateCommand,
}

/// The subcommands of `state`. An object is identified by its kind and its name or ID.
#[derive(Subcommand, Debug)]
pub enum StateCommand {
    /// List the objects of a kind
    #[command(visible_alias = "list")]
    Ls {
        /// Kind of the objects, such as `service`
        kind: String,
        /// Label that the objects must have
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
        label: Option<(String, String)>,
    },
    /// Show an object
    Show {
        /// Kind of the object
        kind: String,
        /// Name or ID of the object
        name: String,
    },
    /// Create an object
    Create {
        /// Kind of the object
        kind: String,
        /// Name of the object, unique within its kind
        name: String,
        #[command(flatten)]
        content: ContentArgs,
        /// ID of the object [default: random]
        #[arg(long)]
        id: Option<String>,
    },
    /// Update an object; omitted values stay unchanged
    Update {
        /// Kind of the object
        kind: String,
        /// Name or ID of the object
        name: String,
        #[command(flatten)]
        content: ContentArgs,
        /// New name of the object
        #[arg(long, value_name = "NAME")]
        rename: Option<String>,
        /// Expected version of the object; the request is rejected if the version differs [default:
        /// its current version]
        #[arg(long, value_name = "VERSION")]
        version: Option<Revision>,
    },
    /// Restore an object's earlier spec, labels and references, as a new version
    Rollback {
        /// Kind of the object
        kind: String,
        /// Name or ID of the object
        name: String,
        /// Revision, time or rollback point to return to, for example 1207 or 10m [default: before
        /// the object's last change]
        #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
        to: Option<Moment>,
    },
    /// Delete an object that no other object refers to
    #[command(visible_alias = "remove")]
    Rm {
        /// Kind of the object
        kind: String,
        /// Name or ID of the object
        name: String,
        /// Expected version of the object; the request is rejected if the version differs [default:
        /// its current version]
        #[arg(long, value_name = "VERSION")]
        version: Option<Revision>,
    },
    /// Remove a fence whose term was set too high, so that a manager can lead again
    ResetFence {
        /// Name of the fence
        name: String,
    },
}

#[derive(Args, Debug, Clone)]
pub struct ContentArgs {
    /// File with the spec of the object, in the orchestrator's own format, or `-` for standard
    /// input
    #[arg(long, value_name = "FILE")]
    pub spec: Option<PathBuf>,
    /// Label of the object; can be repeated. The given labels replace all existing ones
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub label: Vec<(String, String)>,
}

#[derive(Args, Debug)]
pub struct TaskArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: TaskCommand,
}

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// List tasks
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filter: TaskFilterArgs,
    },
    /// Show a task
    Show {
        /// ID of the task
        id: String,
    },
    /// Set the desired state of a task
    Desired {
        /// ID of the task
        id: String,
        /// Desired state: `running`, `shutdown` or `remove`
        #[arg(value_parser = parse_desired_state)]
        state: TaskState,
    },
    /// Assign a task to a worker; a task is assigned only once
    Assign {
        /// ID of the task
        id: String,
        /// Name or ID of the worker
        worker: String,
    },
    /// Delete a task, whatever its state
    #[command(visible_alias = "remove")]
    Rm {
        /// ID of the task
        id: String,
    },
}

#[derive(Args, Debug, Clone, Default)]
#[group(multiple = false)]
pub struct TaskFilterArgs {
    /// Name or ID of the worker that the tasks are assigned to
    #[arg(long)]
    pub worker: Option<String>,
    /// Name or ID of the service that the tasks belong to
    #[arg(long)]
    pub service: Option<String>,
    /// Desired state of the tasks
    #[arg(long, value_name = "STATE", value_parser = parse_desired_state)]
    pub desired: Option<TaskState>,
    /// Label that the tasks must have
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
    pub label: Option<(String, String)>,
}

#[derive(Args, Debug)]
pub struct WorkerArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: WorkerCommand,
}

#[derive(Subcommand, Debug)]
pub enum WorkerCommand {
    /// List the workers
    #[command(visible_alias = "list")]
    Ls,
    /// Show a worker
    Show {
        /// Name or ID of the worker
        worker: String,
    },
    /// Change the availability and the labels of a worker
    Set {
        /// Name or ID of the worker
        worker: String,
        /// Availability for tasks
        #[arg(long, value_enum)]
        availability: Option<AvailabilityArg>,
        /// Label for placing tasks; can be repeated. The given labels replace all existing ones
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label)]
        label: Vec<(String, String)>,
    },
    /// Declare unreachable workers down, so that their tasks are replaced. If such a worker is in
    /// fact still running, its tasks run twice until it reconnects
    Down {
        /// Names or IDs of the workers
        #[arg(value_name = "WORKER", required_unless_present = "all_unreachable")]
        workers: Vec<String>,
        /// Select all workers that are currently unreachable
        #[arg(long, conflicts_with = "workers")]
        all_unreachable: bool,
    },
    /// Delete the record of a worker that has no active task; its certificate stays valid (see
    /// `node rm`)
    #[command(visible_alias = "remove")]
    Rm {
        /// Name or ID of the worker
        worker: String,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum AvailabilityArg {
    /// Accepts new tasks
    Active,
    /// Keeps its tasks, but gets no new ones
    Pause,
    /// Shuts down its tasks, and gets no new ones
    Drain,
}

impl From<AvailabilityArg> for Availability {
    fn from(availability: AvailabilityArg) -> Self {
        match availability {
            AvailabilityArg::Active => Self::Active,
            AvailabilityArg::Pause => Self::Pause,
            AvailabilityArg::Drain => Self::Drain,
        }
    }
}

#[derive(Args, Debug)]
pub struct AlertArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: AlertCommand,
}

#[derive(Subcommand, Debug)]
pub enum AlertCommand {
    /// List the active alerts
    #[command(visible_alias = "list")]
    Ls {
        /// Also list the alerts about workers and tasks that have ended
        #[arg(long)]
        all: bool,
    },
    /// Clear an active alert about a worker or a task
    End {
        /// Cause of the alert, as shown by `raft-kv alert ls`
        #[arg(value_parser = parse_cause)]
        cause: AlertKind,
        /// Subject of the alert, as shown by `raft-kv alert ls`
        subject: String,
    },
}

fn parse_label(given: &str) -> Result<(String, String), String> {
    let (name, value) = given.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_desired_state(given: &str) -> Result<TaskState, String> {
    let states = || TaskState::ALL.into_iter().filter(|state| state.can_be_desired());
    let names = || Vec::from_iter(states().map(TaskState::as_str)).join(", ");

    let state = states().find(|state| state.as_str() == given);
    state.ok_or_else(|| format!("expected one of {}", names()))
}

fn parse_cause(given: &str) -> Result<AlertKind, String> {
    match AlertKind::ALL.iter().find(|kind| kind.as_str() == given) {
        Some(kind) if kind.is_stored() => Ok(*kind),
        Some(_) => Err("this alert ends automatically when its cause is resolved".to_owned()),
        None => {
            let stored = AlertKind::ALL.iter().filter(|kind| kind.is_stored());
            let names = Vec::from_iter(stored.map(|kind| kind.as_str()));
            Err(format!("expected one of {}", names.join(", ")))
        }
    }
}
