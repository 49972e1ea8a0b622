//! The common part of locks and elections. Each caller creates its own key under a prefix, attached
//! to a lease, and waits until all older keys under the prefix are gone.

use std::time::Duration;

use bytes::Bytes;
use raft_kv::serving::StageRecorder;
use raft_kv::{
    AuthRejection, Compare, CompareOp, CompareTarget, DeleteRequest, Error, EventKind, Header, KeyRange,
    KeyValue, LeaseId, LocalMember, PutRequest, RangeRequest, Rejection, Revision, SortOrder, SortTarget,
    Txn, TxnOp, TxnOpResponse, WatchBatch, WatchRequest,
};
use tokio::sync::watch;
use tonic::{Request, Status};

use crate::api::{CallerIdentity, EtcdApi, status};

/// TTL of a lease that is granted to a caller without one. It is not renewed.
const LEASE_TTL: Duration = Duration::from_secs(60);

/// etcd runs locks and elections through a client of its own, and returns the text of an error
/// without its code.
pub(super) fn failed(error: Error) -> Status {
    Status::unknown(status::status(error).message())
}

/// Pause before the users and roles are looked up again. If this member has not received the change
/// yet, it will with the next heartbeat.
const PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of lookups. More are only needed if the users change all the time, or if this
/// member receives no updates.
const MAX_LOOKUPS: usize = 200;

/// Sends a request with the current users and roles. If they change between the lookup and the
/// response, the request is repeated: a caller in the queue can do nothing about it.
pub(super) async fn with_current_auth<R: Clone, T, Fut>(
    client: &LocalMember,
    request: R,
    send_request: impl Fn(LocalMember, R) -> Fut,
) -> Result<T, Status>
where
    Fut: Future<Output = Result<T, Error>>,
{
    let mut lookups = 0;
    loop {
        lookups += 1;
        match send_request(client.refresh_caller().map_err(failed)?, request.clone()).await {
            Err(Error::Rejected(Rejection::Auth(AuthRejection::OldRevision))) if lookups < MAX_LOOKUPS => {
                tokio::time::sleep(PAUSE).await;
            }
            done => return done.map_err(failed),
        }
    }
}

/// The caller's lease, or a new one if it has none.
pub(super) async fn lease(client: &LocalMember, lease: LeaseId) -> Result<LeaseId, Status> {
    if lease != 0 {
        return Ok(lease);
    }
    client.lease_grant(LEASE_TTL).await.map_err(failed)
}

/// A caller that waits for a lock or an election, for any length of time. Users, roles and the
/// token can change while it waits.
pub(super) struct AuthorizedWait {
    etcd: EtcdApi,
    identity: CallerIdentity,
    changes: watch::Receiver<u64>,
}

impl AuthorizedWait {
    /// The sender of `request`. Create it before the first permission check.
    pub(super) fn of<T>(etcd: &EtcdApi, request: &Request<T>) -> Self {
        Self {
            etcd: etcd.clone(),
            identity: CallerIdentity::of(request),
            changes: etcd.own_client().auth_changes(),
        }
    }

    /// The result of `work`, unless the caller loses its permission in the meantime: to read the
    /// keys under `prefix`, or to write the key `writes`.
    pub(super) async fn run<W>(
        mut self,
        prefix: &Bytes,
        writes: Option<&Bytes>,
        work: impl Future<Output = Result<W, Status>>,
    ) -> Result<W, Status> {
        let (read, written) = (KeyRange::prefix(prefix.clone()), writes.cloned().map(KeyRange::key));
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.changes.changed() => self.check(&read, written.as_ref()).await?,
                done = &mut work => {
                    // `work` may have failed because of the same change. It would report that with
                    // etcd's text, but without its code.
                    if done.is_err() {
                        self.check(&read, written.as_ref()).await?;
                    }
                    return done;
                }
            }
        }
    }

    async fn check(&self, read: &KeyRange, written: Option<&KeyRange>) -> Result<(), Status> {
        // A change of users can also give the caller an identity, or take it away.
        let client = self.etcd.client_for(&self.identity)?.resolve_caller().await.map_err(status::status)?;
        client.may_watch(read).map_err(status::status)?;
        written.map_or(Ok(()), |key| client.may_write(key)).map_err(status::status)
    }
}

/// The prefix of all participating keys: `name/`.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The caller's key in the queue. If it is dropped before [`keep`](Self::keep), the key is deleted:
/// the caller has left the queue.
pub(super) struct QueueEntry {
    client: LocalMember,
    pub(super) key: Bytes,
    pub(super) created: Revision,
    pub(super) header: Header,
    /// The key as it was, if it already existed.
    pub(super) before: Option<KeyValue>,
    kept: bool,
}

