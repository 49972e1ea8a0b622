//! A control loop on the leader that stores the state of each worker, and gives up the tasks of
//! workers that have been down for too long. All writes use the leader's fence.
//!
//! A worker is ready while it has the record of a session. Without one it is unreachable at once,
//! and down after [`SessionSettings::down_after`], unless [the network is suspected](is_outage).
//! Kubernetes' node lifecycle controller has the same two steps, and also evicts nothing while
//! most nodes of a small cluster are unhealthy.
//!
//! The monitor measures time in its own ticks, so neither a pause of the leader nor a jump of its
//! clock shortens the time that a worker has to return. A new leader restarts that time, as if the
//! workers had only just fallen silent.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{Event, EventKind, NodeId, RangeRequest, WatchBatch, WatchRequest};

use super::types::SessionSettings;
use crate::orchestrator::workers::MAX_STATE_CHANGES;
use crate::records::layout;
use crate::records::stored::node_of;
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::types::{Departure, Task, TaskState, TaskStatus, Worker, WorkerState};
use crate::{Orchestrator, Page, TaskBy};

/// Minimum number of unreachable workers that indicates a network outage. They must also make up
/// more than half of the workers that are not down. During an outage, no worker is declared down.
const MIN_OUTAGE_WORKERS: usize = 3;
/// Maximum number of tasks in one read.
const TASKS_PER_PAGE: usize = 500;
/// For this many session timeouts, a new monitor gives up no tasks. The stored time at which a
/// worker went down may predate an outage or a restore, during which the worker could not connect.
const RECONNECT_TIMEOUTS: u32 = 2;

/// Whether so many of these `workers` are unreachable that the network is more likely at fault than
/// they are: at least three, and over half of the workers that are not down. None of them is
/// then marked as down automatically.
///
/// Workers that have been drained, shut down or removed are expected to fall silent, so their
/// silence does not count.
pub fn is_outage<'a>(workers: impl IntoIterator<Item = &'a Worker>) -> bool {
    let (mut unreachable, mut others) = (0, 0);
    for worker in workers {
        match worker.state {
            WorkerState::Unreachable if worker.is_silence_expected() => {}
            WorkerState::Unreachable => unreachable += 1,
            WorkerState::Ready | WorkerState::Unhealthy | WorkerState::Unknown => others += 1,
            WorkerState::Down => {}
        }
    }
    unreachable >= MIN_OUTAGE_WORKERS && unreachable > others
}

/// Says whether a node's certificate has been revoked.
type RemovalCheck = Box<dyn Fn(NodeId) -> Result<bool, Error> + Send + Sync>;

/// Keeps the [`WorkerState`] of all workers current. Tasks on a worker that is down for longer than
/// [`SessionSettings::orphan_after`] become [`Orphaned`](TaskState::Orphaned). Their desired state
/// is set to shut down, in case the worker returns. No task is given up before workers have had
/// time to connect.
///
/// # Errors
/// Errors of the store, and of the fence if another member leads. Run it again with the next fence.
pub async fn monitor_nodes<S: KeyValueStore, C: Clock>(
    orchestrator: Orchestrator<S, C>,
    settings: SessionSettings,
) -> Result<Infallible, Error> {
    let mut monitor = NodeMonitor::new(orchestrator, settings);
    loop {
        monitor.step().await?;
    }
}

/// The work of [`monitor_nodes`] in short steps, so that the caller can tell that it makes
/// progress.
pub struct NodeMonitor<S: KeyValueStore, C> {
    orchestrator: Orchestrator<S, C>,
    settings: SessionSettings,
    /// The sum of all ticks. A failed step does not reset it.
    age: Duration,
    /// The workers as they are stored. The monitor's own writes also arrive through the watch.
    workers: BTreeMap<NodeId, StoredWorker>,
    /// The workers that have a session.
    connected: BTreeSet<NodeId>,
    /// The workers whose record or session has changed, so that their state may be outdated.
    changed: BTreeSet<NodeId>,
    /// The watches and the timer. They are set only while the fields above are up to date.
    sources: Option<Sources<S>>,
    is_removed: RemovalCheck,
}

