//! The alerts about workers, tasks and objects that the leader raises itself. It checks their causes
//! periodically, and stores or resolves each alert accordingly.
//!
//! The number of these alerts is limited, no matter how many workers are down. If there is none,
//! nothing is written, so a plain key-value store has only the revisions that its clients create.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv_orchestration::session::is_outage;
use raft_kv_orchestration::{
    Alert, AlertKind, Orchestrator, Worker, WorkerState, acquire_store_fence,
};

use super::SystemClock;
use super::crash_loops::CrashLoops;
use crate::internal_limits::{MAX_ALERT_TEXT_BYTES, MAX_SEPARATE_NODE_ALERTS};
use crate::text::{named, shortened};
use crate::{Client, Error, LocalMember, Term};

/// The alert about a duplicate worker ends once it has not been raised for this long.
const DUPLICATE_ALERT_LIFETIME: Duration = Duration::from_secs(60);

/// The alerts that should be active: the text of each alert, by kind and subject.
type ActiveAlerts = BTreeMap<(AlertKind, String), String>;

pub(super) struct AlertReconciler {
    leader: LocalMember,
    crash_loops: CrashLoops,
}

impl AlertReconciler {
    pub(super) fn new(leader: LocalMember) -> Self {
        Self { leader, crash_loops: CrashLoops::default() }
    }

    /// Discards what this member knew as the leader.
    pub(super) fn forget(&mut self) {
        self.crash_loops = CrashLoops::default();
    }

    /// Updates the stored alerts, as the leader of `term`.
    pub(super) async fn reconcile(&mut self, term: Term) -> Result<(), Error> {
        let orchestrator = Orchestrator::new(self.leader.client(), SystemClock);
        let mut stored = orchestrator.alerts().all().await?;
        stored.retain(|alert| alert.ended.is_none() && is_raised_here(alert));

        let workers = orchestrator.worker_states().await?.items;
        let mut active = worker_alerts(&workers);
        if !workers.is_empty() {
            let crash_loops = self.crash_loops.check(&orchestrator).await?;
            active.extend(first_few(AlertKind::CrashLoop, crash_loops));
        }
        active.extend(recent_duplicates(&stored));
        active.extend(self.controller_alerts()?);
        active.extend(index_alerts(&orchestrator).await?);

        // Acquiring the fence is a write.
        if active.is_empty() && stored.is_empty() {
            return Ok(());
        }
        let fence = acquire_store_fence::<Client>(&self.leader, term, SystemTime::now()).await?;
        orchestrator.alerts().fenced(fence).settle(is_raised_here, &active).await
    }

    fn controller_alerts(&self) -> Result<ActiveAlerts, Error> {
        let controllers = self.leader.controllers()?;
        let failing = controllers.into_iter().flat_map(|controller| controller.failing);
        // Escape slashes, because a slash in the subject marks an alert from a controller in
        // another process.
        let failing = failing.map(|(id, text)| (id.replace('/', "%2F"), text));
        Ok(first_few(AlertKind::ControllerFailing, failing.collect()))
    }
}

/// Returns the alerts about objects that violate an index. As a side effect, this rebuilds any
/// indexes that a rollback has left without entries.
async fn index_alerts(
    orchestrator: &Orchestrator<Client, SystemClock>,
) -> Result<ActiveAlerts, Error> {
    let describe = |(kind, conflicts): (String, Vec<String>)| {
        let conflicts = conflicts.join("; ");
        let text = format!("objects of the kind {kind} violate its indexes: {conflicts}");
        (kind, text)
    };
    let each = orchestrator.check_indexes().await?.into_iter().map(describe);
    Ok(first_few(AlertKind::IndexConflict, each.collect()))
}

