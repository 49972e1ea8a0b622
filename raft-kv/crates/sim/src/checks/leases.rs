//! Checks that no lease expires before its TTL has passed since its last acknowledged renewal, and
//! that none lives much longer than its TTL once the cluster is healthy.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_types::LeaseId;

use super::{CheckResult, violation};

#[derive(Debug, Default)]
struct TrackedLease {
    ttl: Duration,
    /// The lease must not expire before this time.
    safe_until: Duration,
    expired: Option<Duration>,
    /// When the last request for the lease was sent or acknowledged. The lease must expire within a
    /// bounded time after that.
    last: Duration,
    ended: bool,
}

/// All leases.
#[derive(Debug)]
pub struct LeaseCheck {
    all: BTreeMap<LeaseId, TrackedLease>,
    /// The fastest clock of any member, in seconds per second.
    fastest: f64,
    renewals: u64,
    expiries: u64,
}

impl LeaseCheck {
    /// Creates a check without leases. No member's clock runs faster than `fastest`.
    pub fn new(fastest: f64) -> Self {
        Self { all: BTreeMap::new(), fastest, renewals: 0, expiries: 0 }
    }

    /// Records that a lease was requested, so it may exist from now on.
    pub fn asked_for(&mut self, id: LeaseId, ttl: i64, now: Duration) {
        let ttl = Duration::from_secs(ttl.max(crate::limits::MIN_LEASE_TTL).unsigned_abs());
        self.all.insert(id, TrackedLease { ttl, last: now, ..TrackedLease::default() });
    }

    /// Records that a grant or renewal that was requested at `invoked` was acknowledged at `now`.
    pub fn acknowledged(&mut self, id: LeaseId, invoked: Duration, now: Duration) -> CheckResult {
        let fastest = self.fastest;
        let Some(lease) = self.all.get_mut(&id) else { return Ok(()) };
        self.renewals += 1;
        lease.last = now;
        lease.safe_until = lease.safe_until.max(invoked + lease.ttl.div_f64(fastest));
        Self::check_lease(id, lease)
    }

    /// Records that the expiry of a lease was applied.
    pub fn expired(&mut self, id: LeaseId, now: Duration) -> CheckResult {
        let Some(lease) = self.all.get_mut(&id) else { return Ok(()) };
        if lease.expired.is_none() {
            self.expiries += 1;
            lease.expired = Some(now);
        }
        lease.ended = true;
        Self::check_lease(id, lease)
    }

    /// Records that a lease was revoked.
    pub fn ended(&mut self, id: LeaseId) {
        if let Some(lease) = self.all.get_mut(&id) {
            lease.ended = true;
        }
    }

    fn check_lease(id: LeaseId, lease: &TrackedLease) -> CheckResult {
        match lease.expired {
            Some(at) if at < lease.safe_until => violation(
                "leases do not expire early",
                format!(
                    "lease {id} expired at {at:?}, but was renewed until {:?}",
                    lease.safe_until
                ),
            ),
            _ => Ok(()),
        }
    }

    /// Checks the leases that still exist at the end. The cluster has been healthy since `healthy`,
    /// and a change of leader may add up to `slack`.
    pub fn at_end(
        &self,
        living: &[LeaseId],
        healthy: Duration,
        slack: Duration,
        now: Duration,
    ) -> CheckResult {
        for id in living {
            let Some(lease) = self.all.get(id) else { continue };
            let due = lease.last.max(healthy) + lease.ttl.mul_f64(1.1) + slack;
            if due < now {
                return violation(
                    "leases expire",
                    format!(
                        "lease {id} with a TTL of {:?} was last used at {:?}, but still exists at \
                         {now:?}",
                        lease.ttl, lease.last
                    ),
                );
            }
            if lease.ended {
                return violation("leases expire", format!("lease {id} ended, but exists again"));
            }
        }
        Ok(())
    }

    /// The number of acknowledged grants and renewals, and the number of expiries.
    pub fn counts(&self) -> (u64, u64) {
        (self.renewals, self.expiries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn lease() -> LeaseCheck {
        let mut leases = LeaseCheck::new(1.0);
        leases.asked_for(7, 5, S(10));
        leases.acknowledged(7, S(10), S(11)).unwrap();
        leases
    }

    #[test]
    fn lease_must_not_expire_early() {
        assert!(lease().expired(7, S(15)).is_ok());
        assert!(lease().expired(7, S(14)).is_err(), "early");
        let mut renewed = lease();
        renewed.expired(7, S(16)).unwrap();
        assert!(renewed.acknowledged(7, S(12), S(17)).is_err(), "renewed before it ended");
    }

    #[test]
    fn lease_must_expire() {
        assert!(lease().at_end(&[7], S(0), S(3), S(15)).is_ok());
        assert!(lease().at_end(&[7], S(0), S(3), S(30)).is_err(), "late");
        assert!(
            lease().at_end(&[7], S(25), S(3), S(30)).is_ok(),
            "the cluster was unhealthy before"
        );
        let mut revoked = lease();
        revoked.ended(7);
        assert!(revoked.at_end(&[7], S(0), S(3), S(12)).is_err(), "it exists again");
    }
}
