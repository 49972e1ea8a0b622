//! Runs the leader's tasks for alerts and worker nodes while this member is the leader. In a cluster
//! without workers it writes nothing, so that only clients create revisions.

use std::time::Duration;

use raft_kv_orchestration::session::{SessionSettings, monitor_nodes};
use raft_kv_orchestration::{Orchestrator, acquire_store_fence};

use super::SystemClock;
use super::alert_reconciler::{keep_alerts, reconcile_alerts};
use crate::limits::ORCHESTRATION_PREFIX;
use crate::{
    Client, Error, KeyRange, LocalMember, NotDone, RaftRole, RangeRequest, WatchBatch, WatchRequest,
};

/// Pause before the tasks are started again after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Does the leader's work whenever this member leads: it marks workers without heartbeats as down, and
/// raises and ends the alerts about the cluster. Returns when the member stops.
pub async fn run_leader_tasks(local: LocalMember, settings: SessionSettings) {
    let mut leadership = local.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.role == RaftRole::Leader {
            let duty = run_as_leader(local.clone(), settings.clone(), now.term);
            tokio::select! {
                () = duty => tokio::time::sleep(RETRY_PAUSE).await,
                changed = leadership.changed() => if changed.is_err() { return },
            }
        } else {
            local.change_unstored_alerts(Vec::clear);
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Runs until an error occurs: another member has become the leader, or the store does not respond.
async fn run_as_leader(local: LocalMember, settings: SessionSettings, term: u64) {
    let ended = async {
        tokio::select! {
            first = wait_for_first_worker(&local) => first?,
            never = keep_alerts(&local) => match never {},
        }
        local.change_unstored_alerts(Vec::clear);
        let fence = acquire_store_fence(&local.client(), term).await?;
        let orchestrator = Orchestrator::new(local.client(), SystemClock).fenced(fence.clone());
        tokio::select! {
            never = monitor_nodes(orchestrator.clone(), settings) => never,
            never = reconcile_alerts(local, orchestrator, fence) => never,
        }
    };
    let Err(error) = ended.await;
    tracing::debug!(%error, "the leader's tasks for worker nodes ended");
}

/// Waits until the cluster has had its first worker.
async fn wait_for_first_worker(client: &Client) -> Result<(), Error> {
    let range = KeyRange::prefix(format!("{ORCHESTRATION_PREFIX}w/"));
    let count = RangeRequest { count_only: true, ..RangeRequest::new(range.clone()) };
    let (header, found) = client.range(count).await?;
    if found.count > 0 {
        return Ok(());
    }
    let start_revision = header.revision + 1;
    let mut watch = client.watch(WatchRequest { start_revision, ..WatchRequest::new(range) }).await?;
    loop {
        match watch.next().await? {
            Some(WatchBatch::Changes(_) | WatchBatch::Part(_)) => return Ok(()),
            Some(WatchBatch::Progress(_)) => {}
            // The history is incomplete: start again with a new lookup.
            Some(WatchBatch::Compacted(_)) | None => return Err(Error::NotDone(NotDone::Busy)),
        }
    }
}
