//! Applies one log entry: checks the caller of each proposal, executes its command, and keeps or
//! reverts the changes.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    CommittedEntry, CommittedPayload, ConfChange, ConfState, Index, RequestId, Term,
};

use super::batch::{ApplyBatch, CurrentCommand, ReadResults};
use super::error::{ApplyError, split_rejection};
use super::partial_entry::{PartialEntry, has_partial_entry, partial_entry};
use super::request_budget::RequestBudget;
use super::{audit, idempotency, large_delete};
use crate::command::proposal::{EntryData, Proposal, ProposalResult};
use crate::command::validate::{validate, validate_repeatable};
use crate::command::{Command, CommandResponse};
use crate::history::{compact, points, retention, undo};
use crate::kv::txn;
#[cfg(any(test, feature = "test-hooks"))]
use crate::members::next_version;
use crate::members::{self, incarnations, upgrade};
use crate::quota::alarm;
use crate::tables::Table;
use crate::tables::format::meta;
use crate::{auth, kv, lease, quota, trust};

/// An entry whose only command needs its own batches.
#[derive(Debug)]
pub struct MultiBatchEntry {
    pub index: Index,
    pub term: Term,
    pub time: i64,
    pub proposal: Proposal,
}

/// Applies an entry, or returns it if its command needs its own batches.
pub fn apply_entry(
    batch: &mut ApplyBatch,
    entry: CommittedEntry,
) -> Result<Option<MultiBatchEntry>, StorageFailure> {
    let CommittedEntry { index, term, payload } = entry;
    batch.entry.index = index;

    let data = match payload {
        CommittedPayload::Config { change, request, after } => {
            apply_membership(batch, &change, request, after)?;
            return Ok(None);
        }
        // The first entry of each leader (thesis, §6.4).
        CommittedPayload::Proposals(data) if data.is_empty() => return Ok(None),
        CommittedPayload::Proposals(data) => data,
    };
    let EntryData { mut proposals, time } = EntryData::from_bytes(data)
        .unwrap_or_else(|error| panic!("entry {index} does not contain valid proposals: {error}"));

    if proposals.len() == 1 && needs_steps(batch, &proposals[0].command)? {
        return Ok(Some(MultiBatchEntry { index, term, time, proposal: proposals.remove(0) }));
    }

    batch.entry.authors.begin(time);
    batch.entry.term = term;
    for proposal in proposals {
        let outcome = apply_proposal(batch, &proposal)?;
        batch.output.outcomes.push(outcome);
    }
    Ok(None)
}

/// Whether a command that is alone in its entry needs its own batches.
fn needs_steps(batch: &ApplyBatch, command: &Command) -> Result<bool, StorageFailure> {
    if !command.must_apply_alone() {
        return Ok(false);
    }

    // A delete that a crash has interrupted continues, however few keys it has left.
    Ok(matches!(command, Command::Point(_))
        || has_partial_entry(batch.view())?
        || large_delete::is_large(batch, command)?)
}

/// Records a membership change that Raft has made. `after` is the configuration with it.
fn apply_membership(
    batch: &mut ApplyBatch,
    change: &ConfChange,
    request: Option<RequestId>,
    after: ConfState,
) -> Result<(), StorageFailure> {
    batch.overlay.begin();
    batch.cache.node_checks.clear();
    // Which alarms are effective depends on the voters.
    batch.cache.alarms = None;
    batch.output.alarms_changed = true;

    let result = split_rejection(members::changes::config(batch, change, after))?;
    audit::membership(batch, change, request.map(|request| request.member))?;

    if let Some(request) = request {
        let revision = batch.state.revision;
        batch.output.outcomes.push(ProposalResult { request, revision, result });
    }
    Ok(())
}

/// Executes one command as a transaction: a rejected one leaves no change.
fn apply_proposal(
    batch: &mut ApplyBatch,
    proposal: &Proposal,
) -> Result<ProposalResult, StorageFailure> {
    let Proposal { request, origin, command } = proposal;
    if let Command::Undo(_) = command {
        // It reads the record of a revision, which may belong to the same entry.
        batch.write_history();
    }
    if let Some(outcome) = result_without_execution(batch, proposal)? {
        return Ok(outcome);
    }

    batch.entry.authors.identify(proposal, |node| trust::node(&batch.overlay, node))?;
    batch.overlay.begin();
    batch.command.sender = origin.node;
    batch.command.proposer = request.member;
    // Only the member at which the client waits needs what a transaction reads.
    batch.command.read_results = match origin.idempotency_key {
        Some(_) => ReadResults::Stored,
        None if batch.options.clients == Some((request.member, request.boot)) => {
            ReadResults::Returned
        }
        None => ReadResults::Ignored,
    };

    let result = match origin.idempotency_key {
        Some(_) => apply_repeatable(batch, command),
        None => apply_command(batch, command),
    };
    finish_proposal(batch, proposal, split_rejection(result)?)
}

