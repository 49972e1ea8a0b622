//! Logs the beginning, the progress and the end of each job, such as a large delete. Every member
//! does so, because a job can delay the writes of any member's clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_store::read;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Index, JobKind};

use super::background_tasks::{NextRound, RoundResult};
use crate::member::context::MemberContext;

/// The pause between two lines about the same job.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The background task that writes these lines.
pub(crate) struct JobLogger {
    member: Arc<MemberContext>,
    /// The job that was logged last, unless its end has been logged too.
    logged: Option<LoggedJob>,
    /// Clients can start jobs in quick succession.
    limit: LogLimit,
}

struct LoggedJob {
    index: Index,
    kind: JobKind,
    first_seen: Instant,
}

impl JobLogger {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, logged: None, limit: LogLimit::new() }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let mut jobs = self.member.runtime.job_changes();
        let running = *jobs.borrow_and_update();

        if let Some(ended) = self.logged.take_if(|logged| Some(logged.index) != running) {
            let seconds = ended.first_seen.elapsed().as_secs();
            tracing::info!(kind = ended.kind.as_str(), seconds, "the job has ended");
        }

        let Some(index) = running else { return Ok(NextRound::on_change(jobs, Duration::MAX)) };
        if let Some(job) = self.member.read(read::running_job)?
            && let Some(omitted) = self.limit.admit()
        {
            tracing::info!(
                kind = job.kind.as_str(),
                target = job.target,
                author = job.author,
                done = job.done,
                total = job.total,
                blocks_writes = job.blocks_writes,
                omitted,
                "a job is running"
            );
            let first_seen = Instant::now();
            self.logged.get_or_insert(LoggedJob { index, kind: job.kind, first_seen });
        }
        Ok(NextRound::on_change(jobs, PROGRESS_INTERVAL))
    }
}
