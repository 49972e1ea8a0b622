//! The life cycle of an orchestrator's tasks, over gRPC: created, claimed by one of several nodes,
//! and reported on in its session until they are complete. Each client is both a manager and a
//! worker. Sometimes a node reports on a task of another node, which must be rejected.
//!
//! Each operation has the task as `key`. `claim` and `report` have the node as `value`. The detail
//! of `report` is the number of the state and, at the end, whether the report was accepted. A
//! completed `look` has the node as `value` and the state as detail. The detail of `tasks`, which
//! lists all tasks at the end, maps IDs to (node, state).

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::orchestration::{Orchestrator, Page, SystemClock, Task, TaskBy, TaskState};
use raft_kv::{Client, Header};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{CreateTaskRequest, DesiredState, TaskAssignment};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::client::grpc;
use super::session::Worker;
use super::{RecordingClient, RunState, Runner, Workload};
use crate::history::{Detail, Event, Function};

/// The `tasks` workload.
pub static WORKLOAD: Workload = Workload {
    name: "tasks",
    about: "Orchestrator tasks: created, claimed by one node, and reported on until complete",
    prefix: "_rk/t/",
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| {
        vec![
            (Function::Make, run.seconds / 2),
            (Function::Report, run.seconds),
            (Function::Tasks, 1),
        ]
    },
    final_check: Some(|state, limit| Box::pin(finish(state, limit))),
};

/// The states that a node reports, in order.
const LIFE: [TaskState; 4] =
    [TaskState::Accepted, TaskState::Starting, TaskState::Running, TaskState::Complete];

fn orchestrator(connection: Client) -> Orchestrator<Client, SystemClock> {
    Orchestrator::new(connection, SystemClock)
}

/// Works until the run is over, and then until no task is left for this node.
async fn run(mut client: RecordingClient) {
    let Some(mut worker) = Worker::enroll(&mut client).await else { return };
    let (node, mut count, mut is_late) = (Some(worker.id), 0, client.state().overtime());
    while !is_late() {
        client.think().await;
        let is_over = client.is_over();
        let Some(open) = open_tasks(&mut client).await else { continue };
        // The node may own a task whose claim had an unknown outcome.
        if let Some(task) = open.iter().find(|task| task.node == node) {
            execute(&mut client, &mut worker, task).await;
        } else if let Some(task) =
            open.iter().filter(|task| task.node.is_none()).choose(client.rng())
        {
            claim(&mut client, &task.id, worker.id.to_string()).await;
        } else if is_over {
            return;
        } else {
            count += 1;
            make(&mut client, format!("{}-{count}", worker.id)).await;
        }

        let foreign = open.iter().find(|task| task.node.is_some() && task.node != node);
        if let Some(task) = foreign
            && client.rng().random_bool(0.05)
        {
            report(&mut client, &mut worker, &task.id, TaskState::Running).await;
        }
    }
}

async fn open_tasks(client: &mut RecordingClient) -> Option<Vec<Task>> {
    let orchestrator = orchestrator(client.connection().await?);
    Some(orchestrator.tasks(TaskBy::Desired(TaskState::Running), Page::all()).await.ok()?.items)
}

/// Reports the remaining states of a task. After a failure, the task is found again.
async fn execute(client: &mut RecordingClient, worker: &mut Worker, task: &Task) {
    for state in LIFE.into_iter().filter(|state| *state >= task.status.state) {
        if !report(client, worker, &task.id, state).await {
            return;
        }
        client.think().await;
        if client.rng().random_bool(0.2) {
            look(client, &task.id).await;
        }
    }

    if let Some(channel) = client.channel().await {
        let (id, desired) = (task.id.clone(), messages::state(TaskState::Complete));
        let request = messages::apply_one(Change::SetDesired(DesiredState { id, desired }));
        let operation = async |_| {
            Ok((Header::default(), grpc(StateServiceClient::new(channel).apply(request)).await?))
        };
        client
            .operate(Event::new(Function::Retire).with_key(task.id.as_str()), operation, |_, _| {})
            .await;
    }
}

async fn make(client: &mut RecordingClient, id: String) {
    let Some(channel) = client.channel().await else { return };
    let task = Some(messages::task(Task::new("s", 1, "").id(&id)));
    let request = CreateTaskRequest { task, ..Default::default() };
    let operation = async |_| {
        Ok((Header::default(), grpc(TaskServiceClient::new(channel).create_task(request)).await?))
    };
    client.operate(Event::new(Function::Make).with_key(id), operation, |_, _| {}).await;
}

/// The number of a state, in order.
fn number(state: TaskState) -> usize {
    TaskState::ALL.iter().position(|known| *known == state).expect("every state is listed")
}

/// Tries to assign a task to `node`. Another node may be faster.
async fn claim(client: &mut RecordingClient, id: &str, node: String) {
    let Some(channel) = client.channel().await else { return };
    let invoke = Event::new(Function::Claim).with_key(id).with_value(node.as_str());
    let request = messages::apply_one(Change::Assign(TaskAssignment { id: id.to_owned(), node }));
    let operation = async |_| {
        Ok((Header::default(), grpc(StateServiceClient::new(channel).apply(request)).await?))
    };
    client.operate(invoke, operation, |_, _| {}).await;
}

/// Whether the report was accepted.
async fn report(
    client: &mut RecordingClient,
    worker: &mut Worker,
    id: &str,
    state: TaskState,
) -> bool {
    let invoke = Event::new(Function::Report).with_key(id).with_value(worker.id.to_string());
    let operation = async |_| Ok((Header::default(), worker.report(id, state).await?));
    let mut is_taken = false;
    let response = |end: &mut Event, taken: bool| {
        is_taken = taken;
        end.detail = Some(Detail::new(&(number(state), taken)));
    };
    client.operate(invoke.with_detail(&(number(state), false)), operation, response).await;
    is_taken
}

async fn look(client: &mut RecordingClient, id: &str) {
    let operation = async |connection: Client| {
        Ok((Header::default(), orchestrator(connection).task(id).await?))
    };
    let response = |end: &mut Event, task: Option<Task>| {
        end.value = task.as_ref().and_then(|task| Some(task.node?.to_string().into()));
        end.detail = task.map(|task| Detail::new(&number(task.status.state)));
    };
    client.operate(Event::new(Function::Look).with_key(id), operation, response).await;
}

async fn finish(state: RunState, limit: Duration) -> Result<(), String> {
    state
        .check_each("all tasks", limit, |state, member| {
            list(state.client_pinned_to(member).with_timeout(limit))
        })
        .await
}

async fn list(mut client: RecordingClient) -> bool {
    let operation = async |connection: Client| {
        let listed = orchestrator(connection).tasks(TaskBy::All, Page::all()).await?;
        Ok((Header::default(), listed.items))
    };
    let response = |end: &mut Event, tasks: Vec<Task>| {
        let node = |task: &Task| task.node.map_or(String::new(), |node| node.to_string());
        let all: BTreeMap<&str, (String, usize)> = tasks
            .iter()
            .map(|task| (task.id.as_str(), (node(task), number(task.status.state))))
            .collect();
        end.detail = Some(Detail::new(&all));
    };
    client.operate(Event::new(Function::Tasks), operation, response).await.is_some()
}
