//! Sends requests to a remote member over QUIC. A request is retried at another endpoint only if it
//! certainly had no effect, or if repeating it is harmless.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_formats::messages::policy::Effect;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_net::{MemberConnection, ResponseStream, log_panic};
use raft_kv_pki::endpoints::host_port;
use raft_kv_pki::renewal_status::RenewalStatus;
use raft_kv_pki::{ConnectionPurpose, Credentials};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv_types::{Header, Member, Role};
use tokio::sync::{RwLock, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::outgoing::{decode_response, unexpected};

/// Pause before the endpoints are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The pause after a member has reported that it stopped, because a restart takes longer.
const LONG_PAUSE: Duration = Duration::from_millis(250);
/// How long the switch to a new certificate waits for requests on the old connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a switch to a new certificate waits for the new connection. After that, each request
/// makes its own attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rejected certificate is retried, because a renewal may be about to replace it.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a client checks whether the members at its endpoints have new addresses.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(10);
/// A warning is logged once this many consecutive checks of the addresses have failed.
const MEMBERS_FAILURES: u64 = 3;
/// If a lease renewal gets no response within this time, it is sent to the next endpoint. The
/// timeout doubles with each attempt.
const LEASE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a request that has outlasted its timeout checks whether its job is still running.
const JOB_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a client that waits for a response checks whether the member knows a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The total size of the requests in flight, in units of [`SENT_UNIT_BYTES`]. The rest of a burst
/// waits in the client, because a member has limited memory for it. Requests that are smaller than
/// one unit never wait.
const SENT_UNITS: usize = 1024;
const SENT_UNIT_BYTES: usize = 16 * 1024;

/// The outcome of the latest use of an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EndpointHealth {
    /// The endpoint has accepted a connection.
    Working,
    /// The connection to the endpoint had to be given up.
    Failed,
}

/// A client connection over QUIC.
///
/// Its certificate can be replaced while it is in use. Requests in progress complete on the old
/// connection, which stays open until the last of them has finished. Later requests use a new
/// connection.
pub struct RemoteConnection {
    /// The endpoints in the order in which they are tried. Endpoints that failed recently come
    /// last.
    endpoints: Mutex<Vec<String>>,
    credentials: Mutex<Credentials>,
    /// Counts the changes of the certificate.
    certificates: watch::Sender<u64>,
    current: Mutex<Option<Arc<MemberConnection>>>,
    /// Why a member closed the last connection, if the reason was the current certificate.
    refusal: Mutex<Option<Rejection>>,
    /// Held while connecting, so that requests and watches that fail together share one new
    /// connection.
    connecting: tokio::sync::Mutex<()>,
    /// Each request in progress holds a read lock, and a change of the certificate takes the write
    /// lock. The change waits for these requests because the cluster closes the old connection soon
    /// after it has seen the new certificate.
    in_progress: RwLock<()>,
    /// Limits the large requests in progress to [`SENT_UNITS`].
    sent: Semaphore,
    /// The task that keeps the certificate current, if there is one, and its status.
    renewer: Mutex<Option<(AbortHandle, watch::Receiver<RenewalStatus>)>>,
}

/// An open response stream.
pub struct OpenStream {
    /// The messages after the first.
    pub stream: ResponseStream,
    /// The header of the first message.
    pub header: Header,
    /// The content of the first message.
    pub first: Response,
    /// The connection, so that it can be closed if the stream fails.
    pub connection: Arc<MemberConnection>,
}

/// The next step after an attempt to send a request to a member.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
enum AfterAttempt {
    /// Return this result to the caller.
    Return(ServiceResult),
    /// Return this error to the caller, and send later requests to another member.
    Leave(Error),
    /// Send the request to another member, or return this error if there is no time left.
    Retry(Error),
}

/// Decides whether one request is sent again.
struct Retries {
    /// Whether the request can safely be executed twice.
    repeatable: bool,
    /// Whether the client knows another endpoint.
    has_alternative: bool,
    /// The number of members that were lagging or paused. Each endpoint is asked only once.
    lagging: usize,
}

/// What a request does if it has been sent, but has no response when its time is up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtDeadline {
    GiveUp,
    AwaitJob,
}

