//! The commands for the data of an orchestrator: `state`, `task`, `worker` and `alert`.
//!
//! Reads go directly to the store, with the caller's own permissions. Changes are sent to a member,
//! which enforces the rules for tasks and objects.

mod alert;
mod names;
mod state;
mod task;
mod worker;

use std::collections::BTreeMap;

use raft_kv::Client;
use raft_kv::orchestration::{Changed, Object, Orchestrator, SystemClock, Task};
use raft_kv::serving::{OperatorChange, orchestrate};

use crate::args::ConnectArgs;
use crate::connect::connect;
use crate::failure::{Failure, Kind};

pub use alert::{alert, name_subjects};
pub use state::{rolled_back, state};
pub use task::task;
pub use worker::worker;

type ClusterOrchestrator = Orchestrator<Client, SystemClock>;

/// The connection of one command.
struct Cluster {
    client: Client,
    orchestrator: ClusterOrchestrator,
}

impl Cluster {
    async fn connect(connection: &ConnectArgs) -> Result<Self, Failure> {
        let client = connect(connection).await?;
        let orchestrator = Orchestrator::new(client.clone(), SystemClock);
        Ok(Self { client, orchestrator })
    }

    /// Makes a change to an object, and returns the object afterwards.
    async fn change_object(&self, change: OperatorChange) -> Result<Object, Failure> {
        match orchestrate(&self.client, change).await? {
            Some(Changed::Object(object)) => Ok(object),
            _ => Err(Failure::new(Kind::Unknown, "outcome unknown: the response has no object")),
        }
    }

    /// Makes a change to a task, and returns the task afterwards.
    async fn change_task(&self, change: OperatorChange) -> Result<Task, Failure> {
        match orchestrate(&self.client, change).await? {
            Some(Changed::Task(task)) => Ok(task),
            _ => Err(Failure::new(Kind::Unknown, "outcome unknown: the response has no task")),
        }
    }
}

fn labels_json(labels: &[(String, String)]) -> BTreeMap<&str, &str> {
    labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}
