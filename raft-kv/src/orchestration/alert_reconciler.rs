//! The alerts that the leader raises itself, for example for members that do not respond. It checks
//! their causes periodically, and raises and ends the alerts to match.
//!
//! In a cluster with workers they are stored, so that no alert is lost when the leader changes. The
//! number of stored alerts is limited, however many nodes are down. In a cluster that never had a
//! worker, only clients create revisions: the leader keeps its alerts in memory, and clients ask it for
//! them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use raft_kv_orchestration::{Alert, AlertKind, Alerts, Fence, NodeState, Orchestrator, Page};

use super::SystemClock;
use crate::limits::{
    ALERT_CHECK_INTERVAL, MAX_ALERTS, MAX_KEYS_PER_LIST_STEP, MAX_SEPARATE_NODE_ALERTS, MEMBER_LAG_ENTRIES,
};
use crate::{CaStatus, Client, Error, Follower, LocalMember, NodeId, Role, Usage};

/// The kinds of alerts that are raised here. The orchestrator raises all others.
const KINDS: [AlertKind; 7] = [
    AlertKind::NodeDown,
    AlertKind::MemberDown,
    AlertKind::MemberLagging,
    AlertKind::CertificateExpires,
    AlertKind::CaRotationBlocked,
    AlertKind::DiskLow,
    AlertKind::QuotaNearlyReached,
];
/// A follower counts as not responding only if it was inactive at the beginning and at the end of
/// this time: the leader resets this information regularly.
const SILENCE: Duration = Duration::from_millis(500);
/// How long before the CA expires there is an alert. It is replaced by hand, and every node needs a new
/// certificate then.
const CA_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);

type ClusterOrchestrator = Orchestrator<Client, SystemClock>;
/// The alerts that should be active: their kind and subject, with the text.
type ActiveAlerts = BTreeMap<(AlertKind, String), String>;

/// Checks the causes every [`ALERT_CHECK_INTERVAL`], and keeps the alerts in memory.
pub async fn keep_alerts(leader: &LocalMember) -> Infallible {
    loop {
        // Without a quorum, nothing is known about the others, and the last alerts remain.
        if let Ok(active) = cluster_alerts(leader).await {
            leader.change_unstored_alerts(|alerts| update(alerts, active, SystemTime::now()));
        }
        tokio::time::sleep(ALERT_CHECK_INTERVAL).await;
    }
}

/// Raises and ends alerts to match `active`. As in the store, there is one for each kind and subject, and
/// the oldest ended ones are deleted if there are more than [`MAX_ALERTS`].
fn update(alerts: &mut Vec<Alert>, mut active: ActiveAlerts, now: SystemTime) {
    for alert in alerts.iter_mut().filter(|alert| alert.ended.is_none()) {
        match active.remove(&(alert.kind, alert.subject.clone())) {
            Some(text) => alert.text = text,
            None => alert.ended = Some(now),
        }
    }
    alerts.retain(|alert| !active.contains_key(&(alert.kind, alert.subject.clone())));
    alerts.extend(active.into_iter().map(|((kind, subject), text)| Alert::new(kind, subject, text, now)));
    alerts.sort_by_key(|alert| (alert.ended.is_none(), alert.last));
    alerts.drain(..alerts.len().saturating_sub(MAX_ALERTS));
}

/// Checks the causes every [`ALERT_CHECK_INTERVAL`], and stores the alerts.
///
/// # Errors
/// The errors of the store. An outdated fence means that another member is the leader. The caller
/// starts this function again with the next fence.
pub async fn reconcile_alerts(
    local: LocalMember,
    orchestrator: ClusterOrchestrator,
    fence: Fence,
) -> Result<Infallible, Error> {
    let alerts = Alerts::new(local.client(), SystemClock).fenced(fence);
    loop {
        let mut active = down_nodes(&orchestrator).await?;
        active.extend(cluster_alerts(&local).await?);
        alerts.settle(&KINDS, &active).await?;
        tokio::time::sleep(ALERT_CHECK_INTERVAL).await;
    }
}

