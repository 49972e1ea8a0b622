//! The connection to which the current request belongs. All requests on a connection share its flow
//! control, so they stall together.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv::serving::Turn;
use tokio::time::Instant;

tokio::task_local! {
    static CURRENT: Arc<Connection>;
}

/// The state that the requests on one connection share.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    pub(super) id: u64,
    /// The connection's turn to receive bodies while memory is short. Its unfinished bodies keep
    /// the turn alive.
    turn: Mutex<Weak<BodyTurn>>,
    /// When one of its bodies last had to wait for memory.
    pub(super) paused_at: Mutex<Option<Instant>>,
}

/// A connection that is still starting new bodies after this time lets another connection have a
/// turn as well.
const TURN_TIME: Duration = Duration::from_secs(1);

/// The right of a connection to receive bodies while memory is short.
#[derive(Debug)]
pub(super) struct BodyTurn {
    since: Instant,
    /// Keeps the caller's other connections waiting.
    exclusive: Mutex<Option<Turn>>,
}

impl Connection {
    /// Returns the turn for another body: the connection's current turn, or else a `new` turn.
    pub(super) fn join_turn(&self, new: impl FnOnce() -> Option<Turn>) -> Option<Arc<BodyTurn>> {
        let mut current = self.turn.lock();
        if let Some(turn) = current.upgrade() {
            turn.exclusive.lock().take_if(|_| turn.since.elapsed() >= TURN_TIME);
            return Some(turn);
        }

        let turn =
            Arc::new(BodyTurn { since: Instant::now(), exclusive: Mutex::new(Some(new()?)) });
        *current = Arc::downgrade(&turn);
        Some(turn)
    }

    pub(crate) fn new() -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Arc::new(Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), ..Self::default() })
    }

    /// Runs a request of this connection.
    pub(crate) fn serve<F: Future>(self: Arc<Self>, request: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, request)
    }

    /// The connection of the current request. A request that did not come from a listener gets a
    /// connection of its own.
    pub(super) fn current() -> Arc<Self> {
        CURRENT.try_with(Arc::clone).unwrap_or_else(|_| Self::new())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::serving::FairQueue;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_whose_bodies_overlap_does_not_keep_others_waiting() {
        let turns = FairQueue::new(1, 1);
        let join = |connection: &Connection| connection.join_turn(|| turns.try_turn((), 1));
        let [busy, other] = [(); 2].map(|()| Connection::new());
        let _first = join(&busy).unwrap();
        tokio::time::sleep(TURN_TIME).await;
        assert!(join(&other).is_none());
        let _next = join(&busy).unwrap();
        assert!(join(&other).is_some());
    }
}
