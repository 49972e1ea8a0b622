//! Watches on this member. The watches of one consumer form a set. The cost of waiting depends on
//! the number of watches with pending events, not on the total number of watches. Events use no
//! memory until the consumer requests the next batch.
//!
//! A set never holds more than one read of history in memory. A busy watch never delays the others.

use std::collections::{BTreeSet, HashMap};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Waker};

use raft_kv_net::BudgetShare;
use raft_kv_store::watch::{HistoryRange, Position, ReadyQueue, WatchPoll, WatcherId};
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::{Caller, Event, Header, KeyRange, NodeId, Revision, WatchBatch, WatchRequest};
use tokio::sync::watch;

use super::watch_history::HistoryReader;
use crate::internal_limits;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::Service;
use crate::threads::WatchNotifier;

/// Watches many ranges of keys. Dropping the set cancels all of its watches.
pub struct WatchSet {
    service: Arc<Service>,
    pub(crate) caller: Caller,
    /// The node whose share of this member's watchers is used.
    node: Option<NodeId>,
    /// Why the member has stopped; `None` while it is running.
    ended: watch::Receiver<Option<Error>>,
    notifier: Arc<WatchNotifier>,
    /// Watchers that may have events in memory.
    ready: ReadyQueue,
    /// A reusable buffer for the watchers that the notifier reports next.
    woken: Vec<i64>,
    watchers: HashMap<i64, SetWatcher>,
    /// Watchers that start at a future revision, ordered by that revision.
    future: BTreeSet<(Revision, i64)>,
    /// Watchers whose batch was put back, until they are resumed.
    paused: BTreeSet<i64>,
    history: HistoryReader,
    /// Whether the watchers that need the disk are served next. They alternate with the others.
    history_first: bool,
    /// The watcher of the last batch, and its position before it.
    before_batch: Option<(i64, WatcherId, Position)>,
}

/// Some events of a large revision; see [`WatchSet::read_part`].
#[derive(Debug)]
pub struct RevisionPart {
    /// The events that match the watch, in order. There may be none.
    pub events: Vec<Event>,
    /// The number of the next part; `None` after the last one.
    pub next: Option<u32>,
}

struct SetWatcher {
    id: WatcherId,
    no_progress_before: Revision,
    _share: BudgetShare<Option<NodeId>>,
}

impl Service {
    /// An empty set of watches for `origin`.
    pub(crate) fn watch_set(self: &Arc<Self>, origin: &RequestOrigin) -> Result<WatchSet, Error> {
        // A member that has just joined does not know the current revision yet.
        self.member.check_has_state()?;
        self.member.check_replayed()?;
        Ok(WatchSet {
            service: self.clone(),
            caller: origin.caller.clone(),
            node: origin.node,
            ended: self.member.runtime.ended(),
            notifier: Arc::default(),
            ready: ReadyQueue::default(),
            woken: Vec::new(),
            watchers: HashMap::new(),
            future: BTreeSet::new(),
            paused: BTreeSet::new(),
            history: HistoryReader::default(),
            history_first: false,
            before_batch: None,
        })
    }
}

impl WatchSet {
    /// Whether a watch has this ID.
    pub fn contains(&self, id: i64) -> bool {
        self.watchers.contains_key(&id)
    }

    /// The header of a response sent now. Its revision is never older than a delivered one.
    pub fn header(&self) -> Header {
        let revision = self.service.member.runtime.watches().lock().hub.head();
        self.service.member.header(revision)
    }

    /// Adds a watch under an ID that is unique within the set. Returns the newest revision before
    /// the watch was added. If the start revision is 0, all of the watch's events come after that
    /// revision.
    ///
    /// # Errors
    /// Returns [`Rejection::EmptyRange`] or [`Rejection::NegativeRevision`] for an invalid request,
    /// [`Rejection::Auth`] without permission, and [`NotDone::LimitReached`] if the member has no
    /// memory for another watch.
    ///
    /// # Panics
    /// Panics if another watch in the set has this ID.
    pub fn add(&mut self, id: i64, request: WatchRequest) -> Result<Header, Error> {
        self.may_watch(&request.range)?;
        assert!(!self.contains(id), "the caller chose a watcher ID that is in use");

        let member = &self.service.member;
        let KeyRange { key, end } = &request.range;
        let amount = 1 + (key.len() + end.len()) / internal_limits::WATCHER_KEY_BYTES;
        let shares = &member.runtime.watches().shares;
        let Some(share) = shares.try_take_as(self.node, amount, self.node.is_none()) else {
            let what = "watches that fit into the setting `memory` of this member";
            return Err(Error::NotDone(NotDone::limit_reached(what)));
        };

        // A compacted revision is rejected even if the ring still holds it.
        let compacted = if request.start_revision > 0 { self.compacted()? } else { 0 };
        let mut inner = member.runtime.watches().lock();
        inner.hub.compacted(compacted);
        let watcher = inner.add(request, &self.notifier, id)?;

        let no_progress_before = inner.hub.no_progress_before(watcher);
        if no_progress_before > 0 {
            self.future.insert((no_progress_before, id));
        }
        self.watchers.insert(id, SetWatcher { id: watcher, no_progress_before, _share: share });

        Ok(member.header(inner.hub.head()))
    }

