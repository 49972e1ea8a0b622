//! A work queue for managers: every existing key with a given prefix, then every changed one.
//!
//! The queue reports that a key may have changed, not how. The caller reads the current value, so
//! that several changes of a key are handled at once. The next leader can continue from a [saved
//! cursor](Queue::save). The last change of a key is never lost: a key that changes while it is
//! processed is returned again.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyRange, RangeRequest, Revision, RevisionEvents, TxnOp, WatchBatch, WatchRequest};

use crate::store::{KeyValueStore, WatchStream};
use crate::{Fence, fence, layout, mutation};

/// Maximum number of keys in one read.
const PAGE: i64 = 1_000;

/// Maximum number of watch batches to process before the next key is returned.
const MAX_BATCHES: usize = 64;

/// The next item to process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueueItem {
    /// Start over: all existing keys follow. Discard everything known about other keys. They may
    /// have been deleted in compacted history, which the queue did not see.
    Restart,
    /// This key may have been created, changed or deleted.
    Key(Bytes),
}

/// A queue of changed keys. It contains each key at most once, however often it changes.
///
/// The module `raft_kv::orchestration` has an example.
#[derive(Debug)]
pub struct Queue<S: KeyValueStore> {
    store: S,
    fence: Option<Fence>,
    prefix: Bytes,
    cursor_key: Bytes,
    /// The stored cursor; `None` if there is none or it was not read yet.
    saved: Option<Revision>,
    /// All changes up to this revision are queued, in progress or done; `None` before the first
    /// listing.
    seen: Option<Revision>,
    events: Option<S::Watch>,
    restart: bool,
    /// Some history was compacted before the queue saw it, so all keys must be listed again.
    gap: bool,
    /// Keys with the revision of the first change since they were queued, ascending. The revision
    /// is 0 for listed keys.
    waiting: VecDeque<(Bytes, Revision)>,
    /// The keys in `waiting`.
    queued: BTreeSet<Bytes>,
    /// The key that was returned last.
    current: Option<(Bytes, Revision)>,
}

impl<S: KeyValueStore> Queue<S> {
    /// Creates a queue for the keys that start with `prefix`. The cursor is stored under `name`,
    /// which must be unique among all queues.
    pub fn new(store: S, name: &str, prefix: impl Into<Bytes>) -> Self {
        Self {
            store,
            fence: None,
            prefix: prefix.into(),
            cursor_key: layout::cursor(name),
            saved: None,
            seen: None,
            events: None,
            restart: false,
            gap: false,
            waiting: VecDeque::new(),
            queued: BTreeSet::new(),
            current: None,
        }
    }

    /// Writes the cursor under `fence`, so that a former leader can't overwrite it.
    #[must_use]
    pub fn fenced(mut self, fence: Fence) -> Self {
        self.fence = Some(fence);
        self
    }

    /// Waits for the next item and returns it. A call also confirms that the previous item has been
    /// processed. Cancel safe.
    ///
    /// # Errors
    /// Errors of the store. Call again to continue.
    pub async fn next(&mut self) -> Result<QueueItem, Error> {
        loop {
            if self.events.is_none() {
                self.follow().await?;
                continue;
            }
            self.take_available().await?;
            if self.events.is_none() {
                continue;
            }
            self.current = None;
            if std::mem::take(&mut self.restart) {
                return Ok(QueueItem::Restart);
            }
            if let Some((key, since)) = self.waiting.pop_front() {
                self.queued.remove(&key);
                self.current = Some((key.clone(), since));
                return Ok(QueueItem::Key(key));
            }
            let Some(events) = &mut self.events else { continue };
            let batch = events.next().await;
            self.process(batch)?;
        }
    }

    /// Stores the progress. The item returned last is not included, because it may still be in
    /// progress. Call this from time to time: the next leader repeats everything processed since.
    ///
    /// # Errors
    /// Errors of the store; [`Rejection::Fenced`] if a later leader has acquired the fence;
    /// [`Rejection::TooManyNames`].
    pub async fn save(&mut self) -> Result<(), Error> {
        let Some(cursor) = self.cursor() else { return Ok(()) };
        if self.saved == Some(cursor) {
            return Ok(());
        }
        let put = TxnOp::put(self.cursor_key.clone(), cursor.to_be_bytes().to_vec());
        fence::commit(&self.store, self.fence.as_ref(), put).await?;
        self.saved = Some(cursor);
        Ok(())
    }

