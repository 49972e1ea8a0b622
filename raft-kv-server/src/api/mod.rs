//! What all services share: the member and its caller, time limits, the end of streams, memory
//! budgets, and the gRPC status of each error.

pub(crate) mod connection;
pub mod deadline;
pub mod departure;
pub mod guarded_body;
mod list_items;
pub mod request_memory;
pub mod response_budget;
pub mod response_stream;
pub mod status;
pub mod unread_response;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderMap;
use raft_kv::auth::Caller;
use raft_kv::cluster::RaftRole;
use raft_kv::serving::limits::{MAX_CLIENT_STREAMS, MAX_TXN_OPS, WATCH_PROGRESS_INTERVALS};
use raft_kv::serving::{ClientCertificate, TokenInUse};
use raft_kv::{ClusterId, Error, Leadership, LocalMember, NodeId};
use tokio::sync::watch::Receiver;
use tonic::{Request, Response, Status};

use self::response_budget::{BudgetPermit, ResponseBudget};
use crate::telemetry::metrics::Metrics;
#[cfg(feature = "otlp")]
use crate::telemetry::traces::Tracer;

/// The metadata with the reason for a change.
const REASON: http::HeaderName = http::HeaderName::from_static("raft-kv-reason");
/// Default interval of progress notifications for idle watchers that request them.
const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// The result of a gRPC call.
pub type RpcResult<T> = Result<Response<T>, Status>;

/// The options of etcd that concern the API of one member.
#[derive(Clone, Copy, Debug)]
pub struct ApiOptions {
    /// Maximum number of operations in each list of a transaction, up to
    /// [`MAX_STORE_TXN_OPS`](raft_kv::limits::MAX_STORE_TXN_OPS).
    pub max_txn_ops: usize,
    /// A lower limit than the store's on the size of a put, delete or transaction, in bytes.
    pub max_request_bytes: Option<usize>,
    /// Maximum number of requests in progress on one connection.
    pub max_streams: u32,
    /// Whether the JSON gateway is served.
    pub has_gateway: bool,
    /// Maximum number of learners that wait for `MemberPromote`.
    pub max_learners: usize,
    /// Whether peer URLs are listed with `https://`, or else with `http://`. Tools compare them
    /// with their own.
    pub has_https_peers: bool,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            max_txn_ops: MAX_TXN_OPS,
            max_request_bytes: None,
            max_streams: MAX_CLIENT_STREAMS,
            has_gateway: true,
            max_learners: 1,
            has_https_peers: true,
        }
    }
}

/// The state that all services share: the member's client, its IDs, the budget for responses,
/// metrics, and settings. It implements the services that need nothing else.
#[derive(Clone, Debug)]
pub struct EtcdApi {
    client: LocalMember,
    cluster: ClusterId,
    member: NodeId,
    pub(crate) leadership: Receiver<Leadership>,
    budget: ResponseBudget,
    pub(crate) watch_progress_interval: Duration,
    #[cfg(feature = "otlp")]
    tracer: Option<Tracer>,
    options: ApiOptions,
    metrics: Arc<Metrics>,
}

/// The identity of the sender of a request. The listener adds the [`ClientCertificate`] of the
/// connection to the extensions of each request. After its node is removed, its requests change
/// nothing.
#[derive(Clone, Debug, Default)]
pub struct CallerIdentity {
    token: Option<String>,
    /// Set as soon as this member can verify the token, which does not expire from then on.
    token_in_use: Arc<OnceLock<TokenInUse>>,
    pub(crate) certificate: Option<ClientCertificate>,
}

impl CallerIdentity {
    /// Reads the identity from `request`.
    pub fn of<T>(request: &Request<T>) -> Self {
        let sender = Sender::of(request);
        let token = sender.token().map(str::to_owned);
        Self { token, token_in_use: Arc::default(), certificate: sender.certificate.cloned() }
    }

    /// The same sender, identified only by its certificate.
    pub(crate) fn without_token(self) -> Self {
        Self { token: None, ..self }
    }
}

/// The sender of a request, as the request itself shows it: by its headers, and by the certificate
/// of its connection.
#[derive(Clone, Copy, Debug)]
pub struct Sender<'a> {
    /// The metadata of the request.
    pub headers: &'a HeaderMap,
    /// See [`CallerIdentity`].
    pub certificate: Option<&'a ClientCertificate>,
}