struct StoredWorker {
    /// The record without its texts, which may not fit into memory together.
    record: Worker,
    /// The monitor's age from which the worker's silence counts. It has no meaning while the worker
    /// is connected.
    silent_from: Duration,
    /// Whether its tasks have been given up since it went down.
    is_orphaned: bool,
}

/// The sources of events that the monitor waits for.
struct Sources<S: KeyValueStore> {
    sessions: S::Watch,
    workers: S::Watch,
    /// The timer outlives a step, because frequent changes would otherwise keep it from ever
    /// firing.
    tick: BoxFuture<'static, ()>,
}

impl<S: KeyValueStore, C: Clock> NodeMonitor<S, C> {
    /// A monitor that has read nothing yet.
    pub fn new(orchestrator: Orchestrator<S, C>, settings: SessionSettings) -> Self {
        Self {
            orchestrator,
            settings,
            age: Duration::ZERO,
            workers: BTreeMap::new(),
            connected: BTreeSet::new(),
            changed: BTreeSet::new(),
            sources: None,
            is_removed: Box::new(|_| Ok(false)),
        }
    }

    /// Lets the monitor find out whether a silent worker's certificate has been revoked. Such a
    /// worker becomes down even during an outage, and its record is then deleted.
    #[must_use]
    pub fn with_removal_check(
        self,
        is_removed: impl Fn(NodeId) -> Result<bool, Error> + Send + Sync + 'static,
    ) -> Self {
        Self { is_removed: Box::new(is_removed), ..self }
    }

    /// Handles the next changes, or waits for [`SessionSettings::tick`]. After a step that has
    /// failed or was cancelled, the next one reads everything again.
    ///
    /// # Errors
    /// The same as for [`monitor_nodes`].
    pub async fn step(&mut self) -> Result<(), Error> {
        let mut sources = match self.sources.take() {
            Some(sources) => sources,
            None => self.read_all().await?,
        };
        self.store_connections().await?;

        // The tick comes last, so that no worker is declared down while its new session is waiting
        // here.
        let batch = tokio::select! {
            biased;
            batch = sources.sessions.next() => batch?,
            batch = sources.workers.next() => batch?,
            () = &mut sources.tick => {
                sources.tick = self.next_tick();
                self.age += self.settings.tick;
                self.store_removals().await?;
                self.store_timeouts().await?;
                self.orphan_tasks().await?;
                self.sources = Some(sources);
                return Ok(());
            }
        };
        let changes = match batch {
            Some(WatchBatch::Changes(changes)) => changes,
            Some(WatchBatch::Part(change)) => vec![change],
            Some(WatchBatch::Progress(_)) => Vec::new(),
            Some(WatchBatch::Compacted(_)) | None => return Ok(()),
        };
        for event in changes.into_iter().flat_map(|change| change.events) {
            self.take(&event)?;
        }
        self.sources = Some(sources);
        Ok(())
    }

    /// Reads all workers and sessions, and watches them from there.
    async fn read_all(&mut self) -> Result<Sources<S>, Error> {
        let workers = self.orchestrator.worker_states().await?;
        let request = RangeRequest::new(layout::all_alive()).keys_only();
        let (header, sessions) = self.orchestrator.store().range(request).await?;

        self.workers.clear();
        for worker in &workers.items {
            self.take_worker(worker);
        }
        self.connected =
            sessions.kvs.iter().filter_map(|kv| layout::node_with_session(&kv.key)).collect();
        if crate::mutation!(MonitorSkipsEndedSessions) {
            self.changed.clone_from(&self.connected);
        }

        let store = self.orchestrator.store();
        let after = |range, revision| WatchRequest::new(range).from_revision(revision + 1);
        Ok(Sources {
            sessions: store.watch(after(layout::all_alive(), header.revision)).await?,
            workers: store.watch(after(layout::nodes(), workers.revision)).await?,
            tick: self.next_tick(),
        })
    }

