//! The client listener. Each connection can carry gRPC, JSON and HTTP pages.
//!
//! By default, clients need TLS 1.3 and a certificate before any HTTP is read; only
//! `enrollment` needs none. When thousands of them
//! connect at once, their handshakes are served in order of arrival, and one that has started
//! is completed. The number of connections is limited, for each address and in total, so that the
//! store always has enough file descriptors. When a client's certificate is no longer trusted, its
//! open connections are closed too. Permissions on keys are checked elsewhere.

mod client_limits;
pub mod client_tls;
mod connection_task;
mod enrollment;
mod header_timer;
pub mod monitoring;
pub mod open_files;
mod own_services;
pub mod routes;
pub mod socket;

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt;
use futures_util::future::{Either, join_all};
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use raft_kv::certificates::{Identity, LiveTrust};
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::serving::{
    BackgroundTasks, BudgetShare, ClientCertificate, ClientPolicy, ConnectionMemory,
    ENROLLMENT_NAME, FairBudget, HandshakeError, HttpsPeer, KnownSources, LogLimit, MemoryPool,
    NextRound, REPLACED, RoundResult, UNKNOWN_ROOT,
};
use raft_kv::{Leadership, Node, NodeId, Role, limits};
use raft_kv_grpc::write_coalescing::{CoalescingStream, InFlight};
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::ServiceExt;

use self::client_limits::{
    ConnectionSlot, ConnectionSlots, ConnectionStage, HandshakeQueue, TOO_MANY,
};
use self::connection_task::{ConnectionTask, RequestStarter};
use self::header_timer::HeaderTimer;
pub use self::own_services::caller;
use self::own_services::{Access, OwnServices};
use self::socket::{Protocols, Socket, Stream};
use crate::api::EtcdApi;
use crate::api::connection::Connection;
use crate::api::deadline::Deadlines;
use crate::api::request_memory::{RequestMemory, RequestMemoryBudget, ResponseBody, until_sent};
use crate::api::response_budget::Http1Connection;
use crate::etcd::key_calls::{KeyCall, KeyCalls};
use crate::orchestrator::certificates::CertificateApi;
use crate::orchestrator::worker::{WorkerApi, permission_denied};
use crate::telemetry::metrics::{Metrics, Rpc};
#[cfg(feature = "otlp")]
use crate::telemetry::traces::Tracer;
use crate::{gateway, monitoring as pages};

/// How long responses in progress may take after the listener closes, or after the root of the
/// client's certificate was revoked.
const DRAIN: Duration = Duration::from_millis(500);
/// Interval at which the certificate of an open connection is checked again, even without a change
/// of trust: the system clock can jump.
const RECHECK: Duration = Duration::from_secs(3600);
/// How often to check whether all connections have ended while the listener closes.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How often to check whether responses on the member port wait for stalled ones on this port.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed `accept`, which is most likely caused by a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// A quiet connection is probed after this time, by TCP and by HTTP/2.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Interval of further probes by TCP.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum unread data of one stream, in bytes.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// Maximum unread data of one connection, in bytes. It is lower if all connections together have
/// too much.
const CONNECTION_WINDOW: u32 = 2 * 1024 * 1024;
/// Maximum unsent data of one stream, in bytes.
const SEND_BUFFER: usize = 128 * 1024;

/// The running client listener. Dropping it without [`close`](Self::close) closes every connection
/// immediately.
#[derive(Debug)]
pub struct ClientListener {
    addr: SocketAddr,
    stage: watch::Sender<ListenerState>,
    connections: ConnectionSlots,
    /// The tasks that run as long as the listener is open.
    tasks: BackgroundTasks,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ListenerState {
    Open,
    Draining,
    Closed,
}

impl ClientListener {
    /// Serves the clients of `node` on the address in its `Config::client_addr`. Call it within a
    /// tokio runtime.
    ///
    /// # Errors
    /// As [`ListenerBuilder::open`].
    pub fn open(node: &Node) -> io::Result<Self> {
        Self::builder(node).open()
    }

    /// Prepares a listener with other settings, or with services of your own.
    pub fn builder(node: &Node) -> ListenerBuilder {
        ListenerBuilder {
            socket: node.client_listener(),
            sockets: Vec::new(),
            policy: ClientPolicy::default(),
            etcd: EtcdApi::new(node.local(), node.cluster(), node.id()),
            trust: node.trust(),
            workers: SessionSettings::default(),
            own: OwnServices::default(),
        }
    }

    /// The address of the first socket. For a Unix socket, its port is 0.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Stops accepting connections, asks connected clients to reconnect elsewhere, gives responses
    /// in progress a moment to finish, and then closes all connections.
    pub async fn close(mut self) {
        self.tasks.abort();
        self.stage.send_replace(ListenerState::Draining);
        let drained = async {
            while self.connections.used() > 0 {
                tokio::time::sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DRAIN, drained).await;
        self.stage.send_replace(ListenerState::Closed);
    }
}

/// The settings of a [`ClientListener`] that is not open yet.
///
/// ```no_run
/// # use tonic_health::pb::health_server::{Health as Logs, HealthServer as LogsServer};
/// # fn example(node: &raft_kv::Node, logs: impl Logs) -> std::io::Result<()> {
/// use raft_kv::Role;
/// use raft_kv_server::listener::ClientListener;
///
/// // `LogsServer` is generated by tonic. Only workers can call it.
/// let listener = ClientListener::builder(node).grpc(LogsServer::new(logs), &[Role::Worker]).open()?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct ListenerBuilder {
    socket: Option<std::net::TcpListener>,
    sockets: Vec<Socket>,
    policy: ClientPolicy,
    etcd: EtcdApi,
    trust: LiveTrust,
    workers: SessionSettings,
    own: OwnServices,
}

impl ListenerBuilder {
    /// Sets the intervals and limits of the workers' sessions. Use the same on all members.
    pub fn workers(self, workers: SessionSettings) -> Self {
        Self { workers, ..self }
    }

