//! Keeps a process from exiting while the state of a dropped member is still being closed.
//!
//! The state is closed by whichever thread drops the last reference to it. That can be a thread
//! that nothing joins, such as a controller's. If the process exits in the meantime, the C++
//! runtime destroys RocksDB's globals while that thread is using them, and the process crashes with
//! a segmentation fault.

use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

/// The maximum wait. It is bounded because a program can keep the state open indefinitely, for
/// example with a watch.
const MAX_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Once this is dropped, dropping the tokio runtime waits until the state is closed.
pub(crate) struct ExitGuard {
    runtime: Handle,
    /// The lock of the data directory, which the state releases after it is closed.
    lock: Weak<File>,
}

impl ExitGuard {
    /// Must be called within a tokio runtime.
    pub(crate) fn new(lock: &Arc<File>) -> Self {
        Self { runtime: Handle::current(), lock: Arc::downgrade(lock) }
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if self.lock.strong_count() == 0 {
            return;
        }

        // A runtime joins its blocking threads, but drops any work that they have not started. The
        // wait is therefore placed in a destructor, which runs in either case.
        let wait = WaitOnDrop(self.lock.clone());
        self.runtime.spawn_blocking(move || drop(wait));
    }
}

struct WaitOnDrop(Weak<File>);

impl Drop for WaitOnDrop {
    fn drop(&mut self) {
        let deadline = Instant::now() + MAX_WAIT;
        while self.0.strong_count() > 0 && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
