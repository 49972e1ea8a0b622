//! Applies one log entry: checks the caller of each proposal, executes its command, and keeps or
//! reverts the changes.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::BackupStatusExt;
use raft_kv_types::{CommittedEntry, CommittedPayload, ConfChange, ConfState, RequestId};

use super::batch::{ApplyBatch, CurrentCommand, ReadResults};
use super::error::{ApplyError, split_rejection};
use super::request_budget::RequestBudget;
use super::{audit, idempotency};
use crate::command::proposal::{EntryData, Proposal, ProposalResult};
use crate::command::validate::{validate, validate_repeatable};
use crate::command::{Command, CommandResponse};
use crate::history::{compact, points, retention, undo};
use crate::job::record::{Job, Work};
use crate::job::{large_delete, steps};
use crate::kv::txn;
#[cfg(any(test, feature = "test-hooks"))]
use crate::members::next_version;
use crate::members::{self, incarnations, upgrade};
use crate::quota::{alarm, disk};
use crate::tables::Table;
use crate::tables::format::meta;
use crate::{auth, kv, lease, quota, trust};

/// Applies an entry.
pub fn apply_entry(batch: &mut ApplyBatch, entry: CommittedEntry) -> Result<(), StorageFailure> {
    let CommittedEntry { index, term, payload } = entry;
    batch.entry.index = index;

    let data = match payload {
        CommittedPayload::Config { change, request, after } => {
            return apply_membership(batch, &change, request, after);
        }
        // The empty entry that each leader appends at the start of its term (thesis, §6.4).
        CommittedPayload::Proposals(data) if data.is_empty() => return Ok(()),
        CommittedPayload::Proposals(data) => data,
    };
    let EntryData { proposals, time, disk_limit } = EntryData::from_bytes(data)
        .unwrap_or_else(|error| panic!("entry {index} does not contain valid proposals: {error}"));

    batch.entry.authors.begin(time);
    batch.entry.term = term;
    batch.entry.disk_limit = disk_limit;
    batch.output.outcomes.reserve(proposals.len());
    batch.output.changes.reserve(proposals.len());

    for proposal in &proposals {
        let outcome = apply_proposal(batch, proposal)?;
        let is_step = matches!(proposal.command, Command::ContinueJob) && outcome.result.is_ok();
        batch.output.outcomes.push(outcome);

        if is_step && let Some(job) = batch.state.job.as_deref().cloned() {
            let outcome_of_job = apply_step(batch, job)?;
            batch.output.outcomes.extend(outcome_of_job);
        }
    }
    Ok(())
}

/// Records a membership change that Raft has made. `after` is the resulting configuration.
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

/// Executes one command atomically: a rejected command leaves no changes behind.
fn apply_proposal(
    batch: &mut ApplyBatch,
    proposal: &Proposal,
) -> Result<ProposalResult, StorageFailure> {
    let Proposal { request, origin, command } = proposal;
    if let Command::Undo { .. } = command {
        // An undo reads the history record of a revision, which may belong to this same entry.
        batch.write_history();
    }
    if let Some(outcome) = result_without_execution(batch, proposal)? {
        return Ok(outcome);
    }

    batch.entry.authors.identify(proposal, |node| trust::node(&batch.overlay, node))?;
    batch.overlay.begin();
    batch.command.sender = origin.node;
    batch.command.proposer = request.member;
    // Only the member at which the client is waiting needs the results of a transaction's reads.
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
    match (split_rejection(result)?, batch.command.new_job.take()) {
        (Ok(_), Some(work)) => start_job(batch, proposal, work),
        (result, _) => finish_proposal(batch, proposal, result),
    }
}

/// Executes a command whose response is stored for retries.
fn apply_repeatable(
    batch: &mut ApplyBatch,
    command: &Command,
) -> Result<CommandResponse, ApplyError> {
    validate_repeatable(command)?;
    let response = apply_command(batch, command)?;
    idempotency::check_response(batch, command, &response)?;
    Ok(response)
}