/// Executes a command whose response is stored for retries.
fn apply_repeatable(
    batch: &mut ApplyBatch,
    command: &Command,
) -> Result<CommandResponse, ApplyError> {
    validate_repeatable(command)?;
    let response = apply_command(batch, command)?;
    idempotency::check_response(&response)?;
    Ok(response)
}

/// Executes one step of an entry that needs its own batches. Returns the result with the last step.
/// The caller is checked only in the first step, because nothing that this depends on can change
/// before the last one.
pub fn apply_step(
    batch: &mut ApplyBatch,
    entry: &MultiBatchEntry,
) -> Result<Option<ProposalResult>, StorageFailure> {
    let &MultiBatchEntry { index, term, time, ref proposal } = entry;
    let stored = partial_entry(batch.view())?;
    let is_first = stored.is_none();
    if is_first && let Some(outcome) = result_without_execution(batch, proposal)? {
        return Ok(Some(outcome));
    }

    batch.entry.index = index;
    batch.entry.term = term;
    batch.entry.authors.begin(time);
    batch.entry.authors.identify(proposal, |node| trust::node(&batch.overlay, node))?;
    batch.overlay.begin();

    // The size of the data is not stored before the last step, so the progress carries it.
    let mut progress =
        stored.unwrap_or(PartialEntry { index, used: batch.state.used, ..PartialEntry::default() });
    assert_eq!(progress.index, index, "another entry is partially applied");
    batch.state.used = progress.used;

    let result = split_rejection(execute_step(batch, proposal, is_first, &mut progress))?;
    let Some(result) = result.transpose() else {
        progress.used = batch.state.used;
        batch.overlay.put(Table::Meta, meta::PARTIAL_ENTRY, &progress);
        return Ok(None);
    };

    if !is_first {
        assert!(result.is_ok(), "a partially applied command is never rejected");
        batch.overlay.remove(Table::Meta, meta::PARTIAL_ENTRY);
    }
    finish_proposal(batch, proposal, result).map(Some)
}

/// Executes one step of a command. Returns the response after the last one.
fn execute_step(
    batch: &mut ApplyBatch,
    Proposal { command, origin, .. }: &Proposal,
    is_first: bool,
    progress: &mut PartialEntry,
) -> Result<Option<CommandResponse>, ApplyError> {
    if let Command::Point(change) = command {
        if is_first {
            check_point_change(batch, command)?;
        }
        return points::step(batch, change, progress);
    }

    if is_first {
        if origin.idempotency_key.is_some() {
            validate_repeatable(command)?;
        }
        validate(command)?;
        alarm::check(batch, command)?;
        large_delete::check(batch, command)?;
    }
    large_delete::step(batch, command, progress)
}

/// Rejects a [`Command::Point`] before it begins if it is invalid, or if there is no space for it.
pub fn check_point_change(batch: &mut ApplyBatch, command: &Command) -> Result<(), ApplyError> {
    let Command::Point(change) = command else {
        unreachable!("the caller passes only changes of points")
    };

    validate(command)?;
    alarm::check(batch, command)?;
    let stolen_keys = trust::sealing(batch.view())?.stolen_object_keys;
    points::check_stolen_secrets(batch.view(), change, stolen_keys)?;
    quota::check_rollback(batch, change)?;
    Ok(())
}

/// Returns the result of a proposal that is not executed: its node or caller is rejected, or it is
/// a retry.
fn result_without_execution(
    batch: &mut ApplyBatch,
    proposal: &Proposal,
) -> Result<Option<ProposalResult>, StorageFailure> {
    let Proposal { request, origin, command } = proposal;
    let revision = batch.state.revision;
    let rejected = |why| Ok(Some(ProposalResult { request: *request, revision, result: Err(why) }));

    // The node may have been removed since its request was admitted.
    if let Some(node) = origin.node
        && let Err(rejection) = split_rejection(trust::admit(batch, node))?
    {
        return rejected(rejection);
    }

    // Check permissions before returning a stored response, because the caller may not be allowed
    // to see it. This rejection is not stored, since the request may already have been executed.
    if let Err(rejection) = split_rejection(auth::admit(batch, &origin.caller, command))? {
        return rejected(rejection);
    }

    let Some(key) = origin.idempotency_key else { return Ok(None) };
    let stored = idempotency::repeated(batch, key, origin.user().unwrap_or_default())?;
    Ok(stored.map(|(revision, result)| ProposalResult { request: *request, revision, result }))
}

