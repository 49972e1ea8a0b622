//! Keeps a [`CachedState`] current with one listing and one watch. The state only ever shows
//! complete revisions.

pub(crate) mod cached_state;
pub(crate) mod cached_tasks;
pub(crate) mod failure_history;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt;
use raft_kv_types::error::Error;
use raft_kv_types::{Event, EventKind, Revision, WatchBatch, WatchRequest};

use self::cached_state::FAMILIES;
use crate::limits::{ORCHESTRATION_PREFIX, ORCHESTRATION_WATCH_RETRY_PAUSE};
use crate::listing::page;
use crate::records::object_records::opened;
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::{CachedState, ChangedItem, Orchestrator};

/// Maximum number of waiting watch batches that one call of [`Cache::catch_up`] takes.
const MAX_WAITING_BATCHES: usize = 64;

/// An in-memory copy of all objects, tasks and workers, with their status. It changes only during a
/// call to [`changed`](Self::changed) or [`catch_up`](Self::catch_up). If it falls behind a
/// compaction, it lists everything again and reports the differences.
///
/// ```no_run
/// # use raft_kv_orchestration::{Clock, KeyValueStore, Orchestrator};
/// # use raft_kv_types::error::Error;
/// # async fn example(orchestrator: Orchestrator<impl KeyValueStore, impl Clock>) -> Result<(), Error> {
/// let mut cache = orchestrator.cache().await?;
/// loop {
///     println!("{} tasks on {} workers", cache.state().tasks().count(), cache.state().workers().count());
///     cache.changed().await?;
/// }
/// # }
/// ```
pub struct Cache<S: KeyValueStore, C> {
    orchestrator: Orchestrator<S, C>,
    state: Arc<CachedState>,
    /// Whether the changes after the state's revision are no longer available.
    needs_listing: bool,
    watch: Option<S::Watch>,
    /// The events of a revision that the watch has not delivered completely.
    held_back: Vec<Event>,
    /// The changes that have not been returned yet.
    unreported: BTreeSet<ChangedItem>,
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Reads all objects, tasks and workers into a cache.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn cache(&self) -> Result<Cache<S, C>, Error> {
        let mut cache = Cache::unread(self.clone());
        cache.list().await?;
        cache.report().await?;
        Ok(cache)
    }
}

impl<S: KeyValueStore, C: Clock> Cache<S, C> {
    /// Creates a cache that reads everything when it is first used, without reporting that as
    /// changes.
    pub(crate) fn unread(orchestrator: Orchestrator<S, C>) -> Self {
        Self {
            orchestrator,
            state: Arc::default(),
            needs_listing: true,
            watch: None,
            held_back: Vec::new(),
            unreported: BTreeSet::new(),
        }
    }

    /// The current copy. A clone of the `Arc` is a snapshot, which shares all unchanged items
    /// with later states.
    pub fn state(&self) -> &Arc<CachedState> {
        &self.state
    }

    /// Waits until something changes, updates the state, and returns what has changed. Cancel safe.
    ///
    /// # Errors
    /// Errors of the store. Call again to continue.
    pub async fn changed(&mut self) -> Result<BTreeSet<ChangedItem>, Error> {
        while self.unreported.is_empty() {
            self.step().await?;
        }
        self.report().await
    }

    /// Waits until the state reflects all writes by the cache's orchestrator and its clones, and
    /// also applies any other changes that have arrived. Returns what has changed. Call this
    /// between two decisions, or the same decision may be made twice. Cancel safe.
    ///
    /// # Errors
    /// As for [`changed`](Self::changed).
    pub async fn catch_up(&mut self) -> Result<BTreeSet<ChangedItem>, Error> {
        let written = self.orchestrator.commits.last_revision();
        while self.watch.is_none() || self.state.revision() < written {
            self.step().await?;
        }

        for _ in 0..MAX_WAITING_BATCHES {
            let Some(next) = self.watch.as_mut().and_then(|watch| watch.next().now_or_never())
            else {
                break;
            };
            self.receive(next)?;
        }

        self.report().await
    }

