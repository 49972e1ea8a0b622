//! What a member knows about the orchestrator that runs on it, for its status and its metrics.

use parking_lot::Mutex;
use raft_kv_orchestration::{ControllerStatus, ObjectCounts};

/// Returns a controller's status, or `None` once the controller has been dropped.
type ControllerObserver = Box<dyn Fn() -> Option<ControllerStatus> + Send>;

/// The controllers of the program that runs a member, and what the member has counted as leader.
#[derive(Default)]
pub(crate) struct OrchestrationStatus {
    observers: Mutex<Vec<ControllerObserver>>,
    /// The objects, tasks and workers at the last count. `None` unless this member is the leader.
    pub(crate) leader_counts: Mutex<Option<ObjectCounts>>,
}

impl OrchestrationStatus {
    pub(crate) fn add_controller(&self, observer: ControllerObserver) {
        self.observers.lock().push(observer);
    }

    /// Returns the status of each controller that still exists.
    pub(crate) fn controllers(&self) -> Vec<ControllerStatus> {
        self.observers.lock().iter().filter_map(|observe| observe()).collect()
    }
}
