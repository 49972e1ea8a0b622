//! A member's list of alerts, which the library, `status` and the metrics all read.
//!
//! The list has three parts, one for each [`AlertScope`]. The member finds the alerts about itself,
//! and copies the stored alerts from its state. Everything else comes from the leader, which checks
//! the cluster and collects the other members' alerts about themselves. Every member therefore has
//! the whole list, and a new leader starts with its predecessor's alerts instead of with none.
//!
//! Nothing here waits for the disk or the network, so the list is readable whatever has failed.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Alert, AlertKind, AlertScope, NodeId};
use tokio::sync::watch;

use crate::internal_limits::MAX_ALERT_TEXT_BYTES;
use crate::text::shortened;

/// A problem that a check has found. It becomes an alert if it lasts for its cause's waiting time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Finding {
    pub(crate) subject: String,
    pub(crate) text: String,
}

impl Finding {
    pub(crate) fn new(subject: impl ToString, text: impl Into<String>) -> Self {
        Self { subject: subject.to_string(), text: text.into() }
    }

    /// A problem of the cluster as a whole.
    pub(crate) fn about_cluster(text: impl Into<String>) -> Self {
        Self::new("cluster", text)
    }
}

/// A source of alerts that this member has not found itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AlertSource {
    /// The leader, which provides the alerts about the cluster and about all other members.
    Leader,
    /// The leader's followers, which provide the alerts about themselves.
    Followers,
    /// This member's state, which provides the stored alerts.
    State,
}

struct Entry {
    alert: Alert,
    /// When the problem was found, for as long as its waiting time has not passed.
    waiting_since: Option<Instant>,
}

type Entries = BTreeMap<(AlertKind, String), Entry>;

pub(crate) struct AlertList {
    /// This member's ID, as it appears in subjects.
    own_id: String,
    entries: Mutex<Entries>,
    active: watch::Sender<Vec<Alert>>,
    /// When a leader last confirmed the alerts that this member has not found itself.
    confirmed: Mutex<Instant>,
    log_limit: LogLimit,
}

impl AlertList {
    pub(crate) fn new(member: NodeId, now: Instant) -> Self {
        Self {
            own_id: member.to_string(),
            entries: Mutex::default(),
            active: watch::Sender::default(),
            confirmed: Mutex::new(now),
            log_limit: LogLimit::new(),
        }
    }

    /// The active alerts, with the critical ones first.
    pub(crate) fn active(&self) -> Vec<Alert> {
        self.active.borrow().clone()
    }

