//! The request rates of tenants, which each member enforces for the requests that it receives.
//!
//! A request counts only once it is authorized, so nobody can use up the rate of a prefix without a
//! permission for it. A tenant that was idle can send the requests of one second at once.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_store::auth::{AccessRequest, is_administrator, still_authorized};
use raft_kv_store::{Command, StateView, TenantId, TenantRecord, Tenants, read};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::rate_limiter::RateLimiter;
use raft_kv_types::{Caller, KeyAccess, KeyRange, NodeId, PointChange, Tenant};

use super::origin::{Counted, RequestOrigin};
use crate::limits::{MAX_CONNECTIONS, MAX_TENANTS, REQUEST_WORK_BYTES};
use crate::member::context::MemberContext;
use crate::member::read_limiter::read_state;

/// The time whose requests a tenant may send at once.
pub(crate) const BURST: Duration = Duration::from_secs(1);

/// Counts requests for their tenants.
pub(crate) struct TenantRates {
    member: Arc<MemberContext>,
    rates: UsedRates,
    /// The names in the certificates of nodes. They never change.
    names: Mutex<HashMap<NodeId, Arc<str>>>,
}

impl TenantRates {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, rates: UsedRates::default(), names: Mutex::default() }
    }

    /// Counts a request for keys, or rejects it because it exceeds a rate of its caller or of a prefix. It may
    /// exceed the rates by the requests of `slack`. Requests of this process are not limited.
    pub(crate) fn limit(
        &self,
        origin: &RequestOrigin,
        request: &AccessRequest,
        slack: Duration,
    ) -> Result<Admission, Error> {
        let tenants = self.member.runtime.tenants();
        let is_own = origin.node.is_none() && origin.caller == Caller::Internal;
        if tenants.all.is_empty() || is_own || origin.counted == Counted::All {
            return Ok(Admission::default());
        }
        // A tenant that uses up its rate must not keep an administrator from reverting its changes.
        if let AccessRequest::Command(Command::Undo(_) | Command::Point(PointChange::Rollback { .. })) =
            request
            && self.member.read(|view| is_administrator(view, &origin.caller))?
        {
            return Ok(Admission::default());
        }
        let user = if let Caller::User { name, .. } = &origin.caller { Some(name.as_str()) } else { None };
        let callers = match origin.counted {
            Counted::Nobody => tenants.of_caller(user, self.certificate_name(origin, &tenants)?.as_deref()),
            Counted::Caller | Counted::All => [None, None],
        };
        let now = Instant::now();
        let mut admission = Admission::default();
        let mut result = Ok(());
        let mut visit = |access, range: &KeyRange| {
            // Each page of a list names all later keys, so a read counts only for the prefix where it begins.
            let later = if access == KeyAccess::Write { tenants.beginning_in(range) } else { &[] };
            let first = tenants.of_key(range.tenant_key());
            for tenant in callers.into_iter().chain([first]).flatten().chain(later) {
                if result.is_ok() {
                    result = self.rates.admit(&mut admission, tenant, access, now + slack);
                }
            }
        };
        match request {
            AccessRequest::Range(range) => visit(KeyAccess::Read, range),
            AccessRequest::ReadTxn(txn) => txn.for_each_range(&mut visit),
            AccessRequest::Command(Command::LeaseGrant { .. }) => visit(KeyAccess::Write, &KeyRange::key("")),
            AccessRequest::Command(command) => command.for_each_range(&mut visit),
            _ => {}
        }
        if result.is_ok() && admission.is_empty() {
            return Ok(Admission::default());
        }
        // Commands are authorized by now. Reads are authorized when they are served, which would be too late.
        let is_unchecked = !matches!(request, AccessRequest::Command(_)) && !origin.caller.is_unrestricted();
        if is_unchecked
            && self.member.runtime.auth_enabled()
            && self.member.read(|view| still_authorized(view, &origin.caller, request))?.is_err()
        {
            return Ok(Admission::default());
        }
        result.map_err(Error::NotDone)?;
        self.rates.charge(&admission, 1, now);
        Ok(admission)
    }

    /// Counts an admitted command once more for every [`REQUEST_WORK_BYTES`] of its work. Fails if the work can't be
    /// measured: the command could become valid a moment later, and would then be free.
    pub(crate) async fn charge_work(
        &self,
        admission: &Admission,
        origin: &RequestOrigin,
        command: &Command,
        timeout: Duration,
    ) -> Result<(), Error> {
        let mut bytes = command.size() as u64;
        if read::has_hidden_work(command) && raft_kv_store::validate(command).is_ok() {
            let measure = || {
                let caller = origin.caller.clone();
                let command = command.clone();
                let work = move |view: &dyn StateView| read::hidden_work(view, &caller, &command);
                read_state(&self.member.runtime, origin.node, origin.queue_timeout(timeout), work)
            };
            bytes += match measure().await {
                // This member may be behind.
                Err(Error::Rejected(_)) => {
                    self.member.barrier(timeout).await?;
                    measure().await?
                }
                measured => measured?,
            };
        }
        let requests = u32::try_from(bytes / REQUEST_WORK_BYTES).unwrap_or(u32::MAX);
        self.rates.charge(admission, requests, Instant::now());
        Ok(())
    }

    /// The name in the caller's certificate, if any tenant is a certificate.
    fn certificate_name(&self, origin: &RequestOrigin, tenants: &Tenants) -> Result<Option<Arc<str>>, Error> {
        let Some(node) = origin.node.filter(|_| tenants.has_certificates()) else { return Ok(None) };
        if let Some(name) = origin.common_name.clone().or_else(|| self.names.lock().get(&node).cloned()) {
            return Ok(Some(name));
        }
        let Some(record) = self.member.read(|view| read::node(view, node))? else {
            return Ok(None);
        };
        let mut names = self.names.lock();
        if names.len() >= MAX_CONNECTIONS {
            names.clear();
        }
        Ok(Some(names.entry(node).or_insert_with(|| record.name.into()).clone()))
    }
}

/// The state of all rates at this member.
struct UsedRates {
    used: RateLimiter<(TenantId, KeyAccess)>,
}

impl Default for UsedRates {
    fn default() -> Self {
        // Each tenant has two rates. As many again may belong to tenants that were just removed.
        Self { used: RateLimiter::new(BURST, 4 * MAX_TENANTS) }
    }
}

/// The rates that a request is within: their tenants, and the time that it uses of each.
#[derive(Default)]
pub(crate) struct Admission(BTreeMap<(TenantId, KeyAccess), Duration>);

impl Admission {
    /// Whether no rate applies to the request.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl UsedRates {
    /// Adds a tenant to an admission, unless its rate is used up.
    fn admit(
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
    fn charge(&self, admission: &Admission, requests: u32, now: Instant) {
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
        let (limiter, start) = (UsedRates::default(), Instant::now());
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
