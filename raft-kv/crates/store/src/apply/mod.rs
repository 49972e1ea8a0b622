//! Applies one log entry: checks the caller of each proposal, executes its command, and keeps or
//! reverts the changes.

pub(crate) mod apply_batch;
pub(crate) mod apply_error;
pub(crate) mod cost_check;
pub(crate) mod idempotency;
pub(crate) mod limited_view;
pub(crate) mod overlay;
pub(crate) mod request_budget;
pub(crate) mod space_check;

use apply_batch::{ApplyBatch, ReadResults};
use apply_error::{ApplyError, split_rejection};
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{Caller, CommittedEntry, CommittedPayload, Index, Term};
use request_budget::RequestBudget;

use crate::command::proposal::{EntryData, Proposal, ProposalResult};
use crate::command::validate::{validate, validate_repeatable};
use crate::command::{Command, CommandResponse};
use crate::history::{compact, points, raise_revision, undo};
use crate::kv::txn;
use crate::lease::lease_changes;
#[cfg(any(test, feature = "test-hooks"))]
use crate::members::sim_future_version;
use crate::members::{member_changes, member_runs, upgrade};
use crate::quota::{alarm, tenants};
use crate::{auth, kv, quota, trust};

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
    draft: &mut ApplyBatch,
    entry: CommittedEntry,
) -> Result<Option<MultiBatchEntry>, StorageFailure> {
    match entry.payload {
        CommittedPayload::Proposals(data) if data.is_empty() => {}
        CommittedPayload::Proposals(data) => {
            let EntryData { mut proposals, time } = EntryData::from_bytes(data).unwrap_or_else(|error| {
                panic!("entry {} does not contain valid proposals: {error}", entry.index)
            });
            if proposals.len() == 1 && proposals[0].command.must_apply_alone() {
                let proposal = proposals.remove(0);
                return Ok(Some(MultiBatchEntry { index: entry.index, term: entry.term, time, proposal }));
            }
            draft.authors.begin(time);
            for proposal in proposals {
                let outcome = apply_proposal(draft, &proposal, entry.term)?;
                draft.output.outcomes.push(outcome);
            }
        }
        CommittedPayload::Config { change, request, after } => {
            draft.overlay.begin();
            draft.node_checks.clear();
            // Which alarms are effective depends on the voters.
            (draft.alarms, draft.output.alarms_changed) = (None, true);
            let result = split_rejection(member_changes::config(draft, &change, after))?;
            if let Some(request) = request {
                let revision = draft.revision;
                draft.output.outcomes.push(ProposalResult { request, revision, result });
            }
        }
    }
    Ok(None)
}

fn apply_proposal(
    draft: &mut ApplyBatch,
    proposal: &Proposal,
    term: Term,
) -> Result<ProposalResult, StorageFailure> {
    let Proposal { request, origin, command } = proposal;
    if let Command::Undo(_) = command {
        draft.undo_caller = origin.caller.clone();
        // It reads the record of a revision, which may belong to the same entry.
        draft.write_log();
    }
    if let Some(outcome) = result_without_execution(draft, proposal)? {
        return Ok(outcome);
    }
    draft.authors.identify(proposal, |node| trust::node(&draft.overlay, node))?;
    draft.overlay.begin();
    draft.sender = origin.node;
    draft.lease_holders = tenants::lease_holders(draft.view(), &draft.tenants, origin, command)?;
    draft.read_results = match origin.idempotency_key {
        Some(_) => ReadResults::Stored,
        None if draft.clients == Some((request.origin, request.boot)) => ReadResults::Returned,
        None => ReadResults::Ignored,
    };
    let result = match origin.idempotency_key {
        Some(_) => apply_repeatable(draft, command, term),
        None => apply_command(draft, command, term),
    };
    finish_proposal(draft, proposal, split_rejection(result)?)
}

/// Executes a command whose response is stored for retries.
fn apply_repeatable(
    draft: &mut ApplyBatch,
    command: &Command,
    term: Term,
) -> Result<CommandResponse, ApplyError> {
    validate_repeatable(command)?;
    let answer = apply_command(draft, command, term)?;
    idempotency::check_answer(&answer)?;
    Ok(answer)
}

/// Executes one step of an entry that needs its own batches. Returns the result with the last step.
/// The caller is checked only in the first step, because nothing that this depends on can change
/// before the last one.
pub fn apply_alone(
    draft: &mut ApplyBatch,
    alone: &MultiBatchEntry,
) -> Result<Option<ProposalResult>, StorageFailure> {
    let MultiBatchEntry { index, time, proposal, .. } = alone;
    let first = points::partial_entry(draft.view())?.is_none();
    if first && let Some(outcome) = result_without_execution(draft, proposal)? {
        return Ok(Some(outcome));
    }
    draft.authors.begin(*time);
    draft.authors.identify(proposal, |node| trust::node(&draft.overlay, node))?;
    draft.overlay.begin();
    let Proposal { origin, command, .. } = proposal;
    let Command::Point(change) = command else { unreachable!("no other command needs several batches") };
    let step = |draft: &mut ApplyBatch| {
        if first {
            validate(command)?;
            alarm::check(draft, command)?;
            quota::check_rollback(draft, change)?;
            // No tenant may keep an administrator from repairing the keys.
            if !origin.caller.is_unrestricted() {
                tenants::check_rollback(draft, change)?;
            }
        }
        draft.may_change_points = true;
        points::step(draft, change, *index)
    };
    let result = match split_rejection(step(draft))? {
        Ok(None) => return Ok(None),
        Ok(Some(answer)) => Ok(answer),
        Err(rejection) => Err(rejection),
    };
    assert!(first || result.is_ok(), "a partially applied command is never rejected");
    finish_proposal(draft, proposal, result).map(Some)
}

