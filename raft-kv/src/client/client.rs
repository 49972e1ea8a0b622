//! The client: the same methods for a member in this process and for members reached over QUIC.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raft_kv_formats::messages::policy::Effect;
use raft_kv_formats::messages::{Call, FromResponse, Request, ServiceResult, call};
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::renewal_status::{RENEWAL_ADVICE, RenewalStatus};
use raft_kv_pki::{Credentials, read_credentials_in};
use raft_kv_remote::connection::{RemoteConnection, follow_members};
use raft_kv_remote::outgoing::content_of;
use raft_kv_remote::renewal;
use raft_kv_store::Command;
use raft_kv_store::auth::refreshed;
use raft_kv_types::error::{Error, Rejection, Unknown};
use raft_kv_types::ext::RangeRequestExt;
use raft_kv_types::{
    Caller, DeleteRequest, DeleteResponse, Header, IdempotencyKey, KeyValue, PutRequest,
    PutResponse, RangeRequest, RangeResponse, Revision, TreePage, TreeRequest, Txn, TxnResponse,
    WatchRequest,
};
use tokio::time::timeout;

use super::events::Events;
use super::range_stream::RangeStream;
use super::reply::Reply;
use super::watch::Watch;
use super::weak_service::WeakService;
use crate::internal_limits;
use crate::member::requests_in_progress::InProgress;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::opaque::Opaque;

/// How much longer a client waits than the member that serves its request. Otherwise, the client's
/// own timeout would hide the member's more informative error.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

pub(crate) enum ClientBackend {
    Local(Opaque<WeakService>),
    Remote(Arc<RemoteConnection>),
}

/// A client of the cluster. Use [`Node::client`](crate::node::Node::client) for the member
/// in this process, or [`connect`](Self::connect) for remote members. Clones are cheap, and share
/// one connection.
///
/// Simple methods such as [`put`](Self::put) take keys and values, and return a plain result.
/// Methods such as [`put_with`](Self::put_with) take a request with all options, and also return a
/// [`Header`] with the current revision.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use std::time::Duration;
///
/// use raft_kv::{Compare, PutRequest, RangeRequest, Txn, TxnOp};
///
/// client.put("services/web", "replicas=3").await?;
/// let web = client.get("services/web").await?.expect("just written");
/// let reply = client.range(RangeRequest::prefix("services/").limit(10)).await?;
/// println!("{} services at revision {}", reply.body.count, reply.header.revision);
///
/// // Update the key only if nobody has changed it since it was read.
/// let txn = Txn::new()
///     .when([Compare::mod_revision("services/web").equals(web.mod_revision)])
///     .then([TxnOp::put("services/web", "replicas=5")]);
/// let done = client.txn(txn).await?.body;
/// println!("changed: {}", done.succeeded);
///
/// // This key is deleted unless its lease is renewed within ten seconds.
/// let lease = client.grant_lease(Duration::from_secs(10)).await?;
/// client.put_with(PutRequest::new("leader", "manager-1").with_lease(lease)).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Each method lists the errors that are specific to it. The following errors are common to all
/// methods:
///
/// | Error | Returned by | Cause | What to do |
/// |---|---|---|---|
/// | [`Rejection::HandshakeFailed`] | any call | The client and the server do not trust each other, or another server uses the address. | Retry. If the error persists, check the certificates. |
/// | [`Rejection::NodeRemoved`] | any call | The client was removed from the cluster. | Enroll again. |
/// | [`Rejection::CertificateRejected`] | any call | A certificate has expired, or is no longer trusted. | Obtain a new certificate. |
/// | [`Rejection::NotAllowed`], [`Rejection::Auth`] | any call | The certificate's role or the user lacks permission. | Use another identity. |
/// | [`Error::NotDone`] | any call | No member is reachable, there is no leader, or the member is overloaded. | Retry with backoff. |
/// | [`Error::Stopped`] | any call | The member has failed. | Exit, or use another member. |
/// | [`Error::Unknown`] | reads | The response was lost, or did not arrive in time. | Retry. |
/// | [`Rejection::ResponseTooLarge`] | sorted or filtered reads, transactions | The response exceeds the size limit. | Read the keys in pages. |
/// | [`Error::Unknown`] | writes | The response was lost or late, or the member has stopped. | Read the current state, or use [`txn_once`](Self::txn_once). |
/// | [`Rejection::QuotaExceeded`], [`Rejection::NoDiskRoom`], [`Rejection::AlarmActive`] | writes | The cluster is out of space, or its data is damaged. | Delete keys, or clear the alarm. |
/// | [`Rejection::RequestTooLarge`] | writes | The request exceeds the size limit. | Split the request. |
///
/// The client never resends a write that may already have been applied.
///
/// # Cancellation
/// The client remains usable if you drop the future of a call. Cancelling a write has the same
/// effect as [`Error::Unknown`]: the write may still take effect, even after later writes.
#[derive(Clone)]
pub struct Client {
    backend: Opaque<ClientBackend>,
    timeout: Duration,
    /// Whether the caller has chosen the timeout. It then also limits the wait for a job.
    is_timeout_explicit: bool,
    leader_timeout: Option<Duration>,
    /// The origin of the requests.
    pub(super) origin: RequestOrigin,
}