/// Executes the first step of a job. If that completes the job, returns its final result.
fn start_job(
    batch: &mut ApplyBatch,
    proposal: &Proposal,
    work: Work,
) -> Result<ProposalResult, StorageFailure> {
    let job = Job {
        index: batch.entry.index,
        proposal: proposal.clone(),
        author: batch.entry.authors.current().clone(),
        work,
        staged: None,
    };
    Ok(apply_step(batch, job)?.unwrap_or(ProposalResult {
        request: proposal.request,
        revision: batch.state.revision,
        result: Ok(CommandResponse::JobStarted),
    }))
}

/// Executes the next step of a job, and returns the job's result if it was the last one. The caller
/// was checked when the job started, and is not checked again.
fn apply_step(
    batch: &mut ApplyBatch,
    mut job: Job,
) -> Result<Option<ProposalResult>, StorageFailure> {
    // The step may read the records of revisions that were made earlier in this entry.
    batch.write_history();
    batch.entry.authors.set_current(job.author.clone());
    batch.overlay.begin();
    batch.set_job(None);

    let Some(result) = split_rejection(steps::execute(batch, &mut job))?.transpose() else {
        batch.command = CurrentCommand::default();
        steps::save(batch, job);
        return Ok(None);
    };

    // The client may have given up and sent newer requests, whose stored response must be kept.
    if let Some(key) = job.proposal.origin.idempotency_key
        && idempotency::is_repeated(batch.view(), key)?
    {
        job.proposal.origin.idempotency_key = None;
    }
    let outcome = finish_proposal(batch, &job.proposal, result)?;
    steps::remove(batch, &job)?;
    Ok(Some(outcome))
}

/// Returns whether a proposal must wait for the running job, regardless of the keys that it would
/// change.
fn waits_for_job(
    batch: &ApplyBatch,
    Proposal { origin, command, .. }: &Proposal,
) -> Result<bool, StorageFailure> {
    let Some(job) = &batch.state.job else { return Ok(false) };

    // A retry of the job's own request will get the response that the last step stores.
    let is_retry = origin.idempotency_key.is_some()
        && origin.idempotency_key == job.proposal.origin.idempotency_key;
    Ok(is_retry || job.blocks(batch.view(), batch.state.revision, command)?)
}

/// Returns the result of a proposal that is not executed: its node or caller is rejected, it has to
/// wait for the running job, or it is a retry.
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

    // This comes before the permissions, which can depend on keys that the job is deleting.
    if waits_for_job(batch, proposal)? {
        return rejected(Rejection::BlockedByJob);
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

    // A blocked command will be proposed again, and must then be executed.
    let is_final = !matches!(result, Err(Rejection::BlockedByJob));
    if is_final && let Some(key) = proposal.origin.idempotency_key {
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
    if batch.command.conflicts_with_job {
        return Err(Rejection::BlockedByJob.into());
    }

    // The quota is checked on the result, so that a write that frees space is accepted.
    if alarm::needs_space(command) {
        quota::check(batch, command)?;
    }
    disk::check(batch, command)?;
    Ok(response)
}

fn execute(batch: &mut ApplyBatch, command: &Command) -> Result<CommandResponse, ApplyError> {
    // These commands grant access that would outlast the removal of the proposing member.
    if matches!(command, Command::Trust(_) | Command::Auth(_) | Command::MemberUpdate(_)) {
        trust::admit_proposer(batch)?;
    }

    let budget = &mut RequestBudget::for_write(batch.command.is_limited);
    match command {
        Command::Put(request) => {
            kv::check_put(batch, request)?;
            Ok(CommandResponse::Put(kv::put(batch, request, budget)?))
        }
        Command::Delete(request) if large_delete::is_large(batch, request)? => {
            large_delete::start(batch, request)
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
        Command::RecordBackup(report) => {
            let status = crate::read::backup_status(batch.view())?.after(report);
            batch.overlay.put(Table::Meta, meta::BACKUPS, &status);
            Ok(CommandResponse::Done)
        }
        Command::Retention(change) => retention::change(batch, change),
        Command::Undo { request, kubernetes_prefix } => {
            undo::undo(batch, request, kubernetes_prefix.as_ref())
        }
        // `apply_entry` executes the step, because its result belongs to the job's own request.
        Command::ContinueJob => Ok(CommandResponse::Done),
    }
}
