//! The request rates of tenants, which each member enforces for the requests that it receives.
//!
//! A request counts only once it is authorized, so nobody can use up the rate of a prefix without a
//! permission for it. A tenant that was idle can send the requests of one second at once.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_store::{TenantId, TenantRecord};
use raft_kv_types::error::NotDone;
use raft_kv_types::rate_limiter::RateLimiter;
use raft_kv_types::{KeyAccess, NodeId, Tenant};

use crate::limits::MAX_TENANTS;

/// The time whose requests a tenant may send at once.
pub(super) const BURST: Duration = Duration::from_secs(1);

/// The tenants for which a call of several requests has been counted. Their rates must not reject its later
/// requests: the call would stay half done, and at a low rate it could never succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Counted {
    #[default]
    Nobody,
    /// Its user and certificate, but not the prefix of its keys.
    Caller,
    All,
}

/// The state of all rates at this member.
pub(crate) struct TenantRates {
    used: RateLimiter<(TenantId, KeyAccess)>,
    /// The names in the certificates of nodes. They never change.
    pub(super) names: Mutex<HashMap<NodeId, Arc<str>>>,
}

impl Default for TenantRates {
    fn default() -> Self {
        // Each tenant has two rates. As many again may belong to tenants that were just removed.
        Self { used: RateLimiter::new(BURST, 4 * MAX_TENANTS), names: Mutex::default() }
    }
}

/// The rates that a request is within: their tenants, and the time that it uses of each.
#[derive(Default)]
pub(crate) struct Admission(BTreeMap<(TenantId, KeyAccess), Duration>);

impl Admission {
    /// Whether no rate applies to the request.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl TenantRates {
    /// Adds a tenant to an admission, unless its rate is used up.
    pub(super) fn admit(
        &self,
        admission: &mut Admission,
        (tenant, record): &(Tenant, TenantRecord),
        rate: KeyAccess,
        now: Instant,
    ) -> Result<(), NotDone> {
        let limit = if rate == KeyAccess::Read { record.limits.reads } else { record.limits.writes };
        let key = (record.id, rate);
        let Some(limit) = limit.filter(|_| !admission.0.contains_key(&key)) else {
            return Ok(());
        };
        let cost = BURST / u32::try_from(limit).unwrap_or(u32::MAX);
        let wait = self.used.wait(&key, cost, now);
        if wait.is_zero() {
            admission.0.insert(key, cost);
            return Ok(());
        }
        let retry_after = Duration::from_millis(wait.as_nanos().div_ceil(1_000_000) as u64);
        Err(NotDone::RateLimited { tenant: Box::new(tenant.clone()), retry_after })
    }

    /// Counts a request as so many, even if that exceeds a rate. Later ones then have to wait.
    pub(super) fn charge(&self, admission: &Admission, requests: u32, now: Instant) {
        for (key, cost) in &admission.0 {
            self.used.charge(*key, *cost * requests, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::TenantLimits;

    use super::*;

    #[test]
    fn a_tenant_has_its_rate_after_a_burst() {
        let (limiter, start) = (TenantRates::default(), Instant::now());
        let tenant = Tenant::User("alice".into());
        // The milliseconds to wait; 0 if the request is admitted.
        let request = |id, rate, millis| {
            let record = TenantRecord { id, limits: TenantLimits::default().writes(4) };
            let (now, mut admission) = (start + Duration::from_millis(millis), Admission::default());
            // A request with two keys of a tenant counts once.
            let admitted =
                (0..2).try_for_each(|_| limiter.admit(&mut admission, &(tenant.clone(), record), rate, now));
            limiter.charge(&admission, 1, now);
            match admitted {
                Err(NotDone::RateLimited { retry_after, .. }) => retry_after.as_millis(),
                other => other.map(|()| 0).unwrap(),
            }
        };
        let times = [0, 0, 0, 0, 0, 100, 250, 250, 9000, 9000, 9000, 9000, 9000];
        let waits = times.map(|millis| request(1, KeyAccess::Write, millis));
        assert_eq!(waits, [0, 0, 0, 0, 250, 150, 0, 250, 0, 0, 0, 0, 250]);
        assert_eq!((request(1, KeyAccess::Read, 9000), request(2, KeyAccess::Write, 9000)), (0, 0));
    }
}
