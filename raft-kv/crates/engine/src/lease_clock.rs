//! The clock by which leases expire. It runs only while clients can renew them, so no lease expires
//! because the cluster was too busy. It never runs faster than the member's own clock.

use std::time::Duration;

use raft_kv_types::Index;

use crate::limits;

/// The most that the clock advances in one step. A running leader sends heartbeats more often than
/// this, so a longer gap means that it was suspended, and renewals may be waiting in its inbox.
const MAX_STEP: Duration = limits::TICK.saturating_mul(2 * limits::HEARTBEAT_TICKS as u32);

/// The clock for the lease timers.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    now: Duration,
    /// The member's time at the last step.
    stepped_at: Duration,
    applied: Index,
    /// The member's time when it last applied an entry, or had none to apply.
    progressed_at: Duration,
}

impl LeaseClock {
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Records the progress through the log, and returns how long entries have been waiting without
    /// any progress.
    pub(crate) fn apply_pause(
        &mut self,
        now: Duration,
        applied: Index,
        last_index: Index,
    ) -> Duration {
        if applied != self.applied || applied >= last_index {
            self.applied = applied;
            self.progressed_at = now;
        }
        now.saturating_sub(self.progressed_at)
    }

    /// Advances the clock by the time since the last call, but only if the member `serves` clients
    /// as their leader.
    pub(crate) fn advance(&mut self, now: Duration, serves: bool) {
        let passed = now.saturating_sub(self.stepped_at);
        self.stepped_at = now;
        if serves {
            self.now += passed.min(MAX_STEP);
        }
    }
}