impl<'a> Sender<'a> {
    /// The sender of `request`.
    pub fn of<T>(request: &'a Request<T>) -> Self {
        Self { headers: request.metadata().as_ref(), certificate: request.extensions().get() }
    }

    /// Whether it wants an error from a member without a leader (`hasleader`).
    pub(crate) fn needs_leader(self) -> bool {
        self.headers.get("hasleader").is_some_and(|value| value == "true")
    }

    fn token(self) -> Option<&'a str> {
        let text =
            |name: &str| self.headers.get(name)?.to_str().ok().filter(|text| !text.is_empty());
        text("token").or_else(|| text("authorization"))
    }
}

impl EtcdApi {
    /// The context for the services of the member that `client` belongs to.
    pub fn new(client: LocalMember, cluster: ClusterId, member: NodeId) -> Self {
        let leadership = client.leadership();
        let pool = client.memory_pool();
        let budget =
            ResponseBudget::new(pool.small_responses.clone(), pool.large_responses.clone());

        Self {
            client,
            cluster,
            member,
            leadership,
            budget,
            watch_progress_interval: WATCH_PROGRESS_INTERVAL,
            #[cfg(feature = "otlp")]
            tracer: None,
            options: ApiOptions::default(),
            metrics: Arc::new(Metrics::new()),
        }
    }

    /// Replaces the default options.
    #[must_use]
    pub fn with_options(self, options: ApiOptions) -> Self {
        Self { options, ..self }
    }

    pub(crate) fn options(&self) -> &ApiOptions {
        &self.options
    }