impl Retries {
    fn after_response(&mut self, response: ServiceResult, endpoints: usize) -> AfterAttempt {
        let Err(error) = response else { return AfterAttempt::Return(response) };
        match error {
            Error::NotDone(NotDone::ShuttingDown) => AfterAttempt::Retry(error),
            Error::NotDone(NotDone::Lagging { .. } | NotDone::DiskFull)
                if self.lagging + 1 < endpoints =>
            {
                self.lagging += 1;
                AfterAttempt::Retry(error)
            }
            Error::Stopped(_) | Error::Unknown(Unknown::ShuttingDown) if self.repeatable => {
                AfterAttempt::Retry(error)
            }
            // The member may be cut off from the others.
            Error::NotDone(NotDone::NoLeader) => AfterAttempt::Leave(error),
            Error::NotDone(NotDone::Deadline) | Error::Unknown(Unknown::Deadline) => {
                self.timed_out(error)
            }
            _ => AfterAttempt::Return(Err(error)),
        }
    }

    fn after_lost_connection(&self, error: Error) -> AfterAttempt {
        match error {
            Error::NotDone(_) => AfterAttempt::Retry(error),
            Error::Unknown(_) if self.repeatable => AfterAttempt::Retry(error),
            _ => AfterAttempt::Return(Err(error)),
        }
    }

    /// Handles a request that was sent, but got no response in time.
    fn after_deadline(&self) -> AfterAttempt {
        self.timed_out(match self.repeatable {
            true => Error::NotDone(NotDone::Deadline),
            false => Error::Unknown(Unknown::Deadline),
        })
    }

    fn timed_out(&self, error: Error) -> AfterAttempt {
        if self.has_alternative {
            AfterAttempt::Leave(error)
        } else {
            AfterAttempt::Return(Err(error))
        }
    }
}

impl RemoteConnection {
    /// Connects to the first of `endpoints` that responds.
    pub async fn connect(endpoints: &[String], credentials: Credentials) -> Result<Self, Error> {
        let remote = Self::new(endpoints, credentials)?;
        remote.connection().await?;
        Ok(remote)
    }