    /// Also serves a gRPC service of your own, to callers whose certificate has one of `roles`.
    /// Others get `PermissionDenied`. [`caller`] returns the identity of the caller.
    ///
    /// The limits on connections and memory apply as for the built-in services. Users and their
    /// permissions do not: [`EtcdApi::client_of`] returns a client that has those of the caller.
    pub fn grpc<S>(mut self, service: S, roles: &[Role]) -> Self
    where
        S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible>
            + NamedService,
        S: Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let router = Routes::new(Deadlines::streaming(service)).prepare().into_axum_router();
        self.own.add(S::NAME, roles, router);
        self
    }

    /// Uses this socket instead of the member's.
    pub fn socket(self, socket: std::net::TcpListener) -> Self {
        Self { socket: Some(socket), ..self }
    }

    /// Also listens on these sockets. On one without TLS, clients have no certificate.
    pub fn sockets(self, sockets: Vec<Socket>) -> Self {
        Self { sockets, ..self }
    }

    /// Sets what clients need to connect, and their rights without a certificate of the cluster.
    pub fn policy(self, policy: ClientPolicy) -> Self {
        Self { policy, ..self }
    }

    /// Uses this context for the built-in services, for example one with a tracer.
    pub fn api(self, etcd: EtcdApi) -> Self {
        Self { etcd, ..self }
    }

    /// Admits the clients that `trust` admits, instead of those that the member trusts.
    pub fn trust(self, trust: LiveTrust) -> Self {
        Self { trust, ..self }
    }

    /// Begins to serve. Call it within a tokio runtime.
    ///
    /// # Errors
    /// The member has no client address, or has had a listener before; two services have the same
    /// name; the system's error if the socket cannot be used.
    pub fn open(self) -> io::Result<ClientListener> {
        let Self { socket, mut sockets, policy, etcd, trust, workers, own } = self;
        own.check_names()?;
        let no_socket = "the member has no socket for clients; set `Config::client_addr`, and open \
                         only one listener";
        if let Some(socket) = socket {
            sockets.insert(0, Socket::tcp(socket, true)?);
        }
        let addr = sockets.first().ok_or_else(|| io::Error::other(no_socket))?.addr;

        let json_api =
            if etcd.options().has_gateway { routes::json(&etcd) } else { axum::Router::new() };
        let (stage, _) = watch::channel(ListenerState::Open);
        let pool = etcd.own_client().memory_pool();
        let fitting = (pool.sizes.connections + pool.sizes.spare) / limits::CLIENT_CONNECTION_BYTES;
        let max_connections =
            open_files::max_client_connections(open_files::raise_limit()).min(fitting);
        let connections = ConnectionSlots::new(max_connections);

        let mut tasks = start_leader_tasks(&etcd, workers.clone());
        let worker = WorkerApi::new(etcd.clone(), workers);
        tasks.repeat("worker-sessions", worker.clone(), |worker| worker.notify_sessions().boxed());
        tasks.repeat("worker-heartbeats", worker.clone(), |worker| {
            worker.track_heartbeats().boxed()
        });
        tasks.repeat("stalled-responses", etcd.clone(), |etcd| end_stalled_responses(etcd).boxed());
        let recent = pages::RecentMetrics::default();
        recent.collect(&mut tasks, etcd.clone());

        let grpc = routes::grpc(etcd.clone()).prepare().into_axum_router();
        let certificates = Deadlines::new(CertificateApi::server(etcd.clone()));
        let shared = Arc::new(ListenerContext {
            workers: Routes::new(Deadlines::new(worker.server())).prepare().into_axum_router(),
            certificates: Routes::new(certificates).prepare().into_axum_router(),
            tls: trust.https_config(&[b"h2", b"http/1.1"], &policy),
            enrollment_tls: trust.enrollment_config(&policy),
            etcd: etcd.clone(),
            policy,
            max_streams: etcd.options().max_streams,
            trust,
            keys: Arc::new(KeyCalls::new(etcd.clone(), grpc.clone())),
            grpc,
            own: Arc::new(own),
            #[cfg(feature = "otlp")]
            tracer: etcd.tracer().cloned(),
            metrics: etcd.metrics().clone(),
            pages: pages::router(etcd, recent, json_api),
            stage: stage.subscribe(),
            connections: connections.clone(),
            worker_connections: FairBudget::new(max_connections / 2, 0),
            requests: RequestMemoryBudget::new(pool.requests.clone()),
            streams: RequestMemoryBudget::new(pool.streams.clone()),
            worker_requests: RequestMemoryBudget::new(pool.worker_requests.clone()),
            known: KnownSources::default(),
            handshakes: HandshakeQueue::new(pool.sizes.handshakes),
            enrollments: ConnectionStage::new(
                pool.sizes.handshakes.min(max_connections / 8).max(1),
            ),
            pool,
            exhausted: Notify::new(),
            notified: Mutex::new(None),
        });

        let accepting = sockets.into_iter().map(|socket| accept(shared.clone(), socket));
        tasks.serve("client-listener", join_all(accepting).map(drop));
        Ok(ClientListener { addr, stage, connections, tasks })
    }
}

impl Drop for ClientListener {
    fn drop(&mut self) {
        self.tasks.abort();
        self.stage.send_replace(ListenerState::Closed);
    }
}

