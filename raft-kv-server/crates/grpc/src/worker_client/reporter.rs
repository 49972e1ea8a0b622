//! The task statuses that a worker has yet to deliver to its manager.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_orchestration::limits::MAX_ORCHESTRATION_NAME_BYTES;
use raft_kv_orchestration::{TaskReport, TaskStatus};
use tokio::sync::Notify;

use crate::started_tasks::StartedTasks;
use crate::worker_messages;

/// Reports the status of tasks. Clones belong to the same worker.
#[derive(Clone, Debug, Default)]
pub struct Reporter(pub(super) Arc<PendingReports>);

#[derive(Debug, Default)]
pub(super) struct PendingReports {
    /// The newest status of each task that no manager has acknowledged.
    pub(super) statuses: Mutex<BTreeMap<String, TaskReport>>,
    pub(super) more: Notify,
    /// The started tasks. They are kept after their reports are acknowledged, in case the cluster
    /// loses those reports in a restore.
    pub(super) started: Mutex<StartedTasks>,
}

impl Reporter {
    /// Reports a task's status. The report is repeated until it has been stored, or until a later
    /// status replaces it. Its texts are [truncated](TaskStatus::truncate). A worker may report the
    /// states from `Accepted` to `Rejected`; any other state is logged and not sent.
    ///
    /// Pass either a `TaskState`, or `TaskStatus::from(state).error(…)` to add details. The manager
    /// sets the time.
    pub fn report(&self, id: impl Into<String>, status: impl Into<TaskStatus>) {
        let (id, mut status) = (id.into(), status.into());
        if !worker_messages::is_reportable(status.state) || id.len() > MAX_ORCHESTRATION_NAME_BYTES
        {
            return tracing::warn!(
                task = id,
                state = status.state.as_str(),
                "a worker can't report this status"
            );
        }

        status.truncate();
        let report = self.0.started.lock().report(id, status);
        self.0.statuses.lock().extend(report.map(|report| (report.id.clone(), report)));
        self.0.more.notify_one();
    }

    /// Number of statuses that are not acknowledged yet.
    pub fn waiting(&self) -> usize {
        self.0.statuses.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_orchestration::TaskState;
    use raft_kv_orchestration::limits::MAX_STATUS_TEXT_BYTES;

    use super::*;

    #[test]
    fn nothing_is_reported_that_would_end_the_session() {
        let reporter = Reporter::default();
        let status = |state| TaskStatus::from(state).error("x".repeat(2 << 20));
        reporter.report("a", status(TaskState::Failed));
        reporter.report("b", status(TaskState::Pending));
        assert_eq!(reporter.waiting(), 1);
        assert_eq!(reporter.0.statuses.lock()["a"].status.error.len(), MAX_STATUS_TEXT_BYTES);
    }
}
