//! The alerts that the leader raises itself, for example about members that do not respond. The
//! leader checks their causes periodically, and raises or resolves each alert accordingly.
//!
//! In a cluster with workers, alerts are stored as keys, so that they survive a change of leader.
//! The number of stored alerts is limited, no matter how many nodes are down.
//!
//! In a cluster that has never had a worker, only clients may create revisions. There, the leader
//! keeps its alerts in memory, and clients request them from the leader. It also keeps alerts in
//! memory if the store rejects them, for example because the quota has been reached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use raft_kv_orchestration::session::is_outage;
use raft_kv_orchestration::{Alert, AlertKind, Alerts, Fence, Orchestrator, Worker, WorkerState};

use super::SystemClock;
use super::crash_loops::CrashLoops;
use crate::backups::BackupStatus;
use crate::certificates::{CaStatus, CertifiedNode, KeyDigest};
use crate::cluster::Member;
use crate::limits::{
    DUPLICATE_ALERT_LIFETIME, MAX_ALERT_TEXT_BYTES, MAX_ALERTS, MAX_EARLIER_CERTIFICATES,
    MAX_SEPARATE_NODE_ALERTS, MEMBER_LAG_ENTRIES, TASK_ROUND_TIMEOUT,
};
use crate::member::health::alerts::{ALERTS_TASK, task_alert};
use crate::monitoring::{BackgroundFailure, Follower, Info};
use crate::quota::Usage;
use crate::{Error, LocalMember, NodeId, NotDone};

/// The kinds of alerts that are raised here. The orchestrator raises all others.
const KINDS: [AlertKind; 18] = [
    AlertKind::NodeDown,
    AlertKind::WorkersUnreachable,
    AlertKind::MemberDown,
    AlertKind::MemberLagging,
    AlertKind::CertificateExpires,
    AlertKind::CaRotationBlocked,
    AlertKind::DiskLow,
    AlertKind::QuotaNearlyReached,
    AlertKind::BackgroundTaskFailing,
    AlertKind::PointsNearLimit,
    AlertKind::DataDiffers,
    AlertKind::ControllerFailing,
    AlertKind::CrashLoop,
    AlertKind::IndexConflict,
    AlertKind::BackupOutdated,
    AlertKind::WorkerUnhealthy,
    AlertKind::DuplicateWorker,
    AlertKind::BackupOverdue,
];
/// A follower counts as down only if it is inactive in two samples that are this far apart. One
/// sample is not enough, because Raft periodically resets the activity flags.
const ACTIVITY_SAMPLE_GAP: Duration = Duration::from_millis(500);
/// An alert about a certificate is raised in the last fifth of its lifetime.
const NOTICE_DIVISOR: u32 = 5;
/// How long before the CA expires an alert is raised. The notice is long because an operator must
/// replace the CA manually, and every node then needs a new certificate.
const CA_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The alerts that should be active: the text of each alert, by kind and subject.
type ActiveAlerts = BTreeMap<(AlertKind, String), String>;

/// Checks the causes of alerts on the leader. Only the leader knows which members respond.
pub struct AlertReconciler {
    leader: LocalMember,
    /// Each follower's most recent report of its failing background tasks, with the time of that
    /// report.
    reports: BTreeMap<NodeId, (Instant, Vec<BackgroundFailure>)>,
    crash_loops: CrashLoops,
}

impl AlertReconciler {
    pub fn new(leader: LocalMember) -> Self {
        Self { leader, reports: BTreeMap::new(), crash_loops: Default::default() }
    }

    /// Discards what this member knew as the leader.
    pub fn forget(&mut self) {
        self.reports.clear();
        self.crash_loops = Default::default();
        self.leader.change_unstored_alerts(Vec::clear);
    }

    /// Whether the store contains an active alert of a kind that is raised here.
    pub async fn has_stored_alerts(&self) -> Result<bool, Error> {
        let stored = Alerts::new(self.leader.client(), SystemClock).all().await?;
        Ok(stored.iter().any(|alert| alert.ended.is_none() && is_raised_here(alert)))
    }

    /// Updates the alerts in memory. After an error, the previous alerts remain.
    pub async fn keep_in_memory(&mut self) -> Result<(), Error> {
        let active = self.cluster_alerts().await?;
        self.leader.change_unstored_alerts(|alerts| update(alerts, active, SystemTime::now()));
        Ok(())
    }