    /// Like [`connect`](Self::connect), but does not connect until the first request.
    pub fn new(endpoints: &[String], credentials: Credentials) -> Result<Self, Rejection> {
        // A member would reject this certificate too. However, a worker's endpoints are TCP ports,
        // so a QUIC connection to them would only time out.
        if credentials.identity().is_ok_and(|identity| identity.role == Role::Worker) {
            let why = "it belongs to a worker, which cannot send client requests; use a client \
                       certificate from `raft-kv cert issue`";
            return Err(Rejection::invalid("certificate", why));
        }

        let endpoints =
            endpoints.iter().map(|endpoint| host_port(endpoint)).collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            endpoints: Mutex::new(endpoints),
            credentials: Mutex::new(credentials),
            certificates: watch::Sender::new(0),
            current: Mutex::new(None),
            refusal: Mutex::new(None),
            connecting: tokio::sync::Mutex::new(()),
            in_progress: RwLock::new(()),
            sent: Semaphore::new(SENT_UNITS),
            renewer: Mutex::new(None),
        })
    }

    /// Returns the current connection, or opens a new one.
    async fn connection(&self) -> Result<Arc<MemberConnection>, Error> {
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }

        // Another request may connect while this one waits for the lock.
        let _connecting = self.connecting.lock().await;
        if let Some(connection) = self.open_connection() {
            return Ok(connection);
        }

        let endpoints = self.endpoints.lock().clone();
        let credentials = self.credentials();
        let connection =
            MemberConnection::connect(&endpoints, &credentials, ConnectionPurpose::Client)
                .await
                .map_err(|error| self.explain(error))?;

        *self.refusal.lock() = None;
        self.reorder_endpoints(connection.endpoint(), EndpointHealth::Working);
        let connection = Arc::new(connection);

        // If the certificate was replaced in the meantime, use this connection only once.
        if self.credentials.lock().chain == credentials.chain {
            *self.current.lock() = Some(connection.clone());
        }
        Ok(connection)
    }

    /// If a member has already rejected the certificate, returns that rejection instead of a failed
    /// handshake, which anyone could have caused. After `ca rotate --stolen`, the rejection is the
    /// last message that this client can verify, because it does not know the new root.
    fn explain(&self, error: Error) -> Error {
        match (&error, &*self.refusal.lock()) {
            (Error::Rejected(Rejection::HandshakeFailed { .. }), Some(refusal)) => {
                refusal.clone().into()
            }
            _ => error,
        }
    }

    /// Returns the current connection, unless it has been closed.
    fn open_connection(&self) -> Option<Arc<MemberConnection>> {
        let current = self.current.lock().clone()?;
        if current.is_closed() {
            self.discard(&current);
            return None;
        }
        Some(current)
    }

    /// Moves the endpoints that precede `endpoint` to the end of the list, because they have
    /// failed. If `endpoint` has failed as well, it is moved too.
    fn reorder_endpoints(&self, endpoint: &str, health: EndpointHealth) {
        let mut endpoints = self.endpoints.lock();
        if let Some(at) = endpoints.iter().position(|known| known == endpoint) {
            endpoints.rotate_left(at + usize::from(health == EndpointHealth::Failed));
        }
    }

    /// Discards a failed connection. The next request tries the other endpoints first.
    pub fn discard(&self, connection: &Arc<MemberConnection>) {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|now| Arc::ptr_eq(now, connection)) {
            *current = None;
            *self.refusal.lock() = connection.refusal();
            self.reorder_endpoints(connection.endpoint(), EndpointHealth::Failed);
        }
    }

    /// Makes the next request use another endpoint.
    pub fn leave_endpoint(&self) {
        let current = self.current.lock().clone();
        if let Some(current) = current {
            self.discard(&current);
        }
    }

    /// The current credentials.
    pub fn credentials(&self) -> Credentials {
        self.credentials.lock().clone()
    }

    /// Returns a receiver that is notified each time the certificate is replaced.
    pub fn certificates(&self) -> watch::Receiver<u64> {
        self.certificates.subscribe()
    }

    /// Switches to `credentials`, after waiting briefly for the requests in progress. New requests
    /// wait for the switch, and then use the new connection.
    pub async fn switch_credentials(&self, credentials: Credentials) {
        let same_leaf = self.credentials.lock().chain == credentials.chain;
        if same_leaf {
            *self.credentials.lock() = credentials;
            return;
        }

        let exclusive = timeout(DRAIN_TIMEOUT, self.in_progress.write()).await;
        *self.credentials.lock() = credentials;
        *self.current.lock() = None;
        *self.refusal.lock() = None;

        // Connect even if there are no requests: the cluster waits until it has seen the new
        // certificate.
        let _ = timeout(CONNECT_TIMEOUT, self.connection()).await;
        self.certificates.send_modify(|count| *count += 1);
        drop(exclusive);
    }

    /// Registers the task that keeps the certificate current. It is aborted when this value is
    /// dropped.
    pub fn set_renewer(&self, renewer: AbortHandle, renewals: watch::Receiver<RenewalStatus>) {
        *self.renewer.lock() = Some((renewer, renewals));
    }

    /// The status of the task that keeps the certificate current, if there is one.
    pub fn renewals(&self) -> Option<watch::Receiver<RenewalStatus>> {
        self.renewer.lock().as_ref().map(|(_, renewals)| renewals.clone())
    }

    /// Whether to retry after a connection attempt failed with `error`: no endpoint responded, or a
    /// new certificate may be on the way. `since` is the time of the first rejection.
    fn should_retry(&self, error: &Error, since: &mut Option<Instant>) -> bool {
        match error {
            Error::NotDone(_) => true,
            Error::Rejected(why)
                if why.needs_new_credentials() && self.renewer.lock().is_some() =>
            {
                since.get_or_insert_with(Instant::now).elapsed() < RENEWAL_TIMEOUT
            }
            _ => false,
        }
    }

    /// Sends a request and waits for its single response.
    pub async fn call(&self, call: Request, timeout: Duration) -> ServiceResult {
        self.call_with(call, timeout, AtDeadline::GiveUp).await
    }

    /// Like [`call`](Self::call), for a request that may start a job, such as a large delete. Once
    /// the request has been sent, it does not time out while the member reports a running job.
    pub async fn call_awaiting_job(&self, call: Request, timeout: Duration) -> ServiceResult {
        self.call_with(call, timeout, AtDeadline::AwaitJob).await
    }

    async fn call_with(
        &self,
        call: Request,
        timeout: Duration,
        at_deadline: AtDeadline,
    ) -> ServiceResult {
        let deadline = Instant::now() + timeout;
        let repeatable = call.policy().effect != Effect::Write;
        let request = call.to_bytes();

        let units = (request.len() / SENT_UNIT_BYTES).min(SENT_UNITS) as u32;
        let _sent = timeout_at(deadline, self.sent.acquire_many(units))
            .await
            .map_err(|_| Error::NotDone(NotDone::Busy))?;

        let has_alternative = self.endpoints.lock().len() > 1;
        // With the usual timeout, a lease could expire before another member is tried.
        let is_urgent = has_alternative && matches!(call, Request::LeaseKeepAlive(_));
        let mut attempt_timeout = if is_urgent { LEASE_ATTEMPT_TIMEOUT } else { timeout };
        let mut retries = Retries { repeatable, has_alternative, lagging: 0 };
        let mut first_rejection = None;

        loop {
            let timed_out = |_| Error::NotDone(NotDone::Deadline);
            let in_progress =
                timeout_at(deadline, self.in_progress.read()).await.map_err(timed_out)?;
            let connection =
                match timeout_at(deadline, self.connection()).await.map_err(timed_out)? {
                    Ok(connection) => connection,
                    Err(error) if self.should_retry(&error, &mut first_rejection) => {
                        drop(in_progress);
                        self.pause(deadline, error).await?;
                        continue;
                    }
                    Err(error) => return Err(error),
                };

            let attempt_end = deadline.min(Instant::now() + attempt_timeout);
            let timed_out = async {
                sleep_until(attempt_end).await;
                if at_deadline == AtDeadline::AwaitJob {
                    job_ended(&connection).await;
                }
            };
            let response = tokio::select! {
                biased;
                response = self.ask(&connection, &request, repeatable) => Some(response),
                () = timed_out => None,
            };
            drop(in_progress);

            let next = match response {
                Some(Ok(bytes)) => {
                    retries.after_response(decode_response(bytes), self.endpoints.lock().len())
                }
                Some(Err(error)) => retries.after_lost_connection(error),
                None if attempt_end < deadline => {
                    attempt_timeout *= 2;
                    AfterAttempt::Retry(Error::NotDone(NotDone::Deadline))
                }
                None => retries.after_deadline(),
            };
            match next {
                AfterAttempt::Return(result) => return result,
                AfterAttempt::Leave(error) => {
                    self.discard(&connection);
                    return Err(error);
                }
                AfterAttempt::Retry(error) => {
                    self.discard(&connection);
                    self.pause(deadline, error).await?;
                }
            }
        }
    }

    /// Sends a request and waits for its response. If the member stops responding, later requests
    /// use another member. A repeatable request then fails at once so that it can be retried,
    /// whereas any other request keeps waiting.
    async fn ask(
        &self,
        connection: &Arc<MemberConnection>,
        request: &bytes::Bytes,
        repeatable: bool,
    ) -> Result<bytes::Bytes, Error> {
        let response = ask(connection, request);
        tokio::pin!(response);

        tokio::select! {
            biased;
            response = &mut response => return response,
            () = connection.silence() => self.discard(connection),
        }
        if repeatable { Err(Error::Unknown(Unknown::ConnectionLost)) } else { response.await }
    }

    /// Like [`call`](Self::call), but for a request that changes nothing. It gives up once the
    /// member has been without a leader for `limit`.
    pub async fn read_with_leader(
        &self,
        call: Request,
        timeout: Duration,
        limit: Duration,
    ) -> ServiceResult {
        let leaderless = async {
            let mut since = None;
            while since.is_none_or(|since: Instant| since.elapsed() < limit) {
                sleep(LEADER_CHECK_INTERVAL).await;
                // A member responds to this request from its local state, so it works without a
                // leader.
                let response = self.call(Request::Info, timeout).await;
                let is_leaderless =
                    matches!(&response, Ok((_, Response::Info(info))) if info.leader.is_none());
                since = if is_leaderless { since.or_else(|| Some(Instant::now())) } else { None };
            }
        };

        tokio::select! {
            biased;
            response = self.call(call, timeout) => response,
            () = leaderless => Err(Error::NotDone(NotDone::NoLeader)),
        }
    }

    /// Waits before the next attempt, or returns `error` if the deadline would pass.
    async fn pause(&self, deadline: Instant, error: Error) -> Result<(), Error> {
        let pause = if matches!(error, Error::Stopped(_)) { LONG_PAUSE } else { RETRY_DELAY };
        if Instant::now() + pause >= deadline {
            return Err(error);
        }
        sleep(pause).await;
        Ok(())
    }

    /// Sends a read-only request with a streamed response, and waits for the first message.
    pub async fn open(&self, call: &Request, deadline: Instant) -> Result<OpenStream, Error> {
        let request = call.to_bytes();
        let timed_out = |_| Error::NotDone(NotDone::Deadline);
        let mut first_rejection = None;

        loop {
            let connection =
                match timeout_at(deadline, self.connection()).await.map_err(timed_out)? {
                    Ok(connection) => connection,
                    Err(error) if self.should_retry(&error, &mut first_rejection) => {
                        self.pause(deadline, error).await?;
                        continue;
                    }
                    Err(error) => return Err(error),
                };

            let first_message = async {
                tokio::select! {
                    biased;
                    begun = begin(&connection, &request) => begun,
                    () = connection.silence() => Err(Error::Unknown(Unknown::ConnectionLost)),
                }
            };
            let error = match timeout_at(deadline, first_message).await.map_err(timed_out) {
                Ok(Ok((stream, header, first))) => {
                    return Ok(OpenStream { stream, header, first, connection });
                }
                Ok(Err(error)) | Err(error) => error,
            };

            if !error.may_succeed_elsewhere() {
                return Err(error);
            }
            self.discard(&connection);
            self.pause(deadline, error).await?;
        }
    }
}