/// The condition that `key` exists and was created at `revision`. With revision 0, the key must not
/// exist.
pub(super) fn created_at(key: &Bytes, revision: Revision) -> Compare {
    let (range, target) = (KeyRange::key(key.clone()), CompareTarget::Create(revision));
    Compare { range, op: CompareOp::Equal, target }
}

impl QueueEntry {
    /// Creates the key of the lease under the prefix, unless it exists. A separate task does this,
    /// so that a caller who leaves before the response also leaves no key behind.
    pub(super) async fn take(
        client: &LocalMember,
        prefix: &Bytes,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Self, Status> {
        let put = Self::put(client.clone(), prefix.clone(), lease, value);
        // The task only fails if the process ends.
        let put = StageRecorder::spawn(put).await;
        put.unwrap_or_else(|_| Err(Status::unavailable("etcdserver: server stopped")))
    }

    async fn put(client: LocalMember, prefix: Bytes, lease: LeaseId, value: Bytes) -> Result<Self, Status> {
        let key = Bytes::from([prefix.as_ref(), format!("{lease:x}").as_bytes()].concat());
        let own = RangeRequest { range: KeyRange::key(key.clone()), ..RangeRequest::default() };
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let request = Txn {
            compares: vec![created_at(&key, 0)],
            success: vec![TxnOp::Put(put)],
            failure: vec![TxnOp::Range(own)],
        };
        let (header, mut response) =
            with_current_auth(&client, request, |now, request| async move { now.txn(request).await }).await?;
        let before = match response.responses.pop() {
            Some(TxnOpResponse::Range(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        let created = before.as_ref().map_or(header.revision, |kv| kv.create_revision);
        Ok(Self { client, key, created, header, before, kept: false })
    }

    /// Waits until no older key is left under the prefix. Returns whether the caller's own key
    /// still exists then, and the header of that response.
    pub(super) async fn wait_until_first(&self, prefix: &Bytes) -> Result<(Header, bool), Status> {
        while let (header, Some(older)) = self.next_older_key(prefix).await? {
            let request = WatchRequest {
                range: KeyRange::key(older),
                start_revision: header.revision + 1,
                no_put: true,
                ..WatchRequest::default()
            };
            let mut watch =
                with_current_auth(
                    &self.client,
                    request,
                    |now, request| async move { now.watch(request).await },
                )
                .await?;
            loop {
                match watch.next().await.map_err(failed)? {
                    Some(WatchBatch::Changes(changes)) => {
                        let mut events = changes.iter().flat_map(|change| &change.events);
                        if events.any(|event| event.kind == EventKind::Delete) {
                            break;
                        }
                    }
                    Some(WatchBatch::Part(change)) => {
                        if change.events.iter().any(|event| event.kind == EventKind::Delete) {
                            break;
                        }
                    }
                    Some(WatchBatch::Progress(_)) => {}
                    // The history since then is compacted: look again.
                    Some(WatchBatch::Compacted(_)) | None => break,
                }
            }
        }
        let own = RangeRequest { range: KeyRange::key(self.key.clone()), ..RangeRequest::default() };
        let (header, found) =
            with_current_auth(&self.client, own, |now, own| async move { now.range(own).await }).await?;
        Ok((header, found.kvs.first().is_some_and(|kv| kv.create_revision == self.created)))
    }

    /// The newest key under the prefix that is older than the caller's own.
    async fn next_older_key(&self, prefix: &Bytes) -> Result<(Header, Option<Bytes>), Status> {
        let request = RangeRequest {
            range: KeyRange::prefix(prefix.clone()),
            limit: 1,
            sort_order: SortOrder::Descend,
            sort_target: SortTarget::Create,
            max_create_revision: self.created - 1,
            keys_only: true,
            ..RangeRequest::default()
        };
        let (header, response) =
            with_current_auth(&self.client, request, |now, request| async move { now.range(request).await })
                .await?;
        Ok((header, response.kvs.into_iter().next().map(|kv| kv.key)))
    }

    /// Keeps the key in the store when `self` is dropped.
    pub(super) fn keep(mut self) {
        self.kept = true;
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        // A key that already existed belongs to another call of the same caller.
        if self.kept || self.before.is_some() {
            return;
        }
        let (client, key, created) = (self.client.clone(), self.key.clone(), self.created);
        tokio::spawn(async move {
            let delete = DeleteRequest { range: KeyRange::key(key.clone()), prev_kv: false };
            let request = Txn {
                compares: vec![created_at(&key, created)],
                success: vec![TxnOp::Delete(delete)],
                failure: Vec::new(),
            };
            // If this fails, the key is deleted when the lease expires.
            let _ = with_current_auth(&client, request, |now, request| async move { now.txn(request).await })
                .await;
        });
    }
}
