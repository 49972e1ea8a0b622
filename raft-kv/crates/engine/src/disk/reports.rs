//! What a member knows about the disks of all members, and what it concludes from that as the leader.

use std::cmp::{Reverse, max_by_key};
use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_store::{Command, DiskLimit, DiskPressure, DiskShare, RetentionChange};
use raft_kv_types::{AlarmKind, AlarmRequest, ConfState, Index, NodeId};

use super::measurement::{DiskReport, DiskSpace};
use crate::limits::LASTING_DISK_SHORTAGE;

/// A member's free space no longer counts if the member has not reported it for this long.
const DISK_REPORT_LIFETIME: Duration = Duration::from_secs(3);
/// Commands that have had no effect are proposed again after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct DiskReports {
    latest: BTreeMap<NodeId, ReceivedReport>,
    /// The members that have an alarm for low disk space in the applied state.
    pub(crate) alarms: Vec<NodeId>,
    /// The share for the history in the applied state.
    pub(crate) share: DiskShare,
    /// Set while the disks cannot afford that share.
    shortage: Option<Shortage>,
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
    /// fits. Like a stopped member, it therefore does not count.
    needs_snapshot: bool,
    limit: DiskLimit,
    share: DiskShare,
}

/// A period in which the disks have had less space for the history than it may use.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    since: Duration,
    last_seen: Duration,
    /// The largest share that the disks could afford in this period.
    best: DiskShare,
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
        self.forget_outdated(now);
        self.has_news = true;
    }

    /// Forgets the members that have stopped reporting.
    pub(crate) fn forget_outdated(&mut self, now: Duration) {
        self.latest.retain(|_, report| now < report.at + DISK_REPORT_LIFETIME);
    }

    pub(crate) fn is_low(&self, id: NodeId) -> bool {
        self.latest.get(&id).is_some_and(|report| report.is_low)
    }

    pub(crate) fn low_members(&self) -> Vec<NodeId> {
        self.latest.keys().copied().filter(|id| self.is_low(*id)).collect()
    }

    /// The limit up to which a quorum has room.
    pub(crate) fn limit(&self, conf: &ConfState) -> DiskLimit {
        let of_quorum = |field: fn(&DiskLimit) -> u64| {
            let weakest = self.weakest_of_quorum(conf, |report| field(&report.limit));
            weakest.map_or(u64::MAX, |report| field(&report.limit))
        };
        DiskLimit {
            growth: of_quorum(|limit| limit.growth),
            deletes: of_quorum(|limit| limit.deletes),
            essential: of_quorum(|limit| limit.essential),
        }
    }

    /// Returns the commands that bring the alarms and the history in line with the reports.
    pub(crate) fn due_commands(&mut self, now: Duration, conf: &ConfState) -> Vec<Command> {
        if !std::mem::take(&mut self.has_news) {
            return Vec::new();
        }

        let mut commands = Vec::from_iter(self.alarm_changes(conf).map(Command::Alarm));
        let new_share = self.next_share(now, conf);
        commands.extend(new_share.map(RetentionChange::DiskShare).map(Command::Retention));

        let (previous, proposed_at) = &self.proposed;
        if commands == *previous && now < *proposed_at + RETRY_INTERVAL {
            return Vec::new();
        }
        if let Some(bytes) = new_share.and_then(|share| share.bytes)
            && self.share.bytes.is_none_or(|before| bytes < before)
        {
            tracing::info!(
                bytes,
                "limiting the history to fit the free disk space, unless its size has been set"
            );
        }
        self.proposed = (commands.clone(), now);
        commands
    }

    /// An alarm rejects all new data, and etcd's tools report it as a failure of the cluster. A low
    /// voter therefore has an alarm only while no quorum has its reserve free.
    fn alarm_changes(&self, conf: &ConfState) -> impl Iterator<Item = AlarmRequest> {
        let weakest = self.weakest_of_quorum(conf, |report| !report.is_low);
        let is_full = weakest.is_some_and(|report| report.is_low);

        conf.voters.iter().chain(&conf.learners).filter_map(move |&id| {
            let needs_alarm = is_full && conf.votes(id) && self.is_low(id);
            match (self.alarms.contains(&id), needs_alarm) {
                (false, true) => Some(AlarmRequest::Activate(id, AlarmKind::DiskLow)),
                (true, false) => Some(AlarmRequest::Deactivate(id, AlarmKind::DiskLow)),
                _ => None,
            }
        })
    }

    /// Returns the history's new share, if it has to change. History that has been compacted does not
    /// come back, so the share is not lowered for a merge or a snapshot that takes space only briefly.
    fn next_share(&mut self, now: Duration, conf: &ConfState) -> Option<DiskShare> {
        let affordable = self.weakest_of_quorum(conf, |report| generosity(report.share))?.share;
        if generosity(affordable) >= generosity(self.share) {
            self.shortage = None;
            return (affordable != self.share).then_some(affordable);
        }

        // An earlier shortage is over if the share has been lowered for it, or if another member
        // has been the leader since.
        let continues = |shortage: &Shortage| {
            generosity(shortage.best) < generosity(self.share)
                && now < shortage.last_seen + DISK_REPORT_LIFETIME
        };
        let (since, best) = match self.shortage.filter(continues) {
            Some(earlier) => {
                (earlier.since, max_by_key(earlier.best, affordable, |share| generosity(*share)))
            }
            None => (now, affordable),
        };
        self.shortage = Some(Shortage { since, last_seen: now, best });
        (now >= since + LASTING_DISK_SHORTAGE).then_some(best)
    }

    /// Picks the quorum of voters whose reports have the highest `rank`, and returns the report with
    /// the lowest rank among them. If too few voters report, they are all needed.
    fn weakest_of_quorum<R: Ord>(
        &self,
        conf: &ConfState,
        rank: impl Fn(&ReceivedReport) -> R,
    ) -> Option<&ReceivedReport> {
        let reports = conf.voters.iter().filter_map(|id| self.latest.get(id));
        let mut reports = Vec::from_iter(reports.filter(|report| !report.needs_snapshot));
        reports.sort_by_key(|report| Reverse(rank(report)));

        reports.truncate(conf.voters.len() / 2 + 1);
        reports.pop()
    }
}

