//! The background tasks for workers and tasks, which run while this member is the leader. In a
//! cluster without workers, they write nothing, so that only clients create revisions.

use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt;
use raft_kv_orchestration::session::{NodeMonitor, SessionSettings};
use raft_kv_orchestration::{Orchestrator, acquire_store_fence};
use raft_kv_types::KeyFamily;

use super::SystemClock;
use super::stored_alerts::AlertReconciler;
use crate::client::Reply;
use crate::cluster::RaftRole;
use crate::internal_limits::ALERT_CHECK_INTERVAL;
use crate::member::health::background_tasks::{BackgroundTasks, NextRound, RoundResult};
use crate::{Client, Error, LocalMember, Node, RangeRequest, Revision, Term, WatchRequest};

/// After counting the tasks, the leader pauses for this multiple of the time that counting took.
const COUNT_PAUSE_FACTOR: u32 = 20;

impl Node {
    /// Starts the tasks that count the orchestrator's tasks and maintain the stored alerts whenever
    /// this member leads.
    pub(crate) fn start_orchestration_tasks(&mut self) {
        let local = self.local();
        let alerts = (local.clone(), AlertReconciler::new(local.clone()));
        self.tasks.repeat("stored-alerts", alerts, |(local, reconciler)| {
            check_alerts(local, reconciler).boxed()
        });
        self.tasks.repeat("task-counts", local, |local| count_tasks(local).boxed());
    }
}

/// Starts the task that stores the states of workers whenever this member leads.
pub fn start_worker_monitor(
    tasks: &mut BackgroundTasks,
    local: &LocalMember,
    settings: SessionSettings,
) {
    let workers = WorkerMonitor { local: local.clone(), settings, monitor: None };
    tasks.repeat("worker-monitor", workers, |workers| workers.round().boxed());
}

/// If this member is the leader, runs the round that `work` returns for its term. The round is
/// cancelled if the leadership changes.
async fn as_leader<F: Future<Output = Result<NextRound, Error>>>(
    local: &LocalMember,
    work: impl FnOnce(Term) -> F,
) -> RoundResult {
    let mut leadership = local.leadership();
    let now = *leadership.borrow_and_update();
    if now.role != RaftRole::Leader {
        return Ok(NextRound::on_change(leadership, Duration::MAX));
    }

    tokio::select! {
        biased;
        Ok(()) = leadership.changed() => Ok(NextRound::now()),
        next = work(now.term) => Ok(next?),
    }
}

async fn check_alerts(local: &LocalMember, reconciler: &mut AlertReconciler) -> RoundResult {
    let mut leadership = local.leadership();
    let checking = &mut *reconciler;
    leadership.mark_unchanged();

    let check = |term| async move {
        checking.reconcile(term).await?;
        Ok(NextRound::on_change(leadership, ALERT_CHECK_INTERVAL))
    };

    let next = as_leader(local, check).await;
    if local.leadership().borrow().role != RaftRole::Leader {
        reconciler.forget();
    }
    next
}

async fn count_tasks(local: &LocalMember) -> RoundResult {
    let mut leadership = local.leadership();
    leadership.mark_unchanged();
    let count = |_| async move {
        let began = Instant::now();
        let header = local
            .range(RangeRequest::new(KeyFamily::Worker.keys()).keys_only().limit(1))
            .await?
            .header;
        if local.last_counts().is_none_or(|last| last.revision != header.revision) {
            let orchestrator = Orchestrator::new(local.client(), SystemClock);
            let counts = orchestrator.counts().await?;
            orchestrator.forget_failures(&counts).await?;
            local.set_counts(Some(counts));
        }

        let pause = ALERT_CHECK_INTERVAL.max(began.elapsed() * COUNT_PAUSE_FACTOR);
        Ok(NextRound::on_change(leadership, pause))
    };

    let next = as_leader(local, count).await;
    if local.leadership().borrow().role != RaftRole::Leader {
        local.set_counts(None);
    }
    next
}

struct WorkerMonitor {
    local: LocalMember,
    settings: SessionSettings,
    /// The monitor, with the term of its fence. It is kept after an error, because a new monitor
    /// would have to wait before it could give up on any tasks.
    monitor: Option<(Term, NodeMonitor<Client, SystemClock>)>,
}

impl WorkerMonitor {
    async fn round(&mut self) -> RoundResult {
        let local = &self.local;
        let settings = &self.settings;
        let kept = &mut self.monitor;
        let previous = kept.take();
        let step = |term| async move {
            let mut monitor = match previous {
                Some((fenced, monitor)) if fenced == term => monitor,
                _ => {
                    if let Some(revision) = without_workers_at(local).await? {
                        return wait_for_worker(local, revision).await;
                    }
                    let fence =
                        acquire_store_fence::<Client>(local, term, SystemTime::now()).await?;
                    let orchestrator = Orchestrator::new(local.client(), SystemClock).fenced(fence);
                    let member = local.clone();
                    NodeMonitor::new(orchestrator, settings.clone())
                        .with_removal_check(move |node| member.is_node_removed(node))
                }
            };

            let stepped = monitor.step().await;
            *kept = Some((term, monitor));
            stepped?;
            Ok(NextRound::now())
        };
        as_leader(local, step).await
    }
}

/// Returns the current revision if the cluster has no workers, and `None` otherwise.
async fn without_workers_at(client: &Client) -> Result<Option<Revision>, Error> {
    let Reply { header, body: found } = client
        .range(RangeRequest { count_only: true, ..RangeRequest::new(KeyFamily::Worker.keys()) })
        .await?;
    Ok((found.count == 0).then_some(header.revision))
}

/// Schedules the next round for when a worker may have been added after `revision`, or this member
/// stops being the leader.
async fn wait_for_worker(local: &LocalMember, revision: Revision) -> Result<NextRound, Error> {
    let mut leadership = local.leadership();
    let mut watch = local
        .watch(WatchRequest::new(KeyFamily::Worker.keys()).from_revision(revision + 1))
        .await?;

    Ok(NextRound::when(async move {
        tokio::select! {
            batch = watch.next() => batch.map(drop),
            _ = leadership.wait_for(|now| now.role != RaftRole::Leader) => Ok(()),
        }
    }))
}