fn bytes(data: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(data.as_ref())
}

impl Client {
    pub(crate) fn new(backend: ClientBackend) -> Self {
        let timeout = match &backend {
            ClientBackend::Local(here) => here.request_timeout,
            ClientBackend::Remote(_) => internal_limits::DEFAULT_REQUEST_TIMEOUT + RESPONSE_MARGIN,
        };
        Self {
            backend: Opaque::new(backend),
            timeout,
            is_timeout_explicit: false,
            leader_timeout: None,
            origin: RequestOrigin::default(),
        }
    }

    /// Connects to the first of `endpoints` that responds. Each endpoint has the form
    /// `https://host:port` or `host:port`. If an endpoint does not respond within 200 ms, the next
    /// endpoint is tried in parallel.
    ///
    /// When its member fails, the client fails over to another member. It also follows members that
    /// move to new addresses.
    ///
    /// # Errors
    /// [`Error::Rejected`] if a certificate or an endpoint is invalid, [`Error::NotDone`] if no
    /// endpoint responds. Cancel safe.
    pub async fn connect(endpoints: &[String], credentials: Credentials) -> Result<Self, Error> {
        credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;
        let remote = Arc::new(RemoteConnection::connect(endpoints, credentials).await?);
        follow_members(&remote);
        Ok(Self::new(ClientBackend::Remote(remote)))
    }

    /// Like [`connect`](Self::connect), but reads `cacert.pem`, `cert.pem` and `key.pem` from
    /// `dir`, and renews the certificate for as long as the client or one of its clones exists.
    ///
    /// The certificate is renewed at a random time between 50 and 80 % of its lifetime, and at once
    /// when the cluster's root is replaced. All files change atomically
    /// ([`replace_credentials`](raft_kv_pki::replace_credentials)). Requests and watches continue
    /// during a renewal. If another process replaces the files, the client uses the new
    /// certificate.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect), and [`Rejection::Invalid`] if a file can't be
    /// read. Cancel safe.
    pub async fn connect_renewing(
        endpoints: &[String],
        dir: impl AsRef<Path>,
    ) -> Result<Self, Error> {
        let dir = dir.as_ref();
        let client = Self::connect(endpoints, read_credentials_in(dir)?).await?;
        if let ClientBackend::Remote(remote) = client.backend() {
            renewal::start(remote, dir.to_owned())?;
        }
        Ok(client)
    }

    /// Like [`connect`](Self::connect), but for credentials that another process renews, such as a
    /// member's credentials. `load` is called every second to read them again, and should return
    /// `None` if they are temporarily unreadable.
    ///
    /// # Errors
    /// The same as for [`connect`](Self::connect). Cancel safe.
    pub async fn connect_reloading(
        endpoints: &[String],
        credentials: Credentials,
        load: impl Fn() -> Option<Credentials> + Send + 'static,
    ) -> Result<Self, Error> {
        let client = Self::connect(endpoints, credentials).await?;
        if let ClientBackend::Remote(remote) = client.backend() {
            renewal::reload(remote, load)?;
        }
        Ok(client)
    }

    /// Returns the status of the certificate's renewal, or `None` unless the client was created by
    /// [`connect_renewing`](Self::connect_renewing) or
    /// [`connect_reloading`](Self::connect_reloading).
    pub fn renewals(&self) -> Option<tokio::sync::watch::Receiver<RenewalStatus>> {
        match self.backend() {
            ClientBackend::Local(_) => None,
            ClientBackend::Remote(remote) => remote.renewals(),
        }
    }

