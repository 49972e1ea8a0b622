//! Reads past events from disk for the watchers of one set, once those events are no longer in
//! memory. Each watcher first joins the member's shared search of the history, and then reads the
//! events that were found for it.
//!
//! A set runs one read at a time, and holds at most one read's result in memory.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use raft_kv_store::watch::{HistoryChunk, HistoryRange, Matches, Query, ReadyQueue, WatcherId};
use raft_kv_store::{StateStore, StateView};
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::{NodeId, WatchRequest};
use tokio::sync::oneshot;

use crate::internal_limits::WATCH_BATCH_BYTES;
use crate::threads::request_permit::RequestPermit;
use crate::threads::{NodeRuntime, OnFound};

/// The maximum number of watchers that one read serves.
const READ_WATCHERS: usize = 64;
/// The maximum number of matches that one watcher holds.
const WATCHER_MATCHES: usize = 4096;

/// A watcher's ID in its set, and its ID in the hub. Both are needed, because a later watcher can
/// reuse the first ID.
pub(crate) type Ids = (i64, WatcherId);
type Chunks = VecDeque<(Ids, HistoryChunk)>;

#[derive(Default)]
pub(crate) struct HistoryReader {
    /// The watchers that need history. A watcher stays here until it has caught up with the recent
    /// changes.
    watchers: HashMap<i64, Behind>,
    found: Arc<Found>,
    /// The watchers whose search has finished, and that are waiting for a read.
    queue: ReadyQueue,
    reading: Option<oneshot::Receiver<Result<Chunks, StorageFailure>>>,
    /// The chunks from the last read that have not been consumed yet.
    read: Chunks,
}

struct Behind {
    in_hub: WatcherId,
    wanted: HistoryRange,
    /// `None` during the search.
    matches: Option<Arc<Matches>>,
    _search: Arc<OnFound>,
}

/// The results of searches that the set has not seen yet.
#[derive(Default)]
struct Found {
    results: Mutex<Vec<(Ids, Result<Matches, Error>)>>,
    waker: AtomicWaker,
}

