//! The background tasks that monitor this member's disk. The engine's `disk` module decides on the
//! consequences.

use std::sync::Arc;

use raft_kv_types::log_limit::LogLimit;

use crate::internal_limits::DISK_CHECK_INTERVAL;
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::health::task_health::TaskError;

impl MemberContext {
    /// A round of the background task that tells the engine how much disk space is available.
    pub(crate) async fn measure_disk(self: Arc<Self>) -> RoundResult {
        // A file system that hangs must not block other tasks.
        let measured = tokio::task::spawn_blocking(move || {
            let state = self.runtime.state();
            let measurement = self.disk.measure_for(state);
            self.runtime.disk_measured(measurement.as_ref().ok().copied());

            let measurement = measurement.map_err(|error| {
                TaskError::Other(format!("the free disk space can't be read: {error}"))
            })?;
            // A failure here must not slow down the measurements, on which the pause depends.
            if let Err(error) = state.limit_merges(measurement.available) {
                static FAILED: LogLimit = LogLimit::new();
                if let Some(omitted) = FAILED.admit() {
                    tracing::warn!(%error, omitted, "failed to suspend or resume compactions");
                }
            }
            Ok::<_, TaskError>(measurement)
        });

        let measurement = measured.await.expect("the check does not panic")?;
        Ok(NextRound::after(measurement.interval()))
    }

    /// A round of the background task that fails while the disk hangs.
    pub(crate) async fn check_log_writes(&self) -> RoundResult {
        if self.runtime.is_log_stalled() {
            return Err(TaskError::Other(
                "the disk does not complete a write of the log; check the disk".into(),
            ));
        }
        Ok(NextRound::after(DISK_CHECK_INTERVAL))
    }
}
