//! A single watch on this member.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Revision, WatchBatch, WatchRequest};
use tokio::time::Instant;

use super::context::{RequestOrigin, Service};
use super::watch_set::WatchSet;

/// Interval of progress notifications to an idle watch that requested them.
const WATCH_PROGRESS: Duration = Duration::from_secs(600);
/// It gets one earlier after this many revisions of other keys, so that its client can store a position that
/// is not compacted soon.
const PROGRESS_REVISIONS: Revision = 1000;
/// How often these revisions are counted.
const PROGRESS_CHECK: Duration = Duration::from_secs(1);

/// A watch on this member.
pub(crate) struct LocalWatch {
    /// The set with this watch alone.
    set: WatchSet,
    /// Whether progress notifications were requested.
    notify: bool,
    /// The revision of the last notification.
    notified: Revision,
}

impl LocalWatch {
    /// The next batch. None follows [`WatchBatch::Compacted`]. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<WatchBatch, Error> {
        if !self.notify {
            return Ok(self.set.next().await?.1);
        }
        let due = Instant::now() + WATCH_PROGRESS;
        loop {
            if let Ok(next) = tokio::time::timeout(PROGRESS_CHECK, self.set.next()).await {
                return Ok(next?.1);
            }
            if let Some(revision) = self.set.progress()
                && (revision - self.notified >= PROGRESS_REVISIONS || Instant::now() >= due)
            {
                self.notified = revision;
                return Ok(WatchBatch::Progress(revision));
            }
        }
    }
}

impl Service {
    /// Checks the caller's permissions, then watches keys.
    pub(crate) async fn watch_as(
        self: &Arc<Self>,
        origin: &RequestOrigin,
        request: WatchRequest,
        timeout: Duration,
    ) -> Result<LocalWatch, Error> {
        // A member that has just joined, or that is installing a snapshot, has no state yet. Wait
        // instead of returning an error.
        if matches!(self.member.check_has_keys(), Err(Error::NotDone(NotDone::NoState))) {
            self.member.barrier(timeout).await?;
        }
        let mut set = self.watch_set(&self.resolve_origin(origin, timeout).await?)?;
        let notify = request.progress_notify;
        set.add(0, request)?;
        Ok(LocalWatch { set, notify, notified: 0 })
    }
}