struct ListenerContext {
    trust: LiveTrust,
    tls: Arc<ServerConfig>,
    /// For the clients that ask for [`ENROLLMENT_NAME`].
    enrollment_tls: Arc<ServerConfig>,
    etcd: EtcdApi,
    policy: ClientPolicy,
    max_streams: u32,
    /// Serves the frequent calls, and `grpc` all others.
    keys: Arc<KeyCalls>,
    grpc: axum::Router,
    workers: axum::Router,
    certificates: axum::Router,
    own: Arc<OwnServices>,
    pages: axum::Router,
    metrics: Arc<Metrics>,
    #[cfg(feature = "otlp")]
    tracer: Option<Tracer>,
    stage: watch::Receiver<ListenerState>,
    connections: ConnectionSlots,
    /// The part of them that workers can use.
    worker_connections: Arc<FairBudget<NodeId>>,
    /// The memory for requests in progress, except those of workers.
    requests: Arc<RequestMemoryBudget>,
    /// For the calls that [stay open](stays_open).
    streams: Arc<RequestMemoryBudget>,
    worker_requests: Arc<RequestMemoryBudget>,
    pool: Arc<MemoryPool>,
    known: KnownSources,
    handshakes: HandshakeQueue,
    /// Anyone can open such a connection, so they displace only each other.
    enrollments: ConnectionStage,
    /// Notifies connections that a client was refused because there are too many.
    exhausted: Notify,
    /// When they were last notified.
    notified: Mutex<Option<Instant>>,
}

/// What a connection has taken of the limits that it shares with other connections.
struct ClientSlots {
    _place: ConnectionSlot,
    memory: ConnectionMemory,
    /// Its part of the connections for workers, if it belongs to a worker.
    _of_worker: Option<BudgetShare<NodeId>>,
}

type MaybeTls = tokio_util::either::Either<TlsStream<Stream>, Stream>;

/// A client that was admitted.
struct Client {
    stream: MaybeTls,
    protocols: Protocols,
    /// `None` if it has no certificate.
    peer: Option<HttpsPeer>,
    certificate: ClientCertificate,
    slots: ClientSlots,
}

impl ListenerContext {
    /// Completes when connections run out and one that exists since `begun` must be closed, if it
    /// is unused.
    async fn needs_connection(&self, begun: Instant) {
        loop {
            self.exhausted.notified().await;
            if begun.elapsed() >= limits::UNUSED_CLIENT_TIMEOUT {
                return;
            }
        }
    }

    /// Lets unused connections close, because a client was refused.
    fn close_unused(&self) {
        let mut notified = self.notified.lock();
        // Not for each client, because this wakes the tasks of all connections.
        if notified.is_none_or(|at| at.elapsed() >= limits::UNUSED_CLIENT_TIMEOUT) {
            *notified = Some(Instant::now());
            self.exhausted.notify_waiters();
        }
    }

    /// Exchanges the place of a completed handshake for that of the connection.
    fn admit(
        &self,
        handshake: ConnectionSlot,
        from: IpAddr,
        peer: Identity,
    ) -> Result<ClientSlots, HandshakeError> {
        let refused = |why: &str| HandshakeError::of(TOO_MANY, why);
        let place = self.connections.admit(handshake, from, peer.role);
        let memory = self.pool.reserve_connection(from, peer.role, limits::CLIENT_CONNECTION_BYTES);
        let (Some(place), Some(memory)) = (place, memory) else {
            self.close_unused();
            return Err(refused("there are too many connections, or too many from this address"));
        };

        if peer.role != Role::Worker {
            return Ok(ClientSlots { _place: place, memory, _of_worker: None });
        }

        // Each connection lengthens the pauses between two checks of all connections, which delay
        // the removal of a node.
        let is_within_limit = |_: &_| {
            self.worker_connections.used_by(peer.node) <= limits::MAX_CONNECTIONS_PER_WORKER
        };
        let of_worker =
            self.worker_connections.try_take(peer.node, 1, false).filter(is_within_limit);
        let of_worker = of_worker.ok_or_else(|| {
            refused("there are too many connections of workers, or too many of this one")
        })?;
        Ok(ClientSlots { _place: place, memory, _of_worker: Some(of_worker) })
    }
}

/// Starts what a member does besides serving clients, which a [`ClientListener`] includes: it
/// counts its leaders, and does the leader's work while it leads. Call this within a tokio runtime.
pub fn start_leader_tasks(etcd: &EtcdApi, workers: SessionSettings) -> BackgroundTasks {
    let local = etcd.own_client();
    let mut tasks = etcd.own_client().background_tasks();
    tasks.serve("leader-count", count_leaders(etcd.metrics().clone(), local.leadership()));
    raft_kv::orchestration::start_leader_tasks(&mut tasks, local, workers);
    tasks
}

/// A round of the task that aborts unread responses while others wait for their memory. A response
/// on this port does that itself while it waits, but a response on the member port cannot.
async fn end_stalled_responses(etcd: &mut EtcdApi) -> RoundResult {
    if etcd.own_client().memory_pool().has_waiting_responses() {
        etcd.budget().end_stalled();
    }
    Ok(NextRound::after(STALL_CHECK_INTERVAL))
}

