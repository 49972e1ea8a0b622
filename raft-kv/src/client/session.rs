//! Sessions, and the locks that they hold. They use the same keys as etcd's clients; see
//! `election.rs`.
//!
//! A session outlives failed requests, so a key that it left behind would block a lock permanently.
//! Keys are therefore created and deleted by separate tasks, which retry until they succeed or the
//! lease expires.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_net::log_panic;
use raft_kv_types::error::{Error, Rejection, Unknown};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Compare, LeaseId, RangeRequest, WatchBatch, WatchRequest};
use tokio::runtime::Handle;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::client::Client;
use super::election::{Candidate, CandidateKey, Election};
use super::reply::Reply;
use crate::member::requests_in_progress::InProgress;

/// Pause before a failed request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Lets only one user of a session at a time take part in an election, because all of them would
/// use the same key.
type Turn = tokio::sync::Mutex<()>;

/// A lease that is renewed automatically, and that can hold locks. The lease is revoked when the
/// session's last clone and its last [`Lock`] have been dropped.
///
/// Locks and elections use the same keys as etcd's clients, so a lock also excludes those clients.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use std::time::Duration;
///
/// use raft_kv::{Txn, TxnOp};
///
/// let session = client.session(Duration::from_secs(10)).await?;
/// let lock = session.lock("gc").await?;
/// // Not executed if the lock was lost, for example while this process was paused.
/// let response = client.txn(Txn::new().when([lock.fence()]).then([TxnOp::put("gc-state", "done")])).await?.body;
/// println!("written: {}", response.succeeded);
/// lock.unlock().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Session(Arc<SessionState>);

#[derive(Debug)]
struct SessionState {
    client: Client,
    lease: LeaseId,
    /// The sender is dropped when the lease has expired.
    alive: watch::Receiver<()>,
    /// Tells the task that renews the lease to revoke it instead.
    revoke: Option<oneshot::Sender<Option<InProgress>>>,
    turns: Mutex<HashMap<Vec<u8>, Weak<Turn>>>,
    /// For work that begins in `drop`.
    runtime: Handle,
}

impl Drop for SessionState {
    fn drop(&mut self) {
        if let Some(revoke) = self.revoke.take() {
            let _ = revoke.send(self.client.begin_release());
        }
    }
}

/// A lock, or the leadership in an election. It is released in the background when it is dropped,
/// and [`Node::shutdown`](crate::Node::shutdown) waits for that.
#[derive(Debug)]
#[must_use = "the lock is released when it is dropped"]
pub struct Lock {
    session: Session,
    candidate: Candidate,
    /// `None` once the key is deleted.
    turn: Option<OwnedMutexGuard<()>>,
}

impl Client {
    /// Starts a session. If this process dies or is cut off from the cluster, its locks are
    /// released after `ttl`, which is rounded as for [`grant_lease_with`](Self::grant_lease_with).
    /// Call this method within a Tokio runtime.
    ///
    /// # Errors
    /// The same as for [`grant_lease_with`](Self::grant_lease_with). If it is cancelled, a lease
    /// may remain until it expires.
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        let sent_at = Instant::now();
        let (lease, ttl) = self.grant_lease_with(0, ttl).await?.body;

        let (sender, alive) = watch::channel(());
        let (revoke, dropped) = oneshot::channel();
        let client = self.clone();
        #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
        tokio::spawn(log_panic("session", async move {
            let _release = tokio::select! {
                () = renew(&client, lease, ttl, sent_at) => None,
                release = dropped => release.ok(),
            };

            drop(sender);
            // If this fails, the lease expires.
            let _ = client.revoke_lease(lease).await;
        }));

        let runtime = Handle::current();
        Ok(Session(Arc::new(SessionState {
            client: self.clone(),
            lease,
            alive,
            revoke: Some(revoke),
            turns: Mutex::default(),
            runtime,
        })))
    }
}

/// Renews the lease, and returns as soon as it may have expired. `renewed` is when the last
/// successful request was sent, so this function never returns later than the lease expires in the
/// cluster.
async fn renew(client: &Client, lease: LeaseId, ttl: Duration, mut renewed: Instant) {
    loop {
        sleep_until(renewed + ttl / 3).await;
        let sent_at = Instant::now();
        let renewal = async { client.with_current_caller()?.keep_lease_alive(lease).await };
        match timeout_at(renewed + ttl, renewal).await {
            Ok(Ok(_)) => renewed = sent_at,
            Ok(Err(Error::Rejected(Rejection::LeaseNotFound { .. }))) => return,
            Ok(Err(_)) if Instant::now() + RETRY_PAUSE < renewed + ttl => sleep(RETRY_PAUSE).await,
            Ok(Err(_)) | Err(_) => return,
        }
    }
}

impl Session {
    /// The session's lease. Attach keys to it if they should be deleted when the session ends.
    pub fn lease(&self) -> LeaseId {
        self.0.lease
    }

    /// Waits until the lease has been revoked, or could not be renewed in time. After that, the
    /// session can no longer be used.
    pub async fn lost(&self) {
        let _ = self.0.alive.clone().changed().await;
    }