/// Keeps the changes of a command, or reverts them if it was rejected.
fn finish_proposal(
    batch: &mut ApplyBatch,
    proposal: &Proposal,
    result: Result<CommandResponse, Rejection>,
) -> Result<ProposalResult, StorageFailure> {
    match &result {
        Ok(response) => {
            batch.finish_revision();
            audit::command(batch, &proposal.command, response)?;
        }
        Err(_) => batch.revert()?,
    }
    batch.command = CurrentCommand::default();

    if let Some(key) = proposal.origin.idempotency_key {
        let owner = proposal.origin.user().unwrap_or_default();
        idempotency::keep(batch, key, owner, batch.state.revision, &result)?;
    }
    Ok(ProposalResult { request: proposal.request, revision: batch.state.revision, result })
}

/// Executes a command. If it returns an error, the caller must revert its changes.
pub fn apply_command(
    batch: &mut ApplyBatch,
    command: &Command,
) -> Result<CommandResponse, ApplyError> {
    validate(command)?;
    alarm::check(batch, command)?;
    let response = execute(batch, command)?;

    // The quota is checked on the result, so that a write that frees space passes.
    if alarm::needs_space(command) {
        quota::check(batch, command)?;
    }
    Ok(response)
}

fn execute(batch: &mut ApplyBatch, command: &Command) -> Result<CommandResponse, ApplyError> {
    // These give access that would outlast the removal of a member.
    if matches!(command, Command::Trust(_) | Command::Auth(_) | Command::MemberUpdate(_)) {
        trust::admit_proposer(batch)?;
    }

    let budget = &mut RequestBudget::for_write(batch.command.is_limited);
    match command {
        Command::Put(request) => {
            kv::check_put(batch, request)?;
            Ok(CommandResponse::Put(kv::put(batch, request, budget)?))
        }
        Command::Delete(request) => {
            Ok(CommandResponse::Delete(kv::delete(batch, request, budget)?))
        }
        Command::Txn(request) => txn::txn(batch, request, budget),
        Command::Compact { revision } => compact::compact(batch, *revision),
        Command::LeaseGrant { id, ttl } | Command::SessionLeaseGrant { id, ttl } => {
            lease::changes::grant(batch, *id, *ttl)
        }
        Command::LeaseRevoke { id } => lease::changes::revoke(batch, *id),
        Command::LeaseExpire { ids, term: decided } => lease::changes::expire(batch, ids, *decided),
        Command::MemberUpdate(record) => members::changes::update(batch, record),
        Command::Trust(change) => trust::change(batch, change),
        #[cfg(any(test, feature = "test-hooks"))]
        Command::Noop => next_version::noop(batch),
        #[cfg(not(any(test, feature = "test-hooks")))]
        Command::Noop => Ok(CommandResponse::Done),
        #[cfg(any(test, feature = "test-hooks"))]
        Command::FutureCommand { mark } => next_version::mark(batch, *mark),
        Command::RaiseClusterVersion { to, counted } => upgrade::raise(batch, *to, counted),
        Command::RecordIncarnation { id, incarnation } => {
            incarnations::record(batch, *id, *incarnation)
        }
        Command::ResetFence { key } => {
            crate::kv::fences::reset(batch, key).map(|()| CommandResponse::Done)
        }
        Command::Point(change) => {
            batch.command.may_change_points = true;
            points::change(batch, change)
        }
        Command::Auth(change) => auth::change(batch, change),
        Command::Alarm(request) => alarm::change(batch, request),
        Command::Quota { bytes } => Ok(quota::set(batch, *bytes)),
        Command::RecordBackup { root } => {
            batch.overlay.put(Table::Meta, meta::BACKUP_ROOT, root);
            Ok(CommandResponse::Done)
        }
        Command::Retention(change) => retention::change(batch, change),
        Command::Undo(request) => undo::undo(batch, request),
    }
}