/// Counts the leaders until the member stops. One that is elected again counts again.
async fn count_leaders(metrics: Arc<Metrics>, mut leadership: watch::Receiver<Leadership>) {
    let mut last = None;
    loop {
        let current = *leadership.borrow_and_update();
        let leader = current.leader.map(|leader| (leader, current.term));
        if leader.is_some() && leader != last {
            metrics.leader_seen();
            last = leader;
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// The HTTP server of the client listener, with its limits. `executor` runs the requests of HTTP/2.
pub fn http_builder<E>(executor: E) -> auto::Builder<E> {
    let mut http = auto::Builder::new(executor);
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits::CLIENT_HEADER_TIMEOUT)
        .max_buf_size(limits::MAX_CLIENT_HEADER_BYTES as usize)
        // Otherwise each connection would copy its responses into a buffer that never shrinks.
        .writev(true)
        .keep_alive(true);
    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits::MAX_CLIENT_STREAMS)
        // Requests that the client cancelled before they were read. By default, more than 20 at
        // once close the connection, and with it all its other requests.
        .max_pending_accept_reset_streams(limits::MAX_CLIENT_STREAMS as usize)
        .max_header_list_size(limits::MAX_CLIENT_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .adaptive_window(false)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(limits::CLIENT_SILENCE_TIMEOUT - KEEP_ALIVE);
    http
}

/// Waits for the next connection on `port`. Errors, such as a lack of file descriptors, are logged
/// and retried.
async fn next_connection<T>(
    port: &str,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
) -> T {
    static FAILED: LogLimit = LogLimit::new();
    loop {
        let error = match std::future::poll_fn(&mut poll).await {
            Ok(accepted) => return accepted,
            Err(error) => error,
        };
        if let Some(omitted) = FAILED.admit() {
            tracing::warn!(%error, port, omitted, "failed to accept a connection");
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// Accepts connections until it is aborted.
async fn accept(shared: Arc<ListenerContext>, socket: Socket) {
    static REFUSED: LogLimit = LogLimit::new();
    loop {
        let (stream, from) =
            next_connection("etcd API", |context| socket.poll_accept(context)).await;
        let is_known = shared.known.contains(from.ip(), socket::local_ip(&stream));
        if let Some(slot) = shared.connections.accept(from.ip(), is_known) {
            let connection =
                NewConnection { stream, protocols: socket.protocols, from, is_known, slot };
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one connection, and a failure closes it"
            )]
            tokio::spawn(start_connection(shared.clone(), connection));
            continue;
        }
        shared.metrics.handshake_rejected(TOO_MANY);
        if let Some(omitted) = REFUSED.admit() {
            let open = shared.connections.used();
            tracing::warn!(
                %from,
                open,
                omitted,
                "refused a client: there are too many connections, or too many from its address; \
                 close idle ones, or raise the setting `memory` or the limit on open files"
            );
        }
        shared.close_unused();
    }
}

/// A connection whose client is not admitted yet.
struct NewConnection {
    stream: Stream,
    protocols: Protocols,
    from: SocketAddr,
    /// Whether it comes from this machine, or from an address where a valid certificate was used.
    is_known: bool,
    slot: ConnectionSlot,
}

/// What becomes of a connection after its handshake.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
enum Admitted {
    Client(Client),
    /// It has no certificate, and can only ask for one.
    Enrollment(TlsStream<Stream>, ConnectionSlot),
}

/// Identifies the client, with a TLS handshake if its socket requires one or it begins one.
async fn admit_client(
    shared: &ListenerContext,
    connection: NewConnection,
) -> Result<Admitted, HandshakeError> {
    let NewConnection { stream, protocols, from, is_known, slot } = connection;
    if let Stream::Left(tcp) = &stream {
        set_options(tcp).map_err(|error| HandshakeError::from_io_error(&error))?;
    }
    let mut peer = None;
    // Our own clients verify the member also on a port that etcd clients use without TLS.
    let stream = if protocols.tls || socket::begins_with_tls(&stream).await {
        let stream = handshake(shared, stream, from.ip(), is_known).await?;
        if is_for_enrollment(stream.get_ref().1.server_name()) {
            return Ok(Admitted::Enrollment(stream, slot));
        }
        peer = shared.trust.https_peer(stream.get_ref().1, &shared.policy)?;
        MaybeTls::Left(stream)
    } else {
        MaybeTls::Right(stream)
    };
    let certificate = match &peer {
        Some(peer) => {
            // The certificate chain is valid. The node must also be admitted before anything is
            // served.
            shared.trust.https_admitted(peer).await?;
            peer.certificate().clone()
        }
        None => shared.trust.anonymous_client(from.ip()),
    };
    let certificate = certificate.received_from(from).with_rights(shared.policy.rights);
    let slots = shared.admit(slot, from.ip(), certificate.identity())?;
    if peer.is_some() {
        shared.known.insert(from.ip());
    }
    Ok(Admitted::Client(Client { stream, protocols, peer, certificate, slots }))
}

fn is_for_enrollment(server_name: Option<&str>) -> bool {
    server_name == Some(ENROLLMENT_NAME)
}

/// Starts a task for the connection if its client is admitted.
async fn start_connection(shared: Arc<ListenerContext>, connection: NewConnection) {
    static REJECTED: LogLimit = LogLimit::new();
    // Subscribe before the handshake, so that no change of trust during the handshake is missed.
    let changed = shared.trust.changed();
    let from = connection.from;
    match admit_client(&shared, connection).await {
        Ok(Admitted::Client(client)) => {
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one connection, and a failure closes it"
            )]
            tokio::spawn(serve(shared, client, changed));
        }
        Ok(Admitted::Enrollment(stream, _slot)) => {
            let mut stage = shared.stage.clone();
            let served = Box::pin(enrollment::serve(shared.etcd.clone(), stream, from));
            tokio::select! {
                _ = shared.enrollments.run(served) => {}
                _ = stage.wait_for(|stage| !matches!(stage, ListenerState::Open)) => {}
            }
        }
        Err(fault) => {
            shared.metrics.handshake_rejected(fault.reason);
            if let Some(omitted) = REJECTED.admit() {
                let reason = fault.reason;
                tracing::warn!(%from, reason, why = %fault, omitted, "rejected a client's TLS handshake");
            }
        }
    }
}

/// Lets the system close a connection whose client has vanished, or takes no data any more.
fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, limits::CLIENT_SILENCE_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// Performs a TLS handshake when it is its turn.
async fn handshake(
    shared: &ListenerContext,
    stream: Stream,
    from: IpAddr,
    is_known: bool,
) -> Result<TlsStream<Stream>, HandshakeError> {
    let failed = |error: io::Error| HandshakeError::from_io_error(&error);
    let begun = tokio::select! {
        begun = shared.handshakes.first_data(socket::readable(&stream)) => begun,
        () = shared.needs_connection(Instant::now()) => {
            let why = "the client sent nothing, and there are too many connections".to_owned();
            return Err(HandshakeError::of(TOO_MANY, why));
        }
    };
    begun?.map_err(failed)?;

    let accept = async {
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = match is_for_enrollment(begun.client_hello().server_name()) {
            true => shared.enrollment_tls.clone(),
            false => shared.tls.clone(),
        };
        begun.into_stream(config).await
    };
    shared.handshakes.run(from, is_known, accept).await?.map_err(failed)
}

/// Serves one connection until it ends. `changed` was subscribed before the handshake.
async fn serve(shared: Arc<ListenerContext>, client: Client, changed: watch::Receiver<u64>) {
    let Client { stream, protocols, peer, certificate, slots } = client;
    let _counted = shared.metrics.connected();
    let caller = certificate.identity();

    let started = RequestStarter::default();
    let mut task = ConnectionTask::new(started.clone());
    let (mut http, _window) = http_with_window(&shared, caller.node, caller.role, started.clone());
    let in_flight = InFlight::default();
    let stream = CoalescingStream::new(stream, in_flight.clone());
    http.http1().timer(HeaderTimer(stream.has_unanswered_data()));

    let http1 = Arc::new(Http1Connection::new(stream.last_write()));
    let used = Arc::new(AtomicBool::new(false));
    let mut watch = ConnectionWatch {
        shared: &shared,
        peer: peer.as_ref(),
        changed,
        stage: shared.stage.clone(),
        http1: http1.clone(),
        connected: Instant::now(),
        used: used.clone(),
        close_at: None,
    };

    let router = RequestRouter {
        shared: shared.clone(),
        certificate,
        protocols,
        started,
        in_flight,
        http1,
        used,
        slots,
    };
    let current = Connection::new();
    let service =
        hyper::service::service_fn(move |request| current.clone().serve(router.respond(request)));
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));

    loop {
        let change = task.run(connection.as_mut(), pin!(watch.next())).await;
        match change {
            Either::Left(ended) => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "a client connection failed");
                }
                return;
            }
            Either::Right(ConnectionChange::End) => connection.as_mut().graceful_shutdown(),
            Either::Right(ConnectionChange::Close) => return,
        }
    }
}

