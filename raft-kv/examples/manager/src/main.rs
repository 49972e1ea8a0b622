//! A manager. It keeps the replicas of each service running on workers, survives the death of a manager or a
//! worker, deploys one replica at a time, and rolls back a deployment that fails to start.

use std::time::Duration;

use raft_kv::orchestration::{Availability, Clock, Kind, Leader, Next, Task, TaskState, WorkerState};
use raft_kv::{Config, Error, Node};
use raft_kv_server::listener::ClientListener;

#[derive(serde::Serialize, serde::Deserialize)]
struct Service {
    image: String,
    replicas: u64,
}

impl Kind for Service {
    const NAME: &str = "service";
}

const RESTART_DELAY: Duration = Duration::from_secs(2);

/// Runs on the leader whenever a service, its tasks or a worker has changed.
async fn reconcile(leader: Leader, id: String) -> Result<Next, Error> {
    let state = leader.state();
    let tasks = state.tasks_of(&id);
    let Some(service) = state.get::<Service>(&id)? else {
        for task in tasks {
            leader.delete_task(&task.id).await?;
        }
        return Ok(Next::Idle);
    };
    let Service { image, replicas } = &service.spec;
    let count =
        |wanted| tasks.iter().filter(|task| task.spec == image && task.status.state == wanted).count();
    let has_failed = count(TaskState::Failed) + count(TaskState::Rejected) > 0;

    // The status of a service is the last image that ran in all slots. Return to it if a new one fails.
    if service.status != image && count(TaskState::Running) as u64 >= *replicas.max(&1) {
        leader.set_status(&service.key(), image.clone().into()).await?;
    } else if service.status != image && !service.status.is_empty() && has_failed {
        let good = Service { image: String::from_utf8_lossy(&service.status).into(), replicas: *replicas };
        let roll_back = leader.transact(async |tx| match tx.named::<Service>(&service.name).await? {
            Some(now) if now.version == service.version => tx.save(&service.name, &good).await.map(drop),
            _ => Ok(()), // there is a newer deployment
        });
        return roll_back.await.map(|()| Next::Idle);
    }

    // Delete the tasks that have ended, or whose worker is down or drained.
    let mut workers: Vec<_> = state.workers().filter(|worker| worker.state == WorkerState::Ready).collect();
    workers.retain(|worker| worker.availability != Availability::Drain);
    let mut running = Vec::new();
    for task in &tasks {
        let is_running = task.status.state == TaskState::Running;
        let has_ended = task.status.state.is_final() && task.created + RESTART_DELAY < leader.clock().now();
        let is_lost = workers.iter().all(|worker| task.node != Some(worker.id));
        if (task.spec != image && !is_running) || task.slot > *replicas || has_ended || is_lost {
            leader.delete_task(&task.id).await?;
        } else if is_running {
            running.push(task);
        }
    }

    // Replace one outdated task at a time, while all others run.
    workers.retain(|worker| worker.availability == Availability::Active);
    let may_stop = running.len() as u64 == *replicas && !workers.is_empty();
    if let Some(outdated) = running.iter().find(|task| may_stop && task.spec != image) {
        leader.delete_task(&outdated.id).await?;
    }

    // Fill one empty slot. This is a change, so the function is called again.
    let slot = (1..=*replicas).find(|slot| tasks.iter().all(|task| task.slot != *slot));
    let load = |worker| state.tasks().filter(|task| task.node == Some(worker)).count();
    if let Some((slot, worker)) = slot.zip(workers.iter().min_by_key(|worker| load(worker.id))) {
        let start = leader.transact(async |tx| {
            let task = tx.create_task(Task::new(&id, slot, image.clone())).await?;
            tx.assign(&task, worker.id).await
        });
        start.await?;
    }
    Ok(Next::After(RESTART_DELAY))
}

/// Schedules tasks whenever this member leads.
pub fn schedule(node: &Node) {
    node.controller("scheduler").objects::<Service>().tasks().workers().spawn(reconcile);
}

/// Runs until the member stops.
#[tokio::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let _log = raft_kv::logging::init(); // also shows the errors of `reconcile`
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, member_addr, client_addr, join @ ..] = &args[..] else {
        return Err("usage: manager NAME IP:PORT IP:PORT [MEMBER]".into());
    };
    let mut config = Config::new(format!("data/{name}"), name, member_addr.parse()?);
    if !join.is_empty() {
        config = config.join(std::env::var("RAFT_KV_TOKEN").unwrap_or_default(), join);
    }
    let node = Node::start(config.client_addr(Some(client_addr.parse()?))).await?; // creates, joins or restarts
    let _listener = ClientListener::open(&node)?; // for workers and etcd clients
    schedule(&node);
    Err(node.stopped().await.into())
}
