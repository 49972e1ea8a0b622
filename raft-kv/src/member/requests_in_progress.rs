//! Lets a shutdown wait for requests that are in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts requests that have begun but not ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestsInProgress(Arc<AtomicUsize>);

/// Counts as one of the [`RequestsInProgress`] until it is dropped.
#[derive(Debug)]
pub(crate) struct InProgress(RequestsInProgress);

impl RequestsInProgress {
    pub(crate) fn is_idle(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    pub(crate) fn begin(&self) -> InProgress {
        self.0.fetch_add(1, Ordering::Relaxed);
        InProgress(self.clone())
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
