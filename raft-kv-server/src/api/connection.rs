//! The connection of the current request. Its requests share one flow control, so they stall
//! together.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv::serving::Turn;
use tokio::time::Instant;

tokio::task_local! {
    static CURRENT: Arc<Connection>;
}

/// What the requests of one connection share.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    pub(super) id: u64,
    /// Its turn to receive bodies while memory is short. The unfinished bodies hold it.
    turn: Mutex<Weak<BodyTurn>>,
    /// When one of its bodies has last waited for memory.
    pub(super) paused_at: Mutex<Option<Instant>>,
}

/// A connection that begins new bodies after this time lets another one have a turn, too.
const TURN_TIME: Duration = Duration::from_secs(1);

/// The right of a connection to receive bodies while memory is short.
#[derive(Debug)]
pub(super) struct BodyTurn {
    since: Instant,
    /// Keeps the caller's other connections waiting.
    exclusive: Mutex<Option<Turn>>,
}

impl Connection {
    /// The turn for one more body: that of the connection, or else a `new` one.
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

    /// A request that no listener has received counts as the only one of its connection.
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