/// Returns the `stored` alerts about duplicate workers that still apply. The member that refuses a
/// duplicate raises the alert repeatedly, but it is the leader that resolves the alert, because that
/// member may fail.
fn recent_duplicates(stored: &[Alert]) -> ActiveAlerts {
    let still_applies = |alert: &&Alert| {
        let age = alert.last.elapsed().unwrap_or_default();
        alert.kind == AlertKind::DuplicateWorker && age < DUPLICATE_ALERT_LIFETIME
    };
    let recent = stored.iter().filter(still_applies).cloned();
    recent.map(|alert| ((alert.kind, alert.subject), alert.text)).collect()
}

/// One alert for each subject, or a single alert if there are too many.
fn combine(kind: AlertKind, each: Vec<(String, String)>, all: &str, see: &str) -> ActiveAlerts {
    if each.len() > MAX_SEPARATE_NODE_ALERTS {
        return ActiveAlerts::from([((kind, all.to_owned()), format!("{} {see}", each.len()))]);
    }
    each.into_iter().map(|(subject, text)| ((kind, subject), text)).collect()
}

/// Whether this module manages `alert`, rather than a manager. A controller in another process
/// raises and resolves its own alerts, whose subjects have the form `NAME/ID`.
fn is_raised_here(alert: &Alert) -> bool {
    match alert.kind {
        AlertKind::NoCapacity => false,
        AlertKind::ControllerFailing => !alert.subject.contains('/'),
        _ => true,
    }
}

/// Returns separate alerts for the first few subjects, and one alert for all the others. The texts
/// come from other programs, so they are shortened if necessary.
fn first_few(kind: AlertKind, mut each: Vec<(String, String)>) -> ActiveAlerts {
    if each.len() > MAX_SEPARATE_NODE_ALERTS {
        each.truncate(MAX_SEPARATE_NODE_ALERTS);
        each.push(("others".into(), "more objects have this problem".into()));
    }

    let shorten = |text: &str| shortened(text, MAX_ALERT_TEXT_BYTES).to_owned();
    each.into_iter().map(|(subject, text)| ((kind, subject), shorten(&text))).collect()
}

fn worker_alerts(workers: &[Worker]) -> ActiveAlerts {
    let about = |node: &Worker| {
        let text = format!("node {} has stopped sending heartbeats", named(&node.name, node.id));
        (node.id.to_string(), text)
    };
    let is_lost = |node: &&Worker| node.state == WorkerState::Down && !node.is_removed();
    let down = workers.iter().filter(is_lost).map(about).collect();
    let summary = "nodes are down; `raft-kv worker ls` lists them";
    let mut active = combine(AlertKind::NodeDown, down, "nodes", summary);

    // A worker that shut down cleanly needs attention only if it stays away long enough to be
    // marked as down.
    let is_unhealthy =
        |node: &&Worker| node.state == WorkerState::Unhealthy && node.departure.is_none();
    let explain = |node: &Worker| {
        let text =
            format!("worker {} cannot run tasks: {}", named(&node.name, node.id), node.problem);
        (node.id.to_string(), text)
    };
    let unhealthy = workers.iter().filter(is_unhealthy).map(explain).collect();
    let summary = "workers cannot run tasks; `raft-kv worker ls` says why";
    active.extend(combine(AlertKind::WorkerUnhealthy, unhealthy, "workers", summary));

    if is_outage(workers) {
        let text = "most workers are unreachable, which suggests a network failure, so their \
                    tasks are not replaced; if they are really lost, run `raft-kv worker down \
                    --all-unreachable`";
        active.insert((AlertKind::WorkersUnreachable, "workers".into()), text.into());
    }
    active
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_subjects_share_one_alert() {
        let each = |count: usize| {
            (0..count).map(|number| (number.to_string(), String::new())).collect::<Vec<_>>()
        };
        let of = |count| combine(AlertKind::NodeDown, each(count), "nodes", "nodes are down");
        assert_eq!(of(MAX_SEPARATE_NODE_ALERTS).len(), MAX_SEPARATE_NODE_ALERTS);
        let all = of(MAX_SEPARATE_NODE_ALERTS + 1);
        assert_eq!(
            all.into_values().collect::<Vec<_>>(),
            [format!("{} nodes are down", MAX_SEPARATE_NODE_ALERTS + 1)]
        );
    }
}
