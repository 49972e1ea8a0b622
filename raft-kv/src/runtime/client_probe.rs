//! Notices from the Raft thread that the threads which serve clients hang. They belong to the
//! program, and also run the leader's background tasks.

use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The time between two probes, and the time that each has.
const INTERVAL: Duration = Duration::from_millis(150);

/// Gives a runtime empty tasks. One that is only busy soon runs them, because tasks from other
/// threads have a queue of their own.
pub(super) struct ClientProbe {
    runtime: Handle,
    task: Option<JoinHandle<()>>,
    next_check: Instant,
    hangs: bool,
}

impl ClientProbe {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime, task: None, next_check: Instant::now(), hangs: false }
    }

    /// Returns whether the threads hang, if that has changed.
    #[expect(clippy::disallowed_methods, reason = "the task is empty")]
    pub(super) fn check(&mut self, now: Instant) -> Option<bool> {
        if now < self.next_check {
            return None;
        }
        self.next_check = now + INTERVAL;
        let hangs = self.task.as_ref().is_some_and(|task| !task.is_finished());
        if !hangs {
            self.task = Some(self.runtime.spawn(async {}));
        }
        (std::mem::replace(&mut self.hangs, hangs) != hangs).then_some(hangs)
    }
}
