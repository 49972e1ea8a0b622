//! Logs what a starting member is waiting for: first after a short delay, and then at long
//! intervals.

use std::time::{Duration, Instant};

/// Shorter waits are normal and are not logged.
const FIRST: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(60);

/// The time at which the next message is due.
pub(crate) struct WaitLog(Instant);

impl WaitLog {
    /// Creates the log for a wait that begins now.
    pub(crate) fn new() -> Self {
        Self(Instant::now() + FIRST)
    }

    /// Writes a line if it is time for one. `what` completes the sentence *waiting for …*.
    pub(crate) fn write(&mut self, what: impl FnOnce() -> String) {
        let now = Instant::now();
        if now >= self.0 {
            self.0 = now + INTERVAL;
            tracing::info!("waiting for {}", what());
        }
    }
}
