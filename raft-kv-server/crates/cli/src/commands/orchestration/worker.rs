//! `raft-kv worker`: lists workers, changes their availability and labels, and removes them.

use std::collections::BTreeMap;

use raft_kv::orchestration::{Availability, Page, Worker, WorkerState};
use raft_kv::serving::{OperatorChange, orchestrate};
use raft_kv::unix_time::to_millis;
use raft_kv::{NodeId, Revision};
use raft_kv_grpc::orchestration_messages::to_node;
use serde::Serialize;

use super::{Cluster, ClusterOrchestrator, labels_json};
use crate::args::{WorkerArgs, WorkerCommand};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::text::{Text, labels_text, table};

pub async fn worker(args: &WorkerArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        WorkerCommand::Ls => {
            let nodes = cluster.orchestrator.workers(Page::all()).await?.items;
            output
                .print(|| json::list("workers", nodes.iter().map(node_json)), || nodes_text(&nodes))
        }
        WorkerCommand::Show { worker } => {
            let record = find_worker(&cluster.orchestrator, worker).await?;
            output.print(|| node_json(&record), || nodes_text(std::slice::from_ref(&record)))
        }
        WorkerCommand::Set { worker, availability, label } => {
            let availability = availability.map(Availability::from);
            update_worker(&cluster, worker, availability, label, output).await
        }
        WorkerCommand::Down { workers, all_unreachable } => {
            let workers = if *all_unreachable {
                unreachable_workers(&cluster.orchestrator).await?
            } else {
                silent_workers(&cluster.orchestrator, workers).await?
            };
            declare_down(&cluster, workers, output).await
        }
        WorkerCommand::Rm { worker } => remove_worker(&cluster, worker, output).await,
    }
}

/// Changes a worker's availability and labels. Values that were not given stay unchanged.
async fn update_worker(
    cluster: &Cluster,
    worker: &str,
    availability: Option<Availability>,
    labels: &[(String, String)],
    output: &mut Output,
) -> Result<(), Failure> {
    let mut record = find_worker(&cluster.orchestrator, worker).await?;
    record.availability = availability.unwrap_or(record.availability);
    if !labels.is_empty() {
        record.labels = labels.to_vec();
    }

    let Worker { id, version, availability, .. } = record;
    let labels = record.labels.clone();
    let change = OperatorChange::UpdateWorker { id, version, availability, labels };
    orchestrate(&cluster.client, change).await?;
    output.print(|| node_json(&record), || format!("worker {worker} updated\n"))
}

async fn unreachable_workers(orchestrator: &ClusterOrchestrator) -> Result<Vec<Worker>, Failure> {
    let mut workers = orchestrator.workers(Page::all()).await?.items;
    workers.retain(|worker| worker.state == WorkerState::Unreachable);
    Ok(workers)
}

/// Returns the workers with these names or IDs. Fails if any of them is connected, so that none of
/// them is changed.
async fn silent_workers(
    orchestrator: &ClusterOrchestrator,
    given: &[String],
) -> Result<Vec<Worker>, Failure> {
    let mut workers = Vec::new();
    for name in given {
        let worker = find_worker(orchestrator, name).await?;
        if worker.state.is_connected() {
            return Err(Failure::rejected(format!(
                "worker {name} is connected; to move its tasks, run `raft-kv worker set {name} \
                 --availability drain`"
            )));
        }
        workers.push(worker);
    }
    Ok(workers)
}

/// Declares the workers down. It stops at the first worker that has reconnected, because the others
/// may be about to reconnect too.
async fn declare_down(
    cluster: &Cluster,
    mut workers: Vec<Worker>,
    output: &mut Output,
) -> Result<(), Failure> {
    for worker in &mut workers {
        orchestrate(&cluster.client, OperatorChange::DeclareWorkerDown(worker.id)).await?;
        *worker = cluster.orchestrator.worker(worker.id).await?.unwrap_or_else(|| worker.clone());
    }

    let text = || {
        if workers.is_empty() {
            return "no worker is unreachable\n".to_owned().into();
        }
        nodes_text(&workers)
    };
    output.print(|| json::list("workers", workers.iter().map(node_json)), text)
}

async fn remove_worker(
    cluster: &Cluster,
    worker: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let node = find_worker(&cluster.orchestrator, worker).await?.id;
    orchestrate(&cluster.client, OperatorChange::DeleteWorker(node)).await?;

    let id = &node.to_string();
    output.print(|| Summary::Removed { id, removed: true }, || format!("worker {worker} removed\n"))
}

/// Returns the worker with this ID or name. Names can be ambiguous, because several workers can
/// enroll with the same name.
pub(super) async fn find_worker(
    orchestrator: &ClusterOrchestrator,
    given: &str,
) -> Result<Worker, Failure> {
    if let Ok(id) = to_node(given)
        && let Some(worker) = orchestrator.worker(id).await?
    {
        return Ok(worker);
    }

    let mut named = orchestrator.workers(Page::all()).await?.items;
    named.retain(|worker| worker.name == given);
    if named.len() > 1 {
        let ids: Vec<_> = named.iter().map(|worker| worker.id.to_string()).collect();
        return Err(Failure::rejected(format!(
            "several workers have the name {given:?}; use one of the IDs {}",
            ids.join(", ")
        )));
    }

    let none = || {
        Failure::not_found(format!(
            "no worker has the name or ID {given:?}; `raft-kv worker ls` lists them"
        ))
    };
    named.pop().ok_or_else(none)
}

#[derive(Serialize)]
struct WorkerJson<'a> {
    id: NodeId,
    name: &'a str,
    state: &'a str,
    since: i64,
    problem: &'a str,
    availability: &'a str,
    labels: BTreeMap<&'a str, &'a str>,
    #[serde(flatten)]
    description: BytesField,
    version: Revision,
}

fn node_json(node: &Worker) -> WorkerJson<'_> {
    let Worker { id, ref name, since, version, .. } = *node;
    let state = node.state.as_str();
    let availability = node.availability.as_str();
    let labels = labels_json(&node.labels);
    let description = json::bytes("description", &node.description);
    WorkerJson {
        id,
        name,
        state,
        since: to_millis(since),
        problem: &node.problem,
        availability,
        labels,
        description,
        version,
    }
}

fn nodes_text(nodes: &[Worker]) -> Text {
    let row = |node: &Worker| {
        [
            node.id.to_string(),
            node.name.clone(),
            node.state.as_str().to_owned(),
            node.availability.as_str().to_owned(),
            labels_text(node.labels.clone()),
            node.problem.clone(),
        ]
    };
    table(["ID", "NAME", "STATUS", "AVAILABILITY", "LABELS", "PROBLEM"], nodes.iter().map(row))
}
