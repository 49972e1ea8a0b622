//! An open worker session: the updates for the worker, and the worker's own requests.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone, Rejection};
use tokio::sync::watch;

use super::dispatcher_state::{DispatcherInner, NOTHING};
use super::registry::{SessionId, SessionSignal};
use super::token::{SyncPosition, TokenOwner, TokenSealer};
use super::types::{SessionSettings, SessionUpdate};
use super::worker_state::WorkerView;
use crate::limits::MAX_STATUSES_PER_REPORT;
use crate::store::{Clock, KeyValueStore};
use crate::{Reported, TaskReport, WorkerDescription, rules};

/// A worker considers its session lost this many heartbeat intervals before it can be declared
/// down.
const LOST_NOTICE_HEARTBEATS: u32 = 2;
/// The cost that the [`WriteLimiter`](super::write_limiter::WriteLimiter) charges for a task's
/// stored status, in addition to its texts.
const STATUS_COST: usize = 128;
/// How long a session collects changes during its turn. This limits the rate of a member's updates.
const TURN_TIME: Duration = Duration::from_millis(50);

/// A worker session. It ends when dropped. The node still counts as connected until its heartbeats
/// time out.
#[derive(Debug)]
pub struct WorkerSession<S: KeyValueStore, C: Clock> {
    handle: SessionHandle<S, C>,
    sealer: Arc<TokenSealer>,
    owner: TokenOwner,
    signal: watch::Receiver<SessionSignal>,
    position: SyncPosition,
    token: Bytes,
    held: WorkerView,
    seen_changes: u64,
    /// Whether `held` has all changes that were taken from the registry.
    is_current: bool,
    more: bool,
    begun: bool,
    sent: SystemTime,
}

/// Handles the worker's requests in a session. Clones belong to the same session.
#[derive(Debug)]
pub struct SessionHandle<S: KeyValueStore, C: Clock>(Arc<SessionContext<S, C>>);

impl<S: KeyValueStore, C: Clock> Clone for SessionHandle<S, C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

#[derive(Debug)]
struct SessionContext<S: KeyValueStore, C: Clock> {
    inner: Arc<DispatcherInner<S, C>>,
    node: NodeId,
    id: SessionId,
    signal: watch::Receiver<SessionSignal>,
    /// Set once the session is open. It does not change, so that a growing fleet rewrites nothing.
    slowdown: OnceLock<u32>,
    /// The newest description, until it is stored.
    description: Mutex<Option<WorkerDescription>>,
}

impl<S: KeyValueStore, C: Clock> Drop for WorkerSession<S, C> {
    fn drop(&mut self) {
        let context = &self.handle.0;
        context.inner.registry.remove(context.node, context.id);
    }
}

impl<S: KeyValueStore, C: Clock> WorkerSession<S, C> {
    pub(super) fn new(
        inner: Arc<DispatcherInner<S, C>>,
        sealer: Arc<TokenSealer>,
        owner: TokenOwner,
        id: SessionId,
        signal: watch::Receiver<SessionSignal>,
    ) -> Self {
        let node = owner.node;
        let (slowdown, description) = Default::default();
        let context =
            SessionContext { inner, node, id, signal: signal.clone(), slowdown, description };
        Self {
            handle: SessionHandle(Arc::new(context)),
            sealer,
            owner,
            signal,
            position: NOTHING,
            token: Bytes::new(),
            held: WorkerView::default(),
            seen_changes: 0,
            is_current: false,
            more: false,
            begun: false,
            sent: SystemTime::UNIX_EPOCH,
        }
    }

    pub(super) fn slow_down(&mut self, slowdown: u32) {
        self.handle.0.slowdown.get_or_init(|| slowdown);
    }

    /// Resumes from a state that the worker already has.
    pub(super) fn has(&mut self, position: SyncPosition, token: Bytes, held: WorkerView) {
        self.position = position;
        self.token = token;
        self.held = held;
        self.update_needs();
    }

    /// Returns the part of the session that handles the worker's requests.
    pub fn handle(&self) -> SessionHandle<S, C> {
        self.handle.clone()
    }

    /// Waits for the next update. The first one is returned immediately, even if nothing is new.
    /// Cancel safe. Failed reads are retried.
    ///
    /// # Errors
    /// [`Rejection::SessionReplaced`] after a newer session of the node was opened, and
    /// [`Error::Stopped`].
    pub async fn next(&mut self) -> Result<SessionUpdate, Error> {
        Ok(self.next_with(|| async {}).await?.0)
    }