/// Keeps the endpoints up to date when members get new addresses, for as long as the client exists.
/// Otherwise, the client would lose contact with the cluster once every member had moved.
pub fn follow_members(remote: &Arc<RemoteConnection>) {
    let remote = Arc::downgrade(remote);
    #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
    tokio::spawn(log_panic("member-addresses", async move {
        let mut known = Vec::new();
        let mut failures = 0_u64;
        loop {
            sleep(MEMBERS_INTERVAL).await;
            let Some(remote) = remote.upgrade() else { return };

            match remote.call(Request::Members, DEFAULT_REQUEST_TIMEOUT).await {
                Ok((_, Response::Members(members))) => {
                    {
                        let mut endpoints = remote.endpoints.lock();
                        *endpoints = endpoints_after_moves(&endpoints, &known, &members);
                    }
                    known = members;
                    failures = 0;
                }
                other => {
                    failures += 1;
                    if failures == MEMBERS_FAILURES {
                        let error =
                            other.map_or_else(|error| error, |(_, response)| unexpected(&response));
                        tracing::warn!(%error, "failed to ask for the addresses of the members; \
                                                retrying");
                    }
                }
            }
        }
    }));
}

/// Returns the endpoints, using the new address of each member that has moved.
fn endpoints_after_moves(endpoints: &[String], before: &[Member], after: &[Member]) -> Vec<String> {
    let current = |endpoint: &String| {
        let member = before.iter().find(|member| member.record.addr == *endpoint)?;
        let member = after.iter().find(|now| now.record.id == member.record.id)?;
        Some(member.record.addr.clone())
    };
    endpoints.iter().map(|endpoint| current(endpoint).unwrap_or_else(|| endpoint.clone())).collect()
}

