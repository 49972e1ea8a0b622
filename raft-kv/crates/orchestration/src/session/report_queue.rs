//! Batches the status reports that the sessions of one member send at the same time. The load on
//! the cluster then depends on the number of transactions, not on the number of workers.
//!
//! Reports are queued. The session that gets the permit commits a batch from the front of the queue
//! for all sessions in it. Consecutive batches start some milliseconds apart, so that they grow
//! under load, while a single report is committed immediately. A session never gets its response
//! before the commit, nor the response of another session. If a session is dropped, the reports of
//! others are still committed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft_kv_types::NodeId;
use raft_kv_types::error::Error;
use tokio::sync::{Semaphore, oneshot};

use crate::limits::{MAX_PIPELINED_TXNS, MAX_REPORTS_PER_TXN};
use crate::orchestrator::tasks::NodeReport;
use crate::store::{Clock, KeyValueStore};
use crate::{Orchestrator, Reported, TaskReport, rules};

/// Minimum interval between two transactions with which a member writes the reports of its workers.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(5);

type ReportResults = Result<Vec<Reported>, Error>;

#[derive(Debug)]
struct QueuedReport {
    reports: Arc<Vec<NodeReport>>,
    answer: oneshot::Sender<ReportResults>,
}

/// The report queue of one member.
#[derive(Debug)]
pub struct ReportQueue {
    queue: Mutex<VecDeque<QueuedReport>>,
    permits: Semaphore,
    /// When the last batch was started.
    began: Mutex<SystemTime>,
}

impl Default for ReportQueue {
    fn default() -> Self {
        let began = Mutex::new(SystemTime::UNIX_EPOCH);
        Self { queue: Mutex::default(), permits: Semaphore::new(1), began }
    }
}

impl ReportQueue {
    /// See [`Orchestrator::report`].
    pub async fn report<S: KeyValueStore, C: Clock>(
        &self,
        orchestrator: &Orchestrator<S, C>,
        node: NodeId,
        mut reports: Vec<TaskReport>,
    ) -> ReportResults {
        // Reject invalid reports before they are queued, because an error would affect the whole
        // batch.
        for TaskReport { status, .. } in &mut reports {
            rules::reported(status)?;
        }
        let reports = reports.into_iter().map(|report| NodeReport { node, report });
        let reports: Arc<Vec<NodeReport>> = Arc::new(reports.collect());

        loop {
            let (sender, answered) = oneshot::channel();
            self.queue.lock().push_back(QueuedReport { reports: reports.clone(), answer: sender });
            if let Some(response) = self.commit_batches(orchestrator, answered).await {
                return response;
            }
        }
    }

    /// Commits batches until there is a response. Returns `None` if the session that was committing
    /// this report was dropped. The report may have been committed then, but it can safely be
    /// repeated.
    async fn commit_batches<S: KeyValueStore, C: Clock>(
        &self,
        orchestrator: &Orchestrator<S, C>,
        mut answered: oneshot::Receiver<ReportResults>,
    ) -> Option<ReportResults> {
        loop {
            let permit = tokio::select! {
                biased;
                response = &mut answered => return response.ok(),
                permit = self.permits.acquire() => permit.expect("the semaphore is never closed"),
            };

            self.wait_for_interval(orchestrator.clock()).await;
            let group = self.next_batch();
            if group.is_empty() {
                // Another session is committing this report.
                drop(permit);
                return answered.await.ok();
            }
            commit(orchestrator, group).await;
        }
    }

    /// Waits until the minimum time since the last batch has passed.
    async fn wait_for_interval<C: Clock>(&self, clock: &C) {
        let since = clock.now().duration_since(*self.began.lock()).unwrap_or_default();
        if since < MIN_REPORT_INTERVAL {
            clock.sleep(MIN_REPORT_INTERVAL - since).await;
        }
        *self.began.lock() = clock.now();
    }

    /// Takes as many reports from the front of the queue as fit into one batch, but at least one.
    fn next_batch(&self) -> Vec<QueuedReport> {
        let mut queue = self.queue.lock();
        let mut group = Vec::new();
        let mut statuses = 0;
        while let Some(next) = queue.pop_front() {
            if next.answer.is_closed() {
                // The session has ended, and its worker will repeat the report in a new session.
                continue;
            }
            statuses += next.reports.len();
            if statuses > MAX_REPORTS_PER_TXN * MAX_PIPELINED_TXNS && !group.is_empty() {
                queue.push_front(next);
                break;
            }
            group.push(next);
        }
        group
    }
}

async fn commit<S: KeyValueStore, C: Clock>(
    orchestrator: &Orchestrator<S, C>,
    group: Vec<QueuedReport>,
) {
    let all: Vec<NodeReport> =
        group.iter().flat_map(|waiting| waiting.reports.iter().cloned()).collect();
    match orchestrator.report_of_many(&all).await {
        Ok(mut answers) => {
            for waiting in group {
                let rest = answers.split_off(waiting.reports.len());
                let _ = waiting.answer.send(Ok(std::mem::replace(&mut answers, rest)));
            }
        }
        // One rejected task must not affect the others, so commit each report separately.
        Err(Error::Rejected(_)) if group.len() > 1 => {
            for waiting in group {
                let alone = orchestrator.report_of_many(&waiting.reports).await;
                let _ = waiting.answer.send(alone);
            }
        }
        Err(error) => {
            for waiting in group {
                let _ = waiting.answer.send(Err(error.clone()));
            }
        }
    }
}
