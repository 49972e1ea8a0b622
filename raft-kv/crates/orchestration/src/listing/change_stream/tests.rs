//! A client that applies every step of a stream has exactly the stored state at the end. This holds
//! with failing calls, compaction, and streams that start again or continue from an earlier
//! revision.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use raft_kv_types::time::from_millis;

use super::*;
use crate::test_support::{TestClock, TestStore};
use crate::{TaskState, TaskStatus};

type Orch = Orchestrator<TestStore, TestClock>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Create(u8),
    /// A manager sets the task's status.
    Pend(u8),
    Desire(u8),
    Delete(u8),
    Object(u8),
    DeleteObject(u8),
    Take,
    Compact,
    Fail,
    /// The connection breaks, and the client continues from the last complete revision.
    Again,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..5_u8).prop_map(Step::Create),
        3 => (0..5_u8).prop_map(Step::Pend),
        2 => (0..5_u8).prop_map(Step::Desire),
        2 => (0..5_u8).prop_map(Step::Delete),
        2 => (0..3_u8).prop_map(Step::Object),
        1 => (0..3_u8).prop_map(Step::DeleteObject),
        6 => Just(Step::Take),
        1 => Just(Step::Compact),
        1 => Just(Step::Fail),
        1 => Just(Step::Again),
    ]
}

fn object(key: &ObjectKey) -> Object {
    Object::new(key.clone(), key.id.clone(), "spec")
}

/// A client that applies the steps of one stream.
struct Follower {
    follow: ChangeStream<TestStore, TestClock>,
    subject: FollowTarget,
    /// The last complete revision.
    last_revision: Revision,
    known: BTreeMap<String, (Revision, Option<TaskState>)>,
}

impl Follower {
    fn new(orch: &Orch, subject: FollowTarget) -> Self {
        let follow = orch.follow(subject.clone(), 0);
        Self { follow, subject, last_revision: 0, known: BTreeMap::new() }
    }

    fn again(&mut self, orch: &Orch, after: Revision) {
        if after == 0 {
            self.known.clear();
        }
        self.follow = orch.follow(self.subject.clone(), after);
    }

    /// Applies the next step. Returns whether there was one.
    async fn take(&mut self, orch: &Orch) -> bool {
        let step = tokio::select! {
            biased;
            step = self.follow.next() => step,
            () = std::future::ready(()) => return false,
        };

        match step {
            Ok(step) => {
                assert!(
                    step.more || step.revision >= self.last_revision,
                    "the revision never goes back"
                );
                self.last_revision = step.revision;
                let objects =
                    step.objects.into_iter().map(|object| (object.key.id, (object.version, None)));
                let tasks = step
                    .tasks
                    .into_iter()
                    .map(|task| (task.id, (task.version, Some(task.status.state))));
                self.known.extend(objects.chain(tasks));
                let gone: BTreeSet<String> = step
                    .removed_objects
                    .into_iter()
                    .map(|key| key.id)
                    .chain(step.removed_tasks)
                    .collect();
                self.known.retain(|id, _| !gone.contains(id));
            }
            Err(Error::Rejected(Rejection::Compacted { .. })) => {
                self.last_revision = 0;
                self.again(orch, 0);
            }
            Err(_) => {}
        }
        true
    }

    async fn drain(&mut self, orch: &Orch) {
        while self.take(orch).await {
            tokio::task::yield_now().await;
        }
    }
}

async fn carry_out(world: &TestStore, orch: &Orch, step: Step) {
    let id = |number: u8| format!("t{number}");

    match step {
        Step::Create(number) => {
            let task = crate::session::tests::task(&id(number), &[]);
            let _ = orch.create_task(task).await;
        }
        Step::Pend(number) => {
            let status = TaskStatus::new(TaskState::Pending, from_millis(number.into()));
            let _ = orch.set_task_status(&id(number), status).await;
        }
        Step::Desire(number) => drop(orch.set_desired(&id(number), TaskState::Shutdown).await),
        Step::Delete(number) => drop(orch.delete_task(&id(number)).await),
        Step::Object(number) => {
            let key = ObjectKey { kind: "service".into(), id: number.to_string() };
            let _ = match orch.object(&key).await {
                Ok(Some(object)) => orch.update(object).await,
                Ok(None) => orch.create(object(&key)).await,
                Err(error) => Err(error),
            };
        }
        Step::DeleteObject(number) => {
            let key = ObjectKey { kind: "service".into(), id: number.to_string() };
            if let Ok(Some(object)) = orch.object(&key).await {
                let _ = orch.delete(&key, object.version).await;
            }
        }
        Step::Compact => world.compact(),
        Step::Fail => world.fail(1),
        Step::Take | Step::Again => {}
    }
    tokio::task::yield_now().await;
}

/// Whether both clients have the stored state at the end.
fn check(steps: &[Step]) -> bool {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let world = TestStore::new();
        let orch = Orchestrator::new(world.clone(), TestClock::new());
        let mut objects = Follower::new(&orch, FollowTarget::Objects("service".into()));
        let mut tasks = Follower::new(&orch, FollowTarget::Tasks);

        for step in steps {
            carry_out(&world, &orch, *step).await;
            for follower in [&mut objects, &mut tasks] {
                match step {
                    Step::Take => drop(follower.take(&orch).await),
                    Step::Again => {
                        let last_revision = follower.last_revision;
                        follower.again(&orch, last_revision);
                    }
                    _ => {}
                }
            }
        }

        // Use up the remaining injected failures.
        while orch.task("none").await.is_err() {}
        objects.drain(&orch).await;
        tasks.drain(&orch).await;

        let stored = orch.tasks(TaskBy::All, Page::all()).await.unwrap().items;
        let stored: BTreeMap<_, _> = stored
            .into_iter()
            .map(|task| (task.id, (task.version, Some(task.status.state))))
            .collect();
        let kept = orch.objects("service", ObjectBy::All, Page::all()).await.unwrap().items;
        let stored_objects: BTreeMap<_, _> =
            kept.into_iter().map(|object| (object.key.id, (object.version, None))).collect();
        tasks.known == stored && objects.known == stored_objects
    })
}

proptest! {
    #[test]
    fn applying_every_step_yields_the_stored_state(steps in prop::collection::vec(step(), 0..100)) {
        prop_assert!(check(&steps));
    }
}

#[tokio::test(start_paused = true)]
async fn workers_are_followed() {
    use futures_util::TryStreamExt;

    use crate::WorkerState;

    let orchestrator = Orchestrator::new(TestStore::new(), TestClock::new());
    let first = orchestrator.describe_worker(NodeId(5), "five".into(), "".into()).await.unwrap();
    let mut steps = orchestrator.follow(FollowTarget::Workers, 0).into_stream();
    assert_eq!(steps.try_next().await.unwrap().unwrap().workers, [first]);
    let down = orchestrator.set_worker_state(NodeId(5), WorkerState::Down).await.unwrap();
    assert_eq!(steps.try_next().await.unwrap().unwrap().workers, [down]);
    orchestrator.delete_worker(NodeId(5)).await.unwrap();
    assert_eq!(steps.try_next().await.unwrap().unwrap().removed_workers, [NodeId(5)]);
}
