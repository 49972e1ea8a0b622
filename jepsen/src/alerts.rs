//! Checks that the cluster's alerts tell the truth: a lasting outage has a critical alert, and no
//! alert outlives its fault.
//!
//! The members are asked for the list from which they derive the metric `raft_kv_alerts`.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_kv::monitoring::{Alert, AlertKind, AlertSeverity};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::checker::Verdict;
use crate::cluster::{Cluster, MemberDirectory};
use crate::workload::RunState;

/// If no member has accepted a write for this long, there must be a critical alert.
pub const LASTING_OUTAGE: Duration = Duration::from_secs(30);
/// How long the alerts may take to end after the last fault.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// A member that does not list its alerts within this time counts as not running.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Watches for outages until it is dropped.
#[derive(Debug)]
pub struct AlertObserver {
    directory: MemberDirectory,
    observations: Arc<Mutex<Observations>>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Observations {
    /// How often the alerts were checked during a lasting outage.
    checks: usize,
    violations: Vec<String>,
}

impl AlertObserver {
    /// Starts to watch the writes of the workload `probe`.
    pub fn start(state: &RunState) -> Self {
        let observations = Arc::new(Mutex::default());
        let mut task = JoinSet::new();
        task.spawn(observe_outages(state.clone(), observations.clone()));
        Self { directory: state.directory.clone(), observations, _task: task }
    }

    /// Waits until the alerts have ended, and returns the verdict. Call this after the last fault has
    /// been healed, while the clients are still running.
    ///
    /// # Errors
    /// The files of a repair can't be deleted.
    pub async fn finish(self, cluster: &Cluster) -> Result<Verdict, String> {
        // After a repair, the guide tells the operator to delete the damaged files.
        for dir in cluster.members().iter().map(|member| member.data_dir.join("damaged")) {
            if dir.exists() {
                fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
            }
        }

        let deadline = Instant::now() + END_TIMEOUT;
        let remaining = loop {
            let mut alerts = alerts_of_running_members(&self.directory).await.concat();
            alerts.retain(|alert| must_end(alert.kind));
            if alerts.is_empty() || Instant::now() >= deadline {
                break alerts;
            }
            sleep(POLL_INTERVAL).await;
        };

        let Observations { checks, mut violations } =
            std::mem::take(&mut *self.observations.lock());
        violations.extend(remaining.iter().map(|alert| {
            format!("{} is still active after the last fault: {}", alert.kind.as_str(), alert.text)
        }));
        Ok(Verdict {
            property: "outages have a critical alert, and alerts end",
            checked: format!("{checks} moments of lasting outages"),
            violations,
        })
    }
}

/// Whether alerts with this cause must end soon after the last fault.
fn must_end(kind: AlertKind) -> bool {
    match kind {
        // By their definition, these alerts last for a minute after the last election.
        AlertKind::FrequentElections | AlertKind::RuntimeBlocked => false,
        // After a rotation, this alert is correct until somebody takes a backup.
        AlertKind::BackupOutdated => false,
        // The workloads stop workers and fail tasks on purpose, even while there is no fault.
        _ => !kind.is_stored(),
    }
}

async fn observe_outages(state: RunState, observations: Arc<Mutex<Observations>>) {
    let (mut writes, mut last_write) = (state.beats(), Instant::now());
    loop {
        sleep(POLL_INTERVAL).await;
        if state.beats() != writes {
            (writes, last_write) = (state.beats(), Instant::now());
        }
        if last_write.elapsed() < LASTING_OUTAGE {
            continue;
        }

        let lists = alerts_of_running_members(&state.directory).await;
        if lists.is_empty() || state.beats() != writes {
            continue;
        }

        // The alerts can end a moment before the first write succeeds. Checking only once in each
        // period makes it unlikely that a check falls on that moment.
        last_write = Instant::now();

        let is_critical = |alert: &Alert| alert.kind.severity() == AlertSeverity::Critical;
        let mut observations = observations.lock();
        observations.checks += 1;
        if !lists.iter().flatten().any(is_critical) {
            observations.violations.push(format!(
                "at {:.0?}, writes had failed for {LASTING_OUTAGE:?}, but no member had a critical \
                 alert",
                state.recorder.elapsed()
            ));
        }
    }
}

/// Returns the list of each member that responds.
async fn alerts_of_running_members(directory: &MemberDirectory) -> Vec<Vec<Alert>> {
    let ask = async |member| {
        let request = async { directory.connect(&[member]).await.ok()?.alerts().await.ok() };
        timeout(RESPONSE_TIMEOUT, request).await.ok().flatten()
    };
    join_all((0..directory.len()).map(ask)).await.into_iter().flatten().collect()
}
