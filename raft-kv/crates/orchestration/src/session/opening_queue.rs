//! The queue in which workers wait to open a session.
//!
//! When many workers connect at once, only a few are served at a time, so that some succeed before
//! their timeout rather than none. Each worker has at most one place in the queue. Its further
//! attempts wait behind that place, and so cannot delay other workers.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft_kv_types::NodeId;
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit};

/// Maximum number of sessions that are being opened at once.
const MAX_OPENINGS: usize = 32;

type WorkerMutex = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub struct OpeningQueue {
    all: Semaphore,
    /// The mutex of each worker that is waiting or being served, and of some that were.
    mutexes: Mutex<BTreeMap<NodeId, Weak<WorkerMutex>>>,
}

/// The permission to open a session, until it is dropped.
pub struct OpeningTurn<'a> {
    _among_all: SemaphorePermit<'a>,
    _of_worker: OwnedMutexGuard<()>,
}

impl Default for OpeningQueue {
    fn default() -> Self {
        Self { all: Semaphore::new(MAX_OPENINGS), mutexes: Mutex::default() }
    }
}

impl OpeningQueue {
    /// Waits for the turn of `worker`. Cancel safe.
    pub async fn turn(&self, worker: NodeId) -> OpeningTurn<'_> {
        let of_worker = self.mutex_of(worker).lock_owned().await;
        let among_all = self.all.acquire().await.expect("the semaphore is never closed");
        OpeningTurn { _among_all: among_all, _of_worker: of_worker }
    }

    fn mutex_of(&self, worker: NodeId) -> Arc<WorkerMutex> {
        let mut mutexes = self.mutexes.lock();
        if let Some(mutex) = mutexes.get(&worker).and_then(Weak::upgrade) {
            return mutex;
        }

        // Unused mutexes are removed only now and then, because that visits all of them.
        if mutexes.len().is_multiple_of(MAX_OPENINGS) {
            mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        }
        let mutex = Arc::default();
        mutexes.insert(worker, Arc::downgrade(&mutex));
        mutex
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_worker_cannot_take_the_turns_of_others() {
        let queue = OpeningQueue::default();
        let attempts = (0..2 * MAX_OPENINGS).map(|_| queue.turn(NodeId(1)).now_or_never());
        let turns: Vec<_> = attempts.flatten().collect();

        assert_eq!(turns.len(), 1);
        assert!(queue.turn(NodeId(2)).now_or_never().is_some());
    }
}