    /// Returns a receiver that is notified whenever the active alerts change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<Alert>> {
        self.active.subscribe()
    }

    /// The active alerts with the cause `kind`, as a check would report them again.
    pub(crate) fn findings(&self, kind: AlertKind) -> Vec<Finding> {
        let alerts = self.active().into_iter().filter(|alert| alert.kind == kind);
        alerts.map(|alert| Finding::new(alert.subject, alert.text)).collect()
    }

    /// Whether `alert` is one that this member raises about itself.
    pub(crate) fn is_own(&self, alert: &Alert) -> bool {
        alert.kind.scope() == AlertScope::Member && alert.subject.starts_with(&self.own_id)
    }

    /// Records the result of checking for the cause `kind`. Earlier findings that are not repeated
    /// have ended. The other members' alerts about themselves are unaffected.
    pub(crate) fn report(
        &self,
        kind: AlertKind,
        findings: impl IntoIterator<Item = Finding>,
        now: Instant,
    ) {
        let mut found: BTreeMap<String, String> = BTreeMap::new();
        for Finding { subject, text } in findings {
            found.insert(subject, shortened(&text, MAX_ALERT_TEXT_BYTES).to_owned());
        }

        let mut entries = self.entries.lock();
        entries.retain(|_, Entry { alert, waiting_since }| {
            let is_checked =
                alert.kind == kind && (kind.scope() == AlertScope::Cluster || self.is_own(alert));
            let has_ended = is_checked && !found.contains_key(&alert.subject);
            if has_ended && waiting_since.is_none() {
                self.log_end(alert);
            }
            !has_ended
        });

        for (subject, text) in found {
            let entry = entries.entry((kind, subject.clone())).or_insert_with(|| Entry {
                alert: Alert::new(kind, subject, "", SystemTime::now()),
                waiting_since: Some(now),
            });
            entry.alert.text = text;

            let has_lasted = |since: &mut Instant| now >= *since + kind.waiting_time();
            if entry.waiting_since.take_if(has_lasted).is_some() {
                self.log_raise(&entry.alert);
            }
        }
        self.publish(&entries);
    }

    /// Replaces the alerts that `source` provides. Any other alerts in `alerts` are ignored.
    pub(crate) fn adopt(&self, source: AlertSource, alerts: impl IntoIterator<Item = Alert>) {
        let is_provided = |alert: &Alert| match (source, alert.kind.scope()) {
            (AlertSource::Leader | AlertSource::Followers, AlertScope::Member) => {
                !self.is_own(alert)
            }
            (AlertSource::Leader, AlertScope::Cluster) => true,
            (AlertSource::State, AlertScope::Orchestration) => true,
            _ => false,
        };

        let mut entries = self.entries.lock();
        entries.retain(|_, entry| !is_provided(&entry.alert));
        for alert in alerts.into_iter().filter(is_provided) {
            let key = (alert.kind, alert.subject.clone());
            entries.insert(key, Entry { alert, waiting_since: None });
        }
        self.publish(&entries);
    }

    /// Notes that a leader, which may be this member, has just brought the list up to date.
    pub(crate) fn confirm(&self, now: Instant) {
        *self.confirmed.lock() = now;
    }

    /// When [`confirm`](Self::confirm) was last called.
    pub(crate) fn last_confirmed(&self) -> Instant {
        *self.confirmed.lock()
    }

    fn publish(&self, entries: &Entries) {
        let active = entries.values().filter(|entry| entry.waiting_since.is_none());
        let active: Vec<Alert> = active.map(|entry| entry.alert.clone()).collect();

        self.active.send_if_modified(|published| {
            let has_changed = *published != active;
            *published = active;
            has_changed
        });
    }

    fn log_raise(&self, Alert { kind, subject, text, .. }: &Alert) {
        if let Some(omitted) = self.log_limit.admit() {
            let (cause, severity) = (kind.as_str(), kind.severity().as_str());
            tracing::warn!(cause, severity, subject, omitted, "an alert was raised: {text}");
        }
    }

    fn log_end(&self, Alert { kind, subject, .. }: &Alert) {
        if let Some(omitted) = self.log_limit.admit() {
            tracing::info!(cause = kind.as_str(), subject, omitted, "an alert has ended");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn alert(kind: AlertKind, subject: NodeId) -> Alert {
        Alert::new(kind, subject.to_string(), "received", SystemTime::UNIX_EPOCH)
    }

    fn keys(list: &AlertList) -> Vec<(AlertKind, NodeId)> {
        let key = |alert: Alert| (alert.kind, alert.subject.parse().unwrap());
        list.active().into_iter().map(key).collect()
    }

    #[test]
    fn a_problem_must_last_for_the_whole_waiting_time() {
        let start = Instant::now();
        let list = AlertList::new(ME, start);
        let is_active_after = |seconds, is_found: bool| {
            let finding = is_found.then(|| Finding::new(ME, ""));
            list.report(AlertKind::NoLeader, finding, start + Duration::from_secs(seconds));
            !list.active().is_empty()
        };

        assert!(!is_active_after(0, true));
        assert!(!is_active_after(4, true));
        assert!(!is_active_after(5, false));
        assert!(!is_active_after(6, true));
        assert!(is_active_after(11, true));
        assert!(!is_active_after(12, false));
    }

    #[test]
    fn a_new_leader_continues_its_predecessors_alerts_without_waiting() {
        let list = AlertList::new(ME, Instant::now());
        list.adopt(AlertSource::Leader, [alert(AlertKind::MemberDown, OTHER)]);

        list.report(AlertKind::MemberDown, [Finding::new(OTHER, "still")], Instant::now());
        let [continued] = &list.active()[..] else { panic!("{:?}", list.active()) };
        assert_eq!((continued.first, continued.text.as_str()), (SystemTime::UNIX_EPOCH, "still"));

        list.report(AlertKind::MemberDown, [], Instant::now());
        assert_eq!(list.active(), []);
    }

    #[test]
    fn each_source_replaces_only_its_own_part() {
        use AlertKind::{DiskLow, MemberDown, NoLeader, NodeDown};
        let list = AlertList::new(ME, Instant::now());
        list.report(DiskLow, [Finding::new(ME, "")], Instant::now());

        let offered = [(NoLeader, ME), (MemberDown, OTHER), (DiskLow, OTHER), (NodeDown, OTHER)];
        let offered = offered.map(|(kind, subject)| alert(kind, subject));
        list.adopt(AlertSource::Followers, offered.clone());
        assert_eq!(keys(&list), [(DiskLow, ME), (DiskLow, OTHER)]);
        list.adopt(AlertSource::Leader, offered.clone());
        assert_eq!(keys(&list), [(MemberDown, OTHER), (DiskLow, ME), (DiskLow, OTHER)]);

        list.report(DiskLow, [], Instant::now());
        assert_eq!(keys(&list), [(MemberDown, OTHER), (DiskLow, OTHER)]);
        list.adopt(AlertSource::State, offered);
        list.adopt(AlertSource::Leader, []);
        assert_eq!(keys(&list), [(NodeDown, OTHER)]);
    }
}
