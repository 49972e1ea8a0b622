//! Lets the Raft thread detect that the threads which serve clients are stuck or gone. Those threads
//! belong to the embedding program, and they also run the leader's background tasks.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use raft_kv_types::error::Error;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The interval between probes, which is also the timeout of each probe.
const INTERVAL: Duration = Duration::from_millis(150);

/// Spawns empty tasks on a runtime, and checks that they complete. A runtime that is merely busy
/// runs them soon, because tasks from other threads have their own queue.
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

    /// Returns whether the threads are stuck, or `None` if that has not changed since the last
    /// call.
    ///
    /// # Errors
    /// The runtime has shut down. The member must then stop, because it could otherwise keep leading
    /// without its controllers and background tasks.
    #[expect(clippy::disallowed_methods, reason = "the task is empty")]
    pub(super) fn check(&mut self, now: Instant) -> Result<Option<bool>, Error> {
        if now < self.next_check {
            return Ok(None);
        }
        self.next_check = now + INTERVAL;

        let hangs = self.task.as_ref().is_some_and(|task| !task.is_finished());
        if !hangs {
            let finished = self.task.replace(self.runtime.spawn(async {}));
            if let Some(Err(_cancelled)) = finished.and_then(FutureExt::now_or_never) {
                let why = "the Tokio runtime that started this member was dropped; keep it running \
                           until the member has shut down";
                return Err(Error::Stopped(why.into()));
            }
        }
        Ok((std::mem::replace(&mut self.hangs, hangs) != hangs).then_some(hangs))
    }
}
