//! What a controller tells its member, for alerts and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::histogram::Histogram;

use super::calls::Failure;

/// A key counts as failing after this many failures in a row, which take 3 seconds. A call
/// that stalls is reported at once, because it has already taken much longer.
const LASTING_FAILURES: u32 = 6;

/// The measurements of a [`Controller`](crate::Controller) on this member.
#[derive(Clone, Debug, Default)]
pub struct ControllerStatus {
    /// The name of the controller.
    pub name: String,
    /// The number of keys that are due.
    pub queue_depth: usize,
    /// How long the calls took.
    pub durations: Histogram,
    /// The number of calls that have failed.
    pub errors: u64,
    /// The keys that keep failing and the kinds whose indexes have a problem, each with a text that
    /// names it and its last error.
    pub failing: BTreeMap<String, String>,
}

/// Reports the status for one term of leadership. Dropping it clears the queue depth and the
/// problems.
pub(super) struct Reporter(pub Arc<Mutex<ControllerStatus>>);

impl Reporter {
    /// Counts a failure of `key`, which has now failed `times` times in a row. `what` is its
    /// human-readable name.
    pub fn failed(&self, key: &str, what: &str, failure: &Failure, times: u32) {
        self.0.lock().errors += 1;
        if times >= LASTING_FAILURES || failure.is_stall() {
            self.set_problem(key, Some(format!("for {what}: {failure}")));
        }
    }

    pub fn set_problem(&self, subject: &str, problem: Option<String>) {
        let ControllerStatus { name, failing, .. } = &mut *self.0.lock();
        match problem {
            Some(problem) => {
                failing.insert(subject.into(), format!("the controller {name} fails {problem}"))
            }
            None => failing.remove(subject),
        };
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let mut status = self.0.lock();
        status.queue_depth = 0;
        status.failing.clear();
    }
}