impl HistoryReader {
    /// Whether no watcher needs history.
    pub(crate) fn is_idle(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Whether there is a chunk to take, or a read to start.
    pub(crate) fn is_ready(&self) -> bool {
        !self.read.is_empty() || (self.reading.is_none() && !self.queue.is_empty())
    }

    /// Requests one chunk of the history `wanted` for the watcher with this `request`.
    pub(crate) fn request(
        &mut self,
        runtime: &NodeRuntime,
        ids: Ids,
        request: WatchRequest,
        wanted: HistoryRange,
    ) {
        let (id, in_hub) = ids;
        if let Some(watcher) = self.watchers.get_mut(&id)
            && watcher.matches.as_ref().is_some_and(|matches| matches.covers(wanted))
        {
            watcher.wanted = wanted;
            return self.queue.wake(id);
        }

        let found = self.found.clone();
        let on_found: Arc<OnFound> = Arc::new(move |result| {
            found.results.lock().push((ids, result));
            found.waker.wake();
        });

        let watches = runtime.watches();
        let max_matches = (watches.max_matches / watches.len()).clamp(1, WATCHER_MATCHES);
        watches.searcher.search(runtime.state(), Query { request, wanted, max_matches }, &on_found);
        self.watchers.insert(id, Behind { in_hub, wanted, matches: None, _search: on_found });
    }

    /// Forgets a watcher that needs no more history.
    pub(crate) fn forget(&mut self, id: i64) {
        if !self.is_idle() && self.watchers.remove(&id).is_some() {
            self.queue.forget(id);
            self.read.retain(|((other, _), _)| *other != id);
        }
    }

    pub(crate) fn take(&mut self) -> Option<(Ids, HistoryChunk)> {
        self.read.pop_front()
    }

    /// Frees the chunks. They are read again later.
    pub(crate) fn let_go(&mut self) {
        self.reading = None;
        for ((id, _), _) in self.read.drain(..) {
            self.queue.wake(id);
        }
    }

    /// Collects the results of finished searches and reads. Returns `Poll::Ready` when
    /// [`is_ready`](Self::is_ready) is true.
    pub(crate) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.is_idle() {
            return Poll::Pending;
        }

        self.found.waker.register(context.waker());
        let results = std::mem::take(&mut *self.found.results.lock());
        for (ids, result) in results {
            if let Some(watcher) = self.find(ids) {
                watcher.matches = Some(Arc::new(result?));
                self.queue.wake(ids.0);
            }
        }

        if let Some(Poll::Ready(result)) =
            self.reading.as_mut().map(|reading| reading.poll_unpin(context))
        {
            self.reading = None;
            // A runtime that is shutting down cancels the read.
            let result = result.unwrap_or(Ok(Chunks::new()));
            for (ids, chunk) in result.map_err(|failed| Error::Stopped(failed.into()))? {
                if self.find(ids).is_some() {
                    self.queue.forget(ids.0);
                    self.read.push_back((ids, chunk));
                }
            }
        }

        if self.is_ready() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn find(&mut self, (id, in_hub): Ids) -> Option<&mut Behind> {
        self.watchers.get_mut(&id).filter(|watcher| watcher.in_hub == in_hub)
    }

    /// Reads a chunk for one watcher, bypassing the queue. The watcher's search must have finished.
    pub(crate) async fn read_for(
        &self,
        runtime: &NodeRuntime,
        node: Option<NodeId>,
        id: i64,
        wanted: HistoryRange,
    ) -> Result<HistoryChunk, Error> {
        let matches = self.watchers[&id].matches.clone().expect("its search has ended");
        let state = runtime.state().clone();
        let turn = runtime.watches().reads.turn(node, 1).await;

        let read = RequestPermit::current().and(turn).spawn_blocking(move || {
            state.view(|view| matches.read(view, wanted, WATCH_BATCH_BYTES))
        });
        let chunk = read.await.map_err(|_| Error::NotDone(NotDone::ShuttingDown))?;
        chunk.map_err(|failed| Error::Stopped(failed.into()))
    }

    /// Starts a read for the first watchers in the queue, using `node`'s share of the reads. Does
    /// nothing until the previous read's result has been consumed.
    pub(crate) fn start_reading(&mut self, runtime: &NodeRuntime, node: Option<NodeId>) {
        if self.reading.is_some() || !self.read.is_empty() || self.queue.is_empty() {
            return;
        }

        let request = |id| {
            let Behind { in_hub, wanted, matches, .. } = &self.watchers[&id];
            ((id, *in_hub), *wanted, matches.clone().expect("it is queued after its search"))
        };
        let requests = self.queue.iter().take(READ_WATCHERS).map(request).collect();

        let (mut sender, reading) = oneshot::channel();
        self.reading = Some(reading);
        let watches = runtime.watches().clone();
        let state = runtime.state().clone();
        RequestPermit::current().spawn(async move {
            let turn = tokio::select! {
                biased;
                () = sender.closed() => return,
                turn = watches.reads.turn(node, 1) => turn,
            };
            RequestPermit::current().and(turn).spawn_blocking(move || {
                // The stream may be gone.
                let _ = sender.send(state.view(|view| read_chunks(view, requests)));
            });
        });
    }
}

/// Serves requests in order, until their chunks add up to half the size of a batch.
fn read_chunks(
    view: &dyn StateView,
    requests: Vec<(Ids, HistoryRange, Arc<Matches>)>,
) -> Result<Chunks, StorageFailure> {
    let mut chunks = Chunks::new();
    let mut bytes = 0;

    for (ids, wanted, matches) in requests {
        let chunk = matches.read(view, wanted, WATCH_BATCH_BYTES)?;
        bytes += chunk.bytes();
        chunks.push_back((ids, chunk));
        if bytes >= WATCH_BATCH_BYTES / 2 {
            break;
        }
    }
    Ok(chunks)
}
