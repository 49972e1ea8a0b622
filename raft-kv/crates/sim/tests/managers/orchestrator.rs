//! A small orchestrator's manager, which runs in the process of each member. Its control loops run
//! while the member leads. Worker sessions are always served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_orchestration::session::{
    Dispatcher, SessionOpening, SessionSettings, SessionUpdate, monitor_nodes,
};
use raft_kv_orchestration::{
    Cache, Change, Clock, Controller, FollowTarget, Kind, Leader, LeaderContext, Next, Object,
    ObjectKey, Orchestrator, Page, Reported, Task, TaskBy, TaskState, TaskStatus, WorkerState,
    run_while_leader,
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
    let duties = run_while_leader(env.leadership(), env.store(), env.clock(), "monitor", |duty| {
        let (orchestrator, leadership, record) =
            (orchestrator.fenced(duty.fence.clone()), leadership.clone(), record.clone());
        async move {
            let still_leads = move || {
                let now = *leadership.borrow();
                if !now.ready || now.term != duty.term {
                    record.violation(format!(
                        "the control loops of term {} run in {now:?}",
                        duty.term
                    ));
                }
            };
            // If one of the loops fails, all of them are restarted.
            tokio::select! {
                biased;
                _ = monitor_nodes(orchestrator.clone(), settings()) => {}
                _ = sign(&orchestrator, &duty, &still_leads) => {}
            }
        }
    });

    let scheduler = Controller::new("scheduler", orchestrator.clone(), env.leadership());
    tokio::join!(biased; duties, scheduler.objects::<Service>().tasks().workers().run(reconcile));
}

// ---- the leader ----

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
        // An equal status would not be written.
        let zeros = "0".repeat(orch.clock().random() as usize % 16);
        orch.set_status(&leader, format!("{zeros}{}", duty.term).into()).await?;
        orch.clock().sleep(Duration::from_millis(20)).await;
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Service {
    replicas: u64,
    /// The number of the user's decision.
    number: u64,
}

impl Kind for Service {
    const NAME: &str = "service";
}

pub fn wanted(service: &Object) -> u64 {
    spec(service).replicas
}

fn spec(service: &Object) -> Service {
    serde_json::from_slice(&service.spec).unwrap()
}

/// Keeps one running task for each slot of a service.
async fn reconcile(leader: Leader<MemberStore, ProgramClock>, id: String) -> Result<Next, Error> {
    let state = leader.state();
    let replicas = state.get::<Service>(&id)?.map_or(0, |service| service.spec.replicas);
    let lives = |task: &&Task| task.desired <= TaskState::Running && !task.status.state.is_final();
    let tasks: Vec<&Task> = state.tasks_of(&id).into_iter().filter(lives).collect();
    for task in tasks.iter().filter(|task| task.slot > replicas) {
        leader.set_desired(&task.id, TaskState::Shutdown).await?;
    }
    let slot = (1..=replicas).find(|slot| tasks.iter().all(|task| task.slot != *slot));
    let ready =
        state.workers().filter(|worker| worker.state == WorkerState::Ready).map(|worker| worker.id);
    let load =
        |node: &NodeId| state.tasks().filter(lives).filter(|task| task.node == Some(*node)).count();
    if let Some((slot, node)) = slot.zip(ready.min_by_key(load)) {
        let task = Task::new(id, slot, "").id(format!("{:016x}", leader.clock().random()));
        let assign = Change::Assign { id: task.id.clone(), node };
        leader.batch(vec![Change::CreateTask(task, Some(3)), assign]).await?;
    }
    Ok(Next::Idle)
}

// ---- every member ----

/// Serves a worker session or a user's request.
async fn serve(
    env: ProgramEnv,
    mut call: Connection,
    dispatcher: Dispatcher<MemberStore, ProgramClock>,
) {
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

    let Ok(mut session) = dispatcher.open(SessionOpening::new(node, "worker").resume(resume)).await
    else {
        return;
    };

    let speaker = session.handle();
    loop {
        tokio::select! {
            biased;
            said = call.recv::<ToManager>() => {
                let (speaker, sender) = (speaker.clone(), sender.clone());
                match said {
                    Ok(ToManager::Beat) => match speaker.heartbeat().await {
                        Ok(beat) => sender.send(ToWorker::Beat(beat)),
                        Err(_) => return,
                    },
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
    let new = serde_json::to_vec(&Service { replicas, number }).unwrap();
    match orch.object(&key).await? {
        None => orch.create(Object::new(key, service, new)).await.map(drop),
        // The user has given this request up, and has decided again since.
        Some(stored) if spec(&stored).number > number => Ok(()),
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
                    record.violation(format!(
                        "task {} moved from {node:?} to {:?}",
                        task.id, task.node
                    ));
                }
                if now.1 < state {
                    record.violation(format!(
                        "task {} went back from {state:?} to {:?}",
                        task.id, now.1
                    ));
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
    let mut changes = None;
    let mut highest = 0;
    loop {
        let Some(cache) = &mut changes else {
            orch.clock().sleep(Duration::from_millis(200)).await;
            changes = orch.cache().await.ok();
            continue;
        };
        if Cache::changed(cache).await.is_err() {
            orch.clock().sleep(Duration::from_millis(200)).await;
        }
        let Some(object) = cache.state().objects("leader").next() else { continue };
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
    let services =
        orch.objects("service", raft_kv_orchestration::ObjectBy::All, Page::all()).await?.items;
    Ok(ClusterView { services, tasks: orch.tasks(TaskBy::All, Page::all()).await?.items })
}
