//! The leader slows down writers while all of its possible successors apply entries more slowly
//! than it does. Otherwise, the next leader's backlog would grow without bound, and so would the
//! pause after a failure.
//!
//! A lagging follower may have a backlog of about one second. Beyond that, the leader appends only
//! half as many entries as the follower applies. However slow the follower is, one entry is let
//! through after [`MAX_WRITE_PAUSE`].
//!
//! Only the follower itself can tell whether it is slow or hung. While it is stuck on one entry, a
//! few entries are still let through.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_kv_types::{Index, NodeId};

use crate::health::Health;

/// A follower lags if its entries wait this much longer than those of the leader.
const MAX_EXTRA_DELAY: Duration = Duration::from_millis(200);
/// A follower counts as lagging for this long after it has recovered, because lifting the limit
/// causes a new burst of writes each time.
const LAG_MEMORY: Duration = Duration::from_secs(5);
/// The period over which a follower's speed is measured. A follower that sends no report in this
/// period is ignored.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(2);
/// The backlog, in entries, that every follower is allowed.
const MIN_BACKLOG: Index = 4;
/// The log may grow by one entry after it has not grown for this long.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(500);
/// A follower hangs, and is ignored, if its state machine has not completed a step for this long.
const MAX_APPLY_PAUSE: Duration = Duration::from_secs(10);

/// The leader's estimates of its followers' speed.
#[derive(Debug, Default)]
pub(crate) struct FlowControl(BTreeMap<NodeId, FollowerSpeed>);

#[derive(Debug, Default)]
struct FollowerSpeed {
    /// The applied indexes in its recent reports, with their times, oldest first.
    reports: VecDeque<(Duration, Index)>,
    /// When the follower last applied an entry, or had none to apply.
    advanced_at: Duration,
    /// The end of the leader's log at the follower's last report, and when the log last grew.
    last_index: Index,
    log_grew_at: Duration,
    /// Until when the follower counts as working, and until when as lagging.
    works_until: Duration,
    lags_until: Duration,
    /// The index up to which the log may grow while the follower lags.
    allowed: Index,
}

impl FlowControl {
    /// Records a follower's report. The leader's log ends at `last_index`, and the leader's own
    /// entries wait `own_delay` before they are applied.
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

        // A follower that has not limited the log until now starts from its current end.
        if now >= follower.lags_until.min(follower.works_until) {
            follower.allowed = last_index;
        }

        if applied > before || health.apply_delay.is_zero() {
            follower.advanced_at = now;
        }
        let stands_still = now >= follower.advanced_at + MEASUREMENT_PERIOD;
        let hangs = health.apply_pause > MAX_APPLY_PAUSE;
        follower.works_until = if hangs { now } else { now + MEASUREMENT_PERIOD };
        if health.apply_delay > own_delay + MAX_EXTRA_DELAY {
            follower.lags_until = now + LAG_MEMORY;
        }

        follower.reports.retain(|(at, _)| now < *at + MEASUREMENT_PERIOD);
        follower.reports.push_back((now, applied));
        let (_, oldest) = follower.reports[0];
        let per_second = applied.saturating_sub(oldest) / MEASUREMENT_PERIOD.as_secs();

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

    /// The index up to which the log may grow, as determined by the fastest of the `successors`.
    pub(crate) fn limit(&self, now: Duration, successors: impl Iterator<Item = NodeId>) -> Index {
        let working = successors
            .filter_map(|id| self.0.get(&id))
            .filter(|follower| now < follower.works_until);
        let limits = working
            .map(|follower| if now < follower.lags_until { follower.allowed } else { Index::MAX });
        limits.max().unwrap_or(Index::MAX)
    }
}
