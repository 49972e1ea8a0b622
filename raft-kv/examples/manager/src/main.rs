//! A manager. It keeps the replicas of each service running on workers, survives the death of a
//! manager or a worker, deploys one replica at a time, and rolls back a deployment that fails to
//! start.

use std::time::Duration;

use raft_kv::orchestration::{
    Availability, Change, Clock, Kind, Leader, Next, Task, TaskState, WorkerState,
};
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
    let delete = |task: &Task| Change::DeleteTask(task.id.clone());
    let Some(service) = state.get::<Service>(&id)? else {
        return leader.apply_all(tasks.into_iter().map(delete).collect()).await.map(|_| Next::Idle);
    };
    let Service { image, replicas } = &service.spec;
    let count = |wanted| {
        tasks.iter().filter(|task| task.spec == image && task.status.state == wanted).count()
    };
    let has_failed = count(TaskState::Failed) + count(TaskState::Rejected) > 0;

    // The status of a service is the last image that ran in all slots. Return to it if a new one
    // fails.
    if service.status != image && count(TaskState::Running) as u64 >= *replicas.max(&1) {
        leader.set_status(&service.key(), image.clone().into()).await?;
    } else if service.status != image && !service.status.is_empty() && has_failed {
        let good =
            Service { image: String::from_utf8_lossy(&service.status).into(), replicas: *replicas };
        let roll_back =
            leader.transact(async |tx| match tx.named::<Service>(&service.name).await? {
                Some(now) if now.version == service.version => {
                    tx.save(&service.name, &good).await.map(drop)
                }
                _ => Ok(()), // there is a newer deployment
            });
        return roll_back.await.map(|()| Next::Idle);
    }

    // Delete the tasks that have ended, or whose worker is down or drained, and any second one in a
    // slot.
    let mut last_slot = None;
    let (mut gone, kept): (Vec<&Task>, Vec<_>) = tasks.iter().partition(|task| {
        let worker =
            task.node.and_then(|id| state.worker(id)).filter(|it| it.state == WorkerState::Ready);
        worker.is_none_or(|worker| worker.availability == Availability::Drain)
            || task.slot > *replicas
            || (task.spec != image && task.status.state != TaskState::Running)
            || (task.status.state.is_final() && task.created + RESTART_DELAY < leader.clock().now())
            || last_slot.replace(task.slot) == Some(task.slot)
    });

    // Replace one outdated task at a time, while all others run.
    let running = kept.iter().filter(|task| task.status.state == TaskState::Running).count() as u64;
    let outdated = kept.iter().find(|task| task.spec != image);
    gone.extend(outdated.filter(|_| running == *replicas && state.least_loaded().next().is_some()));
    leader.apply_all(gone.into_iter().map(delete).collect()).await?;

    // Fill empty slots. This is a change, so the function is called again for the rest.
    let empty =
        (1..=*replicas).filter(|slot| kept.binary_search_by_key(slot, |task| task.slot).is_err());
    let start =
        |(slot, to)| Change::CreateTask(Task::new(&id, slot, image.clone()).assigned(to), None);
    leader.apply_all(empty.zip(leader.placements()).take(1000).map(start).collect()).await?;

    if kept.iter().any(|task| task.status.state.is_final()) {
        return Ok(Next::After(RESTART_DELAY));
    }
    Ok(if kept.len() as u64 == *replicas && outdated.is_none() {
        Next::Settled
    } else {
        Next::Idle
    })
}

/// Schedules tasks whenever this member leads.
pub fn schedule(node: &Node) {
    node.controller("scheduler")
        .objects::<Service>()
        .tasks()
        .workers()
        .concurrency(8)
        .spawn(reconcile);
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