/// Passes the requests of one connection to their services.
struct RequestRouter {
    shared: Arc<ListenerContext>,
    certificate: ClientCertificate,
    protocols: Protocols,
    started: RequestStarter,
    /// Each request holds a clone, so that responses that are ready together share a write.
    in_flight: InFlight,
    http1: Arc<Http1Connection>,
    /// Whether the client has sent a request.
    used: Arc<AtomicBool>,
    slots: ClientSlots,
}

impl RequestRouter {
    /// Counts a request in the metrics and in the budget for memory, and begins to serve it.
    fn respond(
        &self,
        mut request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<> {
        let shared = &*self.shared;

        let is_grpc = self.protocols.grpc && is_grpc(request.headers().get(header::CONTENT_TYPE));
        let target = self.target(is_grpc, request.uri().path());
        let is_counted = is_grpc && target != RequestTarget::Rejected;
        let rpc = if is_counted { shared.metrics.rpcs.begin(request.uri().path()) } else { None };
        #[cfg(feature = "otlp")]
        let trace = shared.tracer.as_ref().and_then(|tracer| tracer.sample(&request, is_grpc));
        let memory = self.take_memory(target, &request);
        self.used.store(true, Ordering::Relaxed);
        let in_flight = self.in_flight.clone();

        // The frequent calls on keys bypass tonic and its layers.
        if let (RequestTarget::Key(call), Ok(Some(memory))) = (target, &memory) {
            let request = memory.count_body(request, rpc.as_ref().map(Rpc::received));
            let keys = shared.keys.clone();
            let certificate = self.certificate.clone();
            let memory = memory.clone();
            return Either::Left(async move {
                let _under_way = in_flight;
                // Boxed, because the future of a request is moved several times before it runs.
                let response = Box::pin(keys.respond(call, request, &certificate));
                #[cfg(feature = "otlp")]
                if let Some(trace) = trace {
                    let Ok(response) = Box::pin(trace.follow(async { Ok(response.await) })).await;
                    return Ok(until_sent(response, rpc, Some(memory)));
                }
                Ok::<_, Infallible>(until_sent(response.await, rpc, Some(memory)))
            });
        }

        self.started.start_next_apart();
        request.extensions_mut().insert(self.certificate.clone());
        if request.version() < Version::HTTP_2 {
            request.extensions_mut().insert(self.http1.clone());
        }

        let at_once = |response| Either::Right(ready(Ok(response)));
        let (response, memory) = match memory {
            Err(status) => (at_once(error_response(&status, is_grpc)), None),
            Ok(None) => (
                Either::Left(
                    shared.pages.clone().oneshot(request.map(|_| axum::body::Body::empty())),
                ),
                None,
            ),
            Ok(Some(memory)) => {
                let request = memory.count(request, rpc.as_ref().map(Rpc::received));
                let response = match self.service(target) {
                    Some(service) => {
                        Either::Left(service.oneshot(request.map(axum::body::Body::new)))
                    }
                    None => at_once(rejection(is_grpc)),
                };
                (response, Some(memory))
            }
        };

        Either::Right(async move {
            let _under_way = in_flight;
            #[cfg(feature = "otlp")]
            if let Some(trace) = trace {
                let response = Box::pin(trace.follow(response)).await;
                return response.map(|response| until_sent(response, rpc, memory));
            }
            let response: Result<Response<axum::body::Body>, Infallible> = response.await;
            response.map(|response| until_sent(response, rpc, memory))
        })
    }

    fn target(&self, is_grpc: bool, path: &str) -> RequestTarget {
        let role = self.certificate.identity().role;
        match self.shared.own.find(role, path).filter(|_| is_grpc) {
            Some(Access::Granted(service)) => RequestTarget::Own(service),
            Some(Access::Denied) => RequestTarget::Rejected,
            None => request_target(role, is_grpc, path),
        }
    }

    /// The service for a request; `None` if it is rejected.
    fn service(&self, target: RequestTarget) -> Option<axum::Router> {
        match target {
            RequestTarget::Key(_) | RequestTarget::Grpc => Some(self.shared.grpc.clone()),
            RequestTarget::Workers => Some(self.shared.workers.clone()),
            RequestTarget::Certificates => Some(self.shared.certificates.clone()),
            RequestTarget::Own(service) => Some(self.shared.own.router(service)),
            RequestTarget::Pages => Some(self.shared.pages.clone()),
            RequestTarget::Rejected => None,
        }
    }

    /// Takes the memory for a request; `None` for a probe, which needs none.
    ///
    /// Workers and streams have budgets of their own, so that they can't take the room of the
    /// short calls of clients.
    fn take_memory(
        &self,
        target: RequestTarget,
        request: &Request<Incoming>,
    ) -> Result<Option<RequestMemory>, Status> {
        let shared = &*self.shared;
        let caller = self.certificate.identity();
        let path = request.uri().path();
        let take = |budget| RequestMemory::take(budget, caller)?.with_headers(request.headers());

        if caller.role == Role::Worker {
            // A worker must be able to renew its certificate even if sessions take all memory.
            let is_renewal = target == RequestTarget::Certificates && !stays_open(path);
            if is_renewal {
                let memory = RequestMemory::take_reserved(&shared.worker_requests, caller)?;
                return memory.with_headers(request.headers()).map(Some);
            }
            return take(&shared.worker_requests).map(Some);
        }

        match target {
            RequestTarget::Pages if is_probe(path) => Ok(None),
            RequestTarget::Grpc | RequestTarget::Certificates | RequestTarget::Pages
                if stays_open(path) =>
            {
                // Clients that open a connection for each stream would otherwise use up all
                // connections of their address, and leave none for short requests.
                let is_new_connection = !self.used.load(Ordering::Relaxed);
                if is_new_connection && self.slots.memory.is_running_out() {
                    return Err(too_many_streams(caller.node, path));
                }
                take(&shared.streams).map(Some).map_err(|_| too_many_streams(caller.node, path))
            }
            _ => take(&shared.requests).map(Some),
        }
    }
}

/// What happens to an open connection.
enum ConnectionChange {
    /// It ends after the requests in progress. [`ConnectionWatch::next`] says later when it must be
    /// closed.
    End,
    /// It is closed now.
    Close,
}

/// Decides how long an open connection may stay.
struct ConnectionWatch<'a> {
    shared: &'a ListenerContext,
    peer: Option<&'a HttpsPeer>,
    /// Changes of the trusted certificates.
    changed: watch::Receiver<u64>,
    stage: watch::Receiver<ListenerState>,
    http1: Arc<Http1Connection>,
    connected: Instant,
    /// Whether the client has sent a request.
    used: Arc<AtomicBool>,
    /// When the connection is closed, once it has to end.
    close_at: Option<tokio::time::Instant>,
}

