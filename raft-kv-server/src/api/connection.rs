//! The connection of the current request. Its requests share one flow control, so they stall together.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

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
    pub(super) turn: Mutex<Weak<Turn>>,
    /// When one of its bodies has last waited for memory.
    pub(super) paused_at: Mutex<Option<Instant>>,
}

impl Connection {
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
