//! Reports this member's usage of the quota, and rejects writes early, before they are proposed.
//! The store's `quota` module defines the quota, and enforces it when a command is applied.

use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::{Command, StateView};
use raft_kv_types::error::Error;
use raft_kv_types::{NodeId, QuotaRequest, SpaceStatus};

use crate::member::context::{CATCH_UP_PAUSE, MemberContext};
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::read_limiter::read_state;
use crate::requests::access::origin::RequestOrigin;

/// Sets the cluster's quota to [`Tuning::quota`](crate::Tuning::quota).
pub(crate) async fn set_from_options(member: &MemberContext, bytes: u64) -> RoundResult {
    if !member.catches_up().await {
        return Ok(NextRound::after(CATCH_UP_PAUSE));
    }

    let bytes = Some(bytes).filter(|bytes| *bytes > 0);
    if member.read(raft_kv_store::read::usage)?.quota != bytes {
        member.propose(Command::Quota { bytes }, member.runtime.request_timeout()).await?;
        tracing::info!(bytes, "the options of this member have set the cluster's quota");
    }
    Ok(NextRound::never())
}

/// Rejects a command that would exceed the quota, or that needs space while a disk is nearly full.
/// Rejecting it here saves a log entry. Returns the remainder of `timeout`.
///
/// Far from the limit, this only compares two numbers. Close to the limit, it checks an up-to-date
/// state, so that space freed by earlier deletes is taken into account.
pub(crate) async fn check_space(
    member: &MemberContext,
    node: Option<NodeId>,
    command: &Command,
    timeout: Duration,
) -> Result<Duration, Error> {
    let SpaceStatus { usage, space_low } = member.runtime.space();
    let size = command.size() as u64;
    let is_near_quota = usage.quota.is_some_and(|quota| usage.bytes.saturating_add(size) > quota);

    if !raft_kv_store::read::needs_space(command) || !(space_low || is_near_quota) {
        return Ok(timeout);
    }

    // Invalid arguments are reported first, as when the command is applied.
    raft_kv_store::validate(command)?;

    let since = Instant::now();
    member.barrier(timeout).await?;
    let command = command.clone();
    let read = move |view: &dyn StateView| raft_kv_store::read::check_space(view, &command);
    let left = timeout.saturating_sub(since.elapsed());
    Box::pin(read_state(&member.runtime, node, left, read)).await?;
    Ok(timeout.saturating_sub(since.elapsed()))
}

/// Reads or sets the quota, and returns the result.
pub(crate) async fn quota(
    member: &MemberContext,
    origin: &RequestOrigin,
    call: QuotaRequest,
    timeout: Duration,
) -> ServiceResult {
    match call {
        QuotaRequest::Show => member.barrier(timeout).await?,
        QuotaRequest::Set(bytes) => {
            origin.propose(member, Command::Quota { bytes }, timeout).await?;
        }
    }

    let read = |view: &dyn StateView| {
        Ok((raft_kv_store::read::current_revision(view)?, raft_kv_store::read::usage(view)?))
    };
    let (revision, usage) = member.read(read)?;
    Ok((member.header(revision), Response::Usage(usage)))
}
