//! A manager. It keeps the replicas of each service running on workers, survives the death of a
//! manager or a worker, deploys one replica at a time, and rolls back a deployment that fails to
//! start.

use std::cmp::Reverse;
use std::time::Duration;

use raft_kv::orchestration::{
    Availability, Change, Clock, Index, Kind, Leader, Next, Task, TaskState, Typed, WorkerState,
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
    const INDEXES: &[Index] = &[Index::replicas("/replicas")];
}

/// How long a task that has ended keeps its slot, so that a crash loop is slow.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// The most tasks that one call starts. That is a change, so there is another call for the rest.
const MAX_NEW_TASKS: usize = 1000;
/// The number of services that are reconciled at the same time.
const CONCURRENCY: usize = 8;

/// Runs on the leader whenever a service, its tasks or a worker has changed.
async fn reconcile(leader: Leader, id: String) -> Result<Next, Error> {
    let tasks = leader.state().tasks_of(&id);
    let Some(service) = leader.state().get::<Service>(&id)? else {
        delete_unclaimed_tasks(&leader, tasks).await?;
        return Ok(Next::Idle);
    };

    if adopt_claimed_tasks(&leader, &service, &tasks).await? {
        return Ok(Next::Idle);
    }
    record_good_release(&leader, &service, &tasks).await?;
    if roll_back_failed_release(&leader, &service, &tasks).await? {
        return Ok(Next::Idle);
    }

    let tasks = remove_lost_tasks(&leader, &service.spec, tasks).await?;
    replace_one_outdated_task(&leader, &service.spec, &tasks).await?;
    fill_empty_slots(&leader, &service, &tasks).await?;
    Ok(next_call(&service.spec, &tasks))
}

/// Deletes the tasks of a service that does not exist. A claimed one that runs stays: its service
/// may be newer than the backup from which the cluster was restored.
async fn delete_unclaimed_tasks(leader: &Leader, mut tasks: Vec<&Task>) -> Result<(), Error> {
    tasks.retain(|task| !task.is_claimed() || task.has_ended());
    delete_tasks(leader, &tasks).await
}

/// After a restore, keeps the tasks that workers have named and that match the service. Returns
/// whether anything has changed.
async fn adopt_claimed_tasks(
    leader: &Leader,
    service: &Typed<Service>,
    tasks: &[&Task],
) -> Result<bool, Error> {
    let changes = leader.state().resolve_claims(tasks, |slot, worker| {
        let fits = slot <= service.spec.replicas && worker.availability == Availability::Active;
        fits.then(|| Task::new(&service.id, slot, service.spec.image.clone()))
    });

    let has_changes = !changes.is_empty();
    leader.apply_all(changes).await?;
    Ok(has_changes)
}

/// Keeps the last image that ran in all slots as the status of the service.
async fn record_good_release(
    leader: &Leader,
    service: &Typed<Service>,
    tasks: &[&Task],
) -> Result<(), Error> {
    if service.status != service.spec.image && runs_everywhere(&service.spec, tasks) {
        leader.set_status(&service.key(), service.spec.image.clone().into()).await?;
    }
    Ok(())
}

/// Returns to the last good image if a task of a new one has failed. Returns whether that was so.
async fn roll_back_failed_release(
    leader: &Leader,
    service: &Typed<Service>,
    tasks: &[&Task],
) -> Result<bool, Error> {
    let Service { image, replicas } = &service.spec;
    let is_new_release = !service.status.is_empty() && service.status != image;
    let has_failed = |task: &&Task| task.spec == image && task.has_failed();
    if !is_new_release || !tasks.iter().any(has_failed) || runs_everywhere(&service.spec, tasks) {
        return Ok(false);
    }

    let good_image = String::from_utf8_lossy(&service.status).into_owned();
    let good = Service { image: good_image, replicas: *replicas };
    let roll_back = leader.transact(async |tx| {
        // The user may have deployed another release in the meantime. That one stays.
        let current = tx.named::<Service>(&service.name).await?;
        if current.is_some_and(|current| current.version == service.version) {
            tx.save(&service.name, &good).await?;
        }
        Ok(())
    });
    roll_back.await?;
    Ok(true)
}

/// Deletes the tasks that no longer fill a slot. Returns the others, ordered by slot.
async fn remove_lost_tasks<'a>(
    leader: &Leader,
    service: &Service,
    mut tasks: Vec<&'a Task>,
) -> Result<Vec<&'a Task>, Error> {
    // After a restore, a slot can have two tasks. The later one has replaced the other.
    tasks.sort_by_key(|task| (task.slot, Reverse(task.created)));

    let mut kept: Vec<&Task> = Vec::new();
    let mut lost = Vec::new();
    for task in tasks {
        let is_second_in_slot = kept.last().is_some_and(|last| last.slot == task.slot);
        if is_second_in_slot || is_lost(leader, service, task) {
            lost.push(task);
        } else {
            kept.push(task);
        }
    }

    delete_tasks(leader, &lost).await?;
    Ok(kept)
}