    fn next_tick(&self) -> BoxFuture<'static, ()> {
        let (clock, tick) = (self.orchestrator.clock().clone(), self.settings.tick);
        async move { clock.sleep(tick).await }.boxed()
    }

    /// The age at the end of the current tick. A period that is measured from there never ends
    /// early.
    fn age_rounded_up(&self) -> Duration {
        self.age + self.settings.tick
    }

    /// Handles a change of a session's or a worker's record.
    fn take(&mut self, Event { kind, kv, .. }: &Event) -> Result<(), Error> {
        if let Some(id) = layout::node_with_session(&kv.key) {
            match kind {
                EventKind::Put => self.connected.insert(id),
                EventKind::Delete => self.connected.remove(&id),
            };
            let now = self.age_rounded_up();
            self.workers.entry(id).and_modify(|worker| worker.silent_from = now);
            self.changed.insert(id);
        } else if let Some(id) = layout::node_with_record(&kv.key) {
            match kind {
                EventKind::Put => self.take_worker(&node_of(kv)?),
                EventKind::Delete => drop(self.workers.remove(&id)),
            }
        }
        Ok(())
    }

    fn take_worker(&mut self, worker: &Worker) {
        let Worker { id, availability, state, since, departure, .. } = *worker;
        let record = Worker { availability, state, since, departure, ..Worker::new(id, "") };

        // A worker that is no longer down has been heard of.
        let known = self.workers.get(&id).filter(|known| known.record.state != WorkerState::Down);
        let silent_from = known.map_or(self.age_rounded_up(), |worker| worker.silent_from);
        self.workers.insert(id, StoredWorker { record, silent_from, is_orphaned: false });
        self.changed.insert(id);
    }

    /// Marks workers that have gained a session as ready, and workers that have lost theirs as
    /// unreachable.
    async fn store_connections(&mut self) -> Result<(), Error> {
        let (mut arrived, mut gone) = (Vec::new(), Vec::new());
        for id in std::mem::take(&mut self.changed) {
            let Some(worker) = self.workers.get(&id) else { continue };
            match (self.connected.contains(&id), worker.record.state.is_connected()) {
                (true, false) => arrived.push(id),
                (false, true) => gone.push(id),
                _ => {}
            }
        }

        self.store(&arrived, None, WorkerState::Ready).await?;
        self.store(&gone, Some(WorkerState::Ready), WorkerState::Unreachable).await
    }

    /// Marks the silent workers whose certificate has been revoked.
    async fn store_removals(&mut self) -> Result<(), Error> {
        for (id, worker) in &self.workers {
            let is_candidate = !self.connected.contains(id) && !worker.record.is_removed();
            if is_candidate && (self.is_removed)(*id)? {
                let stored = self.orchestrator.store_departure(*id, Departure::Removed).await;
                stored.or_else(ignore_missing)?;
            }
        }
        Ok(())
    }

    /// Moves the workers that have been silent for too long to their next state.
    async fn store_timeouts(&mut self) -> Result<(), Error> {
        let settings = self.fleet_settings();

        // The session of a new worker may have come and gone before any monitor saw it.
        let unseen = self.silent_for(WorkerState::Unknown, settings.ttl());
        self.store(&unseen, Some(WorkerState::Unknown), WorkerState::Unreachable).await?;

        if is_outage(self.workers.values().map(|worker| &worker.record)) {
            // Restarting the timers keeps these workers from becoming down. When the network is
            // back, the last workers to reconnect also have their whole time.
            let now = self.age_rounded_up();
            let unexpected =
                self.workers.values_mut().filter(|worker| !worker.record.is_silence_expected());
            for worker in unexpected {
                worker.silent_from = now;
            }
        }

        // An election also renews the lease of a lost member. Until that ends, its workers count as
        // ready, and would hide an outage.
        if self.age < settings.ttl() + settings.time_to_down() {
            return Ok(());
        }

        let lost = self.silent_for(WorkerState::Unreachable, settings.time_to_down());
        self.store(&lost, Some(WorkerState::Unreachable), WorkerState::Down).await
    }

    /// The settings with the times for a fleet of this size.
    fn fleet_settings(&self) -> SessionSettings {
        self.settings.slowed(SessionSettings::slowdown(self.workers.len() as u64))
    }

    /// The workers in `state` that have had no session for `time`.
    fn silent_for(&self, state: WorkerState, time: Duration) -> Vec<NodeId> {
        let is_due = |(id, worker): &(&NodeId, &StoredWorker)| {
            worker.record.state == state
                && self.age >= worker.silent_from + time
                && !self.connected.contains(id)
        };
        self.workers.iter().filter(is_due).map(|(id, _)| *id).collect()
    }

    fn store<'a>(
        &self,
        ids: &'a [NodeId],
        from: Option<WorkerState>,
        to: WorkerState,
    ) -> impl Future<Output = Result<(), Error>> + use<'a, S, C> {
        let orchestrator = self.orchestrator.clone();
        async move {
            for ids in ids.chunks(MAX_STATE_CHANGES) {
                orchestrator.change_worker_states(ids, from, to).await?;
            }
            Ok(())
        }
    }

    /// Gives up the tasks of workers that are down for too long, and deletes removed workers.
    async fn orphan_tasks(&mut self) -> Result<(), Error> {
        let session_timeout = self.fleet_settings().ttl();
        if self.age < session_timeout * RECONNECT_TIMEOUTS {
            return Ok(());
        }

        let now = self.orchestrator.clock().now();
        for (id, worker) in &mut self.workers {
            // A removed worker cannot return. It stays just long enough for schedulers to see that
            // it is down.
            let is_removed = worker.record.is_removed();
            let patience = if is_removed { session_timeout } else { self.settings.orphan_after };
            let is_overdue = worker.record.state == WorkerState::Down
                && now.duration_since(worker.record.since).unwrap_or_default() >= patience;
            if !is_overdue || worker.is_orphaned || self.connected.contains(id) {
                continue;
            }

            orphan_tasks_of(&self.orchestrator, *id, now).await?;
            worker.is_orphaned = !is_removed || try_delete(&self.orchestrator, *id).await?;
        }
        Ok(())
    }
}

