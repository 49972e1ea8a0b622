//! Elections and locks, using the same keys as etcd's clients. Each candidate creates its own key
//! under a common prefix, and attaches it to a lease. The candidate with the oldest key is the
//! leader, or holds the lock. A candidate whose key no longer exists must never be reported as the
//! leader.
//!
//! The protocol comes from the package `concurrency` in etcd's Go client.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_types::error::{AuthRejection, Error, Rejection, Unknown};
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, DeleteRequest, EventKind, Header, KeyRange, KeyValue,
    LeaseId, PutRequest, RangeRequest, Revision, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse,
    WatchBatch, WatchRequest,
};

use super::client::Client;
use super::reply::Reply;
use super::watch::Watch;
use crate::threads::request_permit::RequestPermit;

/// The TTL of the lease that is granted to a candidate that has none. This lease is not renewed.
const LEASE_TTL: Duration = Duration::from_secs(60);
/// The pause before users and roles are looked up again. If this member has not received a change
/// yet, it will receive it with the next heartbeat.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The maximum number of lookups. More would be needed only if the users changed constantly, or if
/// this member received no updates.
const MAX_LOOKUPS: usize = 200;

/// An election or a lock. The leader publishes a value in its key, which etcd calls a proclamation.
///
/// Use this type to look up or [observe](Self::observe) the leader. To take part in an election, it
/// is simpler to use a [`Session`](crate::locks::Session).
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    /// The keys of all candidates.
    keys: KeyRange,
}

/// The key of a candidate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CandidateKey {
    /// The name of the election, a slash, and the lease in hexadecimal digits.
    pub key: Bytes,
    /// The revision that created the key.
    pub created: Revision,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// A candidate's place in the queue. If it is dropped without a call to [`keep`](Self::keep), its
/// key is deleted.
#[derive(Debug)]
pub struct Candidate {
    election: Election,
    /// The candidate's key.
    pub key: CandidateKey,
    /// The header of the request that created or found the key.
    pub header: Header,
    /// The key's existing value, if an earlier call with the same lease has already created the
    /// key.
    pub earlier_value: Option<Bytes>,
    pub(super) kept: bool,
    /// Pays for the deletion of the key.
    permit: RequestPermit,
}

impl Election {
    /// Refers to the election `name`. All requests are sent through `client`.
    pub fn new(client: impl Into<Client>, name: impl AsRef<[u8]>) -> Self {
        Self { client: client.into(), keys: KeyRange::prefix([name.as_ref(), b"/"].concat()) }
    }

    /// The keys of all candidates.
    pub fn keys(&self) -> &KeyRange {
        &self.keys
    }

    /// Joins the queue by creating the key for `lease`, unless that key already exists. If `lease`
    /// is 0, a new lease with a TTL of one minute is granted.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`] if the lease has expired. The [common
    /// errors](Client#errors) for writes also apply.
    pub async fn join(&self, lease: LeaseId, value: Bytes) -> Result<Candidate, Error> {
        let election = self.clone();
        let join = async move {
            match lease {
                0 => election.create_lease_and_key(value).await,
                lease => election.create_key(lease, value).await,
            }
        };

        // Use a separate task, so that a caller that gives up before the response leaves no key
        // behind.
        let joined = RequestPermit::current().spawn(join).await;
        joined.unwrap_or(Err(Error::Unknown(Unknown::ShuttingDown)))
    }

    async fn create_lease_and_key(&self, value: Bytes) -> Result<Candidate, Error> {
        let lease = self.client.grant_lease(LEASE_TTL).await?;
        let joined = self.create_key(lease, value).await;
        if joined.is_err() {
            // If the outcome is unknown, the key may exist, and revoking the lease deletes it. If
            // that fails too, the lease expires.
            let send = |client: Client, lease| async move { client.revoke_lease(lease).await };
            let _ = self.with_current_auth(lease, send).await;
        }
        joined
    }

