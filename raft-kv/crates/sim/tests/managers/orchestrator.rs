//! A small orchestrator's manager, which runs in the process of each member. Its control loops run
//! while the member leads. Worker sessions are always served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_orchestration::session::{Dispatcher, SessionSettings, SessionUpdate, monitor_nodes};
use raft_kv_orchestration::{
    Change, Clock, FollowTarget, LeaderContext, Object, ObjectKey, Orchestrator, Page, Queue, QueueItem,
    Reported, Task, TaskBy, TaskState, TaskStatus, WorkerState, run_while_leader,
};
use raft_kv_sim::{Connection, MemberStore, ProgramClock, ProgramEnv};
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, Rejection};

use super::Record;

type Orch = Orchestrator<MemberStore, ProgramClock>;

/// Messages to a manager.
pub enum ToManager {
    /// A worker opens a session.
    Open { node: NodeId, resume: Option<Bytes> },
    /// A heartbeat.
    Beat,
    /// The status of a worker's tasks.
    Report(Vec<(String, TaskStatus)>),
    /// A user sets the number of replicas of a service. `number` counts the user's decisions.
    Scale { service: String, replicas: u64, number: u64 },
}

/// Messages from a manager.
pub enum ToWorker {
    Update(SessionUpdate),
    /// Delay until the next [`ToManager::Beat`].
    Beat(Duration),
    /// The result of each reported status; `None` if it is unknown.
    Reported(Option<Vec<Reported>>),
    /// The user's request is done.
    Scaled,
}

pub fn settings() -> SessionSettings {
    SessionSettings::default()
        .heartbeat(Duration::from_secs(1))
        .refresh(Duration::from_secs(5))
        .orphan_after(Duration::from_secs(6))
}

pub async fn manager(env: ProgramEnv, record: Record) {
    let orchestrator = Orchestrator::new(env.store(), env.clock());
    let dispatcher = Dispatcher::new(orchestrator.clone(), settings());
    let wakes = dispatcher.clone();
    env.spawn(async move { match wakes.run().await {} });
    env.spawn(audit(orchestrator.clone(), record.clone()));
    env.spawn(audit_terms(orchestrator.clone(), record.clone()));
    let mut calls = env.listen();
    let sessions = env.clone();
    env.spawn(async move {
        while let Some(call) = calls.recv().await {
            sessions.spawn(serve(sessions.clone(), call, dispatcher.clone()));
        }
    });
    let leadership = env.leadership();
    let duties = run_while_leader(env.leadership(), env.store(), env.clock(), "scheduler", |duty| {
        let (orchestrator, leadership, record) =
            (orchestrator.fenced(duty.fence.clone()), leadership.clone(), record.clone());
        async move {
            let still_leads = move || {
                let now = *leadership.borrow();
                if !now.ready || now.term != duty.term {
                    record.violation(format!("the control loops of term {} run in {now:?}", duty.term));
                }
            };
            // If one of the loops fails, all of them are restarted.
            tokio::select! {
                biased;
                _ = monitor_nodes(orchestrator.clone(), settings()) => {}
                _ = place_tasks(&orchestrator, &duty, &still_leads) => {}
                _ = sign(&orchestrator, &duty, &still_leads) => {}
            }
        }
    });
    duties.await;
}

// ---- the leader ----

/// Keeps one running task for each slot of each service.
async fn place_tasks(orch: &Orch, duty: &LeaderContext, still_leads: impl Fn()) -> Result<(), Error> {
    let queue = |name, prefix: &'static str| {
        Queue::new(orch.store().clone(), name, prefix).fenced(duty.fence.clone())
    };
    let (mut services, mut statuses, mut nodes) =
        (queue("services", "_rk/o/service/"), queue("statuses", "_rk/s/"), queue("nodes", "_rk/w/"));
    let mut looks = 0;
    loop {
        let concerned = tokio::select! {
            biased;
            look = nodes.next() => { look?; None }
            look = services.next() => last_part(look?),
            look = statuses.next() => match last_part(look?) {
                Some(id) => match orch.task(&id).await? {
                    Some(task) => Some(task.service),
                    None => continue,
                },
                None => continue,
            },
        };
        still_leads();
        match concerned {
            Some(service) => reconcile(orch, &service).await?,
            None => {
                for service in
                    orch.objects("service", raft_kv_orchestration::ObjectBy::All, Page::all()).await?.items
                {
                    reconcile(orch, &service.key.id).await?;
                }
            }
        }
        looks += 1;
        if looks % 5 == 0 {
            for queue in [&mut services, &mut statuses, &mut nodes] {
                queue.save().await?;
            }
        }
    }
}

