//! A control loop that runs on the leader: a cache, a queue of keys, and the manager's function for
//! one key.

mod calls;
mod dispatcher;
mod retry_queue;
mod status;
#[cfg(test)]
mod tests;
mod threads;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use calls::{Call, Failure, KeysInUse};
use dispatcher::{Dispatcher, EndedCall};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Leadership, NodeId};
pub use retry_queue::Next;
pub use status::ControllerStatus;
use status::Reporter;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Notify, watch};

use crate::limits::{DEFAULT_STALL_TIMEOUT, MAX_RECONCILE_PAUSE};
use crate::store::{Clock, KeyValueStore};
use crate::{Cache, CachedState, Fence, Index, Kind, Orchestrator, run_while_leader};

/// Pause after the cache of a follower has failed.
const FOLLOW_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Calls a function for each key whose state has changed, but only on the leader. A key is the ID
/// of an object.
///
/// - A new leader starts with all keys. Keys are processed [one at a time](Self::concurrency), and
///   a key that changes often is queued only once. Followers also keep the state in memory, so that
///   they can take over immediately.
/// - The function receives a [`Leader`], whose state reflects all earlier writes of the controller,
///   and whose writes are rejected once another member has taken over. A call in progress is
///   dropped when the member learns of the takeover.
/// - Errors and panics are logged, and the key is retried after 100 ms. The pause doubles up to 30
///   s, and only a new version of the key's object ends it early.
/// - A call that [takes too long](Self::stalled_after) is dropped, and counts as an error. Its key is
///   retried only when no other key is due.
/// - The statuses that the function writes for objects do not trigger another call.
///
/// ```no_run
/// # use raft_kv_orchestration::{Clock, Controller, KeyValueStore, Kind, Next, Task};
/// # use raft_kv_types::error::Error;
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct Service { image: String }
/// # impl Kind for Service { const NAME: &str = "service"; }
/// # fn example(controller: Controller<impl KeyValueStore, impl Clock>) {
/// // Creates one task for each service.
/// controller.objects::<Service>().tasks().spawn(async |leader, id| {
///     let service = leader.state().get::<Service>(&id)?;
///     if let Some(service) = service.filter(|_| leader.state().tasks_of(&id).is_empty()) {
///         leader.create_task(Task::new(id, 1, service.spec.image)).await?;
///     }
///     Ok::<_, Error>(Next::Idle)
/// });
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a controller does nothing until it is run or spawned"]
pub struct Controller<S, C> {
    name: String,
    orchestrator: Orchestrator<S, C>,
    leadership: watch::Receiver<Leadership>,
    kinds: BTreeMap<&'static str, &'static [Index]>,
    follows_tasks: bool,
    follows_workers: bool,
    concurrency: usize,
    stall_timeout: Duration,
    keys_in_use: KeysInUse,
    status: Arc<Mutex<ControllerStatus>>,
}

/// The handle through which a [`Controller`] reads the cached state and calls the methods of a
/// fenced [`Orchestrator`].
#[derive(Clone, Debug)]
pub struct Leader<S, C> {
    orchestrator: Orchestrator<S, C>,
    fence: Fence,
    state: Arc<CachedState>,
    /// How many workers the calls with this state have taken.
    placed: Arc<AtomicUsize>,
}

impl<S, C> Leader<S, C> {
    /// All objects, tasks and workers, as they were when the call began.
    pub fn state(&self) -> &CachedState {
        &self.state
    }

    /// Like [`CachedState::least_loaded`], but continues after the workers that this call, and
    /// any calls that began together with it, have already taken.
    pub fn placements(&self) -> impl Iterator<Item = NodeId> {
        let rest = self.state.least_loaded().skip(self.placed.load(Ordering::Relaxed));
        rest.inspect(|_| _ = self.placed.fetch_add(1, Ordering::Relaxed))
    }

    /// Chooses a worker for a new task in each of a service's `slots`. This is like
    /// [`placements`](Self::placements), but a retry avoids the workers on which its slot has
    /// failed within the last hour. If it has failed on all of them, they take turns. There are no
    /// results if no worker is available.
    pub fn place_slots(
        &self,
        service: &str,
        slots: impl IntoIterator<Item = u64>,
    ) -> impl Iterator<Item = (u64, NodeId)>
    where
        S: KeyValueStore,
        C: Clock,
    {
        self.state.place_slots(service, slots, self.placements(), self.clock().now())
    }

    /// The fence, for writes that do not use the orchestrator.
    pub fn fence(&self) -> &Fence {
        &self.fence
    }
}

impl<S, C> Deref for Leader<S, C> {
    type Target = Orchestrator<S, C>;

    fn deref(&self) -> &Self::Target {
        &self.orchestrator
    }
}

impl<S: KeyValueStore, C: Clock> Controller<S, C> {
    /// Creates a controller that runs while `leadership` says that this member leads. `name` is the
    /// name of its [`Fence`], so it must be the same on all members and unique among controllers.
    pub fn new(
        name: &str,
        orchestrator: Orchestrator<S, C>,
        leadership: watch::Receiver<Leadership>,
    ) -> Self {
        Self {
            name: name.into(),
            orchestrator: Orchestrator { controller_writes: Some(Arc::default()), ..orchestrator },
            leadership,
            kinds: BTreeMap::new(),
            follows_tasks: false,
            follows_workers: false,
            concurrency: 1,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            keys_in_use: KeysInUse::default(),
            status: Arc::new(Mutex::new(ControllerStatus {
                name: name.into(),
                ..ControllerStatus::default()
            })),
        }
    }

    /// Queues the ID of each object of this kind that is created, changed or deleted.
    pub fn objects<K: Kind>(mut self) -> Self {
        self.kinds.insert(K::NAME, K::INDEXES);
        self
    }

