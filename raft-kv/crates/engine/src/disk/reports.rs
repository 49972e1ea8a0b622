//! What a member knows about the disks of all members, and what it concludes from that as the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_store::{Command, DiskLimit, DiskShare, RetentionChange};
use raft_kv_types::{AlarmKind, AlarmRequest, ConfState, Index, NodeId};

use super::measurement::{DiskReport, DiskSpace};
use crate::limits::{DISK_ALARM_TIMEOUT, DISK_REPORT_LIFETIME};

/// Commands that have had no effect are proposed again after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct DiskReports {
    latest: BTreeMap<NodeId, ReceivedReport>,
    /// The members that have an alarm for low disk space in the applied state.
    pub(crate) alarms: Vec<NodeId>,
    /// The share for the history in the applied state.
    pub(crate) share: DiskShare,
    /// Whether a report has arrived since the last call of [`due_commands`](Self::due_commands).
    has_news: bool,
    /// The commands that were last proposed, and when.
    proposed: (Vec<Command>, Duration),
}

#[derive(Debug)]
struct ReceivedReport {
    at: Duration,
    is_low: bool,
    /// A member that needs a snapshot stores no entries, and checks for itself whether the snapshot
    /// fits. Like a stopped member, it therefore limits nothing.
    needs_snapshot: bool,
    limit: DiskLimit,
    share: DiskShare,
}

impl DiskReports {
    /// Starts with the alarms and the share in the stored state.
    pub(crate) fn new(alarms: Vec<NodeId>, share: DiskShare) -> Self {
        Self { alarms, share, ..Self::default() }
    }

    /// Records a member's report. `written` is the receiver's own count of written bytes, and
    /// `first_index` is the first entry in its own log.
    pub(crate) fn receive(
        &mut self,
        now: Duration,
        from: NodeId,
        report: DiskReport,
        written: u64,
        first_index: Index,
    ) {
        let needs_snapshot = report.last_index < first_index - 1;
        let is_low = report.space == DiskSpace::Low;
        let (limit, share) = (report.limit(written), report.share());
        self.latest.insert(from, ReceivedReport { at: now, is_low, needs_snapshot, limit, share });
        self.latest.retain(|_, report| now < report.at + DISK_ALARM_TIMEOUT);
        self.has_news = true;
    }

    pub(crate) fn is_low(&self, id: NodeId) -> bool {
        self.latest.get(&id).is_some_and(|report| report.is_low)
    }

    /// The limit up to which there is room on every voter that currently reports.
    pub(crate) fn limit(&self, now: Duration, conf: &ConfState) -> DiskLimit {
        let current = self.of_voters(conf).filter(|report| now < report.at + DISK_REPORT_LIFETIME);
        current.map(|report| report.limit).fold(DiskLimit::default(), DiskLimit::min)
    }

    /// Returns the commands that bring the alarms and the history in line with the reports.
    pub(crate) fn due_commands(
        &mut self,
        now: Duration,
        conf: &ConfState,
        time_as_leader: Duration,
    ) -> Vec<Command> {
        if !std::mem::take(&mut self.has_news) {
            return Vec::new();
        }

        let members = conf.voters.iter().chain(&conf.learners);
        let alarms = members.filter_map(|id| self.alarm_change(*id, time_as_leader));
        let mut commands: Vec<_> = alarms.map(Command::Alarm).collect();

        let shares = || self.of_voters(conf).map(|report| report.share);
        let share = DiskShare {
            bytes: shares().filter_map(|share| share.bytes).min(),
            pressure: shares().map(|share| share.pressure).max().unwrap_or_default(),
        };
        if share != self.share {
            commands.push(Command::Retention(RetentionChange::DiskShare(share)));
        }

        let (previous, proposed_at) = &self.proposed;
        if commands == *previous && now < *proposed_at + RETRY_INTERVAL {
            return Vec::new();
        }
        self.proposed = (commands.clone(), now);
        commands
    }

    /// A member that has stopped reporting writes nothing, so its alarm is cleared. However, a new
    /// leader first gives the member time to report.
    fn alarm_change(&self, id: NodeId, time_as_leader: Duration) -> Option<AlarmRequest> {
        let is_known = self.latest.contains_key(&id) || time_as_leader >= DISK_ALARM_TIMEOUT;
        let is_low = self.limiting(id).is_some_and(|report| report.is_low);
        match (self.alarms.contains(&id), is_low) {
            (false, true) => Some(AlarmRequest::Activate(id, AlarmKind::DiskLow)),
            (true, false) if is_known => Some(AlarmRequest::Deactivate(id, AlarmKind::DiskLow)),
            _ => None,
        }
    }

    /// The disk of a learner limits nothing, because no write waits for a learner.
    fn of_voters(&self, conf: &ConfState) -> impl Iterator<Item = &ReceivedReport> {
        conf.voters.iter().filter_map(|id| self.limiting(*id))
    }

    fn limiting(&self, id: NodeId) -> Option<&ReceivedReport> {
        self.latest.get(&id).filter(|report| !report.needs_snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_voter_blocks_writes_unless_it_needs_a_snapshot() {
        let (voter, now) = (NodeId(2), Duration::ZERO);
        let conf = ConfState { voters: [voter].into(), ..ConfState::default() };
        let full = DiskReport { space: DiskSpace::Low, last_index: 5, ..DiskReport::default() };
        let mut reports = DiskReports::default();

        reports.receive(now, voter, full, 0, 7);
        assert_eq!(reports.limit(now, &conf), DiskLimit::default());
        assert_eq!(reports.due_commands(now, &conf, now), []);

        reports.receive(now, voter, full, 0, 6);
        assert_eq!(reports.limit(now, &conf).growth, 0);
        let alarm = Command::Alarm(AlarmRequest::Activate(voter, AlarmKind::DiskLow));
        assert!(reports.due_commands(now, &conf, now).contains(&alarm));
    }
}
