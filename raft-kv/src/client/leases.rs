//! The client's methods for leases.

use std::time::Duration;

use raft_kv_formats::messages::{Request, Response};
use raft_kv_store::CommandResponse;
use raft_kv_store::command::Command;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{Header, LeaseId, LeaseStatus};

use super::client::Client;
use crate::member::outgoing::{expect_response, unexpected};

fn seconds_of(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0).unsigned_abs())
}

impl Client {
    /// Grants a lease, which ends `ttl` after its last renewal. Its keys are then deleted.
    ///
    /// # Errors
    /// Those of [`lease_grant_with`](Self::lease_grant_with).
    pub async fn lease_grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        Ok(self.lease_grant_with(0, ttl).await?.1)
    }

    /// Grants a lease with an id; with 0 the member chooses one. Returns the id and the granted time:
    /// whole seconds, at least [`MIN_LEASE_TTL`](crate::limits::MIN_LEASE_TTL).
    ///
    /// # Errors
    /// [`Rejection::LeaseExists`], [`Rejection::LeaseOutOfBounds`], and see [`Error`].
    pub async fn lease_grant_with(
        &self,
        id: LeaseId,
        ttl: Duration,
    ) -> Result<(Header, LeaseId, Duration), Error> {
        match self.command(Command::LeaseGrant { id, ttl: lease_seconds(ttl) }).await? {
            (header, CommandResponse::Lease { id, ttl }) => Ok((header, id, seconds_of(ttl))),
            (_, other) => Err(unexpected(&Response::Command(other))),
        }
    }

    /// Revokes a lease and deletes its keys in one revision.
    ///
    /// # Errors
    /// [`Rejection::LeaseNotFound`], and see [`Error`].
    pub async fn lease_revoke(&self, id: LeaseId) -> Result<Header, Error> {
        Ok(self.command(Command::LeaseRevoke { id }).await?.0)
    }

    /// Renews a lease for its full time to live.
    ///
    /// # Errors
    /// [`Rejection::LeaseNotFound`], and see [`Error`].
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<(Header, LeaseStatus), Error> {
        expect_response!(self.call(Request::LeaseKeepAlive(id)).await, Response::Lease(status) => status)
    }

    /// The remaining time of a lease, if it exists, and with `keys` also its keys.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<(Header, LeaseStatus), Error> {
        expect_response!(self.call(Request::LeaseTimeToLive { id, keys }).await, Response::Lease(status) => status)
    }

    /// All leases, with their ids and granted times, in the order in which they expire. Only the
    /// leader knows of renewals. Other members order the leases by their granted time.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leases(&self) -> Result<(Header, Vec<(LeaseId, Duration)>), Error> {
        expect_response!(self.call(Request::Leases).await, Response::Leases(leases) => {
            leases.into_iter().map(|(id, ttl)| (id, seconds_of(ttl))).collect()
        })
    }
}