impl Drop for RemoteConnection {
    fn drop(&mut self) {
        if let Some((renewer, _)) = self.renewer.lock().take() {
            renewer.abort();
        }
    }
}

/// Sends `request` and waits for its single response. Returns [`Error::NotDone`] if the request was
/// certainly not sent in full. If it was sent but no response arrived, returns [`Error::Unknown`],
/// regardless of why the connection was closed.
async fn ask(connection: &MemberConnection, request: &bytes::Bytes) -> Result<bytes::Bytes, Error> {
    let mut stream = send(connection, request).await?;
    stream.finish();
    let response = stream.next().await;
    response.ok().flatten().ok_or(Error::Unknown(Unknown::ConnectionLost))
}

/// Completes once the member no longer reports a running job, and the job's result has had time to
/// arrive.
async fn job_ended(connection: &MemberConnection) {
    let request = Request::Info.to_bytes();
    let has_job = async || {
        let response = timeout(DEFAULT_REQUEST_TIMEOUT, ask(connection, &request)).await;
        let Ok(Ok(bytes)) = response else { return false };
        matches!(decode_response(bytes), Ok((_, Response::Info(info))) if info.job.is_some())
    };

    while has_job().await {
        sleep(JOB_CHECK_INTERVAL).await;
    }
    sleep(JOB_CHECK_INTERVAL).await;
}

