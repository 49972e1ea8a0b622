//! Controllers and their cache, on a store in memory and with simulated time.

use std::collections::BTreeSet;

use raft_kv_types::error::Error;
use raft_kv_types::{NodeId, RaftRole};
use tokio::time::{Instant, sleep};

use super::*;
use crate::ext::ControllerExt;
use crate::session::tests::run;
use crate::test_support::{TestClock, TestStore};
use crate::tests::Service;
use crate::{
    Change, ChangedItem, Object, ObjectKey, Page, Task, TaskBy, TaskState, TaskStatus, WorkerState,
};

type TestLeader = Leader<TestStore, TestClock>;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

struct Manager {
    orchestrator: Orchestrator<TestStore, TestClock>,
    leadership: watch::Sender<Leadership>,
    /// The key and the time of each call.
    calls: Arc<Mutex<Vec<(String, Instant)>>>,
}

impl Manager {
    fn new() -> Self {
        let leads = Leadership { term: 1, role: RaftRole::Leader, leader: None, ready: true };
        let orchestrator = Orchestrator::new(TestStore::new(), TestClock::new());
        Self { orchestrator, leadership: watch::Sender::new(leads), calls: Arc::default() }
    }

    fn controller(&self) -> Controller<TestStore, TestClock> {
        let controller =
            Controller::new("test", self.orchestrator.clone(), self.leadership.subscribe());
        controller.objects::<Service>().tasks().workers().concurrency(2)
    }

