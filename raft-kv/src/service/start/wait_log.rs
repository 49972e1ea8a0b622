//! Says what a starting member waits for: first after a moment, then rarely.

use std::time::{Duration, Instant};

/// Shorter waits are normal and have no line.
const FIRST: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(60);

/// The time of the next line.
pub(crate) struct WaitLog(Instant);

impl WaitLog {
    /// The wait begins now.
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
