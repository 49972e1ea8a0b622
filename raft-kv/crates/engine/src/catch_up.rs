//! What a leader knows about members that are behind: which log entries the receivers of snapshots
//! still need, and why a member may never catch up.
//!
//! A snapshot is useful only if the leader still has the entries that follow it. If the transfer
//! takes longer than the log is normally retained, the member would receive one snapshot after
//! another. So from the first byte of a snapshot until the member has caught up, the log is kept for
//! as long as the member makes progress. `log_retention.rs` sets the limits for that.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_consensus::raft::{FollowerProgress, RaftStatus};
use raft_kv_types::{CatchUpProblem, Index, NodeId};

use crate::limits::{CATCH_UP_STALL_TIMEOUT, LAG_TREND_INTERVAL};
use crate::membership::caught_up;

/// The members that are behind. Empty unless this member leads.
#[derive(Debug, Default)]
pub(crate) struct CatchUpTracker {
    members: BTreeMap<NodeId, LaggingMember>,
}

#[derive(Debug, Default)]
struct LaggingMember {
    /// The last entry of the snapshot that the member is receiving or has received.
    snapshot: Option<Index>,
    /// The last entry that the member has acknowledged.
    matched: Index,
    /// When the member last received a part of a snapshot or acknowledged new entries.
    progressed_at: Duration,
    /// Where the member stood at the start of the current [`LAG_TREND_INTERVAL`].
    sample: Option<LagSample>,
    problem: Option<CatchUpProblem>,
}

#[derive(Clone, Copy, Debug)]
struct LagSample {
    at: Duration,
    commit: Index,
    matched: Index,
}

impl CatchUpTracker {
    /// Notes that `to` has received another part of the snapshot that ends at `index`.
    pub(crate) fn snapshot_progressed(&mut self, now: Duration, to: NodeId, index: Index) {
        let member = self.members.entry(to).or_default();
        member.snapshot = Some(index);
        member.progressed_at = now;
        member.problem.take_if(|problem| matches!(problem, CatchUpProblem::DiskTooSmall { .. }));
    }

    /// Notes that `to` has refused a snapshot for lack of disk space.
    pub(crate) fn snapshot_does_not_fit(&mut self, to: NodeId, needed: u64, free: u64) {
        let member = self.members.entry(to).or_default();
        member.snapshot = None;
        member.problem = Some(CatchUpProblem::DiskTooSmall { needed, free });
    }

    /// Updates all members. The leader calls this on each tick.
    pub(crate) fn tick(&mut self, now: Duration, status: &RaftStatus) {
        self.members.retain(|id, _| status.progress.contains_key(id));

        for (id, progress) in &status.progress {
            if caught_up(status, *id) {
                self.members.remove(id);
            } else {
                self.members.entry(*id).or_default().update(now, progress, status);
            }
        }
    }

    /// The entry after which the log is needed by the members that are catching up from a snapshot
    /// and making progress. `None` if there are no such members.
    pub(crate) fn needed_after(&self, now: Duration) -> Option<Index> {
        self.members.values().filter_map(|member| member.needed_after(now)).min()
    }

    pub(crate) fn problems(&self) -> BTreeMap<NodeId, CatchUpProblem> {
        self.members.iter().filter_map(|(id, member)| Some((*id, member.problem?))).collect()
    }
}

impl LaggingMember {
    fn needed_after(&self, now: Duration) -> Option<Index> {
        let is_progressing = now < self.progressed_at + CATCH_UP_STALL_TIMEOUT;
        let snapshot = self.snapshot?;
        is_progressing.then(|| snapshot.max(self.matched))
    }

    fn update(&mut self, now: Duration, progress: &FollowerProgress, status: &RaftStatus) {
        if progress.matched > self.matched {
            self.matched = progress.matched;
            self.progressed_at = now;
        }

        let is_discarded = |after: Index| after + 1 < status.first_index;
        if self.needed_after(now).is_some_and(is_discarded) {
            self.snapshot = None;
            self.problem = Some(CatchUpProblem::LogDiscarded);
        }

        if !progress.recent_active {
            // The member is down, which is reported separately.
            self.problem = None;
            self.sample = None;
        } else if is_discarded(self.matched) || self.matched < self.snapshot.unwrap_or(0) {
            // The lag of a member that waits for a snapshot is expected to grow.
            self.sample = None;
        } else {
            self.check_trend(LagSample { at: now, commit: status.commit, matched: self.matched });
        }
    }

    /// At the end of each interval, compares the entries that the member has received with the
    /// entries that were written.
    fn check_trend(&mut self, current: LagSample) {
        let start = *self.sample.get_or_insert(current);
        if current.at < start.at + LAG_TREND_INTERVAL {
            return;
        }

        let written = current.commit - start.commit;
        let received = current.matched - start.matched;
        let is_too_slow = written > 0 && received <= written;
        self.problem = is_too_slow.then_some(CatchUpProblem::SlowerThanWrites);
        self.sample = Some(current);
    }
}