    /// Rejects a request above [`ApiOptions::max_request_bytes`].
    pub(crate) fn check_size(&self, request: &impl prost::Message) -> Result<(), Status> {
        match self.options.max_request_bytes {
            Some(most) if request.encoded_len() > most => {
                Err(Status::invalid_argument(status::text::TOO_LARGE))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the budget for responses that are being sent.
    #[must_use]
    pub fn with_budget(mut self, budget: ResponseBudget) -> Self {
        self.budget = budget;
        self
    }

    /// The budget for responses that are being sent. All services and all clones of this context
    /// share it.
    pub fn budget(&self) -> &ResponseBudget {
        &self.budget
    }

    /// The share of the budget that the caller of `client` has.
    pub fn budget_for(&self, client: &LocalMember) -> ResponseBudget {
        self.budget.for_caller(client.node())
    }

    /// A response that keeps its part of the budget until it is sent.
    pub(crate) fn with_permit<T>(&self, (message, permit): (T, BudgetPermit)) -> Response<T> {
        self.budget.respond(message, permit)
    }

    /// Waits for `bytes` of the budget of `client`, and only then builds the response with `read`.
    pub(crate) async fn reserved<T: prost::Message>(
        &self,
        client: &LocalMember,
        bytes: usize,
        read: impl Future<Output = Result<T, Status>>,
    ) -> RpcResult<T> {
        let reserved = self.budget_for(client).reserve(bytes).await;
        Ok(reserved.respond(read.await?))
    }

    /// Builds a response with `read`. If the budget of `client` has no room for it, it is dropped,
    /// and built again once there is.
    pub(crate) async fn fetched<T: prost::Message, F: Future<Output = Result<T, Error>>>(
        &self,
        client: &LocalMember,
        read: impl Fn() -> F,
    ) -> Result<Response<T>, Error> {
        Ok(self.with_permit(self.budget_for(client).fetch(T::encoded_len, read).await?))
    }

    /// Sets the interval of progress notifications to idle watches, within
    /// [`WATCH_PROGRESS_INTERVALS`]. The actual interval is up to a tenth longer.
    #[must_use]
    pub fn with_watch_progress_interval(mut self, interval: Duration) -> Self {
        let (shortest, longest) = WATCH_PROGRESS_INTERVALS;
        self.watch_progress_interval = interval.clamp(shortest, longest);
        self
    }

    /// Lets the listener trace requests.
    #[must_use]
    #[cfg(feature = "otlp")]
    pub fn with_tracer(self, tracer: Option<Tracer>) -> Self {
        Self { tracer, ..self }
    }

    /// Selects the requests that are traced; `None` if traces are off.
    #[cfg(feature = "otlp")]
    pub fn tracer(&self) -> Option<&Tracer> {
        self.tracer.as_ref()
    }

    /// The metrics of the listener, and of the requests of its clients.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Replaces the member's view of the leadership, for tests.
    #[cfg(test)]
    pub(crate) fn with_leadership(self, leadership: Receiver<Leadership>) -> Self {
        Self { leadership, ..self }
    }

    /// The ID of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The ID of this member.
    pub fn member(&self) -> NodeId {
        self.member
    }

    /// The client with the member's own permissions, for work that no caller requested.
    pub fn own_client(&self) -> &LocalMember {
        &self.client
    }

    /// The client that acts for the sender of `request`. The sender is identified by the token in
    /// the metadata (`token`, or `authorization` from the JSON gateway), or else by its
    /// certificate.
    ///
    /// # Errors
    /// `Unauthenticated` for an invalid token. `Unavailable` if the caller requires a leader
    /// (`hasleader`) and there is none.
    pub fn client_of<T>(&self, request: &Request<T>) -> Result<LocalMember, Status> {
        self.client_of_sender(Sender::of(request))
    }

    /// Like [`client_of`](Self::client_of), for a request that tonic has not read.
    ///
    /// # Errors
    /// The same as for [`client_of`](Self::client_of).
    pub fn client_of_sender(&self, sender: Sender<'_>) -> Result<LocalMember, Status> {
        self.check_leader(sender)?;
        let client = self.client_with(sender.token(), sender.certificate)?;
        Ok(match sender.headers.get(REASON) {
            Some(reason) => client.with_reason(String::from_utf8_lossy(reason.as_bytes())),
            None => client,
        })
    }

    /// The client that acts for `identity`, with the current users and roles. Its token does not
    /// expire while `identity` exists.
    ///
    /// # Errors
    /// `Unauthenticated` for an invalid token.
    pub fn client_for(&self, identity: &CallerIdentity) -> Result<LocalMember, Status> {
        self.keep_token(identity);
        self.client_with(identity.token.as_deref(), identity.certificate.as_ref())
    }

    /// The sender of a stream or a long wait. Its token does not expire while the result exists.
    pub(crate) fn identify<T>(&self, request: &Request<T>) -> CallerIdentity {
        let identity = CallerIdentity::of(request);
        self.keep_token(&identity);
        identity
    }

    /// Keeps the caller's token from expiring. This is retried, because a member that is behind may
    /// only be able to verify the token later.
    fn keep_token(&self, identity: &CallerIdentity) {
        if identity.token_in_use.get().is_none()
            && let Some(token) = &identity.token
            && let Some(in_use) = self.client.keep_token(token)
        {
            identity.token_in_use.get_or_init(|| in_use);
        }
    }

    fn client_with(
        &self,
        token: Option<&str>,
        certificate: Option<&ClientCertificate>,
    ) -> Result<LocalMember, Status> {
        let caller = self.client.caller(token, certificate).map_err(status::status)?;
        Ok(self.client_as(caller, certificate))
    }

    /// The client with the permissions of `caller`, for requests received with `certificate`.
    pub(crate) fn client_as(
        &self,
        caller: Caller,
        certificate: Option<&ClientCertificate>,
    ) -> LocalMember {
        let client = self.client.clone().acting_as(caller).patient();
        match certificate {
            Some(certificate) => client.with_certificate(certificate),
            None => client,
        }
    }

    /// Whether this member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.leadership.borrow().leader.is_some()
    }

    /// Rejects a sender that requires a leader if this member has none.
    pub(crate) fn check_leader(&self, sender: Sender<'_>) -> Result<(), Status> {
        if sender.needs_leader() && !self.has_leader() {
            return Err(Status::unavailable(status::text::NO_LEADER));
        }
        Ok(())
    }

    /// Whether this member is still catching up to become a voter.
    pub fn is_learner(&self) -> bool {
        let role = self.leadership.borrow().role;
        role == RaftRole::Learner && !self.client.is_replica()
    }

    /// Fails if this member was added with `--learner` and has not been promoted yet. As in etcd,
    /// such a member serves only serializable reads. Any other new member serves all requests,
    /// because clients may already know its address and do not retry this error.
    pub fn reject_on_learner(&self) -> Result<(), Status> {
        if self.is_learner() && self.client.awaits_promotion() {
            return Err(Status::failed_precondition(status::text::LEARNER));
        }
        Ok(())
    }
}