    /// Queues the [service](crate::Task::service) of each task that changes, even if no such object
    /// exists.
    pub fn tasks(self) -> Self {
        Self { follows_tasks: true, ..self }
    }

    /// When a worker changes, queues the services of its tasks, and all keys that are not
    /// [`Next::Settled`].
    pub fn workers(self) -> Self {
        Self { follows_workers: true, ..self }
    }

    /// Processes up to `keys` different keys concurrently. As soon as one call ends, the next one
    /// begins. A call does not necessarily see the writes of the calls that are still running.
    pub fn concurrency(self, keys: usize) -> Self {
        Self { concurrency: keys.max(1), ..self }
    }

    /// Sets how long one call may take before it is dropped and raises an alert. The default is 30
    /// seconds.
    pub fn stalled_after(self, stall_timeout: Duration) -> Self {
        Self { stall_timeout, ..self }
    }

    /// Returns a function that tells what the controller has measured, or `None` once it has ended.
    #[doc(hidden)] // for the other crates of raft-kv
    pub fn observer(&self) -> impl Fn() -> Option<ControllerStatus> + Send + Sync + use<S, C> {
        let status = Arc::downgrade(&self.status);
        move || Some(status.upgrade()?.lock().clone())
    }

    /// Runs the controller and all its calls in the calling task, as the simulator requires. Returns
    /// when the member stops. Unlike with [`spawn`](Self::spawn), a call must not block its thread.
    pub async fn run<F, Fut, E>(self, reconcile: F)
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        self.work(|call| call.run(&reconcile)).await;
    }

    /// Leads or follows until the member stops. `execute` decides where a call runs.
    async fn work<Fut>(&self, execute: impl Fn(Call<S, C>) -> Fut)
    where
        Fut: Future<Output = Result<Next, String>>,
    {
        let Orchestrator { store, clock, .. } = self.orchestrator.clone();
        let cache = tokio::sync::Mutex::new(Cache::unread(self.orchestrator.clone()));
        let elected = Notify::new();

        let lead = async |context: crate::LeaderContext| {
            elected.notify_one();
            let mut cache = cache.lock().await;
            let reporter = Reporter(self.status.clone());
            let dispatcher = Dispatcher::new(self, context.fence.clone(), &mut cache, &reporter);
            let (start, calls) = mpsc::unbounded_channel();
            let (report, results) = mpsc::unbounded_channel();

            let Err(error) = tokio::select! {
                biased;
                never = self.add_indexes(context.fence, &reporter) => match never {},
                ended = dispatcher.run(start, results) => ended,
                never = self.run_calls(calls, report, &execute) => match never {},
            };
            tracing::warn!(controller = self.name, %error, "a controller has lost its fence or its cache, and is restarted");
        };

        tokio::select! {
            biased;
            () = run_while_leader(self.leadership.clone(), store, clock, &self.name, lead) => {}
            never = self.follow(&cache, &elected) => match never {},
        }
    }

    /// Keeps the cache up to date while the leader's loop is not using it.
    async fn follow(
        &self,
        cache: &tokio::sync::Mutex<Cache<S, C>>,
        elected: &Notify,
    ) -> Infallible {
        loop {
            let mut cache = cache.lock().await;
            let step = async {
                if let Err(error) = cache.changed().await {
                    static FAILED: LogLimit = LogLimit::new();
                    // A member that has no leader logs that itself.
                    if !matches!(error, Error::NotDone(NotDone::NoLeader | NotDone::ShuttingDown))
                        && let Some(omitted) = FAILED.admit()
                    {
                        tracing::warn!(controller = self.name, %error, omitted, "the cache of a follower is behind");
                    }
                    self.orchestrator.clock().sleep(FOLLOW_RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                () = elected.notified() => {}
                () = step => {}
            }
        }
    }

    /// Adds the indexes of all kinds, and reports any that cannot be added.
    async fn add_indexes(&self, fence: Fence, reporter: &Reporter) -> Infallible {
        let orchestrator = self.orchestrator.fenced(fence);
        for (kind, indexes) in self.kinds.iter().filter(|(_, indexes)| !indexes.is_empty()) {
            while let Err(error) = orchestrator.ensure_indexes(kind, indexes).await {
                reporter.set_problem(kind, Some(format!("to index the kind {kind}: {error}")));
                self.orchestrator.clock().sleep(MAX_RECONCILE_PAUSE).await;
            }
            reporter.set_problem(kind, None);
        }
        std::future::pending().await
    }

    /// Runs the dispatcher's `calls`. This is a separate loop, so that the calls make progress while
    /// the dispatcher is waiting for the store.
    async fn run_calls<Fut>(
        &self,
        mut calls: UnboundedReceiver<Call<S, C>>,
        report: UnboundedSender<EndedCall>,
        execute: &impl Fn(Call<S, C>) -> Fut,
    ) -> Infallible
    where
        Fut: Future<Output = Result<Next, String>>,
    {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(call) = calls.recv() => {
                    running.push(self.with_timeout(call.key.clone(), execute(call)));
                }
                Some(ended) = running.next() => drop(report.send(ended)),
            }
        }
    }

    /// Measures the `call` for `key`, and drops it if it takes too long.
    async fn with_timeout(
        &self,
        key: String,
        call: impl Future<Output = Result<Next, String>>,
    ) -> EndedCall {
        let clock = self.orchestrator.clock();
        let began = clock.uptime();
        let result = tokio::select! {
            biased;
            result = call => result.map_err(Failure::Error),
            () = clock.sleep(self.stall_timeout) => Err(Failure::TimedOut(self.stall_timeout)),
        };

        self.status.lock().durations.record(clock.uptime().saturating_sub(began));
        (key, result)
    }
}