    fn start<Fut>(&self, reconcile: impl Fn(TestLeader, String) -> Fut + Send + Sync + 'static)
    where
        Fut: Future<Output = Result<Next, Error>> + Send + 'static,
    {
        self.run(self.controller(), reconcile);
    }

    fn run<Fut>(
        &self,
        controller: Controller<TestStore, TestClock>,
        reconcile: impl Fn(TestLeader, String) -> Fut + Send + Sync + 'static,
    ) where
        Fut: Future<Output = Result<Next, Error>> + Send + 'static,
    {
        let calls = self.calls.clone();
        tokio::spawn(controller.run(move |leader, key| {
            calls.lock().push((key.clone(), Instant::now()));
            reconcile(leader, key)
        }));
    }

    /// Creates a service whose ID is also its name.
    async fn create(&self, id: &str) {
        let object = Object::new(ObjectKey::new("service", id), id, "{}");
        self.orchestrator.create(object).await.unwrap();
    }

    async fn task_count(&self) -> usize {
        self.orchestrator.tasks(TaskBy::All, Page::all()).await.unwrap().items.len()
    }

    async fn deploy(&self, name: &str) -> String {
        self.orchestrator.save(name, &Service::default()).await.unwrap()
    }

    /// Waits a minute, and returns the keys that were processed since the last call.
    async fn keys(&self) -> Vec<String> {
        sleep(MINUTE).await;
        self.calls.lock().drain(..).map(|(key, _)| key).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_processed_after_each_kind_of_change() {
    let manager = Manager::new();
    let orchestrator = &manager.orchestrator;
    let web = manager.deploy("web").await;
    manager.start(async |_, _| Ok(Next::Idle));
    assert_eq!(manager.keys().await, [web.as_str()]);
    orchestrator.set_status(&ObjectKey::new("service", &web), "up".into()).await.unwrap();
    assert_eq!(manager.keys().await, [web.as_str()]);
    orchestrator.create(Object::new(ObjectKey::new("network", "1"), "front", "")).await.unwrap();
    assert!(manager.keys().await.is_empty());

    let task = orchestrator.create_task(Task::new("deleted", 1, "")).await.unwrap();
    orchestrator.assign(&task.id, NodeId(5)).await.unwrap();
    assert_eq!(manager.keys().await, ["deleted"]);
    let running = TaskStatus::new(TaskState::Running, orchestrator.clock().now());
    orchestrator.report(NodeId(5), vec![(task.id, running)]).await.unwrap();
    assert_eq!(manager.keys().await, ["deleted"]);
    orchestrator.describe_worker(NodeId(5), "five".into(), "".into()).await.unwrap();
    assert_eq!(BTreeSet::from_iter(manager.keys().await), ["deleted".into(), web.clone()].into());
    orchestrator.transact(async |tx| tx.remove::<Service>("web").await).await.unwrap();
    assert_eq!(manager.keys().await, [web]);
}

#[tokio::test(start_paused = true)]
async fn a_failing_key_is_repeated_with_growing_pauses_and_delays_no_other() {
    let manager = Manager::new();
    let bad = Object::new(ObjectKey::new("service", "bad"), "bad", "image: yaml");
    manager.orchestrator.create(bad).await.unwrap();
    let panics = manager.deploy("panics").await;
    let ticks = manager.deploy("ticks").await;

    manager.start(async |leader, id| {
        if id == "bad" {
            leader
                .set_status(&ObjectKey::new("service", &id), format!("{:?}", Instant::now()).into())
                .await?;
        }
        assert_ne!(leader.state().get::<Service>(&id)?.unwrap().name, "panics");
        Ok(Next::After(Duration::from_secs(25)))
    });
    sleep(2 * MINUTE).await;

    let pauses = |key: &str| -> Vec<u128> {
        let times: Vec<_> =
            manager.calls.lock().iter().filter(|(of, _)| of == key).map(|(_, at)| *at).collect();
        times.windows(2).map(|pair| (pair[1] - pair[0]).as_millis()).collect()
    };

    // Jitter shortens each pause by up to half.
    let bounds = [100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 30_000, 30_000];
    for failing in [pauses("bad"), pauses(&panics)] {
        let fits = |(pause, bound): (&u128, u128)| (bound / 2..=bound + 1).contains(pause);
        assert!(
            failing.len() >= bounds.len() && failing.iter().zip(bounds).all(fits),
            "{failing:?}"
        );
    }
    assert_eq!(pauses(&ticks), [25_000; 4]);
}

/// The number of tasks after a controller has made sure that there is one, while watches are slow.
async fn tasks_with_a_slow_watch() -> usize {
    let manager = Manager::new();
    manager.orchestrator.store().delay_watches(Duration::from_secs(1));
    manager.deploy("web").await;
    manager.start(async |leader, id| {
        if leader.state().tasks_of(&id).is_empty() {
            leader.create_task(Task::new(id, 1, "")).await?;
        }
        Ok(Next::After(Duration::from_millis(300)))
    });
    sleep(Duration::from_secs(3)).await;
    manager.task_count().await
}

#[test]
fn no_decision_is_made_twice() {
    assert_eq!(run(tasks_with_a_slow_watch()), 1);
}

/// Whether a new leader with a slow watch knows the last task of the previous one.
async fn knows_the_last_task() -> bool {
    let manager = Manager::new();
    manager.leadership.send_modify(|now| now.ready = false);
    manager.orchestrator.store().delay_watches(Duration::from_secs(1));
    let web = manager.deploy("web").await;
    let (seen, mut calls) = tokio::sync::mpsc::unbounded_channel();
    manager.start(move |leader, id| {
        let _ = seen.send(leader.state().tasks_of(&id).len());
        async { Ok(Next::Idle) }
    });
    assert!(manager.keys().await.is_empty());
    let previous = Orchestrator::new(manager.orchestrator.store().clone(), TestClock::new());
    previous.create_task(Task::new(web, 1, "")).await.unwrap();
    manager.leadership.send_modify(|now| now.ready = true);
    calls.recv().await == Some(1)
}

#[test]
fn a_follower_catches_up_before_it_leads() {
    assert!(run(knows_the_last_task()));
}

#[tokio::test(start_paused = true)]
async fn only_its_own_workers_wake_a_settled_key() {
    let manager = Manager::new();
    let web = manager.deploy("web").await;
    manager.deploy("other").await;
    manager.orchestrator.create_task(Task::new(&web, 1, "").assigned(NodeId(5))).await.unwrap();
    manager.start(async |_, _| Ok(Next::Settled));
    assert_eq!(manager.keys().await.len(), 2);
    manager.orchestrator.describe_worker(NodeId(5), "five".into(), "".into()).await.unwrap();
    assert_eq!(manager.keys().await, [web]);
}

#[tokio::test(start_paused = true)]
async fn a_large_batch_is_divided_and_the_loads_follow_it() {
    let orchestrator = Manager::new().orchestrator;
    let mut cache = orchestrator.cache().await.unwrap();
    for (id, state) in [(1, WorkerState::Ready), (2, WorkerState::Ready), (3, WorkerState::Down)] {
        orchestrator.describe_worker(NodeId(id), "".into(), "".into()).await.unwrap();
        orchestrator.set_worker_state(NodeId(id), state).await.unwrap();
    }

    // With these, the first group has too many keys.
    let labels = Vec::from_iter((0..20).map(|name| (name.to_string(), String::new())));
    let task = |slot| Task::new("web", slot, "spec").labels(labels.clone()).assigned(NodeId(1));

    let before = orchestrator.store().revision();
    let created = (0..130).map(|slot| Change::CreateTask(task(slot), None));
    assert_eq!(orchestrator.apply_all(created.collect()).await, Ok(before + 3));
    cache.catch_up().await.unwrap();

    let ids = Vec::from_iter(cache.state().tasks_on(NodeId(1)).map(|task| task.id.clone()));
    orchestrator
        .apply_all(ids[4..].iter().cloned().map(Change::DeleteTask).collect())
        .await
        .unwrap();
    orchestrator.set_desired(&ids[0], TaskState::Shutdown).await.unwrap();
    let failed = TaskStatus::new(TaskState::Failed, orchestrator.clock().now());
    orchestrator.report(NodeId(1), vec![(ids[1].clone(), failed)]).await.unwrap();
    cache.catch_up().await.unwrap();

    let stored =
        orchestrator.tasks(TaskBy::Service("web".into()), Page::all()).await.unwrap().items;
    for state in [cache.state(), orchestrator.cache().await.unwrap().state()] {
        assert_eq!(state.tasks_of("web"), Vec::from_iter(&stored));
        assert_eq!(Vec::from_iter(state.least_loaded().take(5)), [2, 2, 1, 2, 1].map(NodeId));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_hang_are_reported_at_once_and_retried_after_all_others() {
    let manager = Manager::new();
    for id in ["a", "b"] {
        manager.create(id).await;
    }
    let controller = manager.controller().concurrency(1);
    let status = controller.observer();
    manager.run(controller, async |_, id| match id.as_str() {
        "a" | "b" => std::future::pending().await,
        _ => Ok(Next::Idle),
    });

    sleep(DEFAULT_STALL_TIMEOUT + SECOND).await;
    let failing = status().unwrap().failing;
    assert_eq!(Vec::from_iter(failing.keys()), ["a"]);
    assert!(failing["a"].contains("has not returned within 30s"), "{failing:?}");

    // The retry of `a` is already due, and is overtaken.
    manager.create("c").await;
    assert_eq!(manager.keys().await, ["a", "b", "c", "a", "b"]);
}

/// Returns the times of the calls for a key whose first call hangs, while other keys are always due.
async fn retries_in_a_busy_controller(is_changed_during_call: bool) -> Vec<u64> {
    let manager = Manager::new();
    for id in ["a", "b", "c", "d"] {
        manager.create(id).await;
    }
    let began = Instant::now();
    manager.start(move |leader, id| async move {
        if id == "a" && began.elapsed() < SECOND {
            std::future::pending::<()>().await;
        }
        sleep(SECOND).await;
        let status = format!("{:?}", Instant::now());
        leader.set_status(&ObjectKey::new("service", &id), status.into()).await?;
        Ok(if id == "a" { Next::Idle } else { Next::After(Duration::ZERO) })
    });

    sleep(SECOND).await;
    if is_changed_during_call {
        manager.orchestrator.save("a", &Service::default()).await.unwrap();
    }
    sleep(2 * MINUTE).await;

    let calls = manager.calls.lock();
    calls.iter().filter(|(key, _)| key == "a").map(|(_, at)| (*at - began).as_secs()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_busy_controller_retries_a_stalled_key_eventually_or_when_it_has_changed() {
    let unchanged = retries_in_a_busy_controller(false).await;
    assert!(matches!(unchanged[..], [0, 60..=62]), "{unchanged:?}");
    let changed = retries_in_a_busy_controller(true).await;
    assert!(matches!(changed[..], [0, 30..=32]), "{changed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_free_place_is_refilled_while_another_call_runs() {
    let manager = Manager::new();
    manager.create("a").await;
    manager.start(async |leader, id| {
        if id == "a" {
            sleep(20 * SECOND).await;
        } else if leader.state().tasks_of(&id).is_empty() {
            leader.create_task(Task::new(id, 1, "")).await?;
        }
        Ok(Next::Idle)
    });
    sleep(SECOND).await;

    for id in ["b", "c", "d"] {
        manager.create(id).await;
    }
    manager.orchestrator.set_status(&ObjectKey::new("service", "a"), "new".into()).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(manager.task_count().await, 3);

    // The change to `a` has waited for the end of its call.
    let calls_for_a = || manager.calls.lock().iter().filter(|(key, _)| key == "a").count();
    assert_eq!(calls_for_a(), 1);
    sleep(MINUTE).await;
    assert_eq!(calls_for_a(), 2);
}

#[tokio::test(start_paused = true)]
async fn overlapping_calls_choose_different_workers() {
    let manager = Manager::new();
    for id in [1, 2, 3].map(NodeId) {
        manager.orchestrator.describe_worker(id, "".into(), "".into()).await.unwrap();
        manager.orchestrator.set_worker_state(id, WorkerState::Ready).await.unwrap();
    }
    manager.start(async |leader, id| {
        if leader.state().tasks_of(&id).is_empty() {
            let worker = leader.placements().next().unwrap();
            sleep(if id == "a" { 10 * SECOND } else { SECOND }).await;
            leader.create_task(Task::new(id, 1, "").assigned(worker)).await?;
        }
        Ok(Next::Idle)
    });

    for id in ["a", "b", "c"] {
        manager.create(id).await;
        sleep(2 * SECOND).await;
    }
    sleep(MINUTE).await;
    let cache = manager.orchestrator.cache().await.unwrap();
    assert_eq!([1, 2, 3].map(|id| cache.state().load(NodeId(id))), [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn the_write_of_a_dropped_call_is_not_made_twice() {
    let manager = Manager::new();
    manager.orchestrator.store().delay_watches(10 * SECOND);
    manager.create("web").await;

    let controller = manager.controller().stalled_after(SECOND / 2);
    manager.run(controller, async |leader, id| {
        if leader.state().tasks_of(&id).is_empty() {
            // The call is dropped while it is waiting to ask for the outcome again.
            leader.store().lose_responses(2);
            leader.create_task(Task::new(id, 1, "")).await?;
        }
        Ok(Next::Idle)
    });

    assert!(manager.keys().await.len() > 1);
    assert_eq!(manager.task_count().await, 1);
}

#[tokio::test(start_paused = true)]
async fn only_the_status_writes_of_others_trigger_a_call() {
    let manager = Manager::new();
    let key = ObjectKey::new("service", "web");
    manager.create("web").await;
    // The controller's writes then arrive together with the other writer's.
    manager.orchestrator.store().delay_watches(SECOND);
    manager.start(async |leader, id| {
        for step in ["began", "ended"] {
            let status = format!("{step} at {:?}", Instant::now());
            leader.set_status(&ObjectKey::new("service", &id), status.into()).await?;
        }
        Ok(Next::Idle)
    });
    while manager.calls.lock().is_empty() {
        sleep(SECOND / 10).await;
    }

    manager.orchestrator.set_status(&key, "from an operator".into()).await.unwrap();
    assert_eq!(manager.keys().await, ["web", "web"]);
}

#[tokio::test(start_paused = true)]
async fn a_cache_reports_what_a_compaction_has_hidden() {
    let manager = Manager::new();
    let orchestrator = &manager.orchestrator;
    manager.deploy("unchanged").await;
    let removed = manager.deploy("removed").await;
    let mut cache = orchestrator.cache().await.unwrap();
    orchestrator.transact(async |tx| tx.remove::<Service>("removed").await).await.unwrap();
    let task = orchestrator.create_task(Task::new("job", 1, "")).await.unwrap();
    orchestrator.store().compact();
    let expected = [
        ChangedItem::Object(ObjectKey::new("service", removed)),
        ChangedItem::Task { id: task.id.clone(), service: "job".into() },
    ];
    assert_eq!(cache.changed().await.unwrap(), expected.into());
    assert_eq!(cache.state().tasks_of("job"), [&task]);
    assert_eq!(cache.state().list::<Service>().len(), 1);
    assert_eq!(cache.state().revision(), orchestrator.store().revision());
}

#[tokio::test(start_paused = true)]
async fn a_cache_shows_no_part_of_a_revision() {
    let orchestrator = Manager::new().orchestrator;
    orchestrator.store().deliver_parts();
    let mut cache = orchestrator.cache().await.unwrap();
    let deploy = orchestrator.transact(async |tx| {
        let id = tx.save("web", &Service::default()).await?;
        tx.create_task(Task::new(id, 1, "")).await
    });
    let id = deploy.await.unwrap();
    assert_eq!(cache.changed().await.unwrap().len(), 2);
    assert_eq!(cache.state().task(&id), orchestrator.task(&id).await.unwrap().as_ref());
}

#[tokio::test]
async fn a_call_that_blocks_its_thread_holds_up_no_other_key() {
    let manager = Manager::new();
    for id in ["a", "b"] {
        manager.create(id).await;
    }
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    let blocked = Mutex::new(blocked);
    let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();

    let controller = manager.controller().concurrency(1).stalled_after(SECOND / 2);
    let status = controller.observer();
    controller.spawn(move |_, id| {
        called.send(id.clone()).unwrap();
        if id == "a" {
            let _ = blocked.lock().recv();
        }
        async { Ok::<_, Error>(Next::Idle) }
    });
    assert_eq!([calls.recv().await.unwrap(), calls.recv().await.unwrap()], ["a", "b"]);

    let is_reported = |text: &String| text.contains("is blocking its thread");
    while !status().unwrap().failing.get("a").is_some_and(is_reported) {
        sleep(SECOND / 100).await;
    }
    assert!(calls.is_empty(), "a key has two calls at once");

    drop(release);
    while !status().unwrap().failing.is_empty() {
        sleep(SECOND / 100).await;
    }
}

#[tokio::test]
async fn a_call_times_out_even_if_its_tasks_block_the_runtime() {
    let manager = Manager::new();
    manager.create("a").await;
    let gate = Arc::new(tokio::sync::RwLock::new(()));
    let _closed = gate.clone().write_owned().await;

    let controller = manager.controller().stalled_after(SECOND / 2);
    let status = controller.observer();
    controller.spawn(move |_, _| {
        // There are more of these tasks than threads.
        for gate in std::iter::repeat_n(gate.clone(), 1000) {
            tokio::spawn(async move {
                while gate.try_read().is_err() {
                    std::thread::sleep(SECOND / 100);
                }
            });
        }
        std::future::pending::<Result<Next, Error>>()
    });

    let is_reported = async {
        while status().unwrap().failing.is_empty() {
            sleep(SECOND / 100).await;
        }
    };
    tokio::time::timeout(MINUTE, is_reported).await.unwrap();
}
