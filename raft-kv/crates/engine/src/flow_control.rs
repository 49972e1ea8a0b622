//! The leader slows down writers while every member that could succeed it applies more slowly than
//! it does. Otherwise the backlog of the next leader would grow without a bound, and with it the
//! pause after a failure.
//!
//! A follower that lags may have a backlog of about one second. With a larger one, the leader
//! appends half as many entries as the follower applies. However slow it is, one entry passes after
//! [`MAX_WRITE_PAUSE`].
//!
//! Only the follower can tell whether it is slow or hung. While it is stuck on one entry, a few
//! entries still pass.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_kv_types::{Index, NodeId};

use crate::health::Health;

/// A follower lags if its entries wait this much longer than those of the leader.
const MAX_EXTRA_DELAY: Duration = Duration::from_millis(200);
/// It counts as lagging for this long afterwards. Each end of the limit would cause a new burst.
const LAG_MEMORY: Duration = Duration::from_secs(5);
/// The time over which its speed is measured. A follower that sends no report in it is ignored.
const SPAN: Duration = Duration::from_secs(2);
/// The number of entries that any follower may have to apply.
const MIN_BACKLOG: Index = 4;
/// The log may grow by one entry after it has not grown for this long.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(500);
/// A follower hangs, and is ignored, if its state machine has not completed a step for this long.
const MAX_APPLY_PAUSE: Duration = Duration::from_secs(10);

/// What a leader knows of the speed of its followers.
#[derive(Debug, Default)]
pub(crate) struct FlowControl(BTreeMap<NodeId, FollowerSpeed>);

#[derive(Debug, Default)]
struct FollowerSpeed {
    /// The applied indexes in its recent reports, with their times, oldest first.
    reports: VecDeque<(Duration, Index)>,
    /// When it had last applied an entry, or had none to apply.
    advanced_at: Duration,
    /// The end of the leader's log at its last report, and since when the log has ended there.
    last_index: Index,
    log_grew_at: Duration,
    /// Until when it counts as working, and as lagging.
    works_until: Duration,
    lags_until: Duration,
    /// The index up to which the log may grow while it lags.
    allowed: Index,
}

impl FlowControl {
    /// Takes a follower's report. The leader's log ends at `last_index`, and its own entries wait
    /// `own_delay`.
    pub(crate) fn report(
        &mut self,
        now: Duration,
        from: NodeId,
        health: Health,
        own_delay: Duration,
        last_index: Index,
    ) {
        let follower = self.0.entry(from).or_default();
        let applied = health.applied.min(last_index);
        let before = follower.reports.back().map_or(applied, |(_, index)| *index);
        // It has not limited the log until now.
        if now >= follower.lags_until.min(follower.works_until) {
            follower.allowed = last_index;
        }
        if applied > before || health.apply_delay.is_zero() {
            follower.advanced_at = now;
        }
        let stands_still = now >= follower.advanced_at + SPAN;
        let hangs = health.apply_pause > MAX_APPLY_PAUSE;
        follower.works_until = if hangs { now } else { now + SPAN };
        if health.apply_delay > own_delay + MAX_EXTRA_DELAY {
            follower.lags_until = now + LAG_MEMORY;
        }
        follower.reports.retain(|(at, _)| now < *at + SPAN);
        follower.reports.push_back((now, applied));
        let (_, oldest) = follower.reports[0];
        let per_second = applied.saturating_sub(oldest) / SPAN.as_secs();

        if std::mem::replace(&mut follower.last_index, last_index) != last_index {
            follower.log_grew_at = now;
        }
        let is_entry_due = stands_still || now >= follower.log_grew_at + MAX_WRITE_PAUSE;
        let slowed = match is_entry_due {
            true => last_index + 1,
            false => follower.allowed.min(last_index) + (applied / 2).saturating_sub(before / 2),
        };
        follower.allowed = slowed.max(applied + per_second.max(MIN_BACKLOG));
    }

    /// The index up to which the log may grow, for the fastest of the `successors`.
    pub(crate) fn limit(&self, now: Duration, successors: impl Iterator<Item = NodeId>) -> Index {
        let working = successors.filter_map(|id| self.0.get(&id)).filter(|it| now < it.works_until);
        let limits = working.map(|it| if now < it.lags_until { it.allowed } else { Index::MAX });
        limits.max().unwrap_or(Index::MAX)
    }
}