/// Sends a request with a streamed response, and returns the stream and its first message.
async fn begin(
    connection: &MemberConnection,
    request: &bytes::Bytes,
) -> Result<(ResponseStream, Header, Response), Error> {
    let mut stream = send(connection, request).await?;
    let first =
        stream.next().await.ok().flatten().ok_or(Error::Unknown(Unknown::ConnectionLost))?;
    let (header, response) = decode_response(first)?;
    Ok((stream, header, response))
}

async fn send(
    connection: &MemberConnection,
    request: &bytes::Bytes,
) -> Result<ResponseStream, Error> {
    connection.open_stream(request.clone()).await.map_err(|error| match error {
        // The cluster closed the connection because it no longer trusts the certificate. Nothing
        // was done, and the next connection attempt shows whether a newer certificate is available.
        Error::Rejected(rejection) if connection.is_closed() => {
            Error::NotDone(NotDone::Unreachable(rejection.to_string()))
        }
        error => error,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use raft_kv_net::{AcceptedConnection, Endpoint, LiveTrust};
    use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject};
    use raft_kv_types::{
        AlarmKind, AlarmRequest, AuthChange, CaRequest, ClusterId, MemberRecord, MemberRole,
        NodeId, QuotaRequest, Role,
    };

    use super::*;

    /// Issues certificates of a new cluster.
    fn issuer() -> impl Fn(u64, Role) -> Credentials {
        let (cluster, now) = (ClusterId(1), std::time::SystemTime::now());
        let root = RootKey::generate(cluster, now);
        move |node, role| {
            let (node, name, hosts) = (NodeId(node), "tester".into(), Vec::new());
            root.issue_credentials(
                &Subject { cluster, node, role, name, hosts },
                now,
                LEAF_VALIDITY,
            )
            .unwrap()
        }
    }

    fn listen(own: Credentials) -> (Endpoint, String) {
        let trust = LiveTrust::new(own).unwrap();
        let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), trust).unwrap();
        let addr = endpoint.local_addr().to_string();
        (endpoint, addr)
    }

    /// A client of a member that reads each request and never responds, and the number of requests.
    async fn client_without_responses() -> (RemoteConnection, Arc<AtomicU32>) {
        let credentials = issuer();
        let (endpoint, addr) = listen(credentials(1, Role::Manager));
        let received = Arc::new(AtomicU32::new(0));
        let counter = received.clone();
        tokio::spawn(async move {
            while let Some(accepted) = endpoint.accept().await {
                let AcceptedConnection::Client(connection) = accepted else { continue };
                let counter = counter.clone();
                tokio::spawn(async move {
                    while let Some(mut stream) = connection.next_stream().await {
                        counter.fetch_add(u32::from(stream.recv().await.is_ok()), Ordering::SeqCst);
                    }
                });
            }
        });
        (RemoteConnection::connect(&[addr], credentials(2, Role::Client)).await.unwrap(), received)
    }

    /// Regression test: requests that were missing in a list of writes used to be sent again after
    /// a broken connection.
    #[tokio::test]
    async fn writes_are_sent_only_once() {
        let (remote, received) = client_without_responses().await;

        for request in [
            Request::Auth(AuthChange::Disable),
            Request::Quota(QuotaRequest::Set(None)),
            Request::Alarm(AlarmRequest::Activate(NodeId(1), AlarmKind::DiskLow)),
            Request::MemberUpdate(MemberRecord::default()),
            Request::Trust(CaRequest::Abort),
            Request::Trust(CaRequest::TokenRevoke("t".into())),
            Request::Trust(CaRequest::NodeReadmit(NodeId(1))),
            Request::Trust(CaRequest::Autolock(true)),
            Request::Trust(CaRequest::UnlockKeyRotate(None)),
        ] {
            received.store(0, Ordering::SeqCst);
            let answered = remote.call(request.clone(), Duration::from_secs(1)).await;
            assert_eq!(answered, Err(Error::Unknown(Unknown::ConnectionLost)), "{request:?}");
            assert_eq!(received.load(Ordering::SeqCst), 1, "{request:?}");
        }

        // Reads are repeated.
        remote.call(Request::Quota(QuotaRequest::Show), Duration::from_secs(1)).await.unwrap_err();
        assert!(received.load(Ordering::SeqCst) > 2);
    }

    #[tokio::test]
    async fn reads_leave_a_member_that_hangs() {
        let credentials = issuer();

        let (sender, receiver) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let own = credentials(1, Role::Manager);

        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let (endpoint, addr) = listen(own);
                sender.send(addr).unwrap();
                let Some(AcceptedConnection::Client(connection)) = endpoint.accept().await else {
                    return;
                };
                let _request = connection.next_stream().await;
                // Blocks the only thread of this member until the test ends.
                let _ = ended.recv();
            });
        });
        let hanging = receiver.recv().unwrap();

        let remote =
            RemoteConnection::connect(std::slice::from_ref(&hanging), credentials(2, Role::Client))
                .await
                .unwrap();

        let (endpoint, addr) = listen(credentials(3, Role::Manager));
        tokio::spawn(async move {
            while let Some(accepted) = endpoint.accept().await {
                let AcceptedConnection::Client(connection) = accepted else { continue };
                while let Some(mut stream) = connection.next_stream().await {
                    let response: ServiceResult = Ok((Header::default(), Response::Done));
                    if stream.recv().await.is_ok() {
                        let _ = stream.send(response.to_bytes()).await;
                    }
                }
            }
        });
        remote.endpoints.lock().push(addr.clone());

        let response =
            remote.call(Request::Quota(QuotaRequest::Show), DEFAULT_REQUEST_TIMEOUT).await;
        assert_eq!(response, Ok((Header::default(), Response::Done)));
        assert_eq!(*remote.endpoints.lock(), [addr, hanging], "a member that failed is tried last");

        drop(end);
    }

    #[test]
    fn endpoints_follow_their_members() {
        let members = |addresses: &[&str]| -> Vec<Member> {
            let record = |(id, addr): (usize, &&str)| MemberRecord {
                id: NodeId(id as u64),
                addr: (*addr).to_owned(),
                ..MemberRecord::default()
            };
            let member = |record| Member { record, role: MemberRole::Voter };
            addresses.iter().enumerate().map(record).map(member).collect()
        };

        let check = |endpoints: &[&str], after: &[&str], expect: &[&str]| {
            let endpoints: Vec<String> =
                endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect();
            let actual = endpoints_after_moves(
                &endpoints,
                &members(&["a:1", "b:1", "c:1"]),
                &members(after),
            );
            assert_eq!(actual, expect);
        };

        check(&["a:1", "b:1"], &["a:1", "b:2", "c:1"], &["a:1", "b:2"]);
        check(&["a:1", "b:1"], &["b:1", "a:1", "c:1"], &["b:1", "a:1"]);

        // A removed member, and an endpoint that is no member's address.
        check(&["c:1", "balancer:1"], &["a:2", "b:2"], &["c:1", "balancer:1"]);
    }

    #[test]
    fn endpoints() {
        let check =
            |text: &str, expect: Option<&str>| assert_eq!(host_port(text).ok().as_deref(), expect);
        check("https://127.0.0.1:2380", Some("127.0.0.1:2380"));
        check("https://a.example:1/", Some("a.example:1"));
        check("[::1]:7", Some("[::1]:7"));
        check("http://a:1", None);
        check("a", None);
        check("", None);
        check("a:99999", None);
    }
}
