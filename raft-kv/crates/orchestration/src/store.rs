//! The environment of the orchestration layer: a key-value store and a clock. They are traits, so
//! that the same code runs in a manager's process and in the simulator.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_types::error::Error;
use raft_kv_types::{
    Header, IdempotencyKey, LeaseId, RangeRequest, RangeResponse, Txn, TxnResponse, Unreadable,
    WatchBatch, WatchRequest,
};

/// The key-value store that holds the objects and tasks: a `Client`, or the store of
/// a simulated member. Implement it to change or count the requests, or for tests.
///
/// The methods behave like the client's methods, and return the same errors. Clones are cheap and
/// use the same store.
pub trait KeyValueStore: Clone + Send + Sync + 'static {
    /// The stream that [`watch`](Self::watch) returns.
    type Watch: WatchStream;

    /// Reads keys. Reads are linearizable unless the request is serializable.
    fn range(
        &self,
        request: RangeRequest,
    ) -> impl Future<Output = Result<(Header, RangeResponse), Error>> + Send;

    /// Runs a transaction: compares and writes atomically at one revision.
    fn txn(
        &self,
        request: Txn,
    ) -> impl Future<Output = Result<(Header, TxnResponse), Error>> + Send;

    /// Runs a transaction at most once for each `key`. A repeat gets the first response again.
    fn txn_once(
        &self,
        key: IdempotencyKey,
        request: Txn,
    ) -> impl Future<Output = Result<(Header, TxnResponse), Error>> + Send;

    /// Watches keys.
    fn watch(
        &self,
        request: WatchRequest,
    ) -> impl Future<Output = Result<Self::Watch, Error>> + Send;

    /// Grants the lease for a member's worker sessions, even while space is short. The store
    /// chooses the ID.
    fn grant_session_lease(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<LeaseId, Error>> + Send;

    /// Renews a lease. Returns
    /// [`Rejection::LeaseNotFound`](raft_kv_types::error::Rejection::LeaseNotFound) if it has
    /// ended.
    fn keep_lease_alive(&self, id: LeaseId) -> impl Future<Output = Result<(), Error>> + Send;

    /// Encrypts the spec of the [secret](crate::ObjectKey::is_secret) with this ID.
    fn seal_secret(
        &self,
        id: &str,
        plain: Bytes,
    ) -> impl Future<Output = Result<Bytes, Error>> + Send;

    /// Decrypts the spec of a secret, or returns the reason why that is not possible.
    fn open_secret(
        &self,
        id: &str,
        sealed: Bytes,
    ) -> impl Future<Output = Result<Result<Bytes, Unreadable>, Error>> + Send;
}

/// The changes that a watch receives.
pub trait WatchStream: Send + 'static {
    /// Returns the next changes; `None` after the watch has ended, for example after
    /// [`WatchBatch::Compacted`]. Cancel safe.
    fn next(&mut self) -> impl Future<Output = Result<Option<WatchBatch>, Error>> + Send;
}

/// A source of time and random numbers. Managers use `SystemClock`, and the simulator provides its
/// own.
pub trait Clock: Clone + Send + Sync + 'static {
    /// The current time. It is stored in whole milliseconds.
    fn now(&self) -> SystemTime;

    /// The time since some moment in the past, by a clock that is never set.
    fn uptime(&self) -> Duration;

    /// Waits for `time`.
    fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send;

    /// Returns 64 unpredictable bits. In the simulator they are derived from the seed.
    fn random(&self) -> u64;
}
