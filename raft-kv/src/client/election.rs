//! Elections and locks, with the keys that etcd's clients use. Each candidate creates its own key
//! under a prefix, attached to a lease. The one with the oldest key leads, or holds the lock. A
//! candidate whose key no longer exists must never be reported as the leader.
//!
//! The protocol is that of the package `concurrency` in etcd's Go client.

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
use super::watch::Watch;
use crate::runtime::stages::StageRecorder;

/// TTL of a lease that is granted to a candidate without one. It is not renewed.
const LEASE_TTL: Duration = Duration::from_secs(60);
/// Pause before the users and roles are looked up again. If this member has not received the change
/// yet, it will with the next heartbeat.
const PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of lookups. More are only needed if the users change all the time, or if this
/// member receives no updates.
const MAX_LOOKUPS: usize = 200;

/// An election or a lock. The value of the leader's key is its proclamation.
///
/// Use it to look up or [observe](Self::observe) the leader. To take part, a
/// [`Session`](crate::locks::Session) is simpler.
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

/// A place in the queue. If it is dropped before [`keep`](Self::keep), its key is deleted.
#[derive(Debug)]
pub struct Candidate {
    election: Election,
    /// Its key.
    pub key: CandidateKey,
    /// The header of the request that created or found the key.
    pub header: Header,
    /// The value of the key, if another call with the same lease has created it.
    pub earlier_value: Option<Bytes>,
    pub(super) kept: bool,
}

impl Election {
    /// The election `name`, with the permissions of `client`.
    pub fn new(client: impl Into<Client>, name: impl AsRef<[u8]>) -> Self {
        Self { client: client.into(), keys: KeyRange::prefix([name.as_ref(), b"/"].concat()) }
    }

    /// The keys of all candidates.
    pub fn keys(&self) -> &KeyRange {
        &self.keys
    }

    /// Enters the queue with the key of `lease`, unless it exists. With lease 0, a lease of a
    /// minute is granted.
    pub async fn join(&self, lease: LeaseId, value: Bytes) -> Result<Candidate, Error> {
        let election = self.clone();
        let join = async move {
            match lease {
                0 => election.create_lease_and_key(value).await,
                lease => election.create_key(lease, value).await,
            }
        };
        // A separate task, so that a caller who leaves before the response leaves no key behind.
        let joined = StageRecorder::spawn(join).await;
        joined.unwrap_or(Err(Error::Unknown(Unknown::ShuttingDown)))
    }

    async fn create_lease_and_key(&self, value: Bytes) -> Result<Candidate, Error> {
        let lease = self.client.grant_lease(LEASE_TTL).await?;
        let joined = self.create_key(lease, value).await;
        if joined.is_err() {
            // The lease has the key if the outcome is unknown. If this fails, it expires.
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
        let (header, mut response) = self.with_current_auth(request, send).await?;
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
        })
    }

    /// The key of the leader, if there is one.
    pub async fn leader(&self) -> Result<(Header, Option<KeyValue>), Error> {
        self.first_key(self.by_age(SortOrder::Ascend)).await
    }

    /// Reports each leader and the values that it proclaims. Intermediate values can be missed, the
    /// newest one cannot.
    pub async fn observe<F>(
        &self,
        report: impl Fn(Header, KeyValue) -> F,
    ) -> Result<Infallible, Error>
    where
        F: Future<Output = ()>,
    {
        let (mut header, mut leader) = self.leader().await?;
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
            (header, leader) = self.leader().await?;
        }
    }

    /// The request for the oldest or the newest key of a candidate.
    fn by_age(&self, sort_order: SortOrder) -> RangeRequest {
        let range = self.keys.clone();
        let sort_target = SortTarget::Create;
        RangeRequest { limit: 1, sort_order, sort_target, ..RangeRequest::new(range) }
    }

    async fn first_key(&self, request: RangeRequest) -> Result<(Header, Option<KeyValue>), Error> {
        let send = |client: Client, request| async move { client.range(request).await };
        let (header, response) = self.with_current_auth(request, send).await?;
        Ok((header, response.kvs.into_iter().next()))
    }

    async fn watch_after(&self, read: Header, request: WatchRequest) -> Result<Watch, Error> {
        let send = |client: Client, request| async move { client.watch(request).await };
        self.with_current_auth(WatchRequest { start_revision: read.revision + 1, ..request }, send)
            .await
    }

    /// Sends a request with the current users and roles. If they change between the lookup and the
    /// response, the request is repeated: a caller in the queue can do nothing about it.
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
            tokio::time::sleep(PAUSE).await;
        }
        Err(Rejection::Auth(AuthRejection::OldRevision).into())
    }
}

impl CandidateKey {
    /// Changes the proclaimed value. Returns `None` if the key no longer belongs to this candidate.
    pub async fn proclaim(&self, client: &Client, value: Bytes) -> Result<Option<Header>, Error> {
        let put =
            PutRequest { key: self.key.clone(), value, lease: self.lease, ..PutRequest::default() };
        let (header, response) = client.txn(self.if_unchanged(TxnOp::Put(put))).await?;
        Ok(response.succeeded.then_some(header))
    }

    /// Deletes the key, if it still belongs to this candidate.
    pub async fn resign(&self, client: &Client) -> Result<Header, Error> {
        Ok(client.txn(self.delete()).await?.0)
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
    /// Like [`CandidateKey::proclaim`], as a part of joining.
    pub async fn proclaim(&self, value: Bytes) -> Result<Option<Header>, Error> {
        self.key.proclaim(&self.election.client, value).await
    }

    /// Waits until no older candidate is left. Returns `None` if its own key is gone then, because
    /// its lease has ended.
    pub async fn wait_until_first(&self) -> Result<Option<Header>, Error> {
        let Self { election, key, .. } = self;
        let newest = election.by_age(SortOrder::Descend);
        let next_older =
            RangeRequest { max_create_revision: key.created - 1, keys_only: true, ..newest };
        while let (header, Some(older)) = election.first_key(next_older.clone()).await? {
            let deletes = WatchRequest { no_put: true, ..WatchRequest::key(older.key) };
            let mut watch = election.watch_after(header, deletes).await?;
            // Anything else is the deletion, or a compaction that may have hidden it.
            while let Some(WatchBatch::Progress(_)) = watch.next().await? {}
        }
        let (header, own) = election.first_key(RangeRequest::key(key.key.clone())).await?;
        Ok(own.is_some_and(|kv| kv.create_revision == key.created).then_some(header))
    }

    /// Keeps the key in the store, until it is deleted or its lease ends.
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
        #[expect(
            clippy::disallowed_methods,
            reason = "if this fails, the key expires with its lease"
        )]
        tokio::spawn(async move {
            let send = |client: Client, request| async move { client.txn(request).await };
            // If this fails, the key is deleted when the lease expires.
            let _ = election.with_current_auth(delete, send).await;
        });
    }
}