    /// Waits until it has acquired the lock `name`. Waiters are served in order of arrival, and
    /// keep their places during a failover. To leave the queue, drop the future. Two users of the
    /// same session also exclude each other.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`] if the session is [lost](Self::lost), and
    /// [`Rejection::Auth`] without permission for the keys below `name/`.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.campaign(name, "").await
    }

    /// Like [`lock`](Self::lock), but waits until this session leads the election `name`.
    /// [`Election::leader`] then returns `value`.
    ///
    /// # Errors
    /// The same as for [`lock`](Self::lock).
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Lock, Error> {
        let turn = self.while_alive(self.turn(name.as_ref()).lock_owned()).await?;
        let election = Election::new(self.0.client.clone(), name);
        let value = Bytes::copy_from_slice(value.as_ref());

        let (sender, joined) = oneshot::channel();
        let session = self.clone();
        #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
        self.0.runtime.spawn(log_panic("lock", async move {
            let candidate = session.persist(|| election.join(session.lease(), value.clone())).await;
            // If the caller has given up, the lock is dropped here, which releases it.
            let _ = sender.send(candidate.map(|candidate| Lock::new(session, candidate, turn)));
        }));

        let lock = joined.await.map_err(|_| Error::Unknown(Unknown::ShuttingDown))??;
        match self.persist(|| lock.candidate.wait_until_first()).await? {
            Some(_) => Ok(lock),
            None => Err(self.ended()),
        }
    }

    fn turn(&self, name: &[u8]) -> Arc<Turn> {
        let mut turns = self.0.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(name.to_vec(), Arc::downgrade(&turn));
        turn
    }

    fn ended(&self) -> Error {
        Rejection::LeaseNotFound { id: self.lease() }.into()
    }

    async fn while_alive<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        tokio::select! {
            biased;
            () = self.lost() => Err(self.ended()),
            value = work => Ok(value),
        }
    }

    /// Repeats a request until its outcome is known, or the session is lost.
    async fn persist<T, F>(&self, request: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match self.while_alive(request()).await? {
                // This error will not go away, but giving up could leave a key behind.
                Err(error @ Error::Unknown(Unknown::UnreadableResponse)) => {
                    static UNREADABLE: LogLimit = LogLimit::new();
                    if let Some(omitted) = UNREADABLE.admit() {
                        tracing::warn!(%error, omitted, "a request for a lock has failed; retrying");
                    }
                }
                Err(Error::NotDone(_) | Error::Unknown(_)) => {}
                known => return known,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn release(&self, key: &CandidateKey) -> Result<(), Error> {
        self.persist(|| async { key.resign(&self.0.client.with_current_caller()?).await })
            .await
            .map(drop)
    }
}

impl Lock {
    fn new(session: Session, mut candidate: Candidate, turn: OwnedMutexGuard<()>) -> Self {
        candidate.kept = true;
        Self { session, candidate, turn: Some(turn) }
    }

    /// Returns a condition that is true for as long as the lock is held. Add it to every
    /// transaction that the lock protects.
    pub fn fence(&self) -> Compare {
        let CandidateKey { key, created, .. } = &self.candidate.key;
        Compare::create_revision(key.clone()).equals(*created)
    }

    /// Returns a number that is greater for each later holder of the lock, even after a restore.
    /// Use it as the term of a [`Fence`](crate::orchestration::Fence), or as a fencing token in
    /// other systems.
    pub fn term(&self) -> u64 {
        self.candidate.key.created.unsigned_abs()
    }

    /// Replaces the value that observers of the election get. Returns `false` if the lock was lost.
    ///
    /// # Errors
    /// Only the [common errors](Client#errors) for writes.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.candidate.proclaim(Bytes::copy_from_slice(value.as_ref())).await?.is_some())
    }

    /// Waits until the lock may belong to someone else, because the session is lost, or because the
    /// key has been deleted or can no longer be read.
    pub async fn lost(&self) {
        let _ = self.session.persist(|| self.deleted()).await;
    }

    async fn deleted(&self) -> Result<(), Error> {
        let CandidateKey { key, created, .. } = &self.candidate.key;
        loop {
            let client = self.session.0.client.with_current_caller()?;
            let Reply { header, body: found } =
                client.range(RangeRequest::key(key.clone())).await?;
            if found.kvs.first().is_none_or(|kv| kv.create_revision != *created) {
                return Ok(());
            }

            let mut watch = client
                .watch(WatchRequest::key(key.clone()).from_revision(header.revision + 1))
                .await?;
            while let Some(WatchBatch::Progress(_)) = watch.next().await? {}
        }
    }

    /// Releases the lock, and waits until that is committed.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`] if the session is lost, which also releases the lock.
    pub async fn unlock(mut self) -> Result<(), Error> {
        let released = self.session.release(&self.candidate.key).await;
        self.turn = None;
        released
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let Some(turn) = self.turn.take() else { return };
        let session = self.session.clone();
        let key = self.candidate.key.clone();
        let release = session.0.client.begin_release();
        #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
        self.session.0.runtime.spawn(log_panic("unlock", async move {
            match session.release(&key).await {
                Ok(()) | Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to release a lock; it will be released when \
                                            its session expires")
                }
            }
            drop((turn, release));
        }));
    }
}