    /// Returns this client with a different request timeout, which is capped at 1 day. A remote
    /// member also applies its own timeout. That is
    /// [`DEFAULT_REQUEST_TIMEOUT`](crate::limits::DEFAULT_REQUEST_TIMEOUT), or longer if the member
    /// has a longer election timeout.
    ///
    /// By default, a request that starts a job, such as a large delete or the revocation of a large
    /// lease, waits for as long as the job runs. A timeout that you set here limits that wait too,
    /// but does not stop the job.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(internal_limits::MAX_TIMEOUT);
        self.is_timeout_explicit = true;
        self
    }

    /// Returns this client with a limit on how long its reads wait for a leader before they fail
    /// with [`NotDone::NoLeader`](raft_kv_types::error::NotDone::NoLeader). An election usually
    /// takes one to two seconds. The limit has no effect on a client of the member in this process.
    #[must_use]
    pub fn with_leader_timeout(mut self, timeout: Duration) -> Self {
        self.leader_timeout = Some(timeout);
        self
    }

    /// How long a request may take; see [`with_timeout`](Self::with_timeout).
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The member that requests are sent to.
    pub(crate) fn backend(&self) -> &ClientBackend {
        &self.backend
    }

    /// Announces that a lock or a session is about to be released in the background. If the member
    /// is in this process, its shutdown waits until the result is dropped.
    pub(super) fn begin_release(&self) -> Option<InProgress> {
        let ClientBackend::Local(here) = self.backend() else { return None };
        Some(here.service().ok()?.releases.begin())
    }

    /// The origin of the requests: this process, unless it serves others.
    pub(crate) fn origin(&self) -> &RequestOrigin {
        &self.origin
    }

    /// The caller that the client acts for.
    pub(crate) fn acts_for(&self) -> &Caller {
        &self.origin.caller
    }

    /// Returns this client with the current revision of users and roles. A remote client is
    /// unchanged, because its member looks them up for each request.
    pub(super) fn with_current_caller(&self) -> Result<Self, Error> {
        let mut client = self.clone();
        if let (ClientBackend::Local(here), caller @ Caller::User { .. }) =
            (self.backend(), self.acts_for())
        {
            client.origin.caller = here.service()?.member.read(|view| refreshed(view, caller))?;
        }
        Ok(client)
    }

    /// Sends a request and returns the content of its response.
    pub(crate) async fn send<C: Call>(&self, request: C) -> Result<Reply<C::Response>, Error> {
        content_of(self.call(request.into()).await).map(Reply::from)
    }

    /// Sends a request and waits for its single response. The other methods are typed versions of
    /// this one.
    pub(crate) fn call(&self, call: Request) -> BoxFuture<'_, ServiceResult> {
        // Boxed, so that the caller's future is small and the handlers are compiled only in this
        // crate.
        let may_start_job =
            matches!(&call, Request::Command { command, .. } if command.must_apply_alone());
        match self.backend() {
            ClientBackend::Local(here) if may_start_job && self.is_timeout_explicit => {
                Box::pin(async move {
                    let service = here.service()?;
                    let response = service.call_as(&self.origin, call, self.timeout);
                    let response = timeout(self.timeout + RESPONSE_MARGIN, response).await;
                    response.unwrap_or(Err(Error::Unknown(Unknown::Deadline)))
                })
            }
            ClientBackend::Remote(remote) if may_start_job && !self.is_timeout_explicit => {
                Box::pin(remote.call_awaiting_job(self.add_reason(call), self.timeout))
            }
            ClientBackend::Local(here) => Box::pin(async move {
                let service = here.service()?;
                service.call_as(&self.origin, call, self.timeout).await
            }),
            ClientBackend::Remote(remote) => match self.leader_timeout {
                Some(limit) if call.policy().effect == Effect::Read => {
                    Box::pin(remote.read_with_leader(call, self.timeout, limit))
                }
                _ => Box::pin(remote.call(self.add_reason(call), self.timeout)),
            },
        }
    }

    /// Sends an arbitrary request, even if no other method can express it.
    #[cfg(feature = "test-hooks")]
    pub fn call_for_test(&self, request: Request) -> BoxFuture<'_, ServiceResult> {
        self.call(request)
    }

    /// Adds the client's reason to a command for a remote member.
    fn add_reason(&self, mut call: Request) -> Request {
        if let (Request::Command { reason, .. }, Some(annotation)) =
            (&mut call, &self.origin.annotation)
        {
            reason.clone_from(&annotation.reason);
        }
        call
    }

    /// Writes a key, and returns the revision of the write.
    ///
    /// # Errors
    /// Returns [`Rejection::KeyTooLarge`] or [`Rejection::ValueTooLarge`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Revision, Error> {
        let request = PutRequest::new(bytes(key), bytes(value));
        Ok(self.put_with(request).await?.header.revision)
    }

    /// Returns a key with its value and revisions, or `None` if it does not exist. The read is
    /// linearizable.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        let response = self.range(RangeRequest::key(bytes(key))).await?.body;
        Ok(response.kvs.into_iter().next())
    }

    /// Returns all keys that start with `prefix`, in ascending order. If they may not fit in
    /// memory, use [`range_stream`](Self::range_stream) instead.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn get_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        Ok(self.range(RangeRequest::prefix(bytes(prefix))).await?.body.kvs)
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        Ok(self.delete_with(DeleteRequest::key(bytes(key))).await?.body.deleted > 0)
    }

    /// Watches one key for future changes.
    ///
    /// # Errors
    /// The same as for [`watch`](Self::watch). Cancel safe.
    pub async fn watch_key(&self, key: impl AsRef<[u8]>) -> Result<Events, Error> {
        Ok(self.watch(WatchRequest::key(bytes(key))).await?.into_events())
    }

    /// Watches all keys that start with `prefix` for future changes.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// let mut changes = client.watch_prefix("services/").await?;
    /// while let Some(event) = changes.next().await.transpose()? {
    ///     println!("{:?} {}", event.kind, event.kv.key.escape_ascii());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as for [`watch`](Self::watch). Cancel safe.
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Events, Error> {
        Ok(self.watch(WatchRequest::prefix(bytes(prefix))).await?.into_events())
    }

    /// Reads a range of keys. The read is linearizable unless the request is marked as
    /// serializable. The whole response is loaded into memory, however large it is.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`], [`Rejection::FutureRevision`],
    /// [`Rejection::ResponseTooLarge`] for a sorted or filtered range above
    /// [`MAX_RESPONSE_BYTES`](crate::limits::MAX_RESPONSE_BYTES). The [common errors](Self#errors)
    /// for reads also apply. Cancel safe.
    pub async fn range(&self, request: RangeRequest) -> Result<Reply<RangeResponse>, Error> {
        match self.send(call::Range(request.clone())).await {
            Err(Error::Rejected(Rejection::ResponseTooLarge { .. }))
                if request.comes_in_order() =>
            {
                Box::pin(async { self.range_stream(request).await?.read_to_end().await }).await
            }
            result => result,
        }
    }

    /// Reads a range of any size in chunks. All chunks show the same revision, and arrive in key
    /// order. Use [`range`](Self::range) instead if the response is small, or must be sorted or
    /// filtered.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// use raft_kv::{KeyRange, RangeRequest};
    ///
    /// let request = RangeRequest { range: KeyRange::all(), ..RangeRequest::default() };
    /// let mut stream = client.range_stream(request).await?;
    /// while let Some(chunk) = stream.next().await? {
    ///     println!("{} keys", chunk.response.kvs.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`], [`Rejection::FutureRevision`], [`Rejection::Invalid`] if
    /// the request has a sort order or a filter. The [common errors](Self#errors) for reads also
    /// apply. Cancel safe.
    pub async fn range_stream(&self, request: RangeRequest) -> Result<RangeStream, Error> {
        match self.backend() {
            ClientBackend::Local(here) => {
                let service = here.service()?;
                let range = service.range_stream_as(&self.origin, request, self.timeout).await?;
                Ok(RangeStream::local(range))
            }
            ClientBackend::Remote(remote) => {
                RangeStream::remote(remote.clone(), request, self.timeout).await
            }
        }
    }

    /// Lists one page of the keys and folders below a prefix, with their sizes. Unlike a range,
    /// this takes the same time however many keys there are. Each page is a linearizable read, so
    /// different pages may show different revisions.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`] without permission to read the prefix. The [common
    /// errors](Self#errors) for reads also apply. Cancel safe.
    pub async fn tree(&self, request: TreeRequest) -> Result<Reply<TreePage>, Error> {
        self.send(call::Tree(request)).await
    }

    /// Sends a command whose result has no content of interest.
    pub(crate) async fn command(&self, command: Command) -> Result<Header, Error> {
        let request = call::Command { command, idempotency_key: None, reason: String::new() };
        let header = self.send(request).await?.header;
        Ok(header)
    }

    /// Sends a command and returns the content of its result.
    pub(crate) async fn command_for<T: FromResponse>(
        &self,
        command: Command,
    ) -> Result<Reply<T>, Error> {
        let request = Request::Command { command, idempotency_key: None, reason: String::new() };
        content_of(self.call(request).await).map(Reply::from)
    }

    /// Runs a transaction at most once for each [`IdempotencyKey`]. If you repeat the call, it
    /// returns the first response again, so you can safely retry after an unknown outcome. The
    /// transaction can read only single keys, not ranges.
    ///
    /// A transaction without a write in either branch is simply executed again, so a repeat can
    /// return newer values.
    ///
    /// # Errors
    /// The same as for [`txn`](Self::txn). In addition, it is rejected without any change if its
    /// response exceeds 8 KiB. If cancelled, it may still take effect.
    pub async fn txn_once(
        &self,
        id: IdempotencyKey,
        request: Txn,
    ) -> Result<Reply<TxnResponse>, Error> {
        let command = Command::Txn(request);
        let reason = String::new();
        content_of(self.call(Request::Command { command, idempotency_key: Some(id), reason }).await)
            .map(Reply::from)
    }

    /// Writes a key, with options.
    ///
    /// # Errors
    /// Returns [`Rejection::LeaseNotFound`], [`Rejection::KeyNotFound`] with `ignore_value` or
    /// `ignore_lease`, exceeded size limits. The [common errors](Self#errors) for writes also
    /// apply. If cancelled, it may still take effect.
    pub async fn put_with(&self, request: PutRequest) -> Result<Reply<PutResponse>, Error> {
        self.command_for(Command::Put(request)).await
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn delete_with(
        &self,
        request: DeleteRequest,
    ) -> Result<Reply<DeleteResponse>, Error> {
        self.command_for(Command::Delete(request)).await
    }

    /// Runs a transaction. A read-only transaction does not create a log entry. In a transaction
    /// that writes, the conditions and ranges can read at most
    /// [`MAX_TXN_READ_KEYS`](crate::limits::MAX_TXN_READ_KEYS) keys in total.
    ///
    /// # Errors
    /// Returns [`Rejection::DuplicateKey`], exceeded limits. The [common errors](Self#errors) for
    /// writes also apply. If cancelled, it may still take effect.
    pub async fn txn(&self, request: Txn) -> Result<Reply<TxnResponse>, Error> {
        if request.is_read_only() {
            return self.send(call::ReadTxn(request)).await;
        }
        self.command_for(Command::Txn(request)).await
    }

    /// Removes the versions of keys that were replaced before `revision`. If `physical` is set, the
    /// call also waits until the responding member has removed them from its store.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`] or [`Rejection::FutureRevision`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn compact(&self, revision: Revision, physical: bool) -> Result<Header, Error> {
        Ok(self.send(call::Compact { revision, physical }).await?.header)
    }

    /// Removes a [fence](crate::orchestration::Fence) that was acquired with a wrong term.
    /// Afterwards, any term can acquire the fence, even the term of a former leader that is still
    /// running.
    ///
    /// # Errors
    /// Returns [`Rejection::ObjectNotFound`](crate::Rejection::ObjectNotFound);
    /// [`Rejection::Auth`](crate::Rejection::Auth) unless the caller is an administrator. The
    /// [common errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn reset_fence(&self, name: &str) -> Result<Header, Error> {
        Ok(self.send(call::ResetFence(raft_kv_orchestration::fence_key(name))).await?.header)
    }

    /// Watches keys, with all options. The changes arrive grouped by revision; see also
    /// [`Watch::into_events`].
    ///
    /// # Errors
    /// Returns [`Rejection::EmptyRange`] or [`Rejection::NegativeRevision`]. The [common
    /// errors](Self#errors) for reads also apply. Cancel safe.
    pub async fn watch(&self, request: WatchRequest) -> Result<Watch, Error> {
        self.open_watch(request, false).await
    }

    pub(crate) async fn open_watch(
        &self,
        request: WatchRequest,
        with_authors: bool,
    ) -> Result<Watch, Error> {
        match self.backend() {
            ClientBackend::Local(here) => {
                let service = here.service()?;
                let watch = service.watch_as(&self.origin, request, with_authors, self.timeout);
                watch.await.map(Watch::local)
            }
            ClientBackend::Remote(remote) => {
                Watch::remote(remote.clone(), request, with_authors, self.timeout).await
            }
        }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self.backend() {
            ClientBackend::Local(_) => "Client(local)",
            ClientBackend::Remote(_) => "Client(remote)",
        })
    }
}
