//! A control loop that runs on the leader: a cache, a queue of keys, and the manager's function for one key.

mod retry_queue;
#[cfg(test)]
mod tests;
mod watchdog;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_types::Leadership;
use raft_kv_types::error::Error;
use retry_queue::RetryQueue;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use watchdog::{Activity, Watchdog};

use crate::leadership::catch_panic;
use crate::limits::DEFAULT_STALL_TIMEOUT;
use crate::store::{Clock, KeyValueStore};
use crate::{CachedState, ChangedItem, Fence, Kind, Orchestrator, run_while_leader};

/// Calls a function for each key whose state has changed, on the leader only. A key is the ID of an object.
///
/// - A new leader begins with all keys. Keys are processed one at a time. One that changes often is queued once.
/// - The function gets a [`Leader`]. Its state shows all earlier writes of the controller, and its writes are
///   rejected after another member has taken over. A call is dropped when the member learns of that.
/// - After an error or a panic, which are logged, the key is repeated after 100 ms. The pause doubles up to 30 s.
/// - If a call [stalls](Self::stalled_after), it is dropped and the leadership moves to another member.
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
    kinds: Vec<&'static str>,
    follows_tasks: bool,
    follows_workers: bool,
    stall_timeout: Duration,
    activity: Arc<Activity>,
}

/// When a key is processed again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// When it changes.
    Idle,
    /// When it changes, and after this time at the latest.
    After(Duration),
}

/// What a [`Controller`] works with: the cached state, and all methods of a fenced [`Orchestrator`].
#[derive(Clone, Debug)]
pub struct Leader<S, C> {
    orchestrator: Orchestrator<S, C>,
    fence: Fence,
    state: Arc<CachedState>,
}

impl<S, C> Leader<S, C> {
    /// All objects, tasks and workers, as they were when the call began.
    pub fn state(&self) -> &CachedState {
        &self.state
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
    /// Creates a controller that runs while `leadership` says that this member leads. `name` is that of its
    /// [`Fence`], so it must be the same on all members, and differ between controllers.
    pub fn new(
        name: &str,
        orchestrator: Orchestrator<S, C>,
        leadership: watch::Receiver<Leadership>,
    ) -> Self {
        Self {
            name: name.into(),
            orchestrator,
            leadership,
            kinds: Vec::new(),
            follows_tasks: false,
            follows_workers: false,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            activity: Arc::default(),
        }
    }

    /// Queues the ID of each object of this kind that is created, changed or deleted.
    pub fn objects<K: Kind>(mut self) -> Self {
        self.kinds.push(K::NAME);
        self
    }

    /// Queues the [service](crate::Task::service) of each task that changes, even if no such object exists.
    pub fn tasks(self) -> Self {
        Self { follows_tasks: true, ..self }
    }

    /// Queues all keys when a worker changes.
    pub fn workers(self) -> Self {
        Self { follows_workers: true, ..self }
    }

    /// Sets how long one call may take. The default is 30 seconds.
    pub fn stalled_after(self, stall_timeout: Duration) -> Self {
        Self { stall_timeout, ..self }
    }

    /// Runs the controller until the member stops, or the returned task is aborted. Call it within a Tokio runtime.
    ///
    /// The calls are made on a thread of their own. So one that blocks is noticed, and holds up no other task.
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

    /// Runs the controller in the calling task, as the simulator requires. Returns when the member stops.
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
        let lead = async |context: crate::LeaderContext| {
            let Err(error) = self.lead(context.fence, &reconcile).await;
            tracing::warn!(controller = self.name, %error, "a controller can't read the state and is restarted");
        };
        run_while_leader(self.leadership.clone(), store, clock, &self.name, lead).await;
    }

    async fn lead<F, Fut, E>(&self, fence: Fence, reconcile: &F) -> Result<Infallible, Error>
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let orchestrator = Orchestrator { always_resolves: true, ..self.orchestrator.fenced(fence.clone()) };
        let mut cache = orchestrator.cache().await?;
        let mut queue = RetryQueue::new(orchestrator.clock().clone());
        queue.extend(self.all_keys(cache.state()));
        loop {
            let changed = cache.catch_up().await?;
            queue.extend(self.keys_of(changed, cache.state()));
            let Some(key) = queue.pop() else {
                tokio::select! {
                    biased;
                    changed = cache.changed() => queue.extend(self.keys_of(changed?, cache.state())),
                    () = queue.wait() => {}
                }
                continue;
            };
            let state = cache.state().clone();
            let leader = Leader { orchestrator: orchestrator.clone(), fence: fence.clone(), state };
            let call = async { reconcile(leader, key.clone()).await.map_err(|error| error.to_string()) };
            let result = match self.activity.supervise(&key, catch_panic(call)).await {
                Some(Ok(result)) => result,
                Some(Err(panic)) => Err(format!("panic: {panic}")),
                None => Err("the call has stalled".into()),
            };
            match result {
                Ok(Next::Idle) => queue.succeeded(key, None),
                Ok(Next::After(pause)) => queue.succeeded(key, Some(pause)),
                Err(error) => {
                    let pause = queue.failed(key.clone());
                    tracing::warn!(
                        controller = self.name,
                        key,
                        error,
                        ?pause,
                        "a key has failed and is repeated"
                    );
                }
            }
        }
    }

    fn all_keys(&self, state: &CachedState) -> BTreeSet<String> {
        let objects = self.kinds.iter().flat_map(|kind| state.objects(kind)).map(|object| &object.key.id);
        let services = state.tasks().filter(|_| self.follows_tasks).map(|task| &task.service);
        objects.chain(services).cloned().collect()
    }

    fn keys_of(&self, changed: BTreeSet<ChangedItem>, state: &CachedState) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        let mut has_worker = false;
        for item in changed {
            match item {
                ChangedItem::Object(key) if self.kinds.contains(&key.kind.as_str()) => keys.extend([key.id]),
                ChangedItem::Task { service, .. } if self.follows_tasks => keys.extend([service]),
                ChangedItem::Worker(_) => has_worker = true,
                ChangedItem::Object(_) | ChangedItem::Task { .. } => {}
            }
        }
        if has_worker && self.follows_workers {
            keys.extend(self.all_keys(state));
        }
        keys
    }
}