/// Returns the result of a proposal that is not executed: its node or caller is rejected, or it is
/// a retry.
fn result_without_execution(
    draft: &mut ApplyBatch,
    proposal: &Proposal,
) -> Result<Option<ProposalResult>, StorageFailure> {
    let Proposal { request, origin, command } = proposal;
    let rejected = |draft: &ApplyBatch, rejection| {
        Ok(Some(ProposalResult { request: *request, revision: draft.revision, result: Err(rejection) }))
    };
    if let Some(node) = origin.node
        && let Err(rejection) = split_rejection(trust::admit(draft, node))?
    {
        return rejected(draft, rejection);
    }
    // Check permissions before returning a stored response, because the caller may not be allowed
    // to see it. This rejection is not stored, since the request may already have been executed.
    if !origin.caller.is_unrestricted()
        && let Err(rejection) = split_rejection(auth::admit(draft, &origin.caller, command))?
    {
        return rejected(draft, rejection);
    }
    if let Some(key) = origin.idempotency_key
        && let Some((revision, result)) =
            idempotency::repeated(draft, key, origin.user().unwrap_or_default())?
    {
        return Ok(Some(ProposalResult { request: *request, revision, result }));
    }
    Ok(None)
}

/// Keeps the changes of a command, or reverts them if it was rejected.
fn finish_proposal(
    draft: &mut ApplyBatch,
    proposal: &Proposal,
    result: Result<CommandResponse, Rejection>,
) -> Result<ProposalResult, StorageFailure> {
    match &result {
        Ok(_) => draft.seal(),
        Err(_) => draft.revert()?,
    }
    draft.may_change_points = false;
    if let Some(key) = proposal.origin.idempotency_key {
        let owner = proposal.origin.user().unwrap_or_default();
        idempotency::keep(draft, key, owner, draft.revision, &result)?;
    }
    Ok(ProposalResult { request: proposal.request, revision: draft.revision, result })
}

/// Executes a command. If it returns an error, the caller must revert its changes.
pub fn apply_command(
    draft: &mut ApplyBatch,
    command: &Command,
    term: Term,
) -> Result<CommandResponse, ApplyError> {
    validate(command)?;
    alarm::check(draft, command)?;
    let answer = execute(draft, command, term)?;
    quota::check(draft, command)?;
    tenants::check(draft)?;
    Ok(answer)
}

fn execute(draft: &mut ApplyBatch, command: &Command, term: Term) -> Result<CommandResponse, ApplyError> {
    let budget = &mut RequestBudget::new();
    match command {
        Command::Put(request) => {
            kv::check_put(draft, request)?;
            Ok(CommandResponse::Put(kv::put(draft, request, budget)?))
        }
        Command::Delete(request) => Ok(CommandResponse::Delete(kv::delete(draft, request, budget)?)),
        Command::Txn(request) => txn::txn(draft, request, budget),
        Command::Compact { revision } => compact::compact(draft, *revision),
        Command::LeaseGrant { id, ttl } => lease_changes::grant(draft, *id, *ttl),
        Command::LeaseRevoke { id } => lease_changes::revoke(draft, *id),
        Command::LeaseExpire { ids, term: decided } => lease_changes::expire(draft, ids, *decided, term),
        Command::MemberUpdate(record) => member_changes::update(draft, record),
        Command::MemberLabels { id, labels } => member_changes::set_labels(draft, *id, labels),
        Command::Tenant(change) => tenants::change(draft, change),
        Command::Trust(change) => trust::change(draft, change),
        #[cfg(any(test, feature = "test-hooks"))]
        Command::Noop => sim_future_version::noop(draft),
        #[cfg(not(any(test, feature = "test-hooks")))]
        Command::Noop => Ok(CommandResponse::Done),
        #[cfg(any(test, feature = "test-hooks"))]
        Command::FutureCommand { mark } => sim_future_version::mark(draft, *mark),
        Command::RaiseClusterVersion { to, counted } => upgrade::raise(draft, *to, counted),
        Command::RecordRun { id, run } => member_runs::record(draft, *id, *run),
        Command::RaiseRevision { to } => {
            draft.may_change_points = true;
            raise_revision::raise(draft, *to)
        }
        Command::Point(change) => {
            draft.may_change_points = true;
            points::change(draft, change)
        }
        Command::Auth(change) => auth::change(draft, change),
        Command::Alarm(request) => alarm::change(draft, request),
        Command::Quota { bytes } => Ok(quota::set(draft, *bytes)),
        Command::Undo(request) => undo::undo(draft, request),
        Command::Feed(change) => crate::history::feeds::change(draft, change),
    }
}