    /// The revision up to which all changes are processed; `None` while a listing is in progress.
    fn cursor(&self) -> Option<Revision> {
        let oldest = self.current.iter().chain(self.waiting.front()).map(|(_, since)| *since).min();
        match oldest {
            _ if self.restart || self.gap => None,
            Some(since) => (since > 0).then_some(since - 1),
            None => self.seen,
        }
    }

    /// Starts the watch: after the last seen change, after the stored cursor, or after a new
    /// listing.
    async fn follow(&mut self) -> Result<(), Error> {
        if self.seen.is_none() {
            self.seen = self.stored_cursor().await?;
            self.saved = self.seen;
        }
        if self.seen.is_none() || self.gap {
            self.list().await?;
        }
        let start_revision = self.seen.unwrap_or(0) + 1;
        let range = KeyRange::prefix(self.prefix.clone());
        let request = WatchRequest { range, start_revision, progress_notify: true, ..Default::default() };
        match self.store.watch(request).await {
            Ok(events) => self.events = Some(events),
            Err(Error::Rejected(Rejection::Compacted { .. })) => self.gap = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn stored_cursor(&self) -> Result<Option<Revision>, Error> {
        let (header, found) = self.store.range(RangeRequest::key(self.cursor_key.clone())).await?;
        let stored = found.kvs.first().and_then(|kv| kv.value.as_ref().try_into().ok());
        // Ignore a cursor that does not belong to this history.
        Ok(stored.map(Revision::from_be_bytes).filter(|at| (1..=header.revision).contains(at)))
    }

    /// Lists all keys at one revision. The queue changes only after the last page was read.
    async fn list(&mut self) -> Result<(), Error> {
        let whole = KeyRange::prefix(self.prefix.clone());
        let end = whole.upper().unwrap_or_else(|| Bytes::from_static(&[0]));
        let mut from = whole.key;
        let mut at = 0;
        let mut keys = Vec::new();
        loop {
            let request =
                RangeRequest::new(KeyRange::span(from, end.clone())).limit(PAGE).at_revision(at).keys_only();
            let (header, found) = self.store.range(request).await?;
            if at == 0 {
                at = header.revision;
            }
            let last = found.kvs.last().map(|kv| kv.key.clone());
            keys.extend(found.kvs.into_iter().map(|kv| kv.key));
            match last {
                Some(last) if found.more => from = [&last[..], &[0]].concat().into(),
                _ => break,
            }
        }
        self.waiting.clear();
        self.queued.clear();
        for key in keys {
            self.queue_key(key, 0);
        }
        self.restart = true;
        self.gap = false;
        self.seen = Some(at);
        Ok(())
    }

    async fn take_available(&mut self) -> Result<(), Error> {
        for _ in 0..MAX_BATCHES {
            let Some(events) = &mut self.events else { return Ok(()) };
            let batch = tokio::select! {
                biased;
                batch = events.next() => batch,
                () = std::future::ready(()) => return Ok(()),
            };
            self.process(batch)?;
        }
        Ok(())
    }

    fn process(&mut self, batch: Result<Option<WatchBatch>, Error>) -> Result<(), Error> {
        match batch {
            Ok(Some(WatchBatch::Changes(changes))) => {
                for change in changes {
                    let revision = change.revision;
                    self.queue_changes(change);
                    self.seen = self.seen.max(Some(revision));
                }
            }
            // The rest of the revision has not arrived yet, so the revision does not count as seen.
            Ok(Some(WatchBatch::Part(change))) => self.queue_changes(change),
            Ok(Some(WatchBatch::Progress(revision))) => self.seen = self.seen.max(Some(revision)),
            Ok(Some(WatchBatch::Compacted(_))) => self.history_missed(),
            Ok(None) => self.events = None,
            Err(Error::Rejected(Rejection::Compacted { .. })) => self.history_missed(),
            Err(error) => {
                self.events = None;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Some history was missed. Queued keys stay, but all keys are listed again, and the stored
    /// cursor is ignored.
    fn history_missed(&mut self) {
        self.events = None;
        self.gap = true;
    }

    fn queue_changes(&mut self, change: RevisionEvents) {
        for event in change.events {
            self.queue_key(event.kv.key, change.revision);
        }
    }

    fn queue_key(&mut self, key: Bytes, since: Revision) {
        if mutation!(QueueDropsChange) && self.current.as_ref().is_some_and(|(held, _)| *held == key) {
            return;
        }
        if self.queued.insert(key.clone()) {
            self.waiting.push_back((key, since));
        }
    }
}

#[cfg(test)]
mod tests;
