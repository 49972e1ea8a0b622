//! `raft-kv task`: lists, shows, assigns and removes tasks.

use std::collections::BTreeMap;

use raft_kv::orchestration::{Page, Task, TaskBy, TaskState};
use raft_kv::serving::{OperatorChange, orchestrate};
use raft_kv::unix_time::to_millis;
use raft_kv::{NodeId, Revision};
use serde::Serialize;

use super::names::{Names, SERVICE};
use super::state::find_object;
use super::worker::find_worker;
use super::{Cluster, ClusterOrchestrator, labels_json};
use crate::args::{TaskArgs, TaskCommand, TaskFilterArgs};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::text::{Text, table};

pub async fn task(args: &TaskArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        TaskCommand::Ls { filter } => list_tasks(&cluster.orchestrator, filter, output).await,
        TaskCommand::Show { id } => show_task(&cluster.orchestrator, id, output).await,
        TaskCommand::Desired { id, state } => set_desired(&cluster, id, *state, output).await,
        TaskCommand::Assign { id, worker } => assign_task(&cluster, id, worker, output).await,
        TaskCommand::Rm { id } => remove_task(&cluster, id, output).await,
    }
}

async fn list_tasks(
    orchestrator: &ClusterOrchestrator,
    filter: &TaskFilterArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let by = task_filter(orchestrator, filter).await?;
    let tasks = orchestrator.tasks(by, Page::all()).await?.items;

    let names = Names::read(orchestrator).await?;
    output.print(|| json::list("tasks", tasks.iter().map(task_json)), || tasks_text(&tasks, &names))
}

async fn show_task(
    orchestrator: &ClusterOrchestrator,
    id: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let Some(task) = orchestrator.task(id).await? else {
        let why = format!("no task has the ID {id:?}; `raft-kv task ls` lists them");
        return Err(Failure::not_found(why));
    };

    let names = Names::read(orchestrator).await?;
    output.print(|| task_json(&task), || tasks_text(std::slice::from_ref(&task), &names))
}

async fn set_desired(
    cluster: &Cluster,
    id: &str,
    state: TaskState,
    output: &mut Output,
) -> Result<(), Failure> {
    let change = OperatorChange::SetDesired { id: id.to_owned(), desired: state };
    let task = cluster.change_task(change).await?;

    output.print(
        || task_json(&task),
        || format!("desired state of task {id} set to {}\n", state.as_str()),
    )
}

async fn assign_task(
    cluster: &Cluster,
    id: &str,
    worker: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let node = find_worker(&cluster.orchestrator, worker).await?.id;
    let change = OperatorChange::AssignTask { id: id.to_owned(), worker: node };
    let task = cluster.change_task(change).await?;

    output.print(|| task_json(&task), || format!("task {id} assigned to worker {worker}\n"))
}

async fn remove_task(cluster: &Cluster, id: &str, output: &mut Output) -> Result<(), Failure> {
    orchestrate(&cluster.client, OperatorChange::DeleteTask(id.to_owned())).await?;

    output.print(|| Summary::Removed { id, removed: true }, || format!("task {id} removed\n"))
}

async fn task_filter(
    orchestrator: &ClusterOrchestrator,
    filter: &TaskFilterArgs,
) -> Result<TaskBy, Failure> {
    Ok(match filter.clone() {
        TaskFilterArgs { worker: Some(worker), .. } => {
            TaskBy::Worker(find_worker(orchestrator, &worker).await?.id)
        }
        TaskFilterArgs { service: Some(service), .. } => {
            TaskBy::Service(service_id(orchestrator, service).await?)
        }
        TaskFilterArgs { desired: Some(desired), .. } => TaskBy::Desired(desired),
        TaskFilterArgs { label: Some((name, value)), .. } => TaskBy::Label(name, value),
        _ => TaskBy::All,
    })
}

/// Resolves the name or ID of a service. The text is first tried as an ID, because tasks can also
/// refer to a deleted service, or to an object of another kind.
async fn service_id(orchestrator: &ClusterOrchestrator, given: String) -> Result<String, Failure> {
    let tasks = orchestrator.tasks(TaskBy::Service(given.clone()), Page::first(1)).await?;
    if !tasks.items.is_empty() {
        return Ok(given);
    }
    Ok(find_object(orchestrator, SERVICE, &given).await?.key.id)
}

#[derive(Serialize)]
struct TaskJson<'a> {
    id: &'a str,
    service: &'a str,
    slot: u64,
    node: Option<NodeId>,
    desired: &'a str,
    state: &'a str,
    message: &'a str,
    error: &'a str,
    exit_code: Option<u32>,
    version: Revision,
    labels: BTreeMap<&'a str, &'a str>,
    #[serde(flatten)]
    spec: BytesField,
    created: i64,
    updated: i64,
}

fn task_json(task: &Task) -> TaskJson<'_> {
    TaskJson {
        id: &task.id,
        service: &task.service,
        slot: task.slot,
        node: task.node,
        desired: task.desired.as_str(),
        state: task.status.state.as_str(),
        message: &task.status.message,
        error: &task.status.error,
        exit_code: task.status.exit_code,
        version: task.version,
        labels: labels_json(&task.labels),
        spec: json::bytes("spec", &task.spec),
        created: to_millis(task.created),
        updated: to_millis(task.updated),
    }
}

fn tasks_text(tasks: &[Task], names: &Names) -> Text {
    let row = |task: &Task| {
        [
            task.id.clone(),
            names.service(&task.service).to_owned(),
            task.slot.to_string(),
            task.node.map_or("-".into(), |node| names.worker(node)),
            task.desired.as_str().to_owned(),
            task.status.state.as_str().to_owned()
                + if task.is_claimed() { " (claimed)" } else { "" },
            task.status.error.clone(),
        ]
    };
    table(["ID", "SERVICE", "SLOT", "WORKER", "DESIRED", "STATUS", "ERROR"], tasks.iter().map(row))
}