    /// Like [`next`](Self::next), but waits for `reserve` before it reads an update, and returns
    /// both results. This lets a server limit the memory of all its sessions.
    ///
    /// # Errors
    /// The same as for [`next`](Self::next).
    pub async fn next_with<F: Future>(
        &mut self,
        reserve: impl Fn() -> F,
    ) -> Result<(SessionUpdate, F::Output), Error> {
        let inner = self.handle.0.inner.clone();
        let settings = &inner.settings;
        loop {
            self.handle.still_newest()?;

            // Wait for a change or for the next refresh, unless an update must be sent immediately.
            let mut turn = None;
            let signalled = self.signal.borrow().changes != self.seen_changes;
            if self.begun && !self.more {
                let left = self.until_refresh();
                if signalled {
                    if settings.batch_delay > TURN_TIME {
                        self.clock().sleep(settings.batch_delay - TURN_TIME).await;
                    }
                    turn = Some(inner.updates.acquire().await);
                    self.clock().sleep(settings.batch_delay.min(TURN_TIME)).await;
                } else if left.is_zero() {
                    turn = Some(inner.updates.acquire().await);
                } else {
                    let clock = self.clock().clone();
                    tokio::select! {
                        biased;
                        // The registry owns the sender and drops it only for a newer session.
                        changed = self.signal.changed() => if changed.is_err() {
                            return Err(Rejection::SessionReplaced.into());
                        },
                        () = clock.sleep(left) => {}
                    }
                    continue;
                }
            }

            // Both futures are boxed, so that a waiting session needs no memory for them.
            let mut reserving = Box::pin(reserve());
            let reserved = match reserving.as_mut().now_or_never() {
                Some(reserved) => reserved,
                None => {
                    // This worker may be slow, and must not keep the others from their turns.
                    turn = None;
                    reserving.await
                }
            };

            let changes = self.signal.borrow_and_update().changes;
            let stepped = Box::pin(self.step(changes)).await;
            drop(turn);
            match stepped {
                Ok(Some(update)) => return Ok((update, reserved)),
                Ok(None) => {}
                Err(Error::Stopped(why)) => return Err(Error::Stopped(why)),
                Err(_) => self.clock().sleep(settings.retry_delay).await,
            }
        }
    }

    /// Reads the next update. Returns `None` if there is nothing to send.
    async fn step(&mut self, changes: u64) -> Result<Option<SessionUpdate>, Error> {
        let context = self.handle.0.clone();
        let store = context.inner.orchestrator.store();

        let was_current = std::mem::take(&mut self.is_current);
        let mut known =
            context.inner.registry.take_changes(context.node, context.id).unwrap_or_default();
        known.retain(|change| was_current && change.revision > self.position.seen);
        let step = self.held.step(store, context.node, &context.inner.settings, known).await?;

        if step.revision < self.position.seen {
            // The read was served by a member that is behind. A worker's state must never go back.
            return Err(Error::NotDone(NotDone::NoState));
        }

        let position = SyncPosition {
            base: if step.more { self.position.base } else { step.revision },
            seen: step.revision,
        };
        let clock = self.clock();
        let results_in = self.sealer.seal(self.owner, position, [clock.random(), clock.random()]);
        let update = SessionUpdate {
            applies_to: self.token.clone(),
            results_in: results_in.clone(),
            more: step.more,
            tasks: step.tasks,
            removed: step.removed,
            objects: step.objects,
            removed_objects: step.removed_objects,
        };

        let now = clock.now();
        self.seen_changes = changes;
        let must_send = !self.begun || self.more || step.more || self.until_refresh().is_zero();
        if update.is_empty() && !must_send {
            return Ok(None);
        }

        self.position = position;
        self.token = results_in;
        self.held = step.held;
        self.more = step.more;
        self.is_current = !step.more;
        self.begun = true;
        self.sent = now;
        self.update_needs();
        Ok(Some(update))
    }

    fn update_needs(&self) {
        let context = &self.handle.0;
        context.inner.registry.needs(context.node, context.id, self.held.needed());
    }

    fn until_refresh(&self) -> Duration {
        let since = self.clock().now().duration_since(self.sent).unwrap_or_default();
        self.handle.settings().refresh.saturating_sub(since)
    }

    fn clock(&self) -> &C {
        self.handle.0.inner.orchestrator.clock()
    }
}

impl<S: KeyValueStore, C: Clock> SessionHandle<S, C> {
    fn still_newest(&self) -> Result<(), Error> {
        if self.0.signal.borrow().replaced {
            Err(Rejection::SessionReplaced.into())
        } else {
            Ok(())
        }
    }

    /// The settings of this session. In a large fleet, its times are longer than those of the
    /// dispatcher.
    pub fn settings(&self) -> SessionSettings {
        self.0.inner.settings.slowed(self.0.slowdown.get().copied().unwrap_or(1))
    }

