//! Runs the background tasks of a member. Each has a name and a health state, which appear in the
//! log, in `info` and in the alerts.
//!
//! A task must not handle errors that it cannot resolve; it returns them and is run again. A task
//! that panics stops the member, because a member with a bug must not continue with only some of
//! its tasks.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raft_kv_formats::info::BackgroundFailure;
use raft_kv_types::Leadership;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::task_health::{TaskError, TaskHealth};
use crate::internal_limits::{TASK_FAILURE_TIMEOUT, TASK_ROUND_TIMEOUT};
use crate::threads::NodeRuntime;

/// The pause after an error. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// How long a member that is behind may take to show progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// After an error between two rounds, a task counts as healthy again once the next wait has lasted
/// this long.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// The result of one round of a background task.
pub type RoundResult = Result<NextRound, TaskError>;

/// When the next round of a task begins. The task is idle until then, however long that takes.
pub struct NextRound(Option<BoxFuture<'static, Result<(), Error>>>);

impl NextRound {
    /// Starts the next round immediately.
    pub fn now() -> Self {
        Self::when(async { Ok(()) })
    }

    /// Starts the next round after a pause.
    pub fn after(pause: Duration) -> Self {
        Self::when(sleep(pause).map(Ok))
    }

    /// Starts the next round when `changes` has an unseen value, or after `pause` at the latest.
    pub fn on_change<T: Send + Sync + 'static>(
        mut changes: watch::Receiver<T>,
        pause: Duration,
    ) -> Self {
        Self::when(async move {
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep(pause) => {}
            }
            Ok(())
        })
    }

    /// Starts the next round when `event` completes. An error from it counts as an error of the
    /// round.
    pub fn when(event: impl Future<Output = Result<(), Error>> + Send + 'static) -> Self {
        Self(Some(event.boxed()))
    }

    /// Ends the task, because its work is done.
    pub fn never() -> Self {
        Self(None)
    }
}

/// The health of all background tasks of a member. It does not keep the member alive.
pub(crate) struct TaskRegistry {
    runtime: Weak<NodeRuntime>,
    leadership: watch::Receiver<Leadership>,
    ended: watch::Receiver<Option<Error>>,
    tasks: Mutex<Vec<Weak<Mutex<TaskHealth>>>>,
}

impl TaskRegistry {
    pub(crate) fn new(runtime: &Arc<NodeRuntime>) -> Self {
        let leadership = runtime.leadership();
        let runtime_ended = runtime.ended();
        Self {
            runtime: Arc::downgrade(runtime),
            leadership,
            ended: runtime_ended,
            tasks: Mutex::default(),
        }
    }

    /// The failures of the tasks that are failing, ordered by name.
    pub(crate) fn failures(&self) -> Vec<BackgroundFailure> {
        // Two listeners have tasks with the same names.
        let mut by_name = BTreeMap::new();
        for task in self.tasks.lock().iter().filter_map(Weak::upgrade) {
            let task = task.lock();
            by_name.extend(task.failure.clone().map(|failure| (task.name, failure)));
        }
        by_name.into_values().collect()
    }

    /// Lists a task for as long as the result exists.
    fn add(&self, name: &'static str) -> Arc<Mutex<TaskHealth>> {
        let health = Arc::new(Mutex::new(TaskHealth::new(name)));
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| task.strong_count() > 0);
        tasks.push(Arc::downgrade(&health));
        health
    }

    /// Whether the member is behind the cluster but making progress: it is waiting for its first
    /// state, receiving a snapshot, or applying entries.
    pub(crate) async fn is_catching_up(&self) -> bool {
        let Some(runtime) = self.runtime.upgrade() else { return false };
        let needs_snapshot = || !runtime.has_state() || runtime.incoming().is_busy();
        let applied = || runtime.read(raft_kv_store::read::applied).ok().map(|entry| entry.index);
        let before = applied();
        needs_snapshot()
            || runtime.barrier(PROGRESS_TIMEOUT).await.is_err()
                && (needs_snapshot() || applied() != before)
    }

    async fn member_ended(&self) {
        // An error means that the member is gone.
        let _ = self.ended.clone().wait_for(Option::is_some).await;
    }
}

/// Some background tasks of a member, from
/// [`LocalMember::background_tasks`](crate::LocalMember::background_tasks). They are aborted on
/// drop.
///
/// Names appear in the subjects of alerts, so they consist of lowercase letters and `-`.
#[must_use = "the tasks are aborted on drop"]
pub struct BackgroundTasks {
    registry: Arc<TaskRegistry>,
    running: JoinSet<()>,
}

impl BackgroundTasks {
    pub(crate) fn new(registry: Arc<TaskRegistry>) -> Self {
        Self { registry, running: JoinSet::new() }
    }

