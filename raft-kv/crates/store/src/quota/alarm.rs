//! Alarms: known problems of members, and the commands that they forbid.
//!
//! While space is low, commands that need space are rejected, and those that free space are
//! accepted. Space is low while an operator has activated the `NOSPACE` alarm, as in etcd, or while
//! too few voters have room on their disks. The leader activates and deactivates the alarms for disks
//! automatically. The two alarms are independent.
//!
//! While a member's state is corrupt, commands and linearizable reads of keys are rejected. Alarms
//! can always be deactivated.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    AlarmKind, AlarmRequest, KeyFamily, MemberRecord, NodeId, PutRequest, Txn, TxnOp,
};

use super::active_alarms::{ActiveAlarms, KEY, alarms};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::tables::Table;
use crate::tables::format::{load, member_key};

fn store(batch: &mut ApplyBatch, alarms: &[(NodeId, AlarmKind)]) {
    match alarms {
        [] => batch.overlay.remove(Table::Members, KEY),
        some => batch.overlay.put(Table::Members, KEY, &some.to_vec()),
    }
    batch.cache.alarms = None;
    batch.output.alarms_changed = true;
}

/// Activates or deactivates an alarm of a member. Deactivating an inactive alarm is not an error.
pub fn change(
    batch: &mut ApplyBatch,
    request: &AlarmRequest,
) -> Result<CommandResponse, ApplyError> {
    let mut alarms = alarms(batch.view())?;
    match *request {
        AlarmRequest::List(_) => {
            return Err(
                Rejection::invalid("alarm", "a list request can't be written to the log").into()
            );
        }
        AlarmRequest::Activate(id, kind) => {
            if load::<MemberRecord>(batch.view(), Table::Members, &member_key(id))?.is_none() {
                return Err(Rejection::MemberNotFound { id }.into());
            }
            if let Err(at) = alarms.binary_search(&(id, kind)) {
                alarms.insert(at, (id, kind));
            }
        }
        AlarmRequest::Deactivate(id, kind) => alarms.retain(|alarm| *alarm != (id, kind)),
    }
    store(batch, &alarms);
    Ok(CommandResponse::Done)
}

/// Removes the alarms of a removed member.
pub fn forget(batch: &mut ApplyBatch, id: NodeId) -> Result<(), StorageFailure> {
    let mut alarms = alarms(batch.view())?;
    alarms.retain(|(member, _)| *member != id);
    store(batch, &alarms);
    Ok(())
}

/// Rejects a command that an active alarm forbids.
pub fn check(batch: &mut ApplyBatch, command: &Command) -> Result<(), ApplyError> {
    let raised = match batch.cache.alarms {
        Some(raised) => raised,
        None => {
            *batch.cache.alarms.insert(ActiveAlarms::of(batch.view(), &batch.state.applied.conf)?)
        }
    };

    let forbidden = if raised.corrupt && command.rules().needs_intact_state {
        Some(AlarmKind::Corrupt)
    } else if let Some(kind) = raised.space_alarm()
        && needs_space(command)
    {
        Some(kind)
    } else {
        None
    };
    match forbidden {
        Some(kind) => Err(Rejection::AlarmActive { kind }.into()),
        None => Ok(()),
    }
}

/// Whether a voter has an alarm for low disk space. [`check`] must have been called before.
pub fn is_disk_low(batch: &ApplyBatch) -> bool {
    batch.cache.alarms.is_some_and(|raised| raised.disk_low)
}

/// Returns whether the command may use space that later commands do not free automatically.
/// [Essential keys](KeyFamily::is_essential) are exempt.
pub fn needs_space(command: &Command) -> bool {
    match command {
        Command::Put(request) => is_ordinary(request),
        Command::Txn(request) => has_put(request, is_ordinary) && !records_claims(request),
        _ => command.rules().may_need_space,
    }
}

/// Whether the command writes keys that keep an orchestrator running, and is therefore accepted even
/// while space is low.
pub fn is_essential(command: &Command) -> bool {
    let has_any_put = match command {
        Command::Txn(request) => has_put(request, |_| true),
        other => matches!(other, Command::Put(_)),
    };
    has_any_put && !needs_space(command)
}

/// Returns whether the transaction records the tasks that a worker reports after a restore. This
/// must succeed even if space is low: the tasks are already running, their number is bounded, and
/// the worker receives no session until they are stored.
fn records_claims(request: &Txn) -> bool {
    request.success.iter().any(
        |op| matches!(op, TxnOp::Put(put) if KeyFamily::of(&put.key) == Some(KeyFamily::Restore)),
    )
}

fn is_ordinary(request: &PutRequest) -> bool {
    !KeyFamily::of(&request.key).is_some_and(|family| family.is_essential())
}

/// Whether any branch of the transaction contains a put that `matches`.
fn has_put(request: &Txn, matches: fn(&PutRequest) -> bool) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match op {
        TxnOp::Put(request) => matches(request),
        TxnOp::Txn(nested) => has_put(nested, matches),
        TxnOp::Range(_) | TxnOp::Delete(_) => false,
    })
}
