//! Opens the worker sessions of one member, and notifies them when their tasks or objects change.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
#[allow(
    unused_imports,
    reason = "`cfg(doc)` would break the links where `raft-kv` inlines them"
)]
use raft_kv_types::error::Rejection;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::{EventKind, KeyValue, NodeId, RangeRequest, WatchBatch, WatchRequest};

use super::dispatcher_state::{DispatcherInner, SESSION_COST, SessionRecord};
use super::opening_queue::OpeningQueue;
use super::ownership::Refusals;
use super::presence::Presence;
use super::registry::{SessionId, SessionRegistry, TaskChange};
use super::report_queue::ReportQueue;
use super::token::TokenOwner;
use super::types::{SessionOpening, SessionSettings};
use super::worker_session::WorkerSession;
use super::worker_state::WorkerView;
use super::write_limiter::WriteLimiter;
use crate::records::layout;
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::{Claim, Orchestrator, WorkerState};

/// Maximum number of sessions that collect and read their changes at once.
const MAX_UPDATES: usize = 16;
/// The cost that the [`WriteLimiter`] charges for the records of a claimed task.
const CLAIM_COST: usize = 256;

/// The worker sessions of one member. Clones share them.
#[derive(Debug)]
pub struct Dispatcher<S, C>(Arc<DispatcherInner<S, C>>);

impl<S, C> Clone for Dispatcher<S, C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: KeyValueStore, C: Clock> Dispatcher<S, C> {
    /// Creates the dispatcher. `orchestrator` needs no fence. Sessions are notified of changes, and
    /// silent workers are noticed, only while [`run`](Self::run) is polled.
    pub fn new(orchestrator: Orchestrator<S, C>, settings: SessionSettings) -> Self {
        let id = orchestrator.clock().random();
        let registry = SessionRegistry::default();
        let (store, clock) = (orchestrator.store().clone(), orchestrator.clock().clone());
        let presence = Presence::new(store, clock, settings.clone());
        let reports = ReportQueue::default();
        let sealer = Mutex::new(None);
        let writes = WriteLimiter::default();
        Self(Arc::new(DispatcherInner {
            orchestrator,
            settings,
            id,
            registry,
            presence,
            reports,
            writes,
            sealer,
            last_restore: OnceLock::new(),
            updates: tokio::sync::Semaphore::new(MAX_UPDATES),
            openings: OpeningQueue::default(),
            refusals: Refusals::default(),
        }))
    }

    /// The limits and intervals.
    pub fn settings(&self) -> &SessionSettings {
        &self.0.settings
    }

    /// Number of open sessions on this member.
    pub fn sessions(&self) -> usize {
        self.0.registry.len()
    }