    /// Updates the stored alerts. If that fails, the alerts that are missing from the store are
    /// kept in memory.
    pub async fn store(
        &mut self,
        fence: impl Future<Output = Result<Fence, Error>>,
    ) -> Result<(), Error> {
        let orchestrator = Orchestrator::new(self.leader.client(), SystemClock);
        let mut active = worker_alerts(&orchestrator.worker_states().await?.items);
        active.extend(self.duplicate_worker_alerts().await?);
        active
            .extend(first_few(AlertKind::CrashLoop, self.crash_loops.check(&orchestrator).await?));
        active.extend(self.cluster_alerts().await?);

        let alerts = Alerts::new(self.leader.client(), SystemClock);
        let stored =
            async { alerts.clone().fenced(fence.await?).settle(is_raised_here, &active).await }
                .await;

        if stored.is_ok() {
            active.clear();
        } else {
            for alert in alerts.all().await?.into_iter().filter(|alert| alert.ended.is_none()) {
                active.remove(&(alert.kind, alert.subject));
            }
        }

        self.leader.change_unstored_alerts(|alerts| {
            update(alerts, active, SystemTime::now());
            alerts.retain(|alert| alert.ended.is_none());
        });
        stored
    }

    /// Returns the alerts about duplicate workers that still apply. The member that refuses a
    /// duplicate raises the alert repeatedly, but it is the leader that resolves the alert, because
    /// that member may fail.
    async fn duplicate_worker_alerts(&self) -> Result<ActiveAlerts, Error> {
        let stored = Alerts::new(self.leader.client(), SystemClock).all().await?;
        let still_applies = |alert: &Alert| {
            let age = alert.last.elapsed().unwrap_or_default();
            alert.kind == AlertKind::DuplicateWorker
                && alert.ended.is_none()
                && age < DUPLICATE_ALERT_LIFETIME
        };

        let recent = stored.into_iter().filter(still_applies);
        Ok(recent.map(|alert| ((alert.kind, alert.subject), alert.text)).collect())
    }

    /// Returns all alerts except the alerts about workers.
    async fn cluster_alerts(&mut self) -> Result<ActiveAlerts, Error> {
        // It takes two samples to know that a follower is down; see `ACTIVITY_SAMPLE_GAP`.
        let before = self.leader.info().await?.1.followers;
        if before.iter().any(|follower| !follower.active) {
            tokio::time::sleep(ACTIVITY_SAMPLE_GAP).await;
        }
        let (_, info) = self.leader.info().await?;
        let (_, members) = self.leader.members().await?;

        let was_inactive =
            |id| before.iter().any(|follower| follower.member == id && !follower.active);
        let is_down = |follower: &Follower| !follower.active && was_inactive(follower.member);
        let (down, up): (Vec<Follower>, Vec<Follower>) =
            info.followers.iter().copied().partition(is_down);
        let mut active = member_alerts(&info, &members, &down, &up);

        self.ask_for_failures(&up).await;
        active.extend(self.task_alerts(&info, &members));
        active.extend(self.controller_alerts()?);
        active.extend(self.index_alerts().await?);
        active.extend(self.data_alerts(&members));
        active.extend(overdue_backup(&info.backups, SystemTime::now()));

        let status = self.leader.ca_status().await?;
        let responding = up.iter().map(|follower| follower.member).chain([info.member]);
        let in_use = self.earlier_keys_in_use(responding).await;
        active.extend(expiring_certificates(&status, &in_use));
        active.extend(expiring_ca(&status));

        if status.is_backup_outdated() {
            let text = "the root was replaced after the last backup, so no node would trust a \
                        cluster that is restored from it; run `raft-kv backup create` with a key";
            active.insert((AlertKind::BackupOutdated, "cluster".to_owned()), text.into());
        }
        if status.is_blocked() {
            let pending = status.pending.len();
            let text =
                format!("a CA rotation waits for {pending} nodes; `raft-kv ca status` lists them");
            active.insert((AlertKind::CaRotationBlocked, "cluster".to_owned()), text);
        }
        Ok(active)
    }

    /// Asks `members` which earlier certificates their clients are using. A member that does not
    /// respond is skipped, because another alert reports that.
    async fn earlier_keys_in_use(
        &self,
        members: impl Iterator<Item = NodeId>,
    ) -> BTreeSet<KeyDigest> {
        let responses = join_all(members.map(|id| self.leader.earlier_keys_in_use_on(id))).await;
        responses.into_iter().flatten().flatten().collect()
    }