    /// The oldest revision that can be watched; 0 if nothing was compacted.
    pub(crate) fn compacted(&self) -> Result<Revision, Error> {
        self.service.member.read(raft_kv_store::read::compacted)
    }

    /// The same as [`LocalMember::relist_revision`](crate::LocalMember::relist_revision). The result
    /// is at least as recent as every batch that this set has returned.
    ///
    /// # Errors
    /// The errors that any read can return.
    pub fn relist_revision(&self, range: &KeyRange) -> Result<Option<Revision>, Error> {
        self.service.member.read(|view| raft_kv_store::read::relist_revision(view, range))
    }

    /// Checks whether the set's caller may watch these keys now.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`] if it may not.
    pub fn may_watch(&self, range: &KeyRange) -> Result<(), Error> {
        self.service.access.may_watch(&self.caller, range)
    }

    /// Cancels a watch. Returns whether it existed.
    pub fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else { return false };
        self.future.remove(&(watcher.no_progress_before, id));
        self.service.member.runtime.watches().lock().remove(watcher.id);

        self.queue_woken();
        self.ready.forget(id);
        self.paused.remove(&id);
        self.history.forget(id);
        true
    }

    /// Returns the next batch, taking turns among the watches that have one. Each watch receives
    /// complete revisions in order, without gaps or duplicates. A watch that receives
    /// [`WatchBatch::Compacted`] is removed from the set. Cancel safe.
    ///
    /// # Errors
    /// Fails if the member has stopped, or if its disk has failed.
    pub async fn next(&mut self) -> Result<(i64, WatchBatch), Error> {
        loop {
            self.ready().await?;
            if let Some(next) = self.try_next()? {
                return Ok(next);
            }
            // A long search found nothing: let other tasks run.
            tokio::task::yield_now().await;
        }
    }

    /// Waits until [`try_next`](Self::try_next) may return a batch. It reads no events, so waiting
    /// uses no memory. Cancel safe.
    ///
    /// # Errors
    /// The same as for [`next`](Self::next).
    pub async fn ready(&mut self) -> Result<(), Error> {
        while !self.is_ready() {
            tokio::select! {
                ready = poll_fn(|context| self.history.poll_ready(context)) => ready?,
                () = self.notifier.notify.notified() => {}
                ended = self.ended.wait_for(Option::is_some) => {
                    let why = ended.ok().and_then(|why| why.clone());
                    return Err(why.unwrap_or(Error::NotDone(NotDone::ShuttingDown)));
                }
            }
        }
        Ok(())
    }

    /// Whether a watch may have a batch now.
    pub fn is_ready(&self) -> bool {
        self.history.is_ready() || self.has_queued()
    }

    /// Whether a watcher may have events in memory.
    fn has_queued(&self) -> bool {
        !self.ready.is_empty() || !self.notifier.woken.lock().is_empty()
    }

    /// Adds the watchers that were woken since the last call to the queue.
    fn queue_woken(&mut self) {
        // Swap the buffers instead of draining under the lock, because writes wait while it is
        // held.
        std::mem::swap(&mut self.woken, &mut *self.notifier.woken.lock());
        for id in self.woken.drain(..) {
            self.ready.wake(id);
        }
    }

    /// Like [`next`](Self::next), but returns `None` instead of waiting, or after a long search.
    ///
    /// # Errors
    /// The same as for [`next`](Self::next).
    pub fn try_next(&mut self) -> Result<Option<(i64, WatchBatch)>, Error> {
        let _ = self.history.poll_ready(&mut Context::from_waker(Waker::noop()))?;

        self.history_first = !self.history_first;
        let found = if self.history_first {
            self.supply().or_else(|| self.poll())
        } else {
            self.poll().or_else(|| self.supply())
        };

        // Watchers that need the disk must not wait until the others have no more events.
        self.history.start_reading(&self.service.member.runtime, self.node);

        self.before_batch.take_if(|_| found.is_none());
        if let Some((id, WatchBatch::Compacted(_))) = found {
            self.remove(id);
        }
        Ok(found)
    }

    /// Takes back the events that [`try_next`](Self::try_next) has just returned, for a consumer
    /// that has no room for them. Their watch is paused, and receives them again after
    /// [`resume`](Self::resume).
    pub fn put_back(&mut self) {
        if let Some((id, watcher, position)) = self.before_batch.take() {
            self.service.member.runtime.watches().lock().hub.rewind(watcher, position);
            self.paused.insert(id);
        }
    }

    /// Lets a watch continue whose events were [put back](Self::put_back).
    pub fn resume(&mut self, id: i64) {
        if self.paused.remove(&id) {
            self.ready.wake(id);
        }
    }

    /// Reads one part of a large revision, after the watch `id` has received a [`WatchBatch::Part`]
    /// of it. This is for a consumer that needs the whole revision before any other batch. Parts
    /// are numbered from 0, and can be read any number of times until
    /// [`skip_parts`](Self::skip_parts) is called.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`] if the revision has been compacted. The errors of
    /// [`next`](Self::next) also apply.
    ///
    /// # Panics
    /// Panics if the watch's last batch was not a part.
    pub async fn read_part(
        &self,
        id: i64,
        revision: Revision,
        part: u32,
    ) -> Result<RevisionPart, Error> {
        let runtime = &self.service.member.runtime;
        let wanted = HistoryRange { from: revision, part, to: revision };
        let chunk = self.history.read_for(runtime, self.node, id, wanted).await?;
        let changes = chunk
            .changes
            .map_err(|compacted| Rejection::Compacted { requested: revision, compacted })?;

        let watcher = self.watchers[&id].id;
        let inner = runtime.watches().lock();
        let events =
            changes.iter().flat_map(|change| inner.hub.matching_events(watcher, change)).collect();
        Ok(RevisionPart { events, next: chunk.rest })
    }

    /// Lets a watch continue after the revision that was read with [`read_part`](Self::read_part).
    pub fn skip_parts(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.get(&id) {
            self.service.member.runtime.watches().lock().hub.skip_parts(watcher.id);
        }
    }

    /// Frees events that were read but not delivered yet. Use it if the consumer is not going to
    /// read soon. The events are read again later.
    pub fn let_go(&mut self) {
        self.history.let_go();
    }

    /// Returns the revision up to which every watch in the set has received all events. Send it
    /// after all delivered batches. Returns `None` if the set is empty, or if any watch is behind
    /// or is waiting for a future revision.
    pub fn progress(&mut self) -> Option<Revision> {
        let inner = self.service.member.runtime.watches().lock();
        let head = inner.hub.head();
        while self.future.first().is_some_and(|(no_progress_before, _)| *no_progress_before <= head)
        {
            self.future.pop_first();
        }

        // A watcher that is behind is in one of the queues, because notifications happen under this
        // lock.
        (!self.has_queued() && self.paused.is_empty() && self.nearly_synced()).then_some(head)
    }

    /// Whether all pending events are in memory and no watch waits for a future revision.
    /// [`progress`](Self::progress) is then available after the pending batches are read.
    pub fn nearly_synced(&self) -> bool {
        self.history.is_idle() && self.future.is_empty() && !self.watchers.is_empty()
    }

    /// Like [`progress`](Self::progress), for one watch.
    pub fn progress_of(&self, id: i64) -> Option<Revision> {
        let watcher = self.watchers.get(&id)?;
        self.service.member.runtime.watches().lock().hub.progress(watcher.id)
    }

    /// Gives one watcher its part of the last read.
    fn supply(&mut self) -> Option<(i64, WatchBatch)> {
        let ((id, watcher), chunk) = self.history.take()?;
        let mut inner = self.service.member.runtime.watches().lock();
        self.before_batch = inner.hub.position(watcher).map(|position| (id, watcher, position));
        let batch = inner.hub.supply(watcher, &chunk);

        if inner.hub.is_idle(watcher) {
            self.history.forget(id);
        } else {
            self.ready.wake(id);
        }
        Some((id, batch?))
    }

    /// Polls the watchers that are ready, until one has a batch.
    fn poll(&mut self) -> Option<(i64, WatchBatch)> {
        loop {
            self.queue_woken();
            let id = self.ready.take()?;
            // The watcher was removed or paused while it was being notified.
            if self.paused.contains(&id) {
                continue;
            }
            let Some(watcher) = self.watchers.get(&id) else { continue };

            let mut inner = self.service.member.runtime.watches().lock();
            self.before_batch =
                inner.hub.position(watcher.id).map(|position| (id, watcher.id, position));
            let poll = inner.hub.poll(watcher.id, internal_limits::WATCH_BATCH_BYTES);
            if let WatchPoll::Read(wanted) = poll {
                let request = inner.hub.request(watcher.id).expect("it was just polled").clone();
                drop(inner);
                self.history.request(
                    &self.service.member.runtime,
                    (id, watcher.id),
                    request,
                    wanted,
                );
                continue;
            }

            self.history.forget(id);
            if !inner.hub.is_idle(watcher.id) {
                self.ready.wake(id);
            }
            match poll {
                WatchPoll::Batch(batch) => return Some((id, batch)),
                WatchPoll::Again => return None,
                WatchPoll::Idle | WatchPoll::Read(_) => {}
            }
        }
    }
}

impl Drop for WatchSet {
    fn drop(&mut self) {
        // Remove the watchers in small batches, because writes are published under the same lock.
        let ids: Vec<WatcherId> = self.watchers.values().map(|watcher| watcher.id).collect();
        for some in ids.chunks(256) {
            let mut inner = self.service.member.runtime.watches().lock();
            for id in some.iter() {
                inner.remove(*id);
            }
        }
    }
}

impl std::fmt::Debug for WatchSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchSet").field("watchers", &self.watchers.len()).finish_non_exhaustive()
    }
}