    /// Whether the cluster has been restored and `node` has not claimed its tasks since. If so,
    /// pass its claims to [`accept_claims`](Self::accept_claims) before you open a session for it.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn awaits_claims(&self, node: NodeId) -> Result<bool, Error> {
        let restore = self.0.last_restore().await?;
        Ok(restore > 0 && !self.0.orchestrator.has_claimed(node, restore).await?)
    }

    /// Adjusts the records of a restored cluster to the tasks that a worker has. Does nothing
    /// unless the worker's claims are [awaited](Self::awaits_claims).
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for a malformed claim or too many, [`NotDone::LimitReached`] if the
    /// node has written too much, and errors of the store. The call can be repeated.
    pub async fn accept_claims(
        &self,
        opening: &SessionOpening,
        claims: Vec<Claim>,
    ) -> Result<(), Error> {
        let (node, description) = (opening.node, &opening.description);
        let DispatcherInner { orchestrator, openings, writes, .. } = &*self.0;
        let _turn = openings.turn(node).await;
        if !self.awaits_claims(node).await? {
            return Ok(());
        }

        let cost = SESSION_COST + description.description.len() + claims.len() * CLAIM_COST;
        if writes.admit(node, cost, orchestrator.clock().now()).is_err() {
            return Err(Error::NotDone(NotDone::limit_reached("claims of this worker")));
        }

        // Managers end the tasks of a worker that has no record, or is down.
        let worker = orchestrator.store_description(node, description).await?;
        if worker.state == WorkerState::Down {
            orchestrator.set_worker_state(node, WorkerState::Unreachable).await?;
        }
        orchestrator.accept_claims(node, self.0.last_restore().await?, claims).await
    }

    /// Opens a session. An existing session of the same process ends, on any member.
    ///
    /// # Errors
    /// [`Rejection::InUse`] if another process has the worker's session,
    /// [`Rejection::TooManySessions`], [`Rejection::Invalid`] for the description,
    /// [`NotDone::LimitReached`] if the node has written too much, and errors of the store.
    pub async fn open(&self, opening: SessionOpening) -> Result<WorkerSession<S, C>, Error> {
        let (inner, node) = (&self.0, opening.node);
        let _turn = inner.openings.turn(node).await;

        // This comes first, because a process that is refused must not disturb the owner.
        let stored = inner.stored_session(node).await?;
        inner.check_owner(&stored, &opening).await?;

        let id: SessionId = [inner.id, inner.orchestrator.clock().random()];
        let sealer = inner.sealer().await?;
        let signal = inner.registry.add(node, id, inner.settings.max_sessions)?;
        // From here on, dropping the session also removes it from the registry, for example after
        // an error.
        let owner = TokenOwner { node, key: opening.key };
        let mut session = WorkerSession::new(inner.clone(), sealer.clone(), owner, id, signal);

        // The description is stored before the session, because the session makes the worker ready.
        // A worker's first description must never be delayed by the write limit, but later
        // descriptions may be.
        match inner.orchestrator.worker(node).await? {
            None => drop(inner.orchestrator.store_description(node, &opening.description).await?),
            Some(worker) if opening.description.matches(&worker) => {}
            Some(_) => session.handle().describe(opening.description.clone()).await?,
        }
        inner.take_over(&stored, &opening, id).await?;
        // The opening counts as a heartbeat.
        session.slow_down(inner.presence.heard(node).await?);

        let position = opening.resume.and_then(|token| Some((sealer.open(owner, &token)?, token)));
        if let Some((position, token)) = position.filter(|(position, _)| position.base > 0) {
            match WorkerView::at(inner.orchestrator.store(), node, position).await {
                Ok(held) => session.has(position, token, held),
                Err(Error::Rejected(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(session)
    }

    /// Runs [`watch`](Self::watch) and [`track_heartbeats`](Self::track_heartbeats) while it is
    /// polled. Errors are logged, and the work is started again.
    pub async fn run(&self) -> Infallible {
        let retry = async |what: &str, result: Result<(), Error>| {
            if let Err(error) = result {
                tracing::warn!(%error, "{what}; retrying");
            }
            self.0.orchestrator.clock().sleep(self.0.settings.retry_delay).await;
        };
        let notify = async {
            loop {
                let result = async { self.watch().await?.await }.await;
                retry("the sessions of workers are not notified of changes", result).await;
            }
        };
        let track = async {
            loop {
                let Err(error) = self.track_heartbeats().await;
                retry("the heartbeats of workers are not tracked", Err(error)).await;
            }
        };
        tokio::select! {
            biased;
            never = notify => never,
            never = track => never,
        }
    }

    /// Renews the lease that keeps this member's workers ready, and ends the sessions of silent
    /// workers. Call it again after an error.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn track_heartbeats(&self) -> Result<Infallible, Error> {
        self.0.presence.run().await
    }

    /// Opens the watches, and returns a future that notifies sessions until one of the watches
    /// ends. Then call this again. No change is lost in between, because all sessions recheck their
    /// state.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn watch(
        &self,
    ) -> Result<impl Future<Output = Result<(), Error>> + Send + use<S, C>, Error> {
        let store = self.0.orchestrator.store();
        let tasks = store.watch(WatchRequest::new(layout::tasks_by_node())).await?;
        let objects = store.watch(WatchRequest::new(layout::all_objects())).await?;
        let alive = store.watch(WatchRequest::new(layout::all_alive())).await?;
        self.0.registry.all_changed();

        // A record may have been replaced or deleted while no watch was open.
        let (header, records) = store.range(RangeRequest::new(layout::all_alive())).await?;
        let own = BTreeSet::from_iter(records.kvs.iter().filter_map(|kv| self.record_changed(kv)));
        self.0.presence.absent_except(&own, header.revision);

        Ok(self.clone().follow([alive, objects, tasks]))
    }

    async fn follow(self, watches: [S::Watch; 3]) -> Result<(), Error> {
        let [mut alive, mut objects, mut tasks] = watches;
        loop {
            // The most frequent events come last, so that they can't delay the others.
            let batch = tokio::select! {
                biased;
                batch = alive.next() => batch?,
                batch = objects.next() => batch?,
                batch = tasks.next() => batch?,
            };

            let is_whole = matches!(batch, Some(WatchBatch::Changes(_)));
            let changes = match batch {
                Some(WatchBatch::Changes(changes)) => changes,
                Some(WatchBatch::Part(change)) => vec![change],
                Some(WatchBatch::Progress(_)) => continue,
                Some(WatchBatch::Compacted(_)) | None => return Ok(()),
            };

            let mut of_tasks = Vec::new();
            for event in changes.into_iter().flat_map(|change| change.events) {
                let key = &event.kv.key;
                if let Some(node) = layout::task_node_of(key) {
                    let revision = event.kv.mod_revision;
                    let change =
                        |id| TaskChange { id, revision, exists: event.kind == EventKind::Put };
                    let id = if is_whole { layout::last_part(key) } else { None };
                    of_tasks.push((node, id.map(change)));
                } else if let Some(object) = layout::object_key_of(key) {
                    self.0.registry.object_changed(&object);
                } else {
                    self.record_changed(&event.kv);
                }
            }
            self.0.registry.tasks_changed(of_tasks);
        }
    }

    /// Handles a change of a session's record, whose value is empty if it was deleted. Returns the
    /// worker if the record belongs to this member.
    fn record_changed(&self, kv: &KeyValue) -> Option<NodeId> {
        let DispatcherInner { id, registry, presence, .. } = &*self.0;
        let node = layout::node_with_session(&kv.key)?;
        let record = SessionRecord::of(kv);

        if let Some(SessionRecord { dispatcher, number, .. }) = record {
            registry.recorded(node, [dispatcher, number], kv.mod_revision);
            if dispatcher == *id {
                presence.recorded(node, kv.lease, kv.mod_revision);
                return Some(node);
            }
        }
        presence.absent(node, kv.mod_revision);
        None
    }
}