/// Orders shares by how much history they keep.
fn generosity(share: DiskShare) -> (u64, Reverse<DiskPressure>) {
    (share.bytes.unwrap_or(u64::MAX), Reverse(share.pressure))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::DiskMeasurement;

    const MIB: u64 = 1 << 20;
    const PLENTY: Option<u64> = Some(10_000);
    const LOW: Option<u64> = Some(900);
    const SILENT: Option<u64> = None;

    fn three_voters() -> ConfState {
        ConfState { voters: [1, 2, 3].map(NodeId).into(), ..ConfState::default() }
    }

    fn report(free_mebibytes: u64) -> DiskReport {
        let measurement = DiskMeasurement { available: free_mebibytes * MIB, reserve: 1024 * MIB };
        let space = measurement.space(DiskSpace::Ample, 0);
        DiskReport { measurement, space, ..DiskReport::default() }
    }

    /// Receives the reports of three voters that have this many MiB free.
    fn receive(reports: &mut DiskReports, now: Duration, free: [Option<u64>; 3]) {
        for (id, free) in (1..).zip(free) {
            if let Some(free) = free {
                reports.receive(now, NodeId(id), report(free), 0, 1);
            }
        }
    }

    #[test]
    fn new_data_is_rejected_unless_a_quorum_has_its_reserve_free() {
        let check = |free: [Option<u64>; 3], expected_alarms: &[u64]| {
            let mut reports = DiskReports::default();
            receive(&mut reports, Duration::ZERO, free);

            let raise = |id: &u64| AlarmRequest::Activate(NodeId(*id), AlarmKind::DiskLow);
            let expected = Vec::from_iter(expected_alarms.iter().map(raise).map(Command::Alarm));
            assert_eq!(reports.due_commands(Duration::ZERO, &three_voters()), expected, "{free:?}");
            assert_eq!(reports.limit(&three_voters()).growth > 0, expected.is_empty(), "{free:?}");
        };
        check([PLENTY, PLENTY, LOW], &[]);
        check([PLENTY, PLENTY, SILENT], &[]);
        check([PLENTY, LOW, LOW], &[2, 3]);
        check([PLENTY, LOW, SILENT], &[2]);
        check([SILENT; 3], &[]);
    }

    #[test]
    fn a_voter_that_needs_a_snapshot_does_not_count_towards_the_quorum() {
        let mut reports = DiskReports::default();
        receive(&mut reports, Duration::ZERO, [PLENTY, LOW, PLENTY]);
        reports.receive(Duration::ZERO, NodeId(3), report(10_000), 0, 7);
        assert_eq!(reports.limit(&three_voters()).growth, 0);
    }

    #[test]
    fn a_slow_follower_does_not_use_up_the_room_of_the_others() {
        let written = 100_000 * MIB;
        let mut reports = DiskReports::default();
        for (id, applied) in [(1, written), (2, written), (3, 0)] {
            let report = DiskReport { written: applied, ..report(2000) };
            reports.receive(Duration::ZERO, NodeId(id), report, written, 1);
        }
        assert!(reports.limit(&three_voters()).growth > written);
    }

    #[test]
    fn the_history_shrinks_only_as_far_as_a_shortage_has_lasted() {
        let mut reports = DiskReports::default();
        let mut new_limit = |second, free| {
            let now = Duration::from_secs(second);
            receive(&mut reports, now, [Some(free); 3]);
            reports.share = reports.next_share(now, &three_voters())?;
            Some(reports.share.bytes.map(|bytes| bytes / MIB))
        };

        assert!((0..9).all(|second| new_limit(second, 900).is_none()));
        assert_eq!(new_limit(9, 5000), None);

        assert!((10..20).all(|second| new_limit(second, 1300).is_none()));
        assert_eq!(new_limit(20, 900), Some(Some(128)));
        assert_eq!(new_limit(21, 900), None);
        assert_eq!(new_limit(22, 5000), Some(None));
    }
}