    /// How long after a successful heartbeat, or after opening the session, the worker can be sure
    /// that it is not declared down automatically. After that, it has two heartbeat intervals
    /// left in which to stop its tasks.
    pub fn lost_after(&self) -> Duration {
        // The shortest timeout counts, because a session whose opening the worker has given up may
        // have replaced this one. The time to down follows the size of the fleet.
        let DispatcherInner { settings, presence, .. } = &*self.0.inner;
        let time_to_down = settings.slowed(presence.last_slowdown()).time_to_down();
        settings.ttl() + time_to_down - settings.heartbeat * LOST_NOTICE_HEARTBEATS
    }

    /// Confirms that the node is alive, and returns the delay until its next heartbeat. It needs no
    /// other member, unless this one has been out of touch with them.
    ///
    /// # Errors
    /// [`Rejection::SessionReplaced`] after a newer session of the node was opened,
    /// [`Rejection::ObjectNotFound`] if the session has timed out or its record was deleted, and
    /// errors of the store.
    pub async fn heartbeat(&self) -> Result<Duration, Error> {
        self.still_newest()?;
        let SessionContext { inner, node, .. } = &*self.0;
        inner.presence.heard(*node).await?;

        self.store_description().await?;
        Ok(self.settings().next_heartbeat(inner.orchestrator.clock().random()))
    }

    /// Stores status reports for the node's tasks and returns one result for each. They are
    /// committed when this returns. Missing tasks and tasks of other nodes get the same result.
    /// Concurrent reports of several sessions on this member share a transaction. The reports of a
    /// worker that has written too much are delayed, so keep serving its heartbeats. Long texts are
    /// truncated, and each status gets the time of this member.
    ///
    /// # Errors
    /// [`Rejection::SessionReplaced`], [`Rejection::Invalid`] if a [limit](crate::limits) is
    /// exceeded, and errors of the store.
    pub async fn report(
        &self,
        reports: Vec<impl Into<TaskReport>>,
    ) -> Result<Vec<Reported>, Error> {
        self.still_newest()?;
        let mut reports = Vec::from_iter(reports.into_iter().map(Into::into));
        if reports.len() > MAX_STATUSES_PER_REPORT {
            let why = format!("it has more than {MAX_STATUSES_PER_REPORT} statuses");
            return Err(Rejection::invalid("report", why).into());
        }
        if reports.is_empty() {
            return Ok(Vec::new());
        }

        let DispatcherInner { orchestrator, reports: gathered, writes, .. } = &*self.0.inner;
        let now = orchestrator.clock().now();
        for TaskReport { status, .. } in &mut reports {
            status.truncate();
            status.at = now;
        }

        let size = |TaskReport { id, status, .. }: &TaskReport| {
            STATUS_COST + id.len() + status.message.len() + status.error.len()
        };
        let size = reports.iter().map(size).sum();
        while let Err(wait) = writes.admit(self.0.node, size, orchestrator.clock().now()) {
            orchestrator.clock().sleep(wait.min(self.0.inner.settings.heartbeat)).await;
            self.still_newest()?;
        }
        gathered.report(orchestrator, self.0.node, reports).await
    }

    /// Stores the worker's description, if it has changed. If the worker has written too much, the
    /// newest description is stored with a later heartbeat.
    ///
    /// # Errors
    /// The same as for [`report`](Self::report).
    pub async fn describe(&self, description: WorkerDescription) -> Result<(), Error> {
        self.still_newest()?;
        rules::description(&description.name, &description.description)?;
        let problem = rules::printable_problem(&description.problem);
        *self.0.description.lock() = Some(WorkerDescription { problem, ..description });
        self.store_description().await
    }

    /// Records that the worker has shut down. It then gets no new tasks, and another process can
    /// open its next session at once.
    ///
    /// # Errors
    /// [`Rejection::SessionReplaced`], and errors of the store.
    pub async fn close(&self) -> Result<(), Error> {
        self.still_newest()?;
        self.0.inner.release(self.0.node, self.0.id).await
    }

    async fn store_description(&self) -> Result<(), Error> {
        let SessionContext { inner, node, description, .. } = &*self.0;
        let newest = {
            let waiting = description.lock();
            let Some(WorkerDescription { name, description, problem }) = &*waiting else {
                return Ok(());
            };
            let size = name.len() + description.len() + problem.len();
            let admitted = inner.writes.admit(*node, size, inner.orchestrator.clock().now());
            if admitted.is_ok() { waiting.clone() } else { None }
        };
        let Some(newest) = newest else { return Ok(()) };

        inner.orchestrator.store_description(*node, &newest).await?;
        // Forget the description only now, because the call above may fail or be cancelled.
        description.lock().take_if(|waiting| *waiting == newest);
        Ok(())
    }
}
