//! The client's methods for the limits of tenants.

use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::{NotDone, Rejection};
use raft_kv_types::{Header, Tenant, TenantChange, TenantLimits, TenantStatus};

use super::client::Client;

impl Client {
    /// The tenants with their limits and usage: prefixes, users and certificates, each in ascending order.
    /// Requires an administrator.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn tenants(&self) -> Result<(Header, Vec<TenantStatus>), Error> {
        self.send(call::Tenants).await
    }

    /// Replaces all limits of a tenant. Without any limit, only its usage is counted. For a new prefix, this
    /// returns when its keys are counted; other writes continue in the meantime. Requires an administrator.
    ///
    /// Requests above a rate fail with [`NotDone::RateLimited`], and writes above another limit with
    /// [`Rejection::LimitExceeded`]. A limit below the current usage deletes nothing.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// use raft_kv::quota::{Tenant, TenantLimits};
    ///
    /// let limits = TenantLimits::default().bytes(2 << 30).writes(500);
    /// client.limit_set(Tenant::Prefix("tenant-a/".into()), limits).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for a limit that this kind of tenant can't have, for a prefix that shares keys with
    /// another one, and for more than [`MAX_TENANTS`](crate::limits::MAX_TENANTS); and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn limit_set(&self, tenant: Tenant, limits: TenantLimits) -> Result<Header, Error> {
        loop {
            let request = call::ChangeTenant(TenantChange::Set(tenant.clone(), limits));
            let (header, set) = self.send(request).await?;
            if set.iter().all(|status| status.usage.uncounted.is_none()) {
                return Ok(header);
            }
        }
    }

    /// Removes the limits of a tenant. Its keys and leases stay. Requires an administrator.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`], and those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn limit_remove(&self, tenant: Tenant) -> Result<Header, Error> {
        Ok(self.send(call::ChangeTenant(TenantChange::Remove(tenant))).await?.0)
    }
}
