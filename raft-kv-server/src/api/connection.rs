//! The connection to which the current request belongs. All requests on a connection share its flow
//! control, so they stall together.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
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
    turn: tokio::sync::Mutex<Weak<BodyTurn>>,
    /// The number of its bodies that are waiting for memory.
    paused_bodies: AtomicUsize,
    /// When the last such wait ended.
    resumed_at: Mutex<Option<Instant>>,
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

/// Marks a connection as held back by this member, until this value is dropped.
#[derive(Debug)]
pub(super) struct Pause(Arc<Connection>);

impl Drop for Pause {
    fn drop(&mut self) {
        *self.0.resumed_at.lock() = Some(Instant::now());
        self.0.paused_bodies.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// Returns the turn for another body: the connection's current turn, or else a `new` turn. Cancel
    /// safe.
    pub(super) async fn join_turn(&self, new: impl Future<Output = Turn>) -> Arc<BodyTurn> {
        // The lock is held during the wait, so that the connection waits in line only once.
        let mut current = self.turn.lock().await;
        if let Some(turn) = current.upgrade() {
            turn.exclusive.lock().take_if(|_| turn.since.elapsed() >= TURN_TIME);
            return turn;
        }

        let exclusive = Mutex::new(Some(new.await));
        let turn = Arc::new(BodyTurn { since: Instant::now(), exclusive });
        *current = Arc::downgrade(&turn);
        turn
    }

    /// Notes that a body waits for memory, which can block the connection's other bodies too.
    pub(super) fn pause(self: Arc<Self>) -> Pause {
        self.paused_bodies.fetch_add(1, Ordering::Relaxed);
        Pause(self)
    }

    /// Whether a body has waited for memory at any time during the last `period`.
    pub(super) fn was_paused_within(&self, period: Duration) -> bool {
        self.paused_bodies.load(Ordering::Relaxed) > 0
            || self.resumed_at.lock().is_some_and(|at| at.elapsed() < period)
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
    use futures_util::FutureExt;
    use raft_kv::serving::FairQueue;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_whose_bodies_overlap_does_not_keep_others_waiting() {
        let turns = FairQueue::new(1, 1);
        let join = |connection: &Connection| connection.join_turn(turns.turn((), 1)).now_or_never();
        let [busy, other] = [(); 2].map(|()| Connection::new());
        let _first = join(&busy).unwrap();
        tokio::time::sleep(TURN_TIME).await;
        assert!(join(&other).is_none());
        let _next = join(&busy).unwrap();
        assert!(join(&other).is_some());
    }
}
