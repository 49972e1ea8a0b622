//! The requests that list and change tenants, and the tenants of a request. The store's `quota/tenants` defines their limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::{AccessRequest, is_administrator, still_authorized};
use raft_kv_store::{Command, StateView, Tenants, read};
use raft_kv_types::error::Error;
use raft_kv_types::{Caller, KeyAccess, KeyRange, PointChange, TenantChange};

use super::context::{RequestOrigin, Service};
use super::rate_limits::{Admission, Counted};
use crate::limits::{MAX_CONNECTIONS, REQUEST_WORK_BYTES};
use crate::member::read_limiter::read_state;

impl Service {
    /// Lists the tenants in this member's state.
    pub(super) fn tenants(&self) -> ServiceResult {
        Ok((self.member.now()?, Response::Tenants(self.member.read(read::tenants)?)))
    }

    /// Applies a change. Each log entry counts only some keys of a new prefix, so this repeats the change
    /// for up to half of `timeout`. The client then continues.
    pub(super) async fn change_tenants(
        &self,
        origin: &RequestOrigin,
        change: TenantChange,
        timeout: Duration,
    ) -> ServiceResult {
        let began = Instant::now();
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            let (header, _) = self.apply(origin, Command::Tenant(change.clone()), left).await?;
            let mut changed = self.member.read(read::tenants)?;
            changed.retain(|status| status.tenant == *change.tenant());
            if changed.iter().all(|status| status.usage.uncounted.is_none()) || began.elapsed() > timeout / 2
            {
                return Ok((header, Response::Tenants(changed)));
            }
        }
    }

    /// Counts a request for keys, or rejects it because it exceeds a rate of its caller or of a prefix. It may
    /// exceed the rates by the requests of `slack`. Requests of this process are not limited.
    pub(crate) fn limit_rates(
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
        let (now, mut admission, mut result) = (Instant::now(), Admission::default(), Ok(()));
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
                let (caller, command) = (origin.caller.clone(), command.clone());
                let work = move |view: &dyn StateView| read::hidden_work(view, &caller, &command);
                read_state(&self.member.runtime, origin.node, timeout, work)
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
        if let Some(name) = origin.common_name.clone().or_else(|| self.rates.names.lock().get(&node).cloned())
        {
            return Ok(Some(name));
        }
        let Some(record) = self.member.read(|view| read::node(view, node))? else {
            return Ok(None);
        };
        let mut names = self.rates.names.lock();
        if names.len() >= MAX_CONNECTIONS {
            names.clear();
        }
        Ok(Some(names.entry(node).or_insert_with(|| record.name.into()).clone()))
    }
}