impl ConnectionWatch<'_> {
    /// Waits until the connection must end or be closed.
    async fn next(&mut self) -> ConnectionChange {
        loop {
            let recheck = tokio::time::sleep(self.until_recheck());
            tokio::select! {
                _ = self.stage.changed() => match *self.stage.borrow_and_update() {
                    ListenerState::Open => {}
                    ListenerState::Draining => return ConnectionChange::End,
                    ListenerState::Closed => return ConnectionChange::Close,
                },
                _ = self.changed.changed() => {}
                () = recheck => {}
                () = self.http1.aborted() => return ConnectionChange::Close,
                () = sleep_until_some(self.close_at) => return ConnectionChange::Close,
                () = self.shared.needs_connection(self.connected), if self.close_at.is_none() => {
                    // The client can connect again when it has a request.
                    if self.used.load(Ordering::Relaxed) {
                        continue;
                    }
                    return self.drain();
                }
            }

            if let Some(change) = self.check_certificate() {
                return change;
            }
        }
    }

    /// The time until the client's certificate may lose its validity without a change of trust.
    fn until_recheck(&self) -> Duration {
        let Some(peer) = self.peer else { return RECHECK };
        let left = self.shared.trust.check_again_at(peer).duration_since(SystemTime::now());
        left.unwrap_or_default().clamp(Duration::from_secs(1), RECHECK)
    }

    /// Returns what happens to the connection if its certificate is no longer trusted.
    fn check_certificate(&mut self) -> Option<ConnectionChange> {
        static CLOSED: LogLimit = LogLimit::new();
        let fault = self.shared.trust.still_admits(self.peer?, SystemTime::now()).err()?;

        let is_ending = self.close_at.is_some();
        if !is_ending {
            self.shared.metrics.connection_closed(fault.reason);
            if let Some(omitted) = CLOSED.admit() {
                let reason = fault.reason;
                tracing::warn!(reason, why = %fault, omitted, "closed a client connection");
            }
        }

        // The client can reconnect with a renewed certificate, so requests in progress may finish.
        let may_finish = [UNKNOWN_ROOT, REPLACED].contains(&fault.reason);
        if !may_finish {
            return Some(ConnectionChange::Close);
        }
        if is_ending { None } else { Some(self.drain()) }
    }

    /// Gives the requests in progress a moment before the connection is closed.
    fn drain(&mut self) -> ConnectionChange {
        self.close_at = Some(tokio::time::Instant::now() + DRAIN);
        ConnectionChange::End
    }
}

/// The service that a request is routed to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestTarget {
    Key(KeyCall),
    Grpc,
    Workers,
    Certificates,
    /// The service of the linking program with this number.
    Own(usize),
    Pages,
    Rejected,
}

