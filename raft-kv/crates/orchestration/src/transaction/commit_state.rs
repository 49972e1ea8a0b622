//! What the clones of an orchestrator know about their commits.

use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use raft_kv_types::{IdempotencyKey, Revision};
use tokio::sync::Semaphore;

use crate::limits::MAX_PIPELINED_TXNS;
use crate::store::Clock;

/// How to proceed if the outcome of a commit is unknown.
#[derive(Clone, Copy)]
pub enum OnUnknown {
    /// Return the error. The store then does not have to keep the response.
    Fail,
    /// Send the request again with the same idempotency key.
    Resolve,
}

#[derive(Debug)]
pub struct CommitState {
    /// The revision of the latest commit that changed a reserved key.
    last: AtomicI64,
    /// Keys that no call is using. They are reused because the store remembers a limited number of
    /// clients.
    idle_keys: Mutex<Vec<IdempotencyKey>>,
    /// Limits the transactions of all large batches, so that other writes don't wait long behind
    /// them.
    pub pipeline: Semaphore,
}

impl Default for CommitState {
    fn default() -> Self {
        Self {
            last: AtomicI64::new(0),
            idle_keys: Mutex::default(),
            pipeline: Semaphore::new(MAX_PIPELINED_TXNS),
        }
    }
}

impl CommitState {
    /// The latest revision at which a commit has changed a reserved key, or 0. A watch of the
    /// reserved keys is certain to deliver it.
    pub fn last_revision(&self) -> Revision {
        self.last.load(Ordering::Relaxed)
    }

    pub fn changed_reserved_keys(&self, revision: Revision) {
        self.last.fetch_max(revision, Ordering::Relaxed);
    }

    /// Returns a key for one request.
    pub fn take_key(&self, clock: &impl Clock) -> IdempotencyKey {
        let idle = self.idle_keys.lock().pop();
        idle.unwrap_or_else(|| IdempotencyKey { client: clock.random(), seq: 1 })
    }

    /// Takes back a key whose request has a known outcome.
    pub fn return_key(&self, key: IdempotencyKey) {
        self.idle_keys.lock().push(IdempotencyKey { seq: key.seq + 1, ..key });
    }
}
