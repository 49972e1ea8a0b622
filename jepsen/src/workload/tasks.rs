//! The life cycle of an orchestrator's tasks, through the typed layer: created, claimed by one of
//! several nodes, and reported on until they are complete. Each client is both a manager and a
//! node. Sometimes a node reports on a task of another node, which must be rejected.
//!
//! Each operation has the task as `key`. `claim` and `report` have the node as `value`. The detail
//! of `report` is the number of the state and, at the end, whether the report was accepted. A
//! completed `look` has the node as `value` and the state as detail. The detail of `tasks`, which
//! lists all tasks at the end, maps IDs to (node, state).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv::orchestration::{
    Orchestrator, Page, Reported, SystemClock, Task, TaskBy, TaskState, TaskStatus,
};
use raft_kv::{Client, Error, Header, NodeId};
use rand::Rng;
use tokio::time::{Instant, sleep};

use super::typed_layer::PrefixedStore;
use super::{RecordingClient, RunState, Runner, Workload};
use crate::history::{Detail, Event, Function};

/// See the module documentation.
pub static WORKLOAD: Workload = Workload {
    name: "tasks",
    about: "Orchestrator tasks: created, claimed by one node, and reported on until complete",
    prefix: "q/",
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| {
        vec![(Function::Make, run.seconds / 2), (Function::Report, run.seconds), (Function::Tasks, 1)]
    },
    final_check: Some(|state, limit| Box::pin(finish(state, limit))),
};

/// The states that a node reports, in order.
const LIFE: [TaskState; 4] =
    [TaskState::Accepted, TaskState::Starting, TaskState::Running, TaskState::Complete];
/// Number of tasks that a node considers for a claim.
const OPEN: usize = 16;

type TestOrchestrator = Orchestrator<PrefixedStore, SystemClock>;

fn orchestrator(connection: Client) -> TestOrchestrator {
    Orchestrator::new(PrefixedStore(connection), SystemClock)
}

/// The tasks of a node, each with the position of its next state in `LIFE`.
type OwnedTasks = BTreeMap<String, usize>;

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    // The client stays the same node when it continues as another process.
    let node = NodeId(client.process().unsigned_abs() + 1);
    let (mut own, mut count) = (OwnedTasks::new(), 0);
    while !client.is_over() {
        let idle = own.is_empty() && !claim(&mut client, node, &mut own).await;
        if idle || client.rng().random_bool(0.1) {
            count += 1;
            make(&mut client, format!("{node}-{count}")).await;
        }
        let next = own.iter().next().map(|(id, step)| (id.clone(), *step));
        if let Some((id, step)) = next {
            if client.rng().random_bool(0.2) {
                look(&mut client, &id).await;
            }
            if client.rng().random_bool(0.05) {
                report(&mut client, &id, NodeId(node.0 + 1_000_000), LIFE[step]).await;
            }
            // A report with an unknown outcome is repeated.
            if report(&mut client, &id, node, LIFE[step]).await {
                own.insert(id.clone(), step + 1);
            }
            if own.get(&id) == Some(&LIFE.len()) {
                own.remove(&id);
                retire(&mut client, &id).await;
            }
        }
        client.think().await;
    }
}

async fn make(client: &mut RecordingClient, id: String) {
    let task = Task::new("s", 1, "").id(&id);
    let operation =
        async |connection: Client| Ok((Header::default(), orchestrator(connection).create_task(task).await?));
    client.operate(Event::new(Function::Make).with_key(id.as_str()), operation, |_, _| {}).await;
}

/// The number of a state, in order.
fn number(state: TaskState) -> usize {
    TaskState::ALL.iter().position(|known| *known == state).expect("every state is listed")
}

