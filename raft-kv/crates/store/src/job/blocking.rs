//! Decides which commands have to wait for a job before they are even executed. Conflicts over
//! single keys are found during the execution, by `ApplyBatch::reconcile_with_rollback`.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{PointChange, Revision};

use super::record::Job;
use super::unstaged_view::is_too_costly;
use crate::command::Command;
use crate::tables::StateView;

impl Job {
    /// Returns whether `command` must wait at the `current` revision, regardless of the keys that
    /// it would change.
    pub fn blocks(
        &self,
        view: &dyn StateView,
        current: Revision,
        command: &Command,
    ) -> Result<bool, StorageFailure> {
        let is_rollback = matches!(command, Command::Point(PointChange::Rollback { .. }));
        let lacks_revision = command.rules().needs_revision && self.blocks_all_writes(current);
        if is_rollback || lacks_revision {
            return Ok(true);
        }
        self.hidden_revision().map_or(Ok(false), |staged| is_too_costly(view, staged, command))
    }
}
