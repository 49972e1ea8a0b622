//! The client's methods for leases.

use std::time::Duration;

use raft_kv_formats::messages::call;
use raft_kv_store::Command;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{Header, LeaseId, LeaseStatus};

use super::client::Client;
use super::reply::Reply;

impl Client {
    /// Grants a lease that expires `ttl` after its last renewal. When it expires, its keys are
    /// deleted.
    ///
    /// # Errors
    /// The same errors as [`grant_lease_with`](Self::grant_lease_with). If cancelled, it may still
    /// take effect.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let (id, _) = self.grant_lease_with(0, ttl).await?.body;
        Ok(id)
    }

    /// Grants a lease with the given ID, or with a new ID if `id` is 0. Returns the ID and the
    /// granted TTL, which is a whole number of seconds and at least
    /// [`MIN_LEASE_TTL`](crate::limits::MIN_LEASE_TTL).
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseExists`] or [`Rejection::LeaseOutOfBounds`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn grant_lease_with(
        &self,
        id: LeaseId,
        ttl: Duration,
    ) -> Result<Reply<(LeaseId, Duration)>, Error> {
        let grant = Command::LeaseGrant { id, ttl: lease_seconds(ttl) };
        let granted = self.command_for::<(LeaseId, i64)>(grant).await?;
        Ok(granted.map(|(id, ttl)| (id, Duration::from_secs(ttl.unsigned_abs()))))
    }

    /// Revokes a lease and deletes its keys in one revision.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`]. The [common errors](Self#errors) for writes also
    /// apply. If cancelled, it may still take effect.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<Header, Error> {
        self.command(Command::LeaseRevoke { id }).await
    }

    /// Renews a lease for its full time to live.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`]. The [common errors](Self#errors) for writes also
    /// apply. If cancelled, it may still take effect.
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Reply<LeaseStatus>, Error> {
        self.send(call::LeaseKeepAlive(id)).await
    }

    /// Returns the remaining time of a lease, if the lease exists. If `keys` is set, the response
    /// also lists the keys that are attached to it.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn lease_time_to_live(
        &self,
        id: LeaseId,
        keys: bool,
    ) -> Result<Reply<LeaseStatus>, Error> {
        self.send(call::LeaseTimeToLive { id, keys }).await
    }

    /// Returns the ID and the granted TTL of every lease. The leader lists the leases in the order
    /// in which they will expire. Other members do not know about renewals, and sort by TTL
    /// instead.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn leases(&self) -> Result<Reply<Vec<(LeaseId, Duration)>>, Error> {
        let in_seconds = |(id, ttl)| (id, Duration::from_secs(ttl));
        let reply = self.send(call::Leases).await?;
        Ok(reply.map(|leases| leases.into_iter().map(in_seconds).collect()))
    }
}