    fn controller_alerts(&self) -> Result<ActiveAlerts, Error> {
        let controllers = self.leader.controllers()?;
        let failing = controllers.into_iter().flat_map(|controller| controller.failing);
        // Escape slashes, because a slash in the subject marks an alert from a controller in
        // another process.
        let failing = failing.map(|(id, text)| (id.replace('/', "%2F"), text));
        Ok(first_few(AlertKind::ControllerFailing, failing.collect()))
    }

    /// Returns the alerts about objects that violate an index. As a side effect, this rebuilds any
    /// indexes that a rollback has left without entries.
    async fn index_alerts(&self) -> Result<ActiveAlerts, Error> {
        let orchestrator = Orchestrator::new(self.leader.client(), SystemClock);
        let describe = |(kind, conflicts): (String, Vec<String>)| {
            let conflicts = conflicts.join("; ");
            let text = format!("objects of the kind {kind} violate its indexes: {conflicts}");
            (kind, text)
        };
        let each = orchestrator.check_indexes().await?.into_iter().map(describe);
        Ok(first_few(AlertKind::IndexConflict, each.collect()))
    }

    /// The alerts for members whose data differs, and for rollback points that keep too much.
    fn data_alerts(&self, members: &[Member]) -> ActiveAlerts {
        let mut active = ActiveAlerts::new();

        for (id, text) in self.leader.differing_members() {
            let is_still_member = members.iter().any(|member| member.record.id == id);
            if is_still_member {
                active.insert((AlertKind::DataDiffers, id.to_string()), text);
            }
        }

        if let Some(text) = self.leader.points_near_limit() {
            active.insert((AlertKind::PointsNearLimit, "cluster".to_owned()), text);
        }
        active
    }

