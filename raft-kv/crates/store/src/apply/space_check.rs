//! Checks whether there is space for a command before it is proposed, and performs dry runs.

use raft_kv_types::error::Rejection;

use super::batch::{AppliedState, ApplyBatch};
use super::entry::apply_command;
use super::error::{ApplyError, StateResult, split_rejection};
use crate::command::Command;
use crate::history::points;
use crate::quota;
use crate::quota::alarm::needs_space;
use crate::quota::disk_limit::DiskLimit;
use crate::tables::StateView;

/// Checks in advance whether a command will be rejected for lack of space. All other errors are
/// left to the actual execution. This costs as much as executing the command.
///
/// If `view` includes all previously acknowledged writes, the result can be returned to the client
/// without proposing the command.
pub fn check_space(view: &dyn StateView, command: &Command) -> StateResult<()> {
    if !needs_space(command) {
        return Ok(Ok(()));
    }
    match try_command(view, command, DiskLimit::default()) {
        Err(ApplyError::Rejected(
            rejection @ (Rejection::QuotaExceeded { .. } | Rejection::AlarmActive { .. }),
        )) => Ok(Err(rejection)),
        Err(ApplyError::Storage(failed)) => Err(failed),
        Ok(()) | Err(ApplyError::Rejected(_)) => Ok(Ok(())),
    }
}

/// Returns the rejection, if any, that an authorized caller's undo or rollback would receive if it
/// were applied in an entry with this `disk_limit`.
pub fn dry_run(view: &dyn StateView, command: &Command, disk_limit: DiskLimit) -> StateResult<()> {
    split_rejection(try_command(view, command, disk_limit))
}

/// Executes the command with all of its checks, on a batch that is never written.
fn try_command(
    view: &dyn StateView,
    command: &Command,
    disk_limit: DiskLimit,
) -> Result<(), ApplyError> {
    // If the command must wait for a job, it is too early to tell whether it will succeed.
    let state = AppliedState::load(view)?;
    if let Some(job) = &state.job
        && job.blocks(view, state.revision, command)?
    {
        return Ok(());
    }

    let mut batch = ApplyBatch::new(view, &state);
    batch.entry.disk_limit = disk_limit;
    match (apply_command(&mut batch, command), command) {
        (Err(ApplyError::Rejected(Rejection::BlockedByJob)), _) => Ok(()),
        (Ok(_), Command::Point(change)) => {
            quota::check_rollback(&batch, points::plan_rollback(view, change)?)
        }
        (result, _) => result.map(drop),
    }
}