/// Workers can only open sessions and keep their certificate current, and only workers have
/// sessions. All other requests of a worker are rejected in the same way,
/// whether the path exists or not.
fn request_target(role: Role, is_grpc: bool, path: &str) -> RequestTarget {
    let for_workers = path.starts_with("/raftkv.v1.WorkerService/");
    let for_certificates = is_grpc
        && matches!(
            path,
            "/raftkv.v1.CertificateService/RenewCertificate"
                | "/raftkv.v1.CertificateService/WatchTrust"
        );
    match role {
        Role::Worker | Role::Manager | Role::Client if for_certificates => {
            RequestTarget::Certificates
        }
        Role::Worker if is_grpc && path == "/raftkv.v1.WorkerService/Session" => {
            RequestTarget::Workers
        }
        Role::Worker => RequestTarget::Rejected,
        Role::Manager | Role::Client if for_workers => RequestTarget::Rejected,
        Role::Manager | Role::Client if is_grpc => {
            KeyCall::of(path).map_or(RequestTarget::Grpc, RequestTarget::Key)
        }
        Role::Manager | Role::Client => RequestTarget::Pages,
    }
}

/// Whether a page reports the health of the member. A member that fails it may be restarted.
fn is_probe(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("health" | "livez" | "readyz"))
}

/// Whether a call of gRPC or of the JSON gateway lasts for as long as its client likes.
fn stays_open(path: &str) -> bool {
    const METHODS: [&str; 11] = [
        "Watch",
        "WatchObjects",
        "WatchTasks",
        "WatchNodes",
        "WatchTrust",
        "LeaseKeepAlive",
        "KeepAlive",
        "Observe",
        "Lock",
        "Campaign",
        "ServerReflectionInfo",
    ];
    let method = path.rsplit('/').next().unwrap_or_default();
    METHODS.iter().any(|open| open.eq_ignore_ascii_case(method))
}

/// Logs that a stream was refused, and returns the error for its caller.
fn too_many_streams(caller: NodeId, path: &str) -> Status {
    const WHY: &str = "too many open streams for the memory of this member; close some, put \
                       several watches on one stream, or raise the setting `memory`";
    static REFUSED: LogLimit = LogLimit::new();

    if let Some(omitted) = REFUSED.admit() {
        tracing::warn!(%caller, path, omitted, "{WHY}");
    }
    Status::unavailable(WHY)
}

/// The HTTP server for a connection, with the window for unread data that it gets, and the part of
/// the budget for that. A client can fill the window without completing a request.
fn http_with_window(
    shared: &ListenerContext,
    node: NodeId,
    role: Role,
    requests: RequestStarter,
) -> (auto::Builder<RequestStarter>, Option<BudgetShare<NodeId>>) {
    let smallest = limits::UNVERIFIED_WINDOW_BYTES;
    let share = match role {
        Role::Worker => None,
        Role::Manager | Role::Client => {
            shared.pool.reserve_window(node, CONNECTION_WINDOW as usize)
        }
    };
    let window =
        share.as_ref().and_then(|share| u32::try_from(share.amount()).ok()).unwrap_or(smallest);

    let mut http = http_builder(requests);
    http.http2().initial_connection_window_size(window).max_concurrent_streams(shared.max_streams);
    (http, share)
}

/// The response to a request that can't be served now.
fn error_response(status: &Status, is_grpc: bool) -> Response<axum::body::Body> {
    if is_grpc { status.clone().into_http() } else { gateway::failure::plain(status) }
}

fn rejection(is_grpc: bool) -> Response<axum::body::Body> {
    if is_grpc {
        return permission_denied().into_http();
    }
    let mut response = Response::new(axum::body::Body::empty());
    *response.status_mut() = StatusCode::FORBIDDEN;
    response
}

