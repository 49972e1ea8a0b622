//! Logs what a starting member is waiting for: first after a short delay, and then at long
//! intervals.

use std::time::{Duration, Instant};

/// Shorter waits are normal and are not logged.
const FIRST: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(60);

/// The time at which the next message is due.
#[derive(Debug)]
pub struct WaitLog(Instant);

impl Default for WaitLog {
    /// Creates the log for a wait that begins now.
    fn default() -> Self {
        Self(Instant::now() + FIRST)
    }
}

impl WaitLog {
    /// Writes a line if it is time for one. `what` completes the sentence *waiting for …*.
    pub fn write(&mut self, what: impl FnOnce() -> String) {
        let now = Instant::now();
        if now >= self.0 {
            self.0 = now + INTERVAL;
            tracing::info!("waiting for {}", what());
        }
    }
}