/// All alerts except those about workers. Only the leader knows which members respond.
async fn cluster_alerts(leader: &Client) -> Result<ActiveAlerts, Error> {
    let mut active = member_alerts(leader).await?;
    let status = leader.ca_status().await?;
    active.extend(expiring_certificates(&status));
    active.extend(expiring_ca(&status));
    if status.is_blocked() {
        let text =
            format!("a CA rotation waits for {} nodes; `raft-kv ca status` lists them", status.pending.len());
        active.insert((AlertKind::CaRotationBlocked, "cluster".to_owned()), text);
    }
    Ok(active)
}

/// One alert for each subject, or a single alert if there are too many.
fn combine(kind: AlertKind, each: Vec<(String, String)>, all: &str, see: &str) -> ActiveAlerts {
    if each.len() > MAX_SEPARATE_NODE_ALERTS {
        return ActiveAlerts::from([((kind, all.to_owned()), format!("{} {see}", each.len()))]);
    }
    each.into_iter().map(|(subject, text)| ((kind, subject), text)).collect()
}

async fn down_nodes(orchestrator: &ClusterOrchestrator) -> Result<ActiveAlerts, Error> {
    let (mut down, mut page) = (Vec::new(), Page::first(MAX_KEYS_PER_LIST_STEP));
    loop {
        let listed = orchestrator.nodes(page).await?;
        for node in listed.items.into_iter().filter(|node| node.state == NodeState::Down) {
            let text = format!("node {} has stopped sending heartbeats", named(&node.name, node.id));
            down.push((node.id.to_string(), text));
        }
        let Some(after) = listed.next else { break };
        page = Page { after: Some(after), limit: MAX_KEYS_PER_LIST_STEP };
    }
    Ok(combine(AlertKind::NodeDown, down, "nodes", "nodes are down; `raft-kv worker ls` lists them"))
}

fn named(name: &str, id: NodeId) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

async fn member_alerts(leader: &Client) -> Result<ActiveAlerts, Error> {
    let before = leader.info().await?.1.followers;
    if before.iter().any(|follower| !follower.active) {
        tokio::time::sleep(SILENCE).await;
    }
    let info = leader.info().await?.1;
    let members = leader.members().await?.1;
    let name = |id: NodeId| {
        let member = members.iter().find(|member| member.record.id == id);
        named(member.map_or("", |member| member.record.name.as_str()), id)
    };
    let is_down = |follower: &Follower| {
        !follower.active && before.iter().any(|it| it.member == follower.member && !it.active)
    };
    let (mut down, mut lagging) = (Vec::new(), Vec::new());
    for follower in &info.followers {
        let (id, name) = (follower.member.to_string(), name(follower.member));
        if is_down(follower) {
            down.push((id, format!("member {name} does not respond to the leader")));
        } else if follower.lag > MEMBER_LAG_ENTRIES {
            lagging.push((id, format!("member {name} is {} entries behind", follower.lag)));
        }
    }
    let full = |id: &NodeId| format!("the disk of member {} is nearly full: writes are rejected", name(*id));
    let full = info.disk_low.iter().map(|id| (id.to_string(), full(id))).collect();
    let mut active = quota_alert(info.usage);
    for (kind, each, summary) in [
        (AlertKind::MemberDown, down, "members do not respond"),
        (AlertKind::MemberLagging, lagging, "members are lagging"),
        (AlertKind::DiskLow, full, "members have little disk space left"),
    ] {
        active.extend(combine(kind, each, "members", &format!("{summary}; `raft-kv info` lists them")));
    }
    Ok(active)
}

/// An alert if more than 80 % of the quota are used.
fn quota_alert(usage: Usage) -> ActiveAlerts {
    let Some(quota) = usage.quota.filter(|quota| usage.bytes > quota / 5 * 4) else {
        return ActiveAlerts::new();
    };
    let text = format!(
        "the keys and values have {} of the {quota} bytes that the quota allows; delete keys, or raise the \
         quota with `raft-kv quota set`",
        usage.bytes
    );
    ActiveAlerts::from([((AlertKind::QuotaNearlyReached, "cluster".to_owned()), text)])
}

