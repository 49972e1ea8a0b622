//! A control loop that runs on the leader: a cache, a queue of keys, and the manager's function for
//! one key.

mod calls;
pub(crate) mod controller_writes;
mod dispatcher;
mod leader;
mod retry_queue;
mod run;
mod status;
#[cfg(test)]
mod tests;
mod threads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use calls::KeysInUse;
use easy_ext::ext;
pub use leader::Leader;
use parking_lot::Mutex;
use raft_kv_types::Leadership;
pub use retry_queue::Next;
pub use status::ControllerStatus;
use tokio::sync::watch;

use self::controller_writes::ControllerWrites;
use crate::limits::DEFAULT_STALL_TIMEOUT;
use crate::store::{Clock, KeyValueStore};
use crate::{Index, Kind, Orchestrator};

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
///   retried when no other key is due, or after it has waited for 30 seconds.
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
    /// The same as the orchestrator's.
    writes: Arc<ControllerWrites>,
    status: Arc<Mutex<ControllerStatus>>,
}

impl<S: KeyValueStore, C: Clock> Controller<S, C> {
    /// Creates a controller that runs while `leadership` says that this member leads. `name` is the
    /// name of its [`Fence`](crate::Fence), so it must be the same on all members and unique among controllers.
    pub fn new(
        name: &str,
        orchestrator: Orchestrator<S, C>,
        leadership: watch::Receiver<Leadership>,
    ) -> Self {
        let writes = Arc::new(ControllerWrites::default());
        Self {
            name: name.into(),
            orchestrator: Orchestrator { controller_writes: Some(writes.clone()), ..orchestrator },
            leadership,
            kinds: BTreeMap::new(),
            follows_tasks: false,
            follows_workers: false,
            concurrency: 1,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            keys_in_use: KeysInUse::default(),
            writes,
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
}

#[ext(ControllerExt)]
#[doc(hidden)]
pub impl<S: KeyValueStore, C: Clock> Controller<S, C> {
    /// Returns a function that tells what the controller has measured, or `None` once it has ended.
    fn observer(&self) -> Box<dyn Fn() -> Option<ControllerStatus> + Send> {
        let status = Arc::downgrade(&self.status);
        Box::new(move || Some(status.upgrade()?.lock().clone()))
    }
}
