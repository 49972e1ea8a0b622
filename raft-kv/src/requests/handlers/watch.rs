//! A single watch on this member.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::AuthoredBatch;
use raft_kv_store::{StateView, read};
use raft_kv_types::error::Error;
use raft_kv_types::{NodeId, Revision, WatchBatch, WatchRequest};
use tokio::time::Instant;

use super::watch_set::WatchSet;
use crate::member::read_limiter::read_state;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::Service;
use crate::threads::NodeRuntime;

/// Interval of progress notifications to an idle watch that requested them.
const WATCH_PROGRESS: Duration = Duration::from_secs(600);
/// A notification is sent early after this many revisions of other keys, or when the previous
/// notification is in the older half of the history. This gives the client a position that will not
/// be compacted soon.
const PROGRESS_REVISIONS: Revision = 1000;
/// The interval between two checks for an early notification. It grows while a watch has no events,
/// because there can be a great many idle watches.
const PROGRESS_CHECK: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(8);
/// Maximum number of revisions in a batch with authors.
const MAX_AUTHORED_REVISIONS: usize = 500;

/// A watch on this member.
pub(crate) struct LocalWatch {
    /// A set that contains only this watch.
    set: WatchSet,
    /// Whether progress notifications were requested.
    notify: bool,
    /// The revision of the last notification.
    notified: Revision,
    /// When the watch last delivered anything. This and the next two fields are stored here rather
    /// than in local variables, because calls can be cancelled.
    idle_since: Instant,
    /// When to check next whether a notification is due.
    next_check: Instant,
    /// The current interval between those checks.
    pause: Duration,
    /// Set if authors were requested.
    authors: Option<AuthorLookup>,
}

/// Adds authors to a watch's batches. They are read from the state, because the recent changes in
/// memory do not include them. If a compaction has removed them in the meantime, the changes are
/// delivered without authors.
struct AuthorLookup {
    runtime: Arc<NodeRuntime>,
    caller: Option<NodeId>,
    /// The batches that wait for their authors.
    waiting: VecDeque<WatchBatch>,
}

impl AuthorLookup {
    /// Adds a batch. A long batch is split, because its authors can take much more space than its
    /// changes.
    fn push(&mut self, batch: WatchBatch) {
        match batch {
            WatchBatch::Changes(changes) if changes.len() > MAX_AUTHORED_REVISIONS => {
                let parts = changes.chunks(MAX_AUTHORED_REVISIONS);
                self.waiting.extend(parts.map(|part| WatchBatch::Changes(part.to_vec())));
            }
            batch => self.waiting.push_back(batch),
        }
    }

    /// Takes the first batch, if there is one. Cancel safe.
    async fn pop(&mut self) -> Result<Option<AuthoredBatch>, Error> {
        let revisions: Vec<Revision> = match self.waiting.front() {
            Some(WatchBatch::Changes(changes)) => {
                changes.iter().map(|change| change.revision).collect()
            }
            Some(WatchBatch::Part(part)) => vec![part.revision],
            _ => return Ok(self.waiting.pop_front().map(AuthoredBatch::from)),
        };

        let read = move |view: &dyn StateView| {
            Ok(Ok((read::attributions(view, &revisions)?, read::gaps_before(view, &revisions)?)))
        };
        let (authors, gaps) =
            read_state(&self.runtime, self.caller, self.runtime.request_timeout(), read).await?;
        Ok(self.waiting.pop_front().map(|batch| AuthoredBatch { batch, authors, gaps }))
    }
}

impl LocalWatch {
    /// The next batch. Do not call it again after [`WatchBatch::Compacted`]. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<AuthoredBatch, Error> {
        loop {
            if let Some(lookup) = &mut self.authors
                && let Some(batch) = lookup.pop().await?
            {
                return Ok(batch);
            }

            let batch = self.next_changes().await?;
            match &mut self.authors {
                Some(lookup) => lookup.push(batch),
                None => return Ok(batch.into()),
            }
        }
    }

    /// Takes back the events that [`next`](Self::next) has just returned, so that they use no
    /// memory until it is called again. Returns `false` for a watch with authors, which does not
    /// support this.
    pub(crate) fn put_back(&mut self) -> bool {
        if self.authors.is_some() {
            return false;
        }
        self.set.put_back();
        self.set.let_go();
        self.set.resume(0);
        true
    }

    async fn next_changes(&mut self) -> Result<WatchBatch, Error> {
        if !self.notify {
            return Ok(self.set.next().await?.1);
        }

        let batch = loop {
            if let Ok(next) = tokio::time::timeout_at(self.next_check, self.set.next()).await {
                self.pause = PROGRESS_CHECK.start;
                break next?.1;
            }

            self.pause = PROGRESS_CHECK.end.min(2 * self.pause);
            self.next_check = Instant::now() + self.pause;
            if let Some(revision) = self.set.progress()
                && self.is_progress_due(revision)?
            {
                self.notified = revision;
                break WatchBatch::Progress(revision);
            }
        };

        self.idle_since = Instant::now();
        self.next_check = self.idle_since + self.pause;
        Ok(batch)
    }

    fn is_progress_due(&self, revision: Revision) -> Result<bool, Error> {
        let behind = revision - self.notified;
        if behind >= PROGRESS_REVISIONS || self.idle_since.elapsed() >= WATCH_PROGRESS {
            return Ok(true);
        }

        let compacted = if behind > 0 { self.set.compacted()? } else { 0 };
        Ok(compacted > 0 && self.notified - compacted < behind)
    }
}

impl Service {
    /// Checks the caller's permissions, then watches keys.
    pub(crate) async fn watch_as(
        self: &Arc<Self>,
        origin: &RequestOrigin,
        request: WatchRequest,
        with_authors: bool,
        timeout: Duration,
    ) -> Result<LocalWatch, Error> {
        // A member that has just joined, or that is installing a snapshot, has no state yet. Wait
        // instead of returning an error.
        if !self.member.has_state() {
            self.member.barrier(timeout).await?;
        }

        let mut set = self.watch_set(&self.access.resolve_origin(origin, timeout).await?)?;
        let notify = request.progress_notify;
        set.add(0, request)?;

        let authors = with_authors.then(|| AuthorLookup {
            runtime: self.member.runtime.clone(),
            caller: origin.node,
            waiting: VecDeque::new(),
        });

        let idle_since = Instant::now();
        let pause = PROGRESS_CHECK.start;
        Ok(LocalWatch {
            set,
            notify,
            notified: 0,
            idle_since,
            next_check: idle_since + pause,
            pause,
            authors,
        })
    }
}