    async fn create_key(&self, lease: LeaseId, value: Bytes) -> Result<Candidate, Error> {
        let key = Bytes::from([&self.keys.key[..], format!("{lease:x}").as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let mut key = CandidateKey { key, created: 0, lease };

        let request = Txn {
            failure: vec![TxnOp::Range(RangeRequest::key(key.key.clone()))],
            ..key.if_unchanged(TxnOp::Put(put))
        };
        let send = |client: Client, request| async move { client.txn(request).await };
        let Reply { header, body: mut response } = self.with_current_auth(request, send).await?;

        let earlier = match response.responses.pop() {
            Some(TxnOpResponse::Range(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        key.created = earlier.as_ref().map_or(header.revision, |kv| kv.create_revision);
        let election = self.clone();
        Ok(Candidate {
            election,
            key,
            header,
            earlier_value: earlier.map(|kv| kv.value),
            kept: false,
            permit: RequestPermit::current(),
        })
    }

    /// Returns the leader's key, or `None` if there are no candidates.
    ///
    /// # Errors
    /// Only the [common errors](Client#errors) for reads.
    pub async fn leader(&self) -> Result<Reply<Option<KeyValue>>, Error> {
        self.first_key(self.by_age(SortOrder::Ascend)).await
    }

    /// Calls `report` for each new leader, and for each value that a leader proclaims. Intermediate
    /// values may be skipped, but the latest value is always reported.
    ///
    /// # Errors
    /// Runs until a read or the watch fails with one of the [common errors](Client#errors).
    pub async fn observe<F>(
        &self,
        report: impl Fn(Header, KeyValue) -> F,
    ) -> Result<Infallible, Error>
    where
        F: Future<Output = ()>,
    {
        let Reply { mut header, body: mut leader } = self.leader().await?;
        loop {
            let has_leader = leader.is_some();
            // Without a leader, any new key ends the watch, and the leader is looked up again.
            let range = leader
                .as_ref()
                .map_or_else(|| self.keys.clone(), |kv| KeyRange::key(kv.key.clone()));
            if let Some(kv) = leader {
                report(header, kv).await;
            }

            let mut watch = self.watch_after(header, WatchRequest::new(range)).await?;
            'same_leader: while let Some(batch) = watch.next().await? {
                let changes = match batch {
                    WatchBatch::Changes(changes) => changes,
                    WatchBatch::Part(change) => vec![change],
                    WatchBatch::Progress(_) | WatchBatch::Compacted(_) => continue,
                };
                for change in changes {
                    for event in change.events {
                        if event.kind == EventKind::Delete || !has_leader {
                            break 'same_leader;
                        }
                        report(Header { revision: change.revision, ..header }, event.kv).await;
                    }
                }
            }
            Reply { header, body: leader } = self.leader().await?;
        }
    }

    /// The request for the oldest or the newest key of a candidate.
    fn by_age(&self, sort_order: SortOrder) -> RangeRequest {
        let range = self.keys.clone();
        let sort_target = SortTarget::Create;
        RangeRequest { limit: 1, sort_order, sort_target, ..RangeRequest::new(range) }
    }

    async fn first_key(&self, request: RangeRequest) -> Result<Reply<Option<KeyValue>>, Error> {
        let send = |client: Client, request| async move { client.range(request).await };
        let reply = self.with_current_auth(request, send).await?;
        Ok(reply.map(|response| response.kvs.into_iter().next()))
    }

    async fn watch_after(&self, read: Header, request: WatchRequest) -> Result<Watch, Error> {
        let send = |client: Client, request| async move { client.watch(request).await };
        self.with_current_auth(WatchRequest { start_revision: read.revision + 1, ..request }, send)
            .await
    }

    /// Sends a request with the current revision of users and roles. If they change before the
    /// response arrives, the request is repeated, because a waiting candidate could not handle that
    /// error.
    async fn with_current_auth<R: Clone, T, F>(
        &self,
        request: R,
        send: impl Fn(Client, R) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for _ in 1..MAX_LOOKUPS {
            match send(self.client.with_current_caller()?, request.clone()).await {
                Err(Error::Rejected(Rejection::Auth(AuthRejection::OldRevision))) => {}
                done => return done,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(Rejection::Auth(AuthRejection::OldRevision).into())
    }
}

impl CandidateKey {
    /// Changes the proclaimed value. Returns `None` if the key no longer belongs to this candidate.
    ///
    /// # Errors
    /// Only the [common errors](Client#errors) for writes.
    pub async fn proclaim(&self, client: &Client, value: Bytes) -> Result<Option<Header>, Error> {
        let put =
            PutRequest { key: self.key.clone(), value, lease: self.lease, ..PutRequest::default() };
        let Reply { header, body: response } =
            client.txn(self.if_unchanged(TxnOp::Put(put))).await?;
        Ok(response.succeeded.then_some(header))
    }

    /// Deletes the key, if it still belongs to this candidate.
    ///
    /// # Errors
    /// Only the [common errors](Client#errors) for writes.
    pub async fn resign(&self, client: &Client) -> Result<Header, Error> {
        Ok(client.txn(self.delete()).await?.header)
    }

    fn delete(&self) -> Txn {
        self.if_unchanged(TxnOp::Delete(DeleteRequest::key(self.key.clone())))
    }

    /// Runs `op` if the key was created at `created`. With revision 0, the key must not exist.
    fn if_unchanged(&self, op: TxnOp) -> Txn {
        let range = KeyRange::key(self.key.clone());
        let target = CompareTarget::Create(self.created);
        let compares = vec![Compare { range, op: CompareOp::Equal, target }];
        Txn { compares, success: vec![op], failure: Vec::new() }
    }
}

impl Candidate {
    /// Like [`CandidateKey::proclaim`], but through the election's client.
    pub async fn proclaim(&self, value: Bytes) -> Result<Option<Header>, Error> {
        self.key.proclaim(&self.election.client, value).await
    }

    /// Waits until no older candidate is left. Returns `None` if this candidate's own key has
    /// disappeared by then, for example because its lease has expired.
    ///
    /// # Errors
    /// Only the [common errors](Client#errors) for reads.
    pub async fn wait_until_first(&self) -> Result<Option<Header>, Error> {
        let Self { election, key, .. } = self;
        let newest = election.by_age(SortOrder::Descend);
        let next_older =
            RangeRequest { max_create_revision: key.created - 1, keys_only: true, ..newest };

        while let Reply { header, body: Some(older) } =
            election.first_key(next_older.clone()).await?
        {
            let deletes = WatchRequest { no_put: true, ..WatchRequest::key(older.key) };
            let mut watch = election.watch_after(header, deletes).await?;
            // Any other batch is either the deletion, or a compaction that may have hidden it.
            while let Some(WatchBatch::Progress(_)) = watch.next().await? {}
        }

        let Reply { header, body: own } =
            election.first_key(RangeRequest::key(key.key.clone())).await?;
        Ok(own.is_some_and(|kv| kv.create_revision == key.created).then_some(header))
    }

    /// Leaves the key in the store until it is deleted or its lease expires.
    pub fn keep(mut self) -> CandidateKey {
        self.kept = true;
        self.key.clone()
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        // A key that already existed belongs to another call.
        if self.kept || self.earlier_value.is_some() {
            return;
        }

        let election = self.election.clone();
        let delete = self.key.delete();
        let release = election.client.begin_release();
        // If this fails, the key expires with its lease.
        self.permit.clone().spawn(async move {
            let send = |client: Client, request| async move { client.txn(request).await };
            let _ = election.with_current_auth(delete, send).await;
            drop(release);
        });
    }
}