/// Certificates with less than a fifth of their validity left, which should have been renewed. An
/// expired certificate only matters for members; other nodes may no longer exist.
fn expiring_certificates(status: &CaStatus) -> ActiveAlerts {
    let ending = status.nodes.iter().filter_map(|node| {
        let expires = node.expires?;
        let left = expires.duration_since(status.now).unwrap_or_default();
        let valid = expires.duration_since(node.issued).unwrap_or_default();
        let is_due = left < valid / 5 && (!left.is_zero() || node.role == Role::Manager);
        let (role, name, hours) = (node.role, named(&node.name, node.id), left.as_secs() / 3600);
        let text = format!("the certificate of {role} {name} expires in {hours} h and was not renewed");
        is_due.then(|| (node.id.to_string(), text))
    });
    let see = "certificates expire soon; `raft-kv node ls` lists them";
    combine(AlertKind::CertificateExpires, ending.collect(), "certificates", see)
}

/// Nodes renew their certificates, but these end with that of the CA.
fn expiring_ca(status: &CaStatus) -> Option<((AlertKind, String), String)> {
    let left = status.expires.duration_since(status.now).unwrap_or_default();
    let days = left.as_secs() / (24 * 3600);
    let text = format!(
        "the cluster's CA certificate expires in {days} days, and all others with it; replace it with \
         `raft-kv ca rotate`"
    );
    (left < CA_NOTICE).then(|| ((AlertKind::CertificateExpires, "ca".to_owned()), text))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::time::from_seconds;

    use super::*;
    use crate::{CertifiedNode, RootDigest};

    #[test]
    fn alerts_in_memory_keep_the_times_at_which_they_began_and_ended() {
        let mut alerts = Vec::new();
        let mut check = |now, subjects: &[&str]| {
            let active = subjects.iter().map(|it| ((AlertKind::MemberDown, (*it).to_owned()), String::new()));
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
        assert_eq!((last.len(), last.last()), (MAX_ALERTS, Some(&alert("b", 2, None))));
    }

    #[test]
    fn alert_covers_the_last_fifth_of_a_certificate() {
        let check = |role, now, expect: bool| {
            let mut node = CertifiedNode::new(NodeId(1), role, "one", RootDigest([0; 32]));
            node.expires = Some(from_seconds(1000));
            let status = CaStatus { nodes: vec![node], now: from_seconds(now), ..CaStatus::default() };
            assert_eq!(expiring_certificates(&status).len(), usize::from(expect), "{role} at {now}");
        };
        check(Role::Worker, 799, false);
        check(Role::Worker, 801, true);
        check(Role::Worker, 1001, false);
        check(Role::Manager, 1001, true);
    }

    #[test]
    fn alert_for_the_ca_begins_30_days_before_it_expires() {
        let alert = |days: i64| {
            let (now, expires) = (from_seconds(0), from_seconds(days * 24 * 3600));
            expiring_ca(&CaStatus { now, expires, ..CaStatus::default() }).map(|(_, text)| text)
        };
        assert_eq!(alert(30), None);
        assert!(alert(29).unwrap().contains("in 29 days") && alert(-1).unwrap().contains("in 0 days"));
    }

    #[test]
    fn alert_for_the_quota_begins_at_80_percent() {
        let alerts = |bytes, quota| quota_alert(Usage { bytes, keys: 1, quota }).len();
        assert_eq!([alerts(800, Some(1000)), alerts(801, Some(1000)), alerts(u64::MAX, None)], [0, 1, 0]);
    }

    #[test]
    fn many_subjects_share_one_alert() {
        let each = |count: usize| (0..count).map(|it| (it.to_string(), String::new())).collect::<Vec<_>>();
        let of = |count| combine(AlertKind::NodeDown, each(count), "nodes", "nodes are down");
        assert_eq!(of(MAX_SEPARATE_NODE_ALERTS).len(), MAX_SEPARATE_NODE_ALERTS);
        let all = of(MAX_SEPARATE_NODE_ALERTS + 1);
        assert_eq!(
            all.into_values().collect::<Vec<_>>(),
            [format!("{} nodes are down", MAX_SEPARATE_NODE_ALERTS + 1)]
        );
    }
}
