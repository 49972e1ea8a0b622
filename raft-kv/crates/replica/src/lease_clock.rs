//! The clock by which leases expire. It runs only while clients can renew them, so no lease expires because the
//! cluster was too busy. It never runs faster than the member's own clock.

use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_types::Index;

use crate::replica::Replica;
use crate::{limits, mutation};

/// The most that the clock advances at once. A leader that runs sends heartbeats more often, so after a longer
/// pause, renewals may wait in its inbox.
const MAX_STEP: Duration = limits::TICK.saturating_mul(2 * limits::HEARTBEAT_TICKS as u32);
/// The clock stops if entries wait and none was applied for this long. Some clients renew only after a write.
const MAX_APPLY_PAUSE: Duration = Duration::from_millis(500);

/// The time for the timers of leases.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    now: Duration,
    /// The member's time at the last step.
    stepped_at: Duration,
    applied: Index,
    /// The member's time when it had last applied an entry, or had none to apply.
    progressed_at: Duration,
}

impl LeaseClock {
    pub(crate) fn now(&self) -> Duration {
        self.now
    }
}

impl<L: LogView> Replica<L> {
    /// Lets the time since the last call pass for leases, if they could be renewed in it.
    pub(crate) fn advance_lease_clock(&mut self, now: Duration) {
        let serves = self.has_applied_own_term() && !self.core.is_cut_off();
        let clock = &mut self.lease_clock;
        if self.applied.index != clock.applied || self.applied.index >= self.core.last_index() {
            clock.applied = self.applied.index;
            clock.progressed_at = now;
        }
        let is_stalled = now.saturating_sub(clock.progressed_at) > MAX_APPLY_PAUSE;
        let passed = now.saturating_sub(clock.stepped_at);
        clock.stepped_at = now;
        if mutation!(ExpireLeasesWhileStalled) {
            clock.now += passed;
        } else if serves && !is_stalled {
            clock.now += passed.min(MAX_STEP);
        }
    }

    /// Whether this member leads, and has applied all entries of earlier leaders.
    pub(crate) fn has_applied_own_term(&self) -> bool {
        self.leads() && self.applied.term == self.leadership.term
    }
}