    /// Updates the reports from the followers that are up. If a follower does not respond, its last
    /// report remains, until the silence has lasted long enough to count as a failure itself.
    async fn ask_for_failures(&mut self, up: &[Follower]) {
        let ids: Vec<NodeId> = up.iter().map(|follower| follower.member).collect();
        self.reports.retain(|id, _| ids.contains(id));
        let queries: Vec<_> = ids.iter().map(|id| self.leader.failures_of(*id)).collect();
        let responses = join_all(queries).await;

        for (id, response) in ids.into_iter().zip(responses) {
            let (responded, known) = self.reports.entry(id).or_insert((Instant::now(), Vec::new()));
            match response {
                Ok(failures) => {
                    *responded = Instant::now();
                    *known = failures;
                }
                Err(Error::NotDone(NotDone::NoState)) => {
                    *responded = Instant::now();
                    known.clear();
                }
                Err(error) if responded.elapsed() >= TASK_ROUND_TIMEOUT => {
                    let why = format!("it does not respond to the requests of the leader: {error}");
                    let since = SystemTime::now() - responded.elapsed();
                    *known = vec![BackgroundFailure { task: "member-listener".into(), why, since }];
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the alerts about failing background tasks. A failure of this task itself is left
    /// out, because the leader adds that alert when a client lists the alerts.
    fn task_alerts(&self, info: &Info, members: &[Member]) -> ActiveAlerts {
        let own = info.background_failures.iter().filter(|failure| failure.task != ALERTS_TASK);
        let others =
            self.reports.iter().flat_map(|(id, (_, all))| all.iter().map(|failure| (*id, failure)));
        let each = own.map(|failure| (info.member, failure)).chain(others).map(|(id, failure)| {
            let Alert { subject, text, .. } = task_alert(id, name_in(members, id), failure);
            (subject, text)
        });
        let see = "background tasks are failing; `raft-kv status` lists them";
        combine(AlertKind::BackgroundTaskFailing, each.collect(), "members", see)
    }
}

/// Raises and resolves alerts so that they match `active`. As in the store, there is one alert for
/// each kind and subject. If there are more than [`MAX_ALERTS`], the oldest resolved alerts are
/// deleted.
fn update(alerts: &mut Vec<Alert>, mut active: ActiveAlerts, now: SystemTime) {
    for alert in alerts.iter_mut().filter(|alert| alert.ended.is_none()) {
        match active.remove(&(alert.kind, alert.subject.clone())) {
            Some(text) => alert.text = text,
            None => alert.ended = Some(now),
        }
    }

    alerts.retain(|alert| !active.contains_key(&(alert.kind, alert.subject.clone())));
    alerts.extend(
        active.into_iter().map(|((kind, subject), text)| Alert::new(kind, subject, text, now)),
    );

    alerts.sort_by_key(|alert| (alert.ended.is_none(), alert.last));
    alerts.drain(..alerts.len().saturating_sub(MAX_ALERTS));
}

/// One alert for each subject, or a single alert if there are too many.
fn combine(kind: AlertKind, each: Vec<(String, String)>, all: &str, see: &str) -> ActiveAlerts {
    if each.len() > MAX_SEPARATE_NODE_ALERTS {
        return ActiveAlerts::from([((kind, all.to_owned()), format!("{} {see}", each.len()))]);
    }
    each.into_iter().map(|(subject, text)| ((kind, subject), text)).collect()
}

/// Whether this module manages `alert`. A controller in another process raises and resolves its own
/// alerts, whose subjects have the form `NAME/ID`.
fn is_raised_here(alert: &Alert) -> bool {
    let is_foreign = alert.kind == AlertKind::ControllerFailing && alert.subject.contains('/');
    KINDS.contains(&alert.kind) && !is_foreign
}

/// Returns separate alerts for the first few subjects, and one alert for all the others. The texts
/// come from other programs, so they are shortened if necessary.
fn first_few(kind: AlertKind, mut each: Vec<(String, String)>) -> ActiveAlerts {
    if each.len() > MAX_SEPARATE_NODE_ALERTS {
        each.truncate(MAX_SEPARATE_NODE_ALERTS);
        each.push(("others".into(), "more objects have this problem".into()));
    }

    let shorten = |text: &str| crate::text::shortened(text, MAX_ALERT_TEXT_BYTES).to_owned();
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

fn named(name: &str, id: NodeId) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

fn name_in(members: &[Member], id: NodeId) -> &str {
    members.iter().find(|member| member.record.id == id).map_or("", |member| &member.record.name)
}

fn member_alerts(
    info: &Info,
    members: &[Member],
    down: &[Follower],
    up: &[Follower],
) -> ActiveAlerts {
    let name = |id: NodeId| named(name_in(members, id), id);
    let about = |id: NodeId, what: &str| (id.to_string(), format!("member {} {what}", name(id)));
    let down = down
        .iter()
        .map(|follower| about(follower.member, "does not respond to the leader"))
        .collect();
    let lagging = up
        .iter()
        .filter_map(|follower| Some(about(follower.member, &lag_text(follower)?)))
        .collect();

    let consequence = match info.disk_full {
        true => "writes are rejected",
        false => {
            "it pauses when it has no space left; free some space on it, or delete keys and \
             compact the history"
        }
    };
    let full =
        |id: &NodeId| format!("the disk of member {} is nearly full: {consequence}", name(*id));
    let full = info.disk_low.iter().map(|id| (id.to_string(), full(id))).collect();

    let mut active = quota_alert(info.usage);
    for (kind, each, summary) in [
        (AlertKind::MemberDown, down, "members do not respond"),
        (AlertKind::MemberLagging, lagging, "members are lagging"),
        (AlertKind::DiskLow, full, "members have little disk space left"),
    ] {
        active.extend(combine(
            kind,
            each,
            "members",
            &format!("{summary}; `raft-kv status` lists them"),
        ));
    }
    active
}

/// Describes the lag of a follower, if it needs an operator's attention.
fn lag_text(follower: &Follower) -> Option<String> {
    match follower.problem {
        Some(problem) => Some(format!("cannot catch up: {problem}")),
        None if follower.lag > MEMBER_LAG_ENTRIES => {
            Some(format!("is {} entries behind", follower.lag))
        }
        None => None,
    }
}

/// Returns an alert if more than 80% of the quota is used.
fn quota_alert(usage: Usage) -> ActiveAlerts {
    let Some(quota) = usage.quota.filter(|quota| usage.bytes > quota / 5 * 4) else {
        return ActiveAlerts::new();
    };
    let text = format!(
        "the keys and values take up {} of the {quota} bytes that the quota allows; delete keys, \
         or raise the quota with `raft-kv quota set`",
        usage.bytes
    );
    ActiveAlerts::from([((AlertKind::QuotaNearlyReached, "cluster".to_owned()), text)])
}

/// Returns an alert if the archiver has not reported in time. The text does not mention the
/// backup's age, because every change to a stored alert is a write.
fn overdue_backup(
    backups: &BackupStatus,
    now: SystemTime,
) -> Option<((AlertKind, String), String)> {
    let text = match &backups.problem {
        Some(problem) => format!(
            "the archiver is failing: {problem}. If you no longer use an archiver, run `raft-kv \
             backup retire-archiver`"
        ),
        None => "the archiver has stopped or fallen behind, so changes are not being backed up; \
                 check its log, or run `raft-kv backup retire-archiver` if you no longer use one"
            .to_owned(),
    };
    backups.is_overdue(now).then(|| ((AlertKind::BackupOverdue, "cluster".to_owned()), text))
}

/// Returns alerts for the nodes whose certificates will soon stop working. `in_use` contains the
/// keys of the earlier certificates that clients are still using.
fn expiring_certificates(status: &CaStatus, in_use: &BTreeSet<KeyDigest>) -> ActiveAlerts {
    let ending = status.nodes.iter().filter_map(|node| {
        let text =
            missed_renewal(node, status.now).or_else(|| missed_reload(node, in_use, status.now))?;
        Some((node.id.to_string(), text))
    });

    let see = "certificates expire soon, or were renewed but not reloaded; `raft-kv node ls` lists \
               all nodes";
    combine(AlertKind::CertificateExpires, ending.collect(), "certificates", see)
}

/// Describes the node's newest certificate if it should already have been renewed. An expired
/// certificate matters only for a member, because any other node may no longer exist.
fn missed_renewal(node: &CertifiedNode, now: SystemTime) -> Option<String> {
    let expires = node.expires?;
    if expires <= now && !node.role.is_member() {
        return None;
    }

    let hours = hours_left_near_end(node.issued, expires, now)?;
    let (role, name) = (node.role, named(&node.name, node.id));
    Some(format!("the certificate of {role} {name} expires in {hours} h and was not renewed"))
}

/// Describes an earlier certificate that the client is still using, if it is about to expire or to
/// drop out of the client's record.
fn missed_reload(
    node: &CertifiedNode,
    in_use: &BTreeSet<KeyDigest>,
    now: SystemTime,
) -> Option<String> {
    let (position, oldest_in_use) =
        node.earlier.iter().enumerate().rfind(|(_, earlier)| in_use.contains(&earlier.key))?;
    let renewals_left = MAX_EARLIER_CERTIFICATES.saturating_sub(position);

    let end = match hours_left_near_end(oldest_in_use.issued, oldest_in_use.expires, now) {
        Some(hours) => format!("expires in {hours} h"),
        None if renewals_left <= MAX_EARLIER_CERTIFICATES / NOTICE_DIVISOR as usize => {
            format!("will be revoked after {renewals_left} more renewals")
        }
        None => return None,
    };
    Some(format!(
        "client {} still uses an earlier certificate, which {end}; reload or restart the program",
        named(&node.name, node.id)
    ))
}

/// The whole hours until a certificate expires, if it is in the last part of its lifetime.
fn hours_left_near_end(issued: SystemTime, expires: SystemTime, now: SystemTime) -> Option<u64> {
    let left = expires.duration_since(now).unwrap_or_default();
    let lifetime = expires.duration_since(issued).unwrap_or_default();
    (left < lifetime / NOTICE_DIVISOR).then_some(left.as_secs() / 3600)
}

/// Returns an alert if the CA expires soon. Renewals do not help then, because no certificate
/// outlives the CA.
fn expiring_ca(status: &CaStatus) -> Option<((AlertKind, String), String)> {
    let left = status.expires.duration_since(status.now).unwrap_or_default();
    let days = left.as_secs() / (24 * 3600);
    let text = format!(
        "the cluster's CA certificate expires in {days} days, and so do all certificates that it \
         has issued; replace it with `raft-kv ca rotate`"
    );
    (left < CA_NOTICE).then(|| ((AlertKind::CertificateExpires, "ca".to_owned()), text))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::Role;
    use raft_kv_types::time::from_seconds;

    use super::*;
    use crate::Rejection;
    use crate::certificates::{EarlierCertificate, RootDigest};
    use crate::tests::support::{cluster, shut_down};

    #[tokio::test]
    async fn alerts_that_the_store_rejects_are_kept_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = cluster(dir.path(), &["a"]).await;
        let (local, mut reconciler) = (nodes[0].local(), AlertReconciler::new(nodes[0].local()));
        local.put("k", "v".repeat(900)).await.unwrap();
        local.set_quota(Some(1000)).await.unwrap();
        let rejected = Error::Rejected(Rejection::EmptyKey);
        assert_eq!(
            reconciler.store(std::future::ready(Err(rejected.clone()))).await,
            Err(rejected)
        );
        let kinds: Vec<_> =
            local.unstored_alerts().await.unwrap().iter().map(|alert| alert.kind).collect();
        assert_eq!(kinds, [AlertKind::QuotaNearlyReached]);
        shut_down(nodes).await;
    }

    #[test]
    fn alerts_in_memory_keep_the_times_at_which_they_began_and_ended() {
        let mut alerts = Vec::new();

        let mut check = |now, subjects: &[&str]| {
            let active = subjects
                .iter()
                .map(|subject| ((AlertKind::MemberDown, (*subject).to_owned()), String::new()));
            update(&mut alerts, active.collect(), from_seconds(now));
            let times = |alert: &Alert| (alert.subject.clone(), alert.first, alert.ended);
            alerts.iter().map(times).collect::<Vec<_>>()
        };

        let alert = |subject: &str, first, ended: Option<i64>| {
            (subject.to_owned(), from_seconds(first), ended.map(from_seconds))
        };

        check(1, &["a"]);
        assert_eq!(check(2, &["a", "b"]), [alert("a", 1, None), alert("b", 2, None)]);
        assert_eq!(check(3, &["b"]), [alert("a", 1, Some(3)), alert("b", 2, None)]);
        assert_eq!(check(4, &["b"]), [alert("a", 1, Some(3)), alert("b", 2, None)]);
        assert_eq!(check(5, &["a", "b"]), [alert("b", 2, None), alert("a", 5, None)]);

        for now in 6..1000 {
            check(now, &["b", &now.to_string()]);
        }
        let last = check(1000, &["b"]);
        assert_eq!(last.len(), MAX_ALERTS);
        assert_eq!(last.last(), Some(&alert("b", 2, None)));
    }

    #[test]
    fn alert_covers_the_last_fifth_of_a_certificate() {
        let check = |role, now, expect: bool| {
            let mut node = CertifiedNode::new(NodeId(1), role, "one", RootDigest([0; 32]));
            node.expires = Some(from_seconds(1000));
            let status =
                CaStatus { nodes: vec![node], now: from_seconds(now), ..Default::default() };
            assert_eq!(
                expiring_certificates(&status, &BTreeSet::new()).len(),
                usize::from(expect),
                "{role} at {now}"
            );
        };
        check(Role::Worker, 799, false);
        check(Role::Worker, 801, true);
        check(Role::Worker, 1001, false);
        check(Role::Manager, 1001, true);
    }

    #[test]
    fn alert_covers_an_earlier_certificate_only_while_it_is_in_use() {
        let earlier = |number| EarlierCertificate {
            key: KeyDigest([number; 32]),
            issuer: RootDigest::default(),
            issued: from_seconds(0),
            expires: from_seconds(1000),
        };
        let mut node = CertifiedNode::new(NodeId(1), Role::Client, "one", RootDigest::default());
        node.earlier = (0..MAX_EARLIER_CERTIFICATES as u8).map(earlier).collect();

        let check = |now, in_use: &[u8], expected: Option<&str>| {
            let nodes = vec![node.clone()];
            let status = CaStatus { nodes, now: from_seconds(now), ..Default::default() };
            let in_use = in_use.iter().map(|number| earlier(*number).key).collect();
            let text = expiring_certificates(&status, &in_use).into_values().next();
            match (&text, expected) {
                (Some(text), Some(expected)) => assert!(text.contains(expected), "{text}"),
                _ => assert_eq!(text.as_deref(), expected),
            }
        };
        check(799, &[0], None);
        check(801, &[0], Some("expires in 0 h"));
        check(801, &[], None);
        check(1, &[12], None);
        check(1, &[0, 13], Some("will be revoked after 3 more renewals"));
    }

    #[test]
    fn alert_for_the_ca_begins_30_days_before_it_expires() {
        let alert = |days: i64| {
            let (now, expires) = (from_seconds(0), from_seconds(days * 24 * 3600));
            expiring_ca(&CaStatus { now, expires, ..Default::default() }).map(|(_, text)| text)
        };
        assert_eq!(alert(30), None);
        assert!(
            alert(29).unwrap().contains("in 29 days") && alert(-1).unwrap().contains("in 0 days")
        );
    }

    #[test]
    fn alert_for_the_quota_begins_at_80_percent() {
        let alerts = |bytes, quota| quota_alert(Usage { bytes, keys: 1, quota }).len();
        assert_eq!(
            [alerts(800, Some(1000)), alerts(801, Some(1000)), alerts(u64::MAX, None)],
            [0, 1, 0]
        );
    }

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
