//! A control loop that runs on the leader: a cache, a queue of keys, and the manager's function for
//! one key.

mod retry_queue;
mod status;
#[cfg(test)]
mod tests;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Leadership, NodeId, RangeRequest, Revision};
pub use retry_queue::Next;
use retry_queue::RetryQueue;
pub use status::ControllerStatus;
use status::Reporter;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use watchdog::{Activity, Watchdog};

use crate::leadership::catch_panic;
use crate::limits::{DEFAULT_STALL_TIMEOUT, MAX_RECONCILE_PAUSE};
use crate::store::{Clock, KeyValueStore};
use crate::{
    Cache, CachedState, ChangedItem, Fence, Index, Kind, Object, ObjectKey, Orchestrator,
    run_while_leader,
};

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
/// - If a call [stalls](Self::stalled_after), it is dropped and the leadership moves to another
///   member.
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
    activity: Arc<Activity>,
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

    /// Like [`CachedState::least_loaded`], but continues after the workers that this call and
    /// concurrent calls have already taken.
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
            orchestrator,
            leadership,
            kinds: BTreeMap::new(),
            follows_tasks: false,
            follows_workers: false,
            concurrency: 1,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            activity: Arc::default(),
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

    /// Processes up to `keys` keys concurrently. These calls receive the same state, so they do not
    /// see each other's writes. The next calls begin when all of them have ended.
    pub fn concurrency(self, keys: usize) -> Self {
        Self { concurrency: keys.max(1), ..self }
    }

    /// Sets how long calls may be in progress without any of them ending. The default is 30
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

    /// Runs the controller until the member stops, or the returned task is aborted. Call it within
    /// a Tokio runtime.
    ///
    /// The calls run on a dedicated thread, so a call that blocks is noticed and does not hold up
    /// any other task.
    pub fn spawn<F, Fut, E>(self, reconcile: F) -> JoinHandle<()>
    where
        F: Fn(Leader<S, C>, String) -> Fut + Send + 'static,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let watchdog = self.watchdog();
        let runtime = Handle::current();

        // Either side ends when the other has dropped its half.
        let (mut working, ended) = oneshot::channel::<Infallible>();
        let work = async move || {
            tokio::select! {
                biased;
                () = working.closed() => {}
                () = self.work(reconcile) => {}
            }
        };
        std::thread::spawn(move || runtime.block_on(work()));

        tokio::spawn(async move {
            tokio::select! {
                _ = ended => {}
                never = watchdog.run() => match never {},
            }
        })
    }

    /// Runs the controller in the calling task, as the simulator requires. Returns when the member
    /// stops.
    pub async fn run<F, Fut, E>(self, reconcile: F)
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        tokio::select! {
            biased;
            () = self.work(reconcile) => {}
            never = self.watchdog().run() => match never {},
        }
    }

    fn watchdog(&self) -> Watchdog<S, C> {
        Watchdog {
            controller: self.name.clone(),
            orchestrator: self.orchestrator.clone(),
            leadership: self.leadership.clone(),
            timeout: self.stall_timeout,
            activity: self.activity.clone(),
        }
    }

    async fn work<F, Fut, E>(&self, reconcile: F)
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let Orchestrator { store, clock, .. } = self.orchestrator.clone();
        let cache = tokio::sync::Mutex::new(Cache::unread(self.orchestrator.clone()));
        let elected = Notify::new();

        let lead = async |context: crate::LeaderContext| {
            elected.notify_one();
            let mut cache = cache.lock().await;
            let reporter = Reporter(self.status.clone());
            let Err(error) = tokio::select! {
                biased;
                never = self.add_indexes(context.fence.clone(), &reporter) => match never {},
                ended = self.lead(context.fence, &mut cache, &reporter, &reconcile) => ended,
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

    /// Reconciles keys until the fence is lost or the cache fails.
    async fn lead<F, Fut, E>(
        &self,
        fence: Fence,
        cache: &mut Cache<S, C>,
        reporter: &Reporter,
        reconcile: &F,
    ) -> Result<Infallible, Error>
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let orchestrator =
            Orchestrator { always_resolves: true, ..self.orchestrator.fenced(fence.clone()) };

        // Earlier leaders can only have written before the fence was acquired, so catch up to that
        // revision.
        let fence_key = RangeRequest::key(crate::layout::fence(&self.name));
        let (_, acquired) = orchestrator.store().range(fence_key).await?;
        for kv in &acquired.kvs {
            orchestrator.commits.changed_reserved_keys(kv.mod_revision);
        }
        cache.catch_up().await?;

        let mut queue = RetryQueue::new(orchestrator.clock().clone());
        queue.extend(self.all_keys(cache.state()));
        loop {
            reporter.0.lock().queue_depth = queue.depth();
            let keys = self.take_due_keys(&mut queue);
            if keys.is_empty() {
                tokio::select! {
                    biased;
                    changed = cache.changed() => self.enqueue(&mut queue, changed?, cache.state()),
                    () = queue.wait() => {}
                }
            }

            let version_of = |key: &String| Some(self.object_of(key, cache.state())?.version);
            let versions_before = Vec::from_iter(keys.iter().map(version_of));
            let leader = Leader {
                orchestrator: orchestrator.clone(),
                fence: fence.clone(),
                state: cache.state().clone(),
                placed: Arc::default(),
            };
            let results = self.call(leader, &keys, reporter, reconcile).await;

            // After a reset, the fence must be acquired again.
            if results.iter().any(Result::is_err)
                && let Err(lost @ Error::Rejected(_)) = fence.check(orchestrator.store()).await
            {
                return Err(lost);
            }

            let changed = cache.catch_up().await?;
            for ((key, version_before), result) in
                keys.into_iter().zip(versions_before).zip(results)
            {
                let object = self.object_of(&key, cache.state());
                match result {
                    Ok(next) => Self::note_success(&mut queue, reporter, key, object, next),
                    Err(error) => {
                        // The call may have written the object.
                        let last_commit = orchestrator.commits.last_revision();
                        let written = object
                            .map(|object| object.version)
                            .filter(|version| *version <= last_commit);
                        let version = written.or(version_before);
                        self.note_failure(&mut queue, reporter, &key, object, version, &error);
                    }
                }
            }
            self.enqueue(&mut queue, changed, cache.state());
        }
    }

    /// Takes as many due keys from the queue as may be reconciled at once.
    fn take_due_keys(&self, queue: &mut RetryQueue<C>) -> Vec<String> {
        let mut keys = Vec::new();
        while keys.len() < self.concurrency
            && let Some(key) = queue.pop()
        {
            keys.push(key);
        }
        keys
    }

    fn note_success(
        queue: &mut RetryQueue<C>,
        reporter: &Reporter,
        key: String,
        object: Option<&Object>,
        next: Next,
    ) {
        reporter.set_problem(&key, None);

        // Nothing is remembered about a deleted object.
        let next = if next == Next::Settled && object.is_none() { Next::Idle } else { next };
        queue.succeeded(key, next);
    }

    /// Retries `key` after a pause, which ends early if its object's version changes from
    /// `version`.
    fn note_failure(
        &self,
        queue: &mut RetryQueue<C>,
        reporter: &Reporter,
        key: &str,
        object: Option<&Object>,
        version: Option<Revision>,
        error: &str,
    ) {
        tracing::warn!(controller = self.name, key, error, "a key has failed and is repeated");
        let times = queue.failed(key.to_owned(), version);

        let what = match object {
            Some(object) => format!("{} {}", object.key.kind, object.name),
            None => key.to_owned(),
        };
        reporter.failed(key, &what, error, times);
    }

    /// Calls the manager's function for all `keys` at once.
    async fn call<F, Fut, E>(
        &self,
        leader: Leader<S, C>,
        keys: &[String],
        reporter: &Reporter,
        reconcile: &F,
    ) -> Vec<Result<Next, String>>
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let mut calls = Vec::new();
        for key in keys {
            calls.push(async {
                let began = leader.clock().now();
                let call = async {
                    reconcile(leader.clone(), key.clone()).await.map_err(|error| error.to_string())
                };
                let result = self.activity.supervise(key, catch_panic(call)).await;
                reporter
                    .0
                    .lock()
                    .durations
                    .record(leader.clock().now().duration_since(began).unwrap_or_default());
                match result {
                    Some(Ok(result)) => result,
                    Some(Err(panic)) => Err(format!("panic: {panic}")),
                    None => Err("the call has stalled".into()),
                }
            });
        }
        join_all(calls).await
    }

    fn all_keys(&self, state: &CachedState) -> BTreeSet<String> {
        let objects =
            self.kinds.keys().flat_map(|kind| state.objects(kind)).map(|object| &object.key.id);
        if self.follows_tasks {
            objects.chain(state.tasks.services()).cloned().collect()
        } else {
            objects.cloned().collect()
        }
    }

    fn object_of<'a>(&self, key: &str, state: &'a CachedState) -> Option<&'a Object> {
        self.kinds.keys().find_map(|kind| state.object(&ObjectKey::new(*kind, key)))
    }

    /// Queues the keys that are affected by the `changed` items.
    fn enqueue(
        &self,
        queue: &mut RetryQueue<C>,
        changed: BTreeSet<ChangedItem>,
        state: &CachedState,
    ) {
        let mut keys = BTreeSet::new();
        let mut workers = Vec::new();

        for item in changed {
            match item {
                ChangedItem::Object(key) if self.kinds.contains_key(key.kind.as_str()) => {
                    keys.extend([key.id])
                }
                ChangedItem::Task { service, .. } if self.follows_tasks => {
                    queue.tasks_changed(service)
                }
                ChangedItem::Worker(id) if self.follows_workers => workers.push(id),
                _ => {}
            }
        }

        if !workers.is_empty() {
            let tasks = workers.into_iter().flat_map(|id| state.tasks_on(id));
            let affected = BTreeSet::from_iter(tasks.map(|task| &task.service));
            keys.extend(
                self.all_keys(state)
                    .into_iter()
                    .filter(|key| affected.contains(key) || !queue.is_settled(key)),
            );
        }

        for key in keys {
            queue.changed(key, |key| Some(self.object_of(key, state)?.version));
        }
    }
}
