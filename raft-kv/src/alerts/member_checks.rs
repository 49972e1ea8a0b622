//! The checks with which a member finds the alerts about itself. None of them needs a quorum.

use std::time::Instant;

use raft_kv_consensus::raft::RaftStatus;
use raft_kv_engine::pending_requests::ProposalCounts;
use raft_kv_formats::info::{BackgroundFailure, Info};
use raft_kv_types::{AlertKind, Index, Leadership, MemberKind};
use tokio::task::spawn_blocking;

use crate::internal_limits::ALERT_CHECK_INTERVAL;
use crate::member::context::MemberContext;
use crate::member::health::alert_list::Finding;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::recovery::damage::has_damaged_files;

/// The checks that work even if the member has no state yet, or its Raft thread is stuck.
pub(super) fn without_state(
    member: &MemberContext,
    leadership: &Leadership,
    is_stalled: bool,
) -> [(AlertKind, Vec<Finding>); 3] {
    let MemberContext { me, name, .. } = member;
    let has_leader = leadership.leader.is_some();

    let no_leader = (!has_leader).then(|| {
        format!(
            "member {name} knows of no leader, so its writes fail; start the missing members, and \
             check the network between them"
        )
    });

    // A member applies nothing while it waits for a snapshot, which the leader reports as lag.
    let awaits_snapshot = !member.has_state() || member.runtime.incoming().is_busy();
    let stalled = (is_stalled && has_leader && !awaits_snapshot).then(|| {
        format!(
            "writes through member {name} make no progress; check the members for disks that hang \
             or are full, and check the network between them"
        )
    });

    let failing = |BackgroundFailure { task, why, .. }| {
        let text = format!("the background task {task} of member {name} is failing: {why}");
        Finding::new(format!("{me}/{task}"), text)
    };
    let failing_tasks = member.tasks.failures().into_iter().map(failing).collect();

    let about_member =
        |text: Option<String>| Vec::from_iter(text.map(|text| Finding::new(me, text)));
    [
        (AlertKind::NoLeader, about_member(no_leader)),
        (AlertKind::WritesStalled, about_member(stalled)),
        (AlertKind::BackgroundTaskFailing, failing_tasks),
    ]
}

/// The checks of a member's own report.
pub(super) fn with_state(info: &Info) -> [(AlertKind, Vec<Finding>); 3] {
    let Info { member, name, cluster_version, supported_version, .. } = info;

    let disk_low = info.disk_low.contains(member).then(|| {
        format!(
            "the disk of member {name} is nearly full, with {} MiB free, and the member pauses \
             while it has no room for new entries; free some space on it, or delete keys and \
             compact the history",
            info.disk_free >> 20
        )
    });

    let awaits_promotion = info.learner && info.kind != Some(MemberKind::Replica);
    let learner = awaits_promotion.then(|| {
        let advice = match info.kind {
            Some(_) => format!("promote it with `raft-kv member promote {name}`"),
            None => "check its disk and its network".to_owned(),
        };
        format!("member {name} is still a learner, so it adds no fault tolerance; {advice}")
    });

    let upgrade = (supported_version > cluster_version).then(|| {
        format!(
            "member {name} supports cluster version {supported_version}, but the cluster is at \
             version {cluster_version}; upgrade the other members to enable the new features"
        )
    });

    [
        (AlertKind::DiskLow, disk_low),
        (AlertKind::LearnerNotPromoted, learner),
        (AlertKind::UpgradeUnfinished, upgrade),
    ]
    .map(|(kind, text)| (kind, Vec::from_iter(text.map(|text| Finding::new(member, text)))))
}

/// Runs one round of the task that looks for the files that a repair has set aside.
pub(super) async fn check_damaged_files(member: &MemberContext) -> RoundResult {
    let dir = member.disk.dir.clone();
    let is_found = spawn_blocking(move || has_damaged_files(&dir)).await.unwrap_or_default();

    let finding = is_found.then(|| {
        let text = format!(
            "member {} has replaced damaged or outdated data; check or replace its disk, and then \
             delete `damaged` in its data directory",
            member.name
        );
        Finding::new(member.me, text)
    });
    member.alerts.report(AlertKind::DataReplaced, finding, Instant::now());
    Ok(NextRound::after(ALERT_CHECK_INTERVAL))
}

/// How far a member's writes had come at the previous check.
#[derive(Default)]
pub(super) struct WriteProgress {
    applied: Index,
    failed_proposals: u64,
}

impl WriteProgress {
    /// Whether writes were waiting since the previous check, but no entry was applied. `status` is
    /// `None` if the Raft thread did not respond.
    pub(super) fn is_stalled(&mut self, status: Option<&(RaftStatus, ProposalCounts)>) -> bool {
        let Some((raft, proposals)) = status else { return true };
        let current = Self { applied: raft.applied, failed_proposals: proposals.failed };
        let previous = std::mem::replace(self, current);

        // The leader's log also has the writes that its followers have forwarded.
        let has_unapplied_entries = raft.leader == Some(raft.id) && raft.last_index > raft.applied;
        let has_writes = has_unapplied_entries
            || proposals.pending > 0
            || proposals.failed > previous.failed_proposals;
        has_writes && raft.applied == previous.applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_is_newer_than_its_cluster_reports_the_upgrade() {
        let causes = |cluster_version, supported_version| {
            let checks =
                with_state(&Info { cluster_version, supported_version, ..Info::default() });
            let found = checks.into_iter().filter(|(_, findings)| !findings.is_empty());
            Vec::from_iter(found.map(|(kind, _)| kind))
        };
        assert_eq!(causes(1, 1), []);
        assert_eq!(causes(1, 2), [AlertKind::UpgradeUnfinished]);
    }
}