/// Writes its term repeatedly.
async fn sign(orch: &Orch, duty: &LeaderContext, still_leads: impl Fn()) -> Result<(), Error> {
    let leader = ObjectKey { kind: "leader".into(), id: "1".into() };
    if orch.object(&leader).await?.is_none() {
        match orch.create(Object::new(leader.clone(), "1", "0")).await {
            Ok(_) | Err(Error::Rejected(Rejection::Exists { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    loop {
        still_leads();
        orch.set_status(&leader, duty.term.to_string().into()).await?;
        orch.clock().sleep(Duration::from_millis(20)).await;
    }
}

fn last_part(look: QueueItem) -> Option<String> {
    match look {
        QueueItem::Restart => None,
        QueueItem::Key(key) => String::from_utf8(key.to_vec()).ok()?.rsplit('/').next().map(str::to_owned),
    }
}

pub fn wanted(service: &Object) -> u64 {
    spec(service).0
}

/// The number of replicas, and that of the user's decision.
fn spec(service: &Object) -> (u64, u64) {
    let spec = std::str::from_utf8(&service.spec).ok().and_then(|spec| spec.split_once(' '));
    spec.map_or((0, 0), |(replicas, number)| (replicas.parse().unwrap(), number.parse().unwrap()))
}

async fn reconcile(orch: &Orch, service: &str) -> Result<(), Error> {
    let key = ObjectKey { kind: "service".into(), id: service.into() };
    let Some(object) = orch.object(&key).await? else { return Ok(()) };
    let tasks = orch.tasks(TaskBy::All, Page::all()).await?.items;
    let lives = |task: &&Task| task.desired <= TaskState::Running && !task.status.state.is_final();
    let nodes = orch.workers(Page::all()).await?.items;
    let mut load: BTreeMap<NodeId, usize> =
        nodes.iter().filter(|node| node.state == WorkerState::Ready).map(|node| (node.id, 0)).collect();
    for node in tasks.iter().filter(lives).filter_map(|task| task.node) {
        load.entry(node).and_modify(|load| *load += 1);
    }
    let mine: Vec<&Task> = tasks.iter().filter(|task| task.service == service).filter(lives).collect();
    for slot in 1..=wanted(&object) {
        if mine.iter().any(|task| task.slot == slot) {
            continue;
        }
        let Some((node, load)) = load.iter_mut().min_by_key(|(node, load)| (**load, **node)) else {
            return Ok(());
        };
        *load += 1;
        let id = format!("{:016x}", orch.clock().random());
        let task = Task::new(service, slot, "").id(id.clone());
        let changes = vec![Change::CreateTask(task, Some(3)), Change::Assign { id, node: *node }];
        orch.batch(changes).await?;
    }
    for task in mine.iter().filter(|task| task.slot > wanted(&object)) {
        orch.set_desired(&task.id, TaskState::Shutdown).await?;
    }
    Ok(())
}

// ---- every member ----

/// Serves a worker session or a user's request.
async fn serve(env: ProgramEnv, mut call: Connection, dispatcher: Dispatcher<MemberStore, ProgramClock>) {
    let sender = call.sender::<ToWorker>();
    let (node, resume) = match call.recv().await {
        Ok(ToManager::Open { node, resume }) => (node, resume),
        Ok(ToManager::Scale { service, replicas, number }) => {
            let orchestrator = Orchestrator::new(env.store(), env.clock());
            if scale(&orchestrator, &service, replicas, number).await.is_ok() {
                sender.send(ToWorker::Scaled);
                // The user closes the connection after the response.
                let _ = call.recv::<ToManager>().await;
            }
            return;
        }
        _ => return,
    };
    let Ok(mut session) = dispatcher.open(node, resume).await else { return };
    let speaker = session.handle();
    loop {
        tokio::select! {
            biased;
            said = call.recv::<ToManager>() => {
                let (speaker, sender) = (speaker.clone(), sender.clone());
                match said {
                    Ok(ToManager::Beat) => env.spawn(async move {
                        if let Ok(beat) = speaker.heartbeat().await {
                            sender.send(ToWorker::Beat(beat));
                        }
                    }),
                    Ok(ToManager::Report(reports)) => env.spawn(async move {
                        sender.send(ToWorker::Reported(speaker.report(reports).await.ok()));
                    }),
                    _ => return,
                }
            }
            update = session.next() => match update {
                Ok(update) => sender.send(ToWorker::Update(update)),
                Err(_) => return,
            }
        }
    }
}

async fn scale(orch: &Orch, service: &str, replicas: u64, number: u64) -> Result<(), Error> {
    let key = ObjectKey { kind: "service".into(), id: service.into() };
    let new = format!("{replicas} {number}");
    match orch.object(&key).await? {
        None => orch.create(Object::new(key, service, new)).await.map(drop),
        // The user has given this request up, and has decided again since.
        Some(stored) if spec(&stored).1 > number => Ok(()),
        Some(mut stored) => {
            stored.spec = new.into();
            orch.update(stored).await.map(drop)
        }
    }
}

/// Checks all tasks as this member reports them: no task moves to another node or goes back to an
/// earlier state.
async fn audit(orch: Orch, record: Record) {
    let mut known: BTreeMap<String, (Option<NodeId>, TaskState)> = BTreeMap::new();
    let mut follow = orch.follow(FollowTarget::Tasks, 0);
    let mut gone = BTreeSet::new();
    loop {
        let step = match follow.next().await {
            Ok(step) => step,
            Err(Error::Rejected(Rejection::Compacted { .. })) => {
                follow = orch.follow(FollowTarget::Tasks, 0);
                continue;
            }
            Err(_) => {
                orch.clock().sleep(Duration::from_millis(200)).await;
                continue;
            }
        };
        for task in step.tasks {
            let now = (task.node, task.status.state);
            if let Some((node, state)) = known.insert(task.id.clone(), now) {
                if node.is_some() && node != task.node {
                    record.violation(format!("task {} moved from {node:?} to {:?}", task.id, task.node));
                }
                if now.1 < state {
                    record.violation(format!("task {} went back from {state:?} to {:?}", task.id, now.1));
                }
            }
            if gone.contains(&task.id) {
                record.violation(format!("task {} came back", task.id));
            }
        }
        gone.extend(step.removed_tasks);
    }
}

/// Checks that the term of the last writer never decreases.
async fn audit_terms(orch: Orch, record: Record) {
    let leader = ObjectKey { kind: "leader".into(), id: "1".into() };
    let mut changes = Queue::new(orch.store().clone(), "audit", "_rk/x/leader/");
    let mut highest = 0;
    loop {
        if changes.next().await.is_err() {
            orch.clock().sleep(Duration::from_millis(200)).await;
            continue;
        }
        let Ok(Some(object)) = orch.object(&leader).await else { continue };
        let term: u64 = std::str::from_utf8(&object.status).unwrap().parse().unwrap_or(0);
        if term < highest {
            record.violation(format!("term {term} wrote after term {highest}"));
        }
        highest = highest.max(term);
    }
}

/// The services and tasks that a manager sees.
pub struct ClusterView {
    pub services: Vec<Object>,
    pub tasks: Vec<Task>,
}

pub async fn look(env: &ProgramEnv) -> Result<ClusterView, Error> {
    let orch = Orchestrator::new(env.store(), env.clock());
    let services = orch.objects("service", raft_kv_orchestration::ObjectBy::All, Page::all()).await?.items;
    Ok(ClusterView { services, tasks: orch.tasks(TaskBy::All, Page::all()).await?.items })
}
