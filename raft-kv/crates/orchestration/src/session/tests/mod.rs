//! A worker always ends up with the right state, whatever happens to its connection and to history.
//! Also tests the leader's control loop for nodes. Time is paused and advances only when all tasks
//! wait.

mod outages;
mod reports;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::test_support::{TestClock, TestStore};
use bytes::Bytes;
use proptest::prelude::*;
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::from_millis;

use super::{
    AssignedTask, Dispatcher, RequiredObject, SessionSettings, SessionUpdate, WorkerSession,
    monitor_nodes,
};
use crate::session::SessionOpening;
use crate::types::{
    Object, ObjectKey, Task, TaskState, TaskStatus, WorkerDescription, WorkerState,
};
use crate::{Orchestrator, Reported};

type Orch = Orchestrator<TestStore, TestClock>;
type Opened = WorkerSession<TestStore, TestClock>;

/// Runs a test on this thread, with paused time.
pub(crate) fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(test)
}

fn small() -> SessionSettings {
    SessionSettings { max_items: 2, max_bytes: 1000, ..Default::default() }
}

fn secret(id: u8) -> ObjectKey {
    ObjectKey { kind: "secret".into(), id: format!("s/{id}%") }
}

fn object(id: u8, spec: u64) -> Object {
    Object::new(secret(id), format!("secret-{id}"), spec.to_string())
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, from_millis(1))
}

pub(crate) fn task(id: &str, refs: &[u8]) -> Task {
    Task {
        id: id.into(),
        labels: vec![("a".into(), "b".into())],
        refs: refs.iter().map(|id| secret(*id)).collect(),
        ..Task::new("web", 1, "run")
    }
}

/// The state of a worker.
#[derive(Clone, Default, Debug)]
struct TestWorker {
    tasks: BTreeMap<String, AssignedTask>,
    objects: BTreeMap<ObjectKey, RequiredObject>,
    token: Bytes,
    whole: usize,
    sent: usize,
}

impl TestWorker {
    fn take(&mut self, update: SessionUpdate) -> Result<(), String> {
        if update.applies_to.is_empty() {
            self.tasks.clear();
            self.objects.clear();
            self.whole += 1;
        } else if update.applies_to != self.token {
            return Err("a gap".into());
        }
        self.token = update.results_in;
        for id in update.removed {
            self.tasks.remove(&id);
        }
        for key in update.removed_objects {
            self.objects.remove(&key);
        }
        self.sent += update.tasks.len() + update.objects.len();
        self.tasks.extend(update.tasks.into_iter().map(|task| (task.id.clone(), task)));
        self.objects.extend(update.objects.into_iter().map(|object| (object.key.clone(), object)));
        Ok(())
    }

    fn resume(&self) -> Option<Bytes> {
        (!self.token.is_empty()).then(|| self.token.clone())
    }