/// Waits until `time`, or forever if there is none.
async fn sleep_until_some(time: Option<tokio::time::Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

fn is_grpc(content_type: Option<&HeaderValue>) -> bool {
    content_type.is_some_and(|found| found.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper::service::service_fn;
    use hyper_util::rt::TokioExecutor;
    use raft_kv::cluster::RaftRole;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn content_type_selects_the_router() {
        for (given, expect) in [
            (Some("application/grpc"), true),
            (Some("application/grpc+proto"), true),
            (Some("application/json"), false),
            (Some(""), false),
            (None, false),
        ] {
            let value = given.map(HeaderValue::from_static);
            assert_eq!(is_grpc(value.as_ref()), expect, "{given:?}");
        }
    }

    #[test]
    fn only_workers_can_open_sessions() {
        let session = "/raftkv.v1.WorkerService/Session";
        for (role, is_grpc, path, expect) in [
            (Role::Worker, true, session, RequestTarget::Workers),
            (Role::Worker, false, session, RequestTarget::Rejected),
            (Role::Worker, true, "/raftkv.v1.WorkerService/Other", RequestTarget::Rejected),
            (Role::Worker, true, "/etcdserverpb.KV/Range", RequestTarget::Rejected),
            (Role::Worker, true, "/grpc.health.v1.Health/Check", RequestTarget::Rejected),
            (Role::Worker, false, "/v3/kv/range", RequestTarget::Rejected),
            (Role::Worker, false, "/metrics", RequestTarget::Rejected),
            (Role::Client, true, session, RequestTarget::Rejected),
            (Role::Manager, true, session, RequestTarget::Rejected),
            (Role::Manager, false, session, RequestTarget::Rejected),
            (Role::Client, true, "/etcdserverpb.KV/Range", RequestTarget::Key(KeyCall::Range)),
            (Role::Client, true, "/etcdserverpb.KV/RangeStream", RequestTarget::Grpc),
            (Role::Client, true, "/etcdserverpb.Lease/LeaseGrant", RequestTarget::Grpc),
            (Role::Client, false, "/v3/kv/range", RequestTarget::Pages),
        ] {
            assert_eq!(request_target(role, is_grpc, path), expect, "{role} {path}");
        }
    }

    #[tokio::test]
    async fn many_cancelled_requests_do_not_close_a_connection() {
        const CANCELLED: u32 = 1000;
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        const GOAWAY: u8 = 7;
        let frame = |kind: u8, flags: u8, stream: u32, content: &[u8]| {
            let len = (content.len() as u32).to_be_bytes();
            [&len[1..], &[kind, flags], &stream.to_be_bytes(), content].concat()
        };
        // A complete request: GET, http, /.
        let request = |number: u32| frame(HEADERS, 5, 2 * number + 1, &[0x82, 0x86, 0x84]);
        let mut sent =
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat();
        for number in 0..CANCELLED {
            sent.extend(request(number));
            sent.extend(frame(RST_STREAM, 0, 2 * number + 1, &8_u32.to_be_bytes()));
        }
        sent.extend(request(CANCELLED));
        // The server finds everything at once.
        let (mut client, server) = tokio::io::duplex(sent.len());
        client.write_all(&sent).await.unwrap();
        tokio::spawn(async move {
            let respond = |_: Request<Incoming>| async {
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::default()))
            };
            let http = http_builder(TokioExecutor::new());
            http.serve_connection(TokioIo::new(server), service_fn(respond)).await
        });
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.expect("the connection stays open");
            let [high, middle, low, kind, _, stream @ ..] = head;
            let mut content = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            client.read_exact(&mut content).await.unwrap();
            assert_ne!(kind, GOAWAY, "{}", content.escape_ascii());
            if kind == HEADERS && u32::from_be_bytes(stream) == 2 * CANCELLED + 1 {
                return;
            }
        }
    }

    /// Serves one connection as the listener does. Each response has `body`.
    fn connect(body: impl Fn() -> axum::body::Body + Send + 'static) -> DuplexStream {
        let (client, server) = tokio::io::duplex(64 * 1024);
        tokio::spawn(async move {
            let (stream, started) =
                (CoalescingStream::new(server, InFlight::default()), RequestStarter::default());
            let mut task = ConnectionTask::new(started.clone());
            let mut http = http_builder(started);
            http.http1().timer(HeaderTimer(stream.has_unanswered_data()));
            let respond =
                move |_| ready(Ok::<_, Infallible>(until_sent(Response::new(body()), None, None)));
            let connection = http.serve_connection(TokioIo::new(stream), service_fn(respond));
            task.run(pin!(connection), pin!(std::future::pending::<()>())).await;
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn an_http1_connection_may_be_idle_but_its_headers_must_not_be_slow() {
        let mut client = connect(axum::body::Body::empty);
        let mut response = [0; 1024];
        for _ in 0..3 {
            client.write_all(b"GET / HTTP/1.1\r\nhost: h\r\n\r\n").await.unwrap();
            assert!(client.read(&mut response).await.unwrap() > 0, "the connection is open");
            tokio::time::sleep(100 * limits::CLIENT_HEADER_TIMEOUT).await;
        }
        client.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let closed =
            tokio::time::timeout(2 * limits::CLIENT_HEADER_TIMEOUT, client.read(&mut response));
        assert_eq!(closed.await.unwrap().unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_http2_response_is_released_only_if_its_client_reads_nothing() {
        let held = Arc::new(());
        let holder = Arc::downgrade(&held);
        // Long pauses, with much data between them.
        let stream = connect(move || {
            let parts =
                futures_util::stream::unfold((holder.upgrade(), 0), |(held, number)| async move {
                    if number % 1000 == 0 {
                        tokio::time::sleep(2 * limits::CLIENT_SILENCE_TIMEOUT).await;
                    }
                    Some((Ok::<_, Infallible>(vec![0; 16 * 1024]), (held, number + 1)))
                });
            axum::body::Body::from_stream(parts)
        });
        let mut http2 = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        let handshake = http2.initial_stream_window_size(64 * 1024).handshake(TokioIo::new(stream));
        let (mut client, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::get("http://h/").body(Full::<Bytes>::default()).unwrap();
        let mut body = client.send_request(request).await.unwrap().into_body();
        for _ in 0..100 {
            body.frame().await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        assert_eq!(Arc::strong_count(&held), 2, "the client is slow, but it reads");
        tokio::time::sleep(limits::CLIENT_SILENCE_TIMEOUT).await;
        assert_eq!(Arc::strong_count(&held), 1);
    }

    /// A new streaming call must not take the room of the short ones.
    #[test]
    fn every_stream_stays_open_or_ends_by_itself() {
        const ENDING: [&str; 3] = ["Diff", "RangeStream", "Snapshot"];
        let files: prost_types::FileDescriptorSet =
            prost::Message::decode(raft_kv_grpc::DESCRIPTORS).unwrap();

        // Workers have a budget of their own.
        let services = files.file.iter().flat_map(|file| &file.service);
        let methods = services.filter(|it| it.name() != "WorkerService").flat_map(|it| &it.method);
        for method in methods.filter(|method| method.server_streaming()) {
            let name = method.name();
            assert_ne!(stays_open(name), ENDING.contains(&name), "{name}");
        }
    }

    #[tokio::test]
    async fn the_system_probes_quiet_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_options(&stream).unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert!(sockopt::tcp_keepidle(&stream).unwrap() < limits::CLIENT_SILENCE_TIMEOUT);
        #[cfg(target_os = "linux")]
        assert!((1..60_000).contains(&sockopt::tcp_user_timeout(&stream).unwrap()));
    }

    #[tokio::test]
    async fn a_leader_counts_once_for_each_election() {
        let leadership =
            |term, leader| Leadership { term, role: RaftRole::Follower, leader, ready: false };
        let (current, receiver) = watch::channel(leadership(1, None));
        let metrics = Arc::new(Metrics::new());
        let counting = tokio::spawn(count_leaders(metrics.clone(), receiver));
        let (one, two) = (Some(NodeId(1)), Some(NodeId(2)));
        for (term, leader) in [(2, one), (2, None), (2, one), (3, None), (3, one), (4, two)] {
            current.send_replace(leadership(term, leader));
            tokio::task::yield_now().await;
        }
        drop(current);
        counting.await.unwrap();
        let page = metrics.render();
        assert!(page.contains("etcd_server_leader_changes_seen_total 3\n"), "{page}");
    }
}
