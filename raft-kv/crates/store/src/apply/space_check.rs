//! Checks before a command is proposed whether there is space for it, and makes dry runs.

use raft_kv_types::PointChange;
use raft_kv_types::error::Rejection;

use super::batch::{AppliedState, ApplyBatch};
use super::entry::{apply_command, check_point_change};
use super::error::{ApplyError, StateResult, split_rejection};
use super::partial_entry::has_partial_entry;
use crate::command::Command;
use crate::history::points::known;
use crate::quota::alarm::needs_space;
use crate::tables::StateView;

/// Checks in advance whether a command will be rejected for lack of space. All other errors are
/// left to the actual execution. This costs as much as executing the command.
///
/// If the state includes all writes that were confirmed earlier, the result can be returned to the
/// client instead of proposing the command.
pub fn check_space(view: &dyn StateView, command: &Command) -> StateResult<()> {
    if !needs_space(command) {
        return Ok(Ok(()));
    }
    match try_command(view, command) {
        Err(ApplyError::Rejected(
            rejection @ (Rejection::QuotaExceeded { .. } | Rejection::AlarmActive { .. }),
        )) => Ok(Err(rejection)),
        Err(ApplyError::Storage(failed)) => Err(failed),
        Ok(()) | Err(ApplyError::Rejected(_)) => Ok(Ok(())),
    }
}

/// Returns the rejection that an undo or a rollback of an authorized caller would get when it is
/// applied.
pub fn dry_run(view: &dyn StateView, command: &Command) -> StateResult<()> {
    split_rejection(try_command(view, command))
}

/// Makes the checks of the actual execution, on a batch that is never written.
fn try_command(view: &dyn StateView, command: &Command) -> Result<(), ApplyError> {
    // During a partially applied entry, the records are newer than the stored usage.
    if has_partial_entry(view)? {
        return Ok(());
    }
    let state = AppliedState::load(view)?;
    let mut batch = ApplyBatch::new(view, &state);
    let Command::Point(change) = command else {
        return apply_command(&mut batch, command).map(drop);
    };
    check_point_change(&mut batch, command)?;
    if let PointChange::Rollback { point, .. } = change {
        known(view, point)?;
    }
    Ok(())
}