    /// Applies all updates that are available now.
    async fn catch_up(&mut self, session: &mut Opened) -> Result<(), String> {
        loop {
            let update = session.next().await.map_err(|error| error.to_string())?;
            let more = update.more;
            self.take(update)?;
            if !more {
                return Ok(());
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Task {
        id: u8,
        node: u8,
        refs: Vec<u8>,
    },
    Desired {
        id: u8,
    },
    Gone {
        id: u8,
    },
    Object {
        id: u8,
    },
    ObjectGone {
        id: u8,
    },
    Compact,
    /// The worker applies this number of updates.
    Take(u8),
    /// An update is lost together with the connection.
    Lose,
    /// The connection breaks, and the worker connects to another member.
    Break,
    /// The worker loses its state.
    Forget,
    /// The next calls of the store fail.
    Fail(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let refs = prop::collection::vec(0u8..4, 0..3);
    prop_oneof![
        4 => (0u8..12, 0u8..3, refs).prop_map(|(id, node, refs)| Step::Task { id, node, refs }),
        3 => (0u8..12).prop_map(|id| Step::Desired { id }),
        2 => (0u8..12).prop_map(|id| Step::Gone { id }),
        3 => (0u8..4).prop_map(|id| Step::Object { id }),
        1 => (0u8..4).prop_map(|id| Step::ObjectGone { id }),
        1 => Just(Step::Compact),
        4 => (1u8..4).prop_map(Step::Take),
        1 => Just(Step::Lose),
        2 => Just(Step::Break),
        1 => Just(Step::Forget),
        1 => (1u8..3).prop_map(Step::Fail),
    ]
}

const NODE: NodeId = NodeId(0x10);
/// The first one is the worker under test. The id of the second one has the same prefix.
const NODES: [NodeId; 3] = [NODE, NodeId(0x11), NodeId(0x20)];

/// The expected state.
#[derive(Default)]
struct Model {
    tasks: BTreeMap<String, (NodeId, TaskState, Vec<ObjectKey>)>,
    objects: BTreeMap<ObjectKey, Bytes>,
    made: u64,
}

async fn history(steps: &[Step]) -> Result<(), String> {
    let (world, orch) = orchestrator();
    let mut model = Model::default();
    let mut worker = TestWorker::default();
    let mut session: Option<Opened> = None;

    for step in steps {
        world.fail(0);
        act(&orch, &world, &mut model, step).await.map_err(|error| format!("{step:?}: {error}"))?;
        match step {
            Step::Take(count) => {
                for _ in 0..*count {
                    let mut open = match session.take() {
                        Some(open) => open,
                        None => reopen(&orch, &worker).await?,
                    };
                    let waited = tokio::time::timeout(Duration::from_secs(100), open.next()).await;
                    let update = waited
                        .map_err(|_| "no update arrives")?
                        .map_err(|error| error.to_string())?;
                    worker.take(update)?;
                    session = Some(open);
                }
            }
            Step::Lose => {
                if let Some(mut open) = session.take() {
                    open.next().await.map_err(|error| error.to_string())?;
                }
            }
            Step::Break => session = None,
            Step::Forget => (session, worker.token) = (None, Bytes::new()),
            _ => {}
        }
        check_foreign(&worker, &model)?;
    }

    world.fail(0);
    let mut open = reopen(&orch, &worker).await?;
    worker.catch_up(&mut open).await?;
    check_foreign(&worker, &model)?;

    let own: BTreeMap<&String, _> = model.tasks.iter().filter(|(_, task)| task.0 == NODE).collect();
    let has: BTreeMap<&String, _> = worker.tasks.iter().collect();
    if own.keys().ne(has.keys()) {
        return Err(format!("tasks {:?}, expected {:?}", has.keys(), own.keys()));
    }
    for (id, task) in &own {
        if has[id].desired != task.1 || has[id].refs != task.2 {
            return Err(format!("task {id} is outdated"));
        }
    }

    let running = own.values().filter(|task| task.1 <= TaskState::Running);
    let expect: BTreeMap<ObjectKey, Bytes> = running
        .flat_map(|task| &task.2)
        .filter_map(|key| Some((key.clone(), model.objects.get(key)?.clone())))
        .collect();
    let objects = worker.objects.iter().map(|(key, object)| (key.clone(), object.spec.clone()));
    let objects: BTreeMap<_, _> = objects.collect();
    if objects != expect {
        return Err(format!("objects {objects:?}, expected {expect:?}"));
    }
    Ok(())
}

async fn reopen(orch: &Orch, worker: &TestWorker) -> Result<Opened, String> {
    let dispatcher = Dispatcher::new(orch.clone(), small());
    // Retry if the store fails.
    for _ in 0..100 {
        match dispatcher.open(SessionOpening::new(NODE, "worker").resume(worker.resume())).await {
            Ok(open) => return Ok(open),
            Err(Error::NotDone(_)) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    Err("the session can't be opened".into())
}

fn check_foreign(worker: &TestWorker, model: &Model) -> Result<(), String> {
    for id in worker.tasks.keys() {
        if model.tasks.get(id).is_some_and(|task| task.0 != NODE) {
            return Err(format!("task {id} is another node's"));
        }
    }
    Ok(())
}

async fn act(orch: &Orch, world: &TestStore, model: &mut Model, step: &Step) -> Result<(), Error> {
    model.made += 1;
    // Ids are never reused.
    let newest = |id: u8, model: &Model| {
        model.tasks.keys().rev().find(|have| have.starts_with(&format!("t{id}-"))).cloned()
    };

    match step {
        Step::Task { id, node, refs } => {
            let node = NODES[usize::from(*node)];
            let name = format!("t{id}-{:06}", model.made);
            let task =
                Task { node: Some(node), status: status(TaskState::Assigned), ..task(&name, refs) };
            let created = orch.create_task(task).await?;
            model.tasks.insert(name, (node, created.desired, created.refs));
        }
        Step::Desired { id } => {
            if let Some(name) = newest(*id, model) {
                let task = model.tasks.get_mut(&name).unwrap();
                let next = if task.1 == TaskState::Running {
                    TaskState::Shutdown
                } else {
                    TaskState::Remove
                };
                if task.1 < next {
                    orch.set_desired(&name, next).await?;
                    task.1 = next;
                }
            }
        }
        Step::Gone { id } => {
            if let Some(name) = newest(*id, model) {
                orch.delete_task(&name).await?;
                model.tasks.remove(&name);
            }
        }
        Step::Object { id } => {
            put_object(orch, *id, model.made).await?;
            model.objects.insert(secret(*id), model.made.to_string().into());
        }
        Step::ObjectGone { id } => {
            if model.objects.remove(&secret(*id)).is_some() {
                let stored = orch.object(&secret(*id)).await?.expect("the object exists");
                orch.delete(&secret(*id), stored.version).await?;
            }
        }
        Step::Compact => world.compact(),
        Step::Fail(count) => world.fail(usize::from(*count)),
        Step::Take(_) | Step::Lose | Step::Break | Step::Forget => {}
    }
    Ok(())
}

async fn put_object(orch: &Orch, id: u8, spec: u64) -> Result<(), Error> {
    match orch.object(&secret(id)).await? {
        Some(stored) => {
            orch.update(Object { version: stored.version, ..object(id, spec) }).await.map(drop)
        }
        None => orch.create(object(id, spec)).await.map(drop),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_worker_gets_the_right_state(steps in prop::collection::vec(step(), 1..60)) {
        prop_assert_eq!(run(history(&steps)), Ok(()));
    }
}

/// A sequence of steps with tasks of several workers, which change together.
fn telling() -> Vec<Step> {
    let task = |id, node| Step::Task { id, node, refs: vec![id % 4] };
    vec![
        task(0, 0),
        Step::Object { id: 0 },
        Step::Take(3),
        task(1, 1),
        task(2, 0),
        task(3, 0),
        Step::Take(2),
        Step::Break,
    ]
}

#[test]
fn a_worker_gets_every_change_of_its_own_tasks_and_no_others() {
    assert_eq!(run(history(&telling())), Ok(()));
}

/// The sessions of a member with the default settings.
fn member(orch: &Orch) -> Dispatcher<TestStore, TestClock> {
    Dispatcher::new(orch.clone(), SessionSettings::default())
}

fn orchestrator() -> (TestStore, Orch) {
    let world = TestStore::new();
    (world.clone(), Orchestrator::new(world, TestClock::new()))
}

async fn give(orch: &Orch, id: &str, node: NodeId, refs: &[u8]) {
    let made = Task { node: Some(node), status: status(TaskState::Assigned), ..task(id, refs) };
    orch.create_task(made).await.unwrap();
}

/// An attacker with a copy of the state can give a worker tasks, along with a valid token.
#[tokio::test(start_paused = true)]
async fn a_worker_with_a_new_certificate_receives_the_whole_state() {
    let (_world, orch) = orchestrator();
    give(&orch, "own", NODE, &[]).await;
    let mut worker = TestWorker::default();
    let mut session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    drop(session);

    give(&orch, "later", NODE, &[]).await;
    let renewed = SessionOpening::new(NODE, "worker").key(raft_kv_types::KeyDigest([1; 32]));
    let mut session = member(&orch).open(renewed.resume(worker.resume())).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    assert_eq!(worker.whole, 2);
}

#[tokio::test(start_paused = true)]
async fn a_session_resumed_on_any_member_sends_only_changes() {
    let (world, orch) = orchestrator();
    for number in 0..50 {
        give(&orch, &format!("t{number:02}"), NODE, &[]).await;
    }

    let mut worker = TestWorker::default();
    let mut session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    assert_eq!(worker.whole, 1);
    assert_eq!(worker.sent, 50);

    drop(session);
    orch.set_desired("t07", TaskState::Shutdown).await.unwrap();
    let other = member(&orch);
    let mut session =
        other.open(SessionOpening::new(NODE, "worker").resume(worker.resume())).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    assert_eq!(worker.whole, 1);
    assert_eq!(worker.sent, 51);

    drop(session);
    world.compact();
    orch.delete_task("t08").await.unwrap();
    world.compact();
    let mut session =
        other.open(SessionOpening::new(NODE, "worker").resume(worker.resume())).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    assert_eq!(
        (worker.whole, worker.tasks.len()),
        (2, 49),
        "after a compaction, the whole state is sent"
    );
}

#[tokio::test(start_paused = true)]
async fn many_sessions_take_turns_to_send_their_changes() {
    let (_, orch) = orchestrator();
    let dispatcher = member(&orch);
    tokio::spawn(dispatcher.watch().await.unwrap());
    let mut sessions = Vec::new();
    for node in (1..=40).map(NodeId) {
        let mut session = dispatcher.open(SessionOpening::new(node, "worker")).await.unwrap();
        session.next().await.unwrap();
        give(&orch, &node.to_string(), node, &[]).await;
        sessions.push(session);
    }
    let began = tokio::time::Instant::now();
    let updates = futures_util::future::try_join_all(sessions.iter_mut().map(WorkerSession::next))
        .await
        .unwrap();
    assert!(updates.iter().all(|update| update.tasks.len() == 1));
    assert!((150..1000).contains(&began.elapsed().as_millis()), "three turns");
}

#[tokio::test(start_paused = true)]
async fn foreign_tokens_start_with_the_complete_state() {
    let (_, orch) = orchestrator();
    give(&orch, "mine", NODE, &[]).await;
    give(&orch, "theirs", NODES[1], &[]).await;

    let dispatcher = member(&orch);
    let foreign = dispatcher
        .open(SessionOpening::new(NODES[1], "worker"))
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .results_in;
    for token in
        [foreign, Bytes::from_static(b"x"), Bytes::from(vec![0; 5000]), Bytes::from(vec![7; 44])]
    {
        let update = dispatcher
            .open(SessionOpening::new(NODE, "worker").resume(Some(token)))
            .await
            .unwrap()
            .next()
            .await
            .unwrap();
        assert!(update.applies_to.is_empty());
        assert_eq!(update.tasks.iter().map(|task| &task.id).collect::<Vec<_>>(), ["mine"]);
    }
}

#[tokio::test(start_paused = true)]
async fn changes_are_batched_and_idle_sessions_get_new_tokens() {
    let (_, orch) = orchestrator();
    orch.create(object(1, 1)).await.unwrap();
    give(&orch, "a", NODE, &[1]).await;

    let dispatcher = member(&orch);
    let running = dispatcher.clone();
    let task = tokio::spawn(async move { running.run().await });

    let mut worker = TestWorker::default();
    let mut session = dispatcher.open(SessionOpening::new(NODE, "worker")).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();
    assert_eq!(worker.objects.len(), 1);

    let change = async {
        tokio::time::sleep(Duration::from_millis(5)).await;
        give(&orch, "b", NODE, &[1]).await;
        give(&orch, "c", NODE, &[1]).await;
        put_object(&orch, 1, 2).await.unwrap();
        give(&orch, "d", NODES[1], &[1]).await;
    };
    let (update, ()) = tokio::join!(session.next(), change);
    let update = update.unwrap();
    assert_eq!(update.tasks.len(), 2, "{update:?}");
    assert_eq!(update.objects.len(), 1, "{update:?}");
    worker.take(update).unwrap();

    let before = orch.clock().clone();
    let began = crate::store::Clock::now(&before);
    let update = session.next().await.unwrap();
    assert!(update.is_empty() && !update.results_in.is_empty());
    let took = crate::store::Clock::now(&before).duration_since(began).unwrap();
    assert!(took >= Duration::from_secs(59), "the session was not woken earlier");
    worker.take(update).unwrap();

    task.abort();
}

#[tokio::test(start_paused = true)]
async fn a_newer_session_on_another_member_takes_over() {
    let (_, orch) = orchestrator();
    let (one, two) = (member(&orch), member(&orch));
    let running = one.clone();
    let task = tokio::spawn(async move { running.run().await });
    let mut old = one.open(SessionOpening::new(NODE, "worker")).await.unwrap();
    old.next().await.unwrap();
    let (ended, new) = tokio::join!(old.next(), async {
        tokio::time::sleep(Duration::from_millis(5)).await;
        two.open(SessionOpening::new(NODE, "worker")).await.unwrap()
    });
    assert_eq!(ended.map(drop), Err(Rejection::SessionReplaced.into()));
    assert_eq!(
        old.handle().report(Vec::<crate::TaskReport>::new()).await.map(drop),
        Err(Rejection::SessionReplaced.into())
    );
    assert!(new.handle().heartbeat().await.is_ok());
    task.abort();
}

#[tokio::test(start_paused = true)]
async fn a_node_can_report_only_its_own_tasks() {
    let (_, orch) = orchestrator();
    give(&orch, "mine", NODE, &[]).await;
    give(&orch, "theirs", NODES[1], &[]).await;
    let session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    let report = |ids: &[&str]| {
        ids.iter().map(|id| ((*id).to_owned(), status(TaskState::Running))).collect()
    };

    let responses = session.handle().report(report(&["mine", "theirs", "nobodys"])).await.unwrap();
    assert_eq!(responses, [Reported::Committed, Reported::NotAssigned, Reported::NotAssigned]);
    assert_eq!(orch.task("theirs").await.unwrap().unwrap().status.state, TaskState::Assigned);

    assert!(session.handle().report(report(&["x"; 101])).await.is_err());
    let long = TaskStatus { message: "ä".repeat(5000), ..status(TaskState::Running) };
    session.handle().report(vec![("mine".into(), long)]).await.unwrap();
    assert_eq!(orch.task("mine").await.unwrap().unwrap().status.message, "ä".repeat(2046) + "…");

    assert!(
        session
            .handle()
            .describe(WorkerDescription::new(
                String::new(),
                vec![0; crate::limits::MAX_DESCRIPTION_BYTES + 1]
            ))
            .await
            .is_err()
    );
    assert!(
        session
            .handle()
            .describe(WorkerDescription::new("a\u{1b}[2J\nb", Bytes::new()))
            .await
            .is_err()
    );
    session.handle().describe(WorkerDescription::new("rack7", "linux")).await.unwrap();
    assert_eq!(orch.worker(NODE).await.unwrap().unwrap().name, "rack7");
}

#[tokio::test(start_paused = true)]
async fn a_status_has_the_time_at_which_a_member_first_heard_of_its_state() {
    let (world, orch) = orchestrator();
    give(&orch, "a", NODE, &[]).await;
    let session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    let now = crate::store::Clock::now(orch.clock());
    let ahead = TaskStatus::new(TaskState::Failed, now + Duration::from_secs(600));

    session.handle().report(vec![("a".into(), ahead.clone())]).await.unwrap();
    let revision = world.revision();
    tokio::time::sleep(Duration::from_secs(3)).await;
    session.handle().report(vec![("a".into(), ahead)]).await.unwrap();

    assert_eq!(orch.task("a").await.unwrap().unwrap().status.at, now);
    assert_eq!(world.revision(), revision);
}

#[tokio::test(start_paused = true)]
async fn opening_a_session_reads_only_the_nodes_own_tasks() {
    let (world, orch) = orchestrator();
    for number in 0..300 {
        give(&orch, &format!("t{number:03}"), if number < 10 { NODE } else { NODES[2] }, &[]).await;
    }
    let dispatcher = member(&orch);
    tokio::spawn(dispatcher.watch().await.unwrap());
    let mut session = dispatcher.open(SessionOpening::new(NODE, "worker")).await.unwrap();
    world.take_keys_read();
    assert_eq!(session.next().await.unwrap().tasks.len(), 10);
    assert!(world.take_keys_read() <= 40, "only the node's own tasks are read");
    for id in ["a", "b", "c"] {
        give(&orch, id, NODE, &[]).await;
        world.take_keys_read();
        assert_eq!(session.next().await.unwrap().tasks.len(), 1);
    }
    assert_eq!(world.take_keys_read(), 2, "only the new task is read");
}

#[tokio::test(start_paused = true)]
async fn node_states_are_recorded_and_lost_tasks_orphaned() {
    let (world, orch) = orchestrator();
    give(&orch, "a", NODE, &[]).await;
    let settings = SessionSettings { orphan_after: Duration::from_secs(30), ..Default::default() };
    member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    let duty = tokio::spawn(monitor_nodes(orch.clone(), settings));

    let until = async |state| {
        for _ in 0..1000 {
            if orch.worker(NODE).await.unwrap().unwrap().state == state {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("it does not become {state:?}");
    };

    until(WorkerState::Ready).await;

    world.expire_leases();
    until(WorkerState::Unreachable).await;
    until(WorkerState::Down).await;

    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(orch.task("a").await.unwrap().unwrap().status.state, TaskState::Assigned);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let task = orch.task("a").await.unwrap().unwrap();
    assert_eq!(task.status.state, TaskState::Orphaned);
    assert_eq!(task.desired, TaskState::Shutdown);

    member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    until(WorkerState::Ready).await;
    duty.abort();
}

#[tokio::test(start_paused = true)]
async fn a_new_monitor_lets_workers_reconnect_before_it_orphans_tasks() {
    let (world, orch) = orchestrator();
    for (id, node) in [("returns", NODE), ("lost", NODES[1])] {
        give(&orch, id, node, &[]).await;
        drop(member(&orch).open(SessionOpening::new(node, "worker")).await.unwrap());
        orch.set_worker_state(node, WorkerState::Down).await.unwrap();
    }
    world.expire_leases();
    let settings = SessionSettings { orphan_after: Duration::from_secs(60), ..Default::default() };
    // The whole cluster is down, or a backup ages.
    tokio::time::sleep(2 * settings.orphan_after).await;
    let duty = tokio::spawn(monitor_nodes(orch.clone(), settings.clone()));
    tokio::time::sleep(settings.ttl()).await;
    let _session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    tokio::time::sleep(2 * settings.ttl()).await;
    for (id, state) in [("returns", TaskState::Assigned), ("lost", TaskState::Orphaned)] {
        assert_eq!(orch.task(id).await.unwrap().unwrap().status.state, state, "{id}");
    }
    duty.abort();
}

#[tokio::test(start_paused = true)]
async fn a_worker_loses_the_objects_of_a_task_that_ends() {
    let (_, orch) = orchestrator();
    for (id, object) in [("stopped", 0), ("failed", 1), ("orphaned", 2), ("running", 3)] {
        put_object(&orch, object, 1).await.unwrap();
        give(&orch, id, NODE, &[object]).await;
    }
    let objects_of = async |worker: &mut TestWorker| {
        let mut session = reopen(&orch, worker).await.unwrap();
        worker.catch_up(&mut session).await.unwrap();
        Vec::from_iter(worker.objects.keys().cloned())
    };
    let mut worker = TestWorker::default();
    assert_eq!(objects_of(&mut worker).await.len(), 4);

    orch.set_desired("stopped", TaskState::Shutdown).await.unwrap();
    orch.report(NODE, vec![("failed".into(), status(TaskState::Failed))]).await.unwrap();
    orch.set_task_status("orphaned", status(TaskState::Orphaned)).await.unwrap();
    assert_eq!(objects_of(&mut worker).await, [secret(3)]);

    put_object(&orch, 0, 2).await.unwrap();
    assert_eq!(objects_of(&mut worker).await, [secret(3)]);
    assert_eq!(objects_of(&mut TestWorker::default()).await, [secret(3)]);

    give(&orch, "again", NODE, &[1]).await;
    assert_eq!(objects_of(&mut worker).await, [secret(1), secret(3)]);
}

#[tokio::test(start_paused = true)]
async fn an_object_that_returns_is_sent_at_once() {
    let (_, orch) = orchestrator();
    give(&orch, "a", NODE, &[1]).await;
    let dispatcher = member(&orch);
    let running = dispatcher.clone();
    let task = tokio::spawn(async move { running.run().await });

    let mut worker = TestWorker::default();
    let mut session = dispatcher.open(SessionOpening::new(NODE, "worker")).await.unwrap();
    worker.catch_up(&mut session).await.unwrap();

    for exists in [true, false, true] {
        let change = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            match orch.object(&secret(1)).await.unwrap() {
                Some(stored) => orch.delete(&secret(1), stored.version).await.map(drop).unwrap(),
                None => put_object(&orch, 1, 1).await.unwrap(),
            }
        };
        let (update, ()) =
            tokio::join!(tokio::time::timeout(Duration::from_secs(5), session.next()), change);
        worker.take(update.expect("it comes before the refresh").unwrap()).unwrap();
        assert_eq!(worker.objects.contains_key(&secret(1)), exists);
    }

    task.abort();
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_died_before_any_monitor_saw_it_is_reported() {
    let (world, orch) = orchestrator();
    let _session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    world.expire_leases();
    let duty = tokio::spawn(monitor_nodes(orch.clone(), SessionSettings::default()));
    tokio::time::sleep(3 * SessionSettings::default().ttl()).await;
    assert_eq!(orch.worker(NODE).await.unwrap().unwrap().state, WorkerState::Down);
    duty.abort();
}

#[tokio::test(start_paused = true)]
async fn a_worker_cannot_fill_the_history() {
    let (world, orch) = orchestrator();
    give(&orch, "a", NODE, &[]).await;
    let session = member(&orch).open(SessionOpening::new(NODE, "worker")).await.unwrap();
    let (worker, before) = (session.handle(), world.revision());
    let description = |number: u64| Bytes::from(format!("{number:062000}"));
    for number in 0..500 {
        worker.describe(WorkerDescription::new("rack7", description(number))).await.unwrap();
    }
    let written = world.revision() - before;
    assert!((2..=40).contains(&written), "{written} revisions for 500 descriptions");
    // The newest description is stored in the end, and only once.
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        worker.heartbeat().await.unwrap();
    }
    assert_eq!(orch.worker(NODE).await.unwrap().unwrap().description, description(499));
    assert_eq!(world.revision() - before, written + 1);
    worker.describe(WorkerDescription::new("rack7", description(499))).await.unwrap();
    assert_eq!(
        world.revision() - before,
        written + 1,
        "an unchanged description is not stored again"
    );

    let (before, began) = (world.revision(), tokio::time::Instant::now());
    for number in 0..100 {
        let error = format!("{number:04000}");
        let failed = TaskStatus { error, ..status(TaskState::Failed) };
        assert_eq!(worker.report(vec![("a".into(), failed)]).await, Ok(vec![Reported::Committed]));
    }
    assert_eq!(world.revision() - before, 100, "no report is lost");
    assert!(
        began.elapsed() > Duration::from_secs(30),
        "100 reports took only {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_reconnecting_worker_writes_little() {
    let (world, orch) = orchestrator();
    let members = [(); 2].map(|()| member(&orch));
    let mut last = members[0].open(SessionOpening::new(NODE, "worker")).await.unwrap();

    let before = world.revision();
    for _ in 0..200 {
        let next = members[0].open(SessionOpening::new(NODE, "worker")).await.unwrap();
        assert_eq!(last.next().await.map(drop), Err(Rejection::SessionReplaced.into()));
        last = next;
    }
    assert_eq!(world.revision(), before, "sessions on the same member share a record");

    // The worker alternates between the members.
    let mut rejected = 0;
    for number in 0..200 {
        match members[number % 2].open(SessionOpening::new(NODE, "worker")).await {
            Ok(session) => last = session,
            Err(Error::NotDone(_)) => rejected += 1,
            Err(error) => panic!("{error}"),
        }
    }
    let written = world.revision() - before;
    assert!(rejected > 0 && written < 80, "{written} revisions, {rejected} sessions rejected");

    drop(last);
    tokio::time::sleep(Duration::from_secs(10)).await;
    for member in &members {
        assert!(
            member.open(SessionOpening::new(NODE, "worker")).await.is_ok(),
            "the worker can connect again soon"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn large_items_are_spread_over_pages_steps_and_updates() {
    const COUNT: usize = 12;
    let (_, orch) = orchestrator();
    let spec = Bytes::from(vec![0; 400_000]);
    for id in 0..COUNT as u8 {
        orch.create(Object { spec: spec.clone(), ..object(id, 0) }).await.unwrap();
        orch.create_task(Task { spec: spec.clone(), ..task(&id.to_string(), &[id]) })
            .await
            .unwrap();
        orch.assign(&id.to_string(), NODE).await.unwrap();
    }
    let all = orch.tasks(crate::TaskBy::All, crate::Page::all()).await.unwrap();
    assert_eq!(all.items.len(), COUNT);
    // One small revision changes all tasks.
    let reports = all.items.iter().map(|task| (task.id.clone(), status(TaskState::Running)));
    orch.report(NODE, reports.collect()).await.unwrap();

    use crate::FollowTarget::{Objects, Tasks};
    for (target, after) in [(Objects("secret".into()), 0), (Tasks, 0), (Tasks, all.revision)] {
        let mut steps = orch.follow(target, after);
        let mut ids = std::collections::BTreeSet::new();
        for is_last in [false, false, false, true] {
            let step = steps.next().await.unwrap();
            assert_eq!(step.more, !is_last);
            assert_eq!(step.revision > after, is_last);
            ids.extend(step.objects.into_iter().map(|object| object.key.id));
            ids.extend(step.tasks.into_iter().map(|task| task.id));
        }
        assert_eq!(ids.len(), COUNT);
    }

    let mut session = Dispatcher::new(orch.clone(), SessionSettings::default())
        .open(SessionOpening::new(NODE, "worker"))
        .await
        .unwrap();
    let mut worker = TestWorker::default();
    while worker.tasks.len() + worker.objects.len() < 2 * COUNT {
        let update = session.next().await.unwrap();
        assert_eq!(update.tasks.len() + update.objects.len(), 2);
        worker.take(update).unwrap();
    }
}

#[tokio::test]
async fn tasks_that_never_had_a_worker_are_trimmed() {
    let (_, orch) = orchestrator();
    give(&orch, "stopping", NODE, &[]).await;
    for id in ["waiting", "stopped"] {
        orch.create_task(task(id, &[])).await.unwrap();
    }
    for id in ["stopping", "stopped"] {
        orch.set_desired(id, TaskState::Shutdown).await.unwrap();
    }
    assert_eq!(orch.trim("web", 1, 0).await, Ok(1));
    assert_eq!(orch.task("stopped").await, Ok(None));
}