    /// Decrypts the secrets that have changed, and returns all unreported changes.
    async fn report(&mut self) -> Result<BTreeSet<ChangedItem>, Error> {
        while let Some((_, sealed)) = self.state.sealed.first() {
            let secret = opened(self.orchestrator.store(), sealed.clone()).await?;
            Arc::make_mut(&mut self.state).set_opened(secret);
        }
        Ok(std::mem::take(&mut self.unreported))
    }

    /// Lists the keys, opens the watch, or waits for the next batch, whichever is due.
    async fn step(&mut self) -> Result<(), Error> {
        if self.needs_listing {
            return self.list().await;
        }

        let Some(watch) = &mut self.watch else {
            let request =
                WatchRequest::prefix(ORCHESTRATION_PREFIX).from_revision(self.state.revision() + 1);
            self.held_back.clear();
            self.watch = Some(self.orchestrator.store().watch(request).await?);
            return Ok(());
        };

        let next = watch.next().await;
        let has_ended = matches!(next, Ok(None));
        self.receive(next)?;
        if has_ended {
            self.orchestrator.clock().sleep(ORCHESTRATION_WATCH_RETRY_PAUSE).await;
        }
        Ok(())
    }

    async fn list(&mut self) -> Result<(), Error> {
        let store = self.orchestrator.store();
        let mut listed = CachedState::default();
        for family in FAMILIES {
            let scan = page::scan(store, family.keys(), listed.revision(), |revision, kvs| {
                listed.advance(
                    revision,
                    kvs.into_iter().map(|kv| (kv.key.clone(), Some(kv))),
                    &mut Vec::new(),
                );
            });
            scan.await?;
        }

        // The first listing is not a change.
        if self.state.revision() > 0 {
            self.unreported.extend(listed.not_in(&self.state).chain(self.state.not_in(&listed)));
        }

        if let Some(writes) = &self.orchestrator.controller_writes {
            writes.clear_statuses();
        }
        self.state = Arc::new(listed);
        self.needs_listing = false;
        Ok(())
    }

    fn receive(&mut self, next: Result<Option<WatchBatch>, Error>) -> Result<(), Error> {
        match next.inspect_err(|_| self.watch = None)? {
            Some(WatchBatch::Part(part)) => self.held_back.extend(part.events),
            Some(WatchBatch::Changes(changes)) => {
                for change in changes {
                    self.held_back.extend(change.events);
                    self.complete(change.revision);
                }
            }
            Some(WatchBatch::Progress(revision)) => self.complete(revision),
            Some(WatchBatch::Compacted(_)) => {
                self.watch = None;
                self.needs_listing = true;
            }
            None => self.watch = None,
        }
        Ok(())
    }

    /// Applies the events up to `revision`, all of which have arrived.
    fn complete(&mut self, revision: Revision) {
        if revision <= self.state.revision() {
            return;
        }
        let write = |event: Event| {
            (event.kv.key.clone(), (event.kind == EventKind::Put).then_some(event.kv))
        };

        // A status that contains a timestamp would otherwise trigger its controller forever.
        let is_own_status = |event: &Event| {
            let writes = self.orchestrator.controller_writes.as_ref();
            event.kind == EventKind::Put
                && writes.is_some_and(|writes| writes.take_status(&event.kv.key, &event.kv.value))
        };
        let (own, others): (Vec<_>, Vec<_>) = self.held_back.drain(..).partition(is_own_status);

        let state = Arc::make_mut(&mut self.state);
        state.advance(revision, others.into_iter().map(write), &mut self.unreported);
        state.advance(revision, own.into_iter().map(write), &mut Vec::new());
    }
}

impl<S: KeyValueStore, C> std::fmt::Debug for Cache<S, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache").field("revision", &self.state.revision()).finish_non_exhaustive()
    }
}