fn is_lost(leader: &Leader, service: &Service, task: &Task) -> bool {
    let worker = task.node.and_then(|id| leader.state().worker(id));
    // A worker that is only unreachable keeps its tasks: the fault may be the network's.
    let has_worker = worker.is_some_and(|worker| {
        worker.state != WorkerState::Down && worker.availability != Availability::Drain
    });
    let is_scaled_away = task.slot > service.replicas;
    // An outdated task that runs is replaced in its turn.
    let is_useless = task.spec != service.image && !is_running(task);
    let may_restart =
        task.status.state.is_final() && task.created + RESTART_DELAY < leader.clock().now();

    !has_worker || is_scaled_away || is_useless || may_restart
}

/// Deletes one task of an earlier release, while all slots run and a worker can take the new one.
async fn replace_one_outdated_task(
    leader: &Leader,
    service: &Service,
    tasks: &[&Task],
) -> Result<(), Error> {
    let Some(outdated) = tasks.iter().find(|task| task.spec != service.image) else {
        return Ok(());
    };

    let running = tasks.iter().filter(|task| is_running(task)).count() as u64;
    let has_worker = leader.state().least_loaded().next().is_some();
    if running == service.replicas && has_worker {
        // This is a change, so the next call fills the slot.
        delete_tasks(leader, &[outdated]).await?;
    }
    Ok(())
}

/// Starts a task in each slot that has none, on the workers with the fewest tasks.
async fn fill_empty_slots(
    leader: &Leader,
    service: &Typed<Service>,
    tasks: &[&Task],
) -> Result<(), Error> {
    let is_empty = |slot: &u64| tasks.binary_search_by_key(slot, |task| task.slot).is_err();
    let empty_slots = (1..=service.spec.replicas).filter(is_empty);

    let mut changes = Vec::new();
    for (slot, worker) in leader.place_slots(&service.id, empty_slots).take(MAX_NEW_TASKS) {
        let task = Task::new(&service.id, slot, service.spec.image.clone()).assigned(worker);
        changes.push(Change::CreateTask(task, None));
    }
    leader.apply_all(changes).await?;
    Ok(())
}

/// When the service needs another call, even if it does not change.
fn next_call(service: &Service, tasks: &[&Task]) -> Next {
    if tasks.iter().any(|task| task.status.state.is_final()) {
        return Next::After(RESTART_DELAY);
    }

    // A service that is not complete waits for workers, and is called when any of them changes.
    let is_current = tasks.iter().all(|task| task.spec == service.image);
    if is_current && tasks.len() as u64 == service.replicas { Next::Settled } else { Next::Idle }
}

fn runs_everywhere(service: &Service, tasks: &[&Task]) -> bool {
    let running = tasks.iter().filter(|task| task.spec == service.image && is_running(task));
    running.count() as u64 >= service.replicas.max(1)
}

fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running
}

async fn delete_tasks(leader: &Leader, tasks: &[&Task]) -> Result<(), Error> {
    let changes = tasks.iter().map(|task| Change::DeleteTask(task.id.clone())).collect();
    leader.apply_all(changes).await?;
    Ok(())
}

/// Schedules tasks whenever this member leads.
pub fn schedule(node: &Node) {
    let controller = node.controller("scheduler").concurrency(CONCURRENCY);
    controller.objects::<Service>().tasks().workers().spawn(reconcile);
}

/// Runs until the member stops.
#[tokio::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The log also shows the errors of `reconcile`.
    let _log = raft_kv::logging::init();

    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, member_addr, client_addr, join @ ..] = &args[..] else {
        return Err("usage: manager NAME IP:PORT IP:PORT [MEMBER]".into());
    };
    let mut config = Config::new(format!("data/{name}"), name, member_addr.parse()?)
        .client_addr(Some(client_addr.parse()?));
    if !join.is_empty() {
        config = config.join(std::env::var("RAFT_KV_TOKEN").unwrap_or_default(), join);
    }

    // Creates a cluster, joins one, or restarts the member. The listener serves workers and etcd
    // clients.
    let node = Node::start(config).await?;
    let _listener = ClientListener::open(&node)?;
    schedule(&node);

    Err(node.stopped().await.into())
}
