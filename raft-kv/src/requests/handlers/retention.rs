//! Serves requests about the history's retention, and performs the leader's part in enforcing it.
//! The store's `history/retention.rs` decides what is compacted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::read::{
    RetentionRecord, has_too_many_revisions, history_usage, is_compaction_due, is_time_report_due,
};
use raft_kv_store::{Command, RetentionChange};
use raft_kv_types::error::Error;
use raft_kv_types::{Retention, Term};

use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::requests::access::origin::RequestOrigin;

/// Interval between the leader's checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two of the leader's compactions that enforce the size limit.
const COMPACTION_PAUSE: Duration = Duration::from_secs(10);
/// How often the limit on the number of revisions is enforced. This is the interval of etcd's
/// revision compactor, on which programs with a small limit depend.
const REVISION_LIMIT_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Reports this member's retention options to the cluster. After that, whenever this member is the
/// leader, it ages the history and compacts it.
pub(crate) struct RetentionTask {
    member: Arc<MemberContext>,
    /// The retention in this member's options, until it has been reported to the cluster.
    options: Option<Retention>,
    last_report: Option<(Term, Instant)>,
    /// When the number of revisions is checked next. Elections do not reset this time, so they cannot
    /// keep postponing the check.
    next_revision_check: Instant,
}

impl RetentionTask {
    pub(crate) fn new(member: Arc<MemberContext>, options: Option<Retention>) -> Self {
        let next_revision_check = Instant::now() + REVISION_LIMIT_INTERVAL;
        Self { member, options, last_report: None, next_revision_check }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        if let Some(wanted) = self.options {
            report_options(&self.member, wanted).await?;
            self.options = None;
        }
        report_time(&self.member, &mut self.last_report).await?;

        if Instant::now() >= self.next_revision_check {
            limit_revisions(&self.member).await?;
            self.next_revision_check = Instant::now() + REVISION_LIMIT_INTERVAL;
        }
        Ok(NextRound::after(CHECK_INTERVAL))
    }
}

/// On the leader, compacts the revisions that exceed the limit on their number.
async fn limit_revisions(member: &MemberContext) -> Result<(), Error> {
    if member.leads() && member.read(has_too_many_revisions)? {
        let command = Command::Retention(RetentionChange::LimitRevisions);
        member.propose(command, member.runtime.request_timeout()).await?;
    }
    Ok(())
}

async fn report_options(member: &MemberContext, retention: Retention) -> Result<(), Error> {
    member.barrier(member.runtime.request_timeout()).await?;
    let name = member.record()?.name;
    let before = member.read(RetentionRecord::load)?;

    if before.options.get(&name) != Some(&retention) {
        let change = RetentionChange::Options { member: name, retention };
        member.propose(Command::Retention(change), member.runtime.request_timeout()).await?;
    }

    let now = member.read(RetentionRecord::load)?.retention;
    if now != retention {
        tracing::warn!(
            "the cluster has other limits on its history than the options of this member ask for; \
             show and change them with `raft-kv quota history`"
        );
    } else if now != before.retention {
        tracing::info!("the cluster's history retention was set from this member's options");
    }
    Ok(())
}

/// Reports the time that has passed to the state machine, which has no clock. `last_report`
/// contains the term in which this member leads, and the time up to which the history has been
/// aged.
async fn report_time(
    member: &MemberContext,
    last_report: &mut Option<(Term, Instant)>,
) -> Result<(), Error> {
    let leadership = member.runtime.current_leadership();
    if leadership.leader != Some(member.me) || !leadership.ready {
        return Ok(());
    }

    let term = leadership.term;
    let Some((_, since)) = last_report.filter(|(reported, _)| *reported == term) else {
        *last_report = Some((term, Instant::now()));
        return Ok(());
    };

    let elapsed = since.elapsed();
    let is_due = member.read(|view| {
        Ok(is_time_report_due(view, elapsed)?
            || (elapsed >= COMPACTION_PAUSE && is_compaction_due(view)?))
    })?;
    if !is_due {
        return Ok(());
    }

    let change = RetentionChange::Enforce { term, elapsed };
    let applied =
        member.propose(Command::Retention(change), member.runtime.request_timeout()).await;

    // Also advance the time if the outcome is unknown, so that it is never counted twice.
    if !matches!(applied, Err(Error::Rejected(_) | Error::NotDone(_))) {
        *last_report = Some((term, Instant::now()));
    }
    applied.map(drop)
}

/// Sets the history's limits to `new`, if given. Returns the limits and the history's size.
pub(crate) async fn retention(
    member: &MemberContext,
    origin: &RequestOrigin,
    new: Option<Retention>,
    timeout: Duration,
) -> ServiceResult {
    match new {
        None => member.barrier(timeout).await?,
        Some(new) => {
            origin.propose(member, Command::Retention(RetentionChange::Set(new)), timeout).await?;
        }
    }
    Ok((member.current_header()?, Response::HistoryUsage(member.read(history_usage)?)))
}
