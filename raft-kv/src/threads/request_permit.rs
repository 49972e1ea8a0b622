//! Makes a request pay for all the work that is done on its behalf.
//!
//! A member limits its load by giving each request a part of its caller's share. However, a client
//! can cancel a request at any time. If that released the share while a task or a queue entry of the
//! request lived on, the client could pile up any amount of work by cancelling quickly enough.
//!
//! The share is therefore wrapped in a [`RequestPermit`], which is current in the task that serves
//! the request. Anything that can outlive that task holds a clone: the tasks that the permit spawns,
//! and the request's entries in the queues of the Raft thread.
//!
//! The member port does not need this, because it never cancels a request.

use std::any::Any;
use std::sync::Arc;

use tokio::task::JoinHandle;

use super::stages::StageRecorder;

tokio::task_local! {
    static CURRENT: RequestPermit;
}

/// Keeps a request's share of the member's resources until the last clone is dropped. The default
/// holds nothing, and stands for work that this process has started itself.
#[derive(Clone, Default, Debug)]
pub struct RequestPermit(Option<Arc<dyn Any + Send + Sync>>);

impl RequestPermit {
    /// Creates a permit that keeps `share` alive.
    pub fn new(share: Arc<impl Any + Send + Sync>) -> Self {
        Self(Some(share))
    }

    /// Returns the permit of the request that the current task is serving.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Returns a permit that also holds `turn`.
    #[must_use]
    pub fn and(self, turn: impl Any + Send + Sync) -> Self {
        Self::new(Arc::new((self.0, turn)))
    }

    /// Runs `work` with this as the current permit.
    pub fn scope<W: Future>(self, work: W) -> impl Future<Output = W::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`scope`](Self::scope), for a function.
    #[cfg(any(test, feature = "serving"))]
    pub fn sync_scope<R>(self, work: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(self, work)
    }

    /// Starts a task that holds this permit, and that continues if its request is cancelled. If the
    /// request is traced, the task's stages are recorded as well.
    #[expect(clippy::disallowed_methods, reason = "a failure ends the task's request")]
    pub fn spawn<W>(self, work: W) -> JoinHandle<W::Output>
    where
        W: Future + Send + 'static,
        W::Output: Send + 'static,
    {
        // The work is boxed, so that each wrapper does not add another copy of it to the task.
        let work = self.scope(Box::pin(work));
        match StageRecorder::current() {
            Some(recorder) => tokio::spawn(async move { recorder.record(work).await }),
            None => tokio::spawn(work),
        }
    }

    /// Like [`spawn`](Self::spawn), for work that blocks its thread.
    pub fn spawn_blocking<R: Send + 'static>(
        self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> JoinHandle<R> {
        tokio::task::spawn_blocking(move || CURRENT.sync_scope(self, work))
    }
}