/// Claims a task, and returns whether there was one. Another node may have been faster.
async fn claim(client: &mut RecordingClient, node: NodeId, own: &mut OwnedTasks) -> bool {
    let Some(connection) = client.connection().await else { return false };
    let open = orchestrator(connection).tasks(TaskBy::Desired(TaskState::Running), Page::first(OPEN)).await;
    let open: Vec<Task> = open.map(|listed| listed.items).unwrap_or_default();
    // The node may own a task whose claim had an unknown outcome.
    let mine = open.iter().find(|task| task.node == Some(node));
    if let Some(task) = mine {
        let step = LIFE.iter().position(|state| *state >= task.status.state).unwrap_or(0);
        own.insert(task.id.clone(), step);
        return true;
    }
    let free: Vec<&Task> = open.iter().filter(|task| task.node.is_none()).collect();
    if free.is_empty() {
        return false;
    }
    let id = free[client.rng().random_range(0..free.len())].id.clone();
    let operation =
        async |connection: Client| Ok((Header::default(), orchestrator(connection).assign(&id, node).await?));
    let invoke = Event::new(Function::Claim).with_key(id.as_str()).with_value(node.to_string());
    if client.operate(invoke, operation, |_, _| {}).await.is_some() {
        own.insert(id.clone(), 0);
    }
    true
}

/// Whether the report was accepted.
async fn report(client: &mut RecordingClient, id: &str, node: NodeId, state: TaskState) -> bool {
    let operation = async |connection: Client| {
        let results = orchestrator(connection)
            .report(node, vec![(id.to_owned(), TaskStatus::new(state, SystemTime::now()))])
            .await?;
        Ok((Header::default(), results == [Reported::Committed]))
    };
    let invoke = Event::new(Function::Report).with_key(id).with_value(node.to_string());
    let mut is_taken = false;
    let answer = |end: &mut Event, taken: bool| {
        is_taken = taken;
        end.detail = Some(Detail::new(&(number(state), taken)));
    };
    client.operate(invoke.with_detail(&(number(state), false)), operation, answer).await;
    is_taken
}

async fn look(client: &mut RecordingClient, id: &str) {
    let operation =
        async |connection: Client| Ok((Header::default(), orchestrator(connection).task(id).await?));
    let answer = |end: &mut Event, task: Option<Task>| {
        end.value = task.as_ref().and_then(|task| Some(task.node?.to_string().into()));
        end.detail = task.map(|task| Detail::new(&number(task.status.state)));
    };
    client.operate(Event::new(Function::Look).with_key(id), operation, answer).await;
}

/// Marks the task as finished, so that it is not listed any more. If this fails, the task will be
/// found again as complete.
async fn retire(client: &mut RecordingClient, id: &str) {
    if let Some(connection) = client.connection().await {
        let _ = orchestrator(connection).set_desired(id, TaskState::Complete).await;
    }
}

/// Assigns and completes every remaining task, and lists all tasks.
async fn finish(state: RunState, limit: Duration) -> Result<(), String> {
    let mut client = state.client(0, false);
    let began = Instant::now();
    loop {
        if let Some(connection) = client.connection().await
            && complete(&orchestrator(connection)).await.is_ok()
            && list(&mut client).await
        {
            return Ok(());
        }
        if began.elapsed() > limit {
            return Err(format!("tasks can't be completed {} s after the last fault", limit.as_secs()));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn complete(orchestrator: &TestOrchestrator) -> Result<(), Error> {
    for task in orchestrator.tasks(TaskBy::Desired(TaskState::Running), Page::all()).await?.items {
        let node = match task.node {
            Some(node) => node,
            None => orchestrator.assign(&task.id, NodeId(1)).await?.node.unwrap_or(NodeId(1)),
        };
        orchestrator
            .report(node, vec![(task.id.clone(), TaskStatus::new(TaskState::Complete, SystemTime::now()))])
            .await?;
        orchestrator.set_desired(&task.id, TaskState::Complete).await?;
    }
    Ok(())
}

async fn list(client: &mut RecordingClient) -> bool {
    let operation = async |connection: Client| {
        let listed = orchestrator(connection).tasks(TaskBy::All, Page::all()).await?;
        Ok((Header::default(), listed.items))
    };
    let answer = |end: &mut Event, tasks: Vec<Task>| {
        let node = |task: &Task| task.node.map_or(String::new(), |node| node.to_string());
        let all: BTreeMap<&str, (String, usize)> =
            tasks.iter().map(|task| (task.id.as_str(), (node(task), number(task.status.state)))).collect();
        end.detail = Some(Detail::new(&all));
    };
    client.operate(Event::new(Function::Tasks), operation, answer).await.is_some()
}
