//! Checks before a command is proposed whether there is space for it.

use raft_kv_types::error::Rejection;

use super::batch::{AppliedState, ApplyBatch};
use super::entry::apply_command;
use super::error::{ApplyError, StateResult};
use crate::command::Command;
use crate::command::proposal::Origin;
use crate::command::validate::validate;
use crate::history::points::has_partial_entry;
use crate::quota::alarm;
use crate::quota::alarm::needs_space;
use crate::quota::tenants::lease_holders;
use crate::tables::StateView;

/// Checks in advance whether a command will be rejected for lack of space. All other errors are
/// left to the actual execution. This costs as much as executing the command.
///
/// If the state includes all writes that were confirmed earlier, the result can be returned to the
/// client instead of proposing the command.
pub fn check_space(view: &dyn StateView, origin: &Origin, command: &Command) -> StateResult<()> {
    // During a partially applied entry, the records are newer than the stored usage.
    if !needs_space(command) || has_partial_entry(view)? {
        return Ok(Ok(()));
    }
    let state = AppliedState::load(view)?;
    let mut batch = ApplyBatch::new(view, &state);
    batch.lease_holders = lease_holders(view, &state.tenants, origin, command)?;
    let done = match command {
        // The versions that a new point keeps do not count as live bytes.
        Command::Point(_) => {
            validate(command).map_err(ApplyError::from).and_then(|()| alarm::check(&mut batch, command))
        }
        command => apply_command(&mut batch, command).map(drop),
    };
    match done {
        Err(ApplyError::Rejected(
            rejection @ (Rejection::QuotaExceeded { .. }
            | Rejection::LimitExceeded { .. }
            | Rejection::AlarmActive { .. }),
        )) => Ok(Err(rejection)),
        Err(ApplyError::Storage(failed)) => Err(failed),
        Ok(_) | Err(ApplyError::Rejected(_)) => Ok(Ok(())),
    }
}
