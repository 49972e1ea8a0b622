//! Checks before a command is proposed whether there is space for it, and makes dry runs.

use raft_kv_types::error::Rejection;

use super::batch::{AppliedState, ApplyBatch};
use super::entry::apply_command;
use super::error::{ApplyError, StateResult, split_rejection};
use crate::command::Command;
use crate::history::points::{self};
use crate::job::large_delete;
use crate::limits::{APPLY_STEP_BYTES, KEY_WEIGHT};
use crate::quota;
use crate::quota::alarm::needs_space;
use crate::quota::live_usage::LiveUsage;
use crate::sizes::disk_size;
use crate::tables::StateView;
use crate::tables::format::{load_meta, meta};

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

/// Rejects a large delete, revocation of a lease or rollback that would write more than half of the
/// `free` bytes of a disk. It frees nothing until the history is compacted. If it filled the disks,
/// all members would stop, and again at each start.
pub fn check_disk(view: &dyn StateView, command: &Command, free: u64) -> StateResult<()> {
    // The reserve of a disk is for changes as small as one step.
    let room = (free / 2).max(APPLY_STEP_BYTES as u64);
    let used: LiveUsage = load_meta(view, meta::USED)?;
    let all_live = disk_size(used.bytes as usize, 0) + used.keys * disk_size(0, 0);

    // Usually there is room to change every key, so none has to be read.
    let needed = match command {
        Command::Point(change) if all_live + used.peak * KEY_WEIGHT as u64 > room => {
            points::disk_growth(view, change)? as u64
        }
        _ if all_live > room => large_delete::disk_growth(view, command)?,
        _ => 0,
    };
    if needed <= room {
        return Ok(Ok(()));
    }

    let why = format!(
        "its changes would take {} MiB until the history is compacted, and the member's disk has \
         room for {} MiB; free some space, or change these keys in at least {} parts",
        needed >> 20,
        room >> 20,
        needed.div_ceil(room),
    );
    Ok(Err(Rejection::invalid("request", why)))
}

/// Returns the rejection that an undo or a rollback of an authorized caller would get when it is
/// applied.
pub fn dry_run(view: &dyn StateView, command: &Command) -> StateResult<()> {
    split_rejection(try_command(view, command))
}

/// Makes the checks of the actual execution, on a batch that is never written.
fn try_command(view: &dyn StateView, command: &Command) -> Result<(), ApplyError> {
    // Whether a command that has to wait for a job will succeed is not known yet.
    let state = AppliedState::load(view)?;
    if let Some(job) = &state.job
        && job.blocks(view, state.revision, command)?
    {
        return Ok(());
    }

    let mut batch = ApplyBatch::new(view, &state);
    match (apply_command(&mut batch, command), command) {
        (Err(ApplyError::Rejected(Rejection::BlockedByJob)), _) => Ok(()),
        (Ok(_), Command::Point(change)) => {
            quota::check_rollback(&batch, points::growth(view, change)?)
        }
        (result, _) => result.map(drop),
    }
}