    /// Calls `round` with `state` repeatedly until the member ends, starting immediately. After an
    /// error, the next round begins within a second.
    ///
    /// The task is failing if its rounds have failed for [`TASK_FAILURE_TIMEOUT`], or if one takes
    /// longer than [`TASK_ROUND_TIMEOUT`]. Errors do not count if their cause is that there is no
    /// leader, or that the member is catching up.
    pub fn repeat<S: Send + 'static>(
        &mut self,
        name: &'static str,
        state: S,
        round: fn(&mut S) -> BoxFuture<'_, RoundResult>,
    ) {
        self.repeat_within(TASK_ROUND_TIMEOUT, name, state, round);
    }

    /// Like [`repeat`](Self::repeat), for rounds that may take up to `limit`.
    pub(crate) fn repeat_within<S: Send + 'static>(
        &mut self,
        limit: Duration,
        name: &'static str,
        mut state: S,
        round: fn(&mut S) -> BoxFuture<'_, RoundResult>,
    ) {
        let registry = self.registry.clone();
        let health = self.registry.add(name);
        self.start(&Handle::current(), name, async move {
            let rounds = async {
                let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
                let mut has_wait_failed = false;
                loop {
                    let error = match report_delay(round(&mut state), limit, &health).await {
                        Ok(NextRound(None)) => return health.lock().record_success(),
                        Ok(NextRound(Some(next))) => {
                            let works = || {
                                health.lock().record_success();
                                backoff.reset();
                            };
                            let waited = wait_for_round(next, has_wait_failed, works).await;
                            has_wait_failed = waited.is_err();
                            let Err(error) = waited else { continue };
                            error.into()
                        }
                        Err(error) => error,
                    };

                    let mut leadership = registry.leadership.clone();
                    let has_leader = leadership.borrow_and_update().leader.is_some();
                    let is_ready =
                        has_leader && !(error.is_timeout() && registry.is_catching_up().await);
                    health.lock().record_error(&error, is_ready, Instant::now());

                    tokio::select! {
                        Ok(()) = leadership.changed() => {}
                        () = sleep(backoff.next_pause()) => {}
                    }
                }
            };

            tokio::select! {
                biased;
                () = registry.member_ended() => {}
                () = rounds => {}
            }
        });
    }

    /// Runs a task that only reacts to events and has no errors of its own, such as a listener. It
    /// is failing if it ends while the member continues.
    pub fn serve(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.serve_on(&Handle::current(), name, task);
    }

    /// Runs a task that has no errors of its own, and ends when its work is done.
    pub(crate) fn once(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let health = self.registry.add(name);
        self.start(&Handle::current(), name, task.map(move |()| drop(health)));
    }

    pub(crate) fn serve_on(
        &mut self,
        runtime: &Handle,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let registry = self.registry.clone();
        let health = self.registry.add(name);
        self.start(runtime, name, async move {
            task.await;
            // Some tasks end just before the member does.
            if timeout(TASK_FAILURE_TIMEOUT, registry.member_ended()).await.is_err() {
                let why = "it has exited; look for the reason in the log, and restart the member";
                health.lock().fail(why, TASK_FAILURE_TIMEOUT);
                registry.member_ended().await;
            }
        });
    }

    fn start(
        &mut self,
        runtime: &Handle,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let member = self.registry.runtime.clone();
        let guarded = async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err()
                && let Some(member) = member.upgrade()
            {
                tracing::error!(
                    task = name,
                    "a background task has panicked; stopping this member"
                );
                let why = format!(
                    "internal error in the background task {name}; start the member again, and \
                     report the panic in its log"
                );
                member.fail(Error::Stopped(why.into()));
            }
        };

        // Boxed, so that the code that runs a task is compiled once.
        #[expect(clippy::disallowed_methods, reason = "a panic of the task stops the member")]
        self.running.spawn_on(guarded.boxed(), runtime);
    }

    /// Lets the tasks run on without this value.
    pub fn detach(mut self) {
        self.running.detach_all();
    }

    /// Aborts all tasks.
    pub fn abort(&mut self) {
        self.running.abort_all();
    }

    /// Aborts all tasks and waits for them, because a task keeps the state open until it has ended.
    pub(crate) async fn stop(&mut self) {
        self.running.shutdown().await;
    }
}

impl std::fmt::Debug for BackgroundTasks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackgroundTasks")
            .field("running", &self.running.len())
            .finish_non_exhaustive()
    }
}

/// Waits for the round that follows a successful round, and calls `works` once that success counts.
/// After a failed wait, a successful round proves nothing, because it may merely have opened a
/// watch that fails again.
async fn wait_for_round(
    mut next: BoxFuture<'static, Result<(), Error>>,
    has_wait_failed: bool,
    works: impl FnOnce(),
) -> Result<(), Error> {
    if has_wait_failed && let Ok(waited) = timeout(RECOVERY_TIME, &mut next).await {
        return waited.map(|()| works());
    }
    works();
    next.await
}

/// Completes a round, and marks its task as failing if that takes longer than `limit`. The round is
/// not cancelled: a second one would most likely wait for the same disk or thread.
async fn report_delay(
    mut round: BoxFuture<'_, RoundResult>,
    limit: Duration,
    health: &Mutex<TaskHealth>,
) -> RoundResult {
    if let Ok(result) = timeout(limit, &mut round).await {
        return result;
    }
    health.lock().fail("it makes no progress; check the disk of the member, or restart it", limit);
    round.await
}