/// Deletes a worker's record. Returns false if the worker still has tasks that prevent this.
async fn try_delete<S: KeyValueStore, C: Clock>(
    orchestrator: &Orchestrator<S, C>,
    worker: NodeId,
) -> Result<bool, Error> {
    match orchestrator.delete_worker(worker).await {
        Err(Error::Rejected(Rejection::InUse { .. })) => Ok(false),
        deleted => deleted.or_else(ignore_missing).map(|()| true),
    }
}

async fn orphan_tasks_of<S: KeyValueStore, C: Clock>(
    orchestrator: &Orchestrator<S, C>,
    worker: NodeId,
    now: SystemTime,
) -> Result<(), Error> {
    let mut page = Page::first(TASKS_PER_PAGE);
    loop {
        let listed = orchestrator.tasks(TaskBy::Worker(worker), page).await?;
        for task in listed.items.iter().filter(|task| !task.status.state.is_final()) {
            orphan(orchestrator, task, now).await.or_else(ignore_missing)?;
        }

        let Some(next) = listed.next else { return Ok(()) };
        page = Page { after: Some(next), limit: TASKS_PER_PAGE };
    }
}

async fn orphan<S: KeyValueStore, C: Clock>(
    orchestrator: &Orchestrator<S, C>,
    task: &Task,
    now: SystemTime,
) -> Result<(), Error> {
    if task.desired < TaskState::Shutdown {
        orchestrator.set_desired(&task.id, TaskState::Shutdown).await?;
    }
    let status =
        TaskStatus::new(TaskState::Orphaned, now).message("its node was down for too long");
    orchestrator.set_task_status(&task.id, status).await
}

/// Ignores errors about tasks or workers that were deleted or have ended in the meantime.
fn ignore_missing(error: Error) -> Result<(), Error> {
    match error {
        Error::Rejected(Rejection::ObjectNotFound { .. } | Rejection::InvalidTaskChange { .. }) => {
            Ok(())
        }
        error => Err(error),
    }
}
