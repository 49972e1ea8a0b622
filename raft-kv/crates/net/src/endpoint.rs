//! The single UDP socket that a node uses both to listen and to connect.
//!
//! A connecting peer is untrusted until [`VerifiedPeer::accept`] succeeds. Until then, its
//! connection cannot open streams, uses a bounded amount of memory, and is subject to a limit and a
//! deadline. Handshakes, joining nodes and authenticated peers have separate limits, so that peers
//! without a certificate cannot use up the connections that authenticated peers need.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{AckFrequencyConfig, IdleTimeout, TransportConfig, VarInt};
use raft_kv_pki::ConnectionPurpose;
use raft_kv_types::error::Error;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{NodeId, Role};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use crate::bind::{bind_error, bind_udp};
use crate::bulk::BulkConn;
use crate::congestion::CongestionControl;
use crate::connections::{
    CLOSE_BUSY, CLOSE_DONE, ConnectionInfo, ConnectionRegistry, ConnectionShares, ConnectionSlot,
    PeerConn, RegisteredConnection, register, turn_away,
};
use crate::fair_share::{BudgetShare, FairBudget};
use crate::handshakes::{KnownSources, run_handshake, source_of};
use crate::live_trust::LiveTrust;
use crate::memory_pool::{MemoryPool, PoolSizes};
use crate::request::{ClientConn, JoinConn};
use crate::task_panics::TaskPanics;
use crate::tls::VerifiedPeer;
use crate::{limits, tls};

/// Maximum number of connections to one node from joining nodes, which have no certificate. The
/// limit is lower with little memory. One address can use half of them.
const MAX_JOIN_CONNECTIONS: usize = 512;
/// One of this many handshakes is reserved for this machine, and for addresses where a valid
/// certificate was used. Once as many are in progress, clients must also prove that they receive
/// packets at their address.
const RESERVED_HANDSHAKE_PARTS: usize = 8;
/// The requested receive buffer of the UDP socket, in bytes. With a smaller one, a snapshot makes
/// the kernel drop datagrams, including heartbeats. Linux grants at most `net.core.rmem_max`.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of authenticated connections that wait to be accepted by the node.
const ACCEPT_QUEUE: usize = 64;
/// Number of packets that the other side acknowledges at once, without waiting for more.
///
/// Frames to a member and frames from it use separate connections, so acknowledgements are sent on
/// their own. A new connection may have ten packets in flight.
const PACKETS_PER_ACK: u32 = 8;
/// The assumed round-trip time before one has been measured. If the first packet arrives before its
/// receiver listens, it is sent again after three times this value.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(50);
/// Sent by the listener on the first stream after it has admitted the peer.
pub(crate) const ADMITTED: u8 = 1;
/// How long a closing endpoint waits for its peers to be notified.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An accepted connection whose peer was verified.
#[derive(Debug)]
pub enum AcceptedConnection {
    /// Raft messages from a member. Pass it to [`PeerNet::receive`](crate::PeerNet::receive).
    Peer(PeerConn),
    /// A snapshot from a member.
    Bulk(BulkConn),
    /// Requests from a client, or from a member that forwards them.
    Client(ClientConn),
    /// A certificate request from a joining node, which is not authenticated.
    Join(JoinConn),
}

/// The length in bytes of the initial connection ID on a connection for Raft messages. All other
/// connections use quinn's default of 20, which lets the listener recognize Raft connections before
/// the handshake.
pub(crate) const PEER_CONNECTION_ID_BYTES: usize = 16;

struct EndpointInner {
    quinn: quinn::Endpoint,
    peer_runtime: Handle,
    live: LiveTrust,
    registry: Arc<Mutex<ConnectionRegistry>>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<AcceptedConnection>>,
    panics: TaskPanics,
    peer_callers: Arc<Mutex<Vec<SocketAddr>>>,
}

impl Drop for EndpointInner {
    fn drop(&mut self) {
        self.quinn.close(VarInt::from_u32(CLOSE_DONE), b"");
    }
}

/// The node's UDP endpoint. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<EndpointInner>,
}

/// A reference that does not keep the [`Endpoint`] open.
#[derive(Clone)]
pub struct WeakEndpoint(Weak<EndpointInner>);

impl WeakEndpoint {
    /// Returns the endpoint if it is still open.
    pub fn upgrade(&self) -> Option<Endpoint> {
        self.0.upgrade().map(|inner| Endpoint { inner })
    }
}

/// Checks whether [`Endpoint::bind`] can listen on `listen`.
///
/// # Errors
/// The same as for [`Endpoint::bind`].
pub fn check_listen_addr(listen: SocketAddr) -> Result<(), Error> {
    bind_udp(listen)
        .map(drop)
        .map_err(|error| bind_error(format!("listen address {listen}"), &error))
}

impl Endpoint {
    /// Listens on `listen` (UDP; port 0 selects a free port) with the credentials and trusted roots
    /// in `live`. Later changes of `live` apply to new handshakes. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// See [`bind_error`].
    pub fn bind(listen: SocketAddr, live: LiveTrust) -> Result<Self, Error> {
        Self::bind_with(listen, live, &Handle::current(), MemoryPool::new(PoolSizes::default()))
    }

    /// Like [`bind`](Self::bind), but runs the socket's tasks and the Raft connections on
    /// `peer_runtime`, and charges clients and their requests to `pool`.
    ///
    /// # Errors
    /// The same as for [`bind`](Self::bind).
    pub fn bind_with(
        listen: SocketAddr,
        live: LiveTrust,
        peer_runtime: &Handle,
        pool: Arc<MemoryPool>,
    ) -> Result<Self, Error> {
        let handshakes = pool.sizes.handshakes;
        let runtime = Handle::current();
        let _on_peer_runtime = peer_runtime.enter();

        let mut server = tls::server_config(live.clone());
        server.transport_config(Arc::new(incoming_transport()));
        server.max_incoming(limits::MAX_HANDSHAKES);
        server.incoming_buffer_size(u64::from(limits::UNVERIFIED_WINDOW_BYTES));
        server.incoming_buffer_size_total(u64::from(limits::UNVERIFIED_WINDOW_BYTES) * 64);

        let quinn_runtime = Arc::new(quinn::TokioRuntime);
        let open = |socket| {
            quinn::Endpoint::new(stateless_reset_config(&live), Some(server), socket, quinn_runtime)
        };
        let socket = bind_udp(listen).and_then(|socket| {
            socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
            Ok(socket)
        });
        let quinn = socket
            .and_then(open)
            .map_err(|error| bind_error(format!("listen address {listen}"), &error))?;

        let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE);
        let registry = Arc::new(Mutex::new(ConnectionRegistry::default()));
        let peer_callers = Arc::new(Mutex::new(Vec::new()));
        let listener = ConnectionAcceptor {
            peer_callers: peer_callers.clone(),
            runtime,
            peer_handshakes: Arc::new(Semaphore::new(MAX_PEER_HANDSHAKES)),
            live: live.clone(),
            registry: registry.clone(),
            accepted: sender,
            handshakes: FairBudget::new(handshakes, handshakes / RESERVED_HANDSHAKE_PARTS),
            joining: FairBudget::new((2 * handshakes).min(MAX_JOIN_CONNECTIONS), 0),
            pool,
            known: KnownSources::default(),
        };
        let listening = listen_on(quinn.clone(), Arc::new(listener));

        let accepted = tokio::sync::Mutex::new(accepted);
        let peer_runtime = peer_runtime.clone();
        let inner = EndpointInner {
            quinn,
            peer_runtime,
            live,
            registry,
            accepted,
            panics: TaskPanics::default(),
            peer_callers,
        };

        let endpoint = Self { inner: Arc::new(inner) };
        endpoint.start_task("handshakes", listening);
        Ok(endpoint)
    }

    /// Returns the first few addresses that have attempted a Raft connection to this node.
    ///
    /// Members keep dialing a peer that they have lost, and they dial from their listening address,
    /// so these addresses may belong to members. However, anyone can forge such an attempt.
    pub fn peer_callers(&self) -> Vec<SocketAddr> {
        self.inner.peer_callers.lock().clone()
    }

    /// Starts a task that is essential to the node on [`peer_runtime`](Self::peer_runtime). If it
    /// panics, [`panicked_task`](Self::panicked_task) reports it.
    #[expect(clippy::disallowed_methods, reason = "the guard reports a panic to the member")]
    pub fn start_task(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.inner.peer_runtime.spawn(self.inner.panics.guard(name, task))
    }

    /// Waits until a task from [`start_task`](Self::start_task) has panicked, and returns its name.
    /// This does not keep the endpoint open.
    pub fn panicked_task(&self) -> impl Future<Output = &'static str> + use<> {
        self.inner.panics.clone().wait()
    }

    /// Returns a reference that does not keep the endpoint open.
    pub fn downgrade(&self) -> WeakEndpoint {
        WeakEndpoint(Arc::downgrade(&self.inner))
    }

    /// Returns the next admitted connection; `None` after the endpoint is closed.
    pub async fn accept(&self) -> Option<AcceptedConnection> {
        self.inner.accepted.lock().await.recv().await
    }

    /// Returns the runtime on which the Raft connections run.
    pub fn peer_runtime(&self) -> &Handle {
        &self.inner.peer_runtime
    }

    /// The local socket address.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.quinn.local_addr().expect("a bound socket has an address")
    }

    /// The node's credentials and the peers that it trusts.
    pub fn live(&self) -> &LiveTrust {
        &self.inner.live
    }

    /// Returns all open connections, in no particular order.
    pub fn connections(&self) -> Vec<ConnectionInfo> {
        self.registered().iter().map(|connection| connection.info.clone()).collect()
    }

    /// Closes every connection whose peer is no longer trusted or admitted, unless `keep` returns
    /// true for it. Returns the number of closed connections.
    pub fn recheck(&self, keep: impl Fn(&ConnectionInfo) -> bool) -> usize {
        let mut closed = 0;
        for connection in self.registered() {
            if keep(&connection.info) {
                continue;
            }
            if let Err(why) = connection.check_again(&self.inner.live) {
                turn_away(&connection.quic, &why);
                closed += 1;
            }
        }
        closed
    }

    /// Returns how long to pause after a pass over all connections, including the connections of
    /// other listeners. The pause grows with their number, so that these passes take a fixed share
    /// of the time even when a whole fleet enrolls or renews.
    pub fn pause_after_pass(&self) -> Duration {
        let connections = self.inner.registry.lock().open.len() + self.inner.live.subscribers();
        Duration::from_micros(300) * connections as u32
    }

    /// Records again which root each peer's certificate chain leads to.
    pub fn record_certificate(&self) {
        self.registered().iter().filter_map(|connection| connection.info.peer.as_ref()).for_each(
            |peer| {
                peer.record_certificate(&self.inner.live);
            },
        );
    }

    fn registered(&self) -> Vec<Arc<RegisteredConnection>> {
        self.inner.registry.lock().open.values().filter_map(Weak::upgrade).collect()
    }

    /// Closes all connections and the listener, and waits up to a second for the peers to be
    /// notified. The port becomes free shortly after this endpoint and its connections are dropped.
    pub async fn close(&self) {
        self.inner.quinn.close(VarInt::from_u32(CLOSE_DONE), b"");
        if tokio::time::timeout(CLOSE_TIMEOUT, self.inner.quinn.wait_idle()).await.is_err()
            && let Err(error) = self.leave_port()
        {
            tracing::warn!(%error, "the port stays in use until the last connection has timed out");
        }
    }

    /// Moves the remaining connections to another port, in order to free the listening port. If a
    /// connection is closed by its first packet, quinn 0.11 keeps both the connection and the
    /// socket until the idle timeout.
    fn leave_port(&self) -> std::io::Result<()> {
        let mut any_port = self.local_addr();
        any_port.set_port(0);
        // Rebind twice, because quinn also keeps the previous socket.
        (0..2).try_for_each(|_| self.inner.quinn.rebind(std::net::UdpSocket::bind(any_port)?))
    }

    pub(crate) fn quinn(&self) -> &quinn::Endpoint {
        &self.inner.quinn
    }

    pub(crate) fn registry(&self) -> &Arc<Mutex<ConnectionRegistry>> {
        &self.inner.registry
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("live", &self.inner.live).finish_non_exhaustive()
    }
}

/// Configures stateless resets, with which a restarted node tells its peers that their old
/// connections are gone. Without them, peers would wait for the idle timeout. The reset key is
/// derived from the node's private key, so that no other node can reset its connections.
fn stateless_reset_config(live: &LiveTrust) -> quinn::EndpointConfig {
    use aws_lc_rs::hmac;

    let node_key = hmac::Key::new(hmac::HMAC_SHA256, &live.credentials().key);
    let reset = hmac::sign(&node_key, b"raft-kv stateless reset");
    let reset = hmac::Key::new(hmac::HMAC_SHA256, reset.as_ref());

    let mut config = quinn::EndpointConfig::new(Arc::new(reset));
    // The default generator recognizes its connection IDs with a key that it generates at each
    // start, so it would not send resets for connections from before the restart.
    config.cid_generator(|| Box::new(RandomIds));
    config
}

struct RandomIds;

impl quinn::ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        quinn::ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Returns the transport settings that incoming and outgoing connections have in common.
fn transport() -> TransportConfig {
    let mut transport = TransportConfig::default();
    let idle = IdleTimeout::try_from(limits::IDLE_TIMEOUT).expect("the timeout is in range");
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK - 1));

    transport
        .ack_frequency_config(Some(acks))
        .congestion_controller_factory(Arc::new(CongestionControl))
        .max_idle_timeout(Some(idle))
        .initial_rtt(INITIAL_ROUND_TRIP)
        .stream_receive_window(VarInt::from_u32(limits::STREAM_WINDOW_BYTES))
        .send_window(u64::from(limits::VERIFIED_WINDOW_BYTES))
        .datagram_receive_buffer_size(None)
        .max_concurrent_bidi_streams(VarInt::from_u32(0));
    transport
}

/// Transport settings for accepted connections: the peer can't open any stream before it is
/// verified.
fn incoming_transport() -> TransportConfig {
    let mut transport = transport();
    transport
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .receive_window(VarInt::from_u32(limits::UNVERIFIED_WINDOW_BYTES));
    transport
}

/// Transport settings for outgoing connections: the listener may open one stream, on which it
/// confirms the admission.
pub(crate) fn outgoing_transport() -> TransportConfig {
    let mut transport = transport();
    transport
        .max_concurrent_uni_streams(VarInt::from_u32(1))
        .receive_window(VarInt::from_u32(limits::VERIFIED_WINDOW_BYTES))
        .keep_alive_interval(Some(limits::KEEP_ALIVE));
    transport
}

/// The maximum number of concurrent handshakes on the runtime for Raft connections. Anyone can
/// start such a handshake, so any further handshakes run on the main runtime.
const MAX_PEER_HANDSHAKES: usize = 2 * limits::MAX_MEMBERS;

struct ConnectionAcceptor {
    /// The runtime of all connections that are not for Raft messages.
    runtime: Handle,
    peer_handshakes: Arc<Semaphore>,
    peer_callers: Arc<Mutex<Vec<SocketAddr>>>,
    live: LiveTrust,
    registry: Arc<Mutex<ConnectionRegistry>>,
    accepted: mpsc::Sender<AcceptedConnection>,
    /// Handshakes that are being served.
    handshakes: Arc<FairBudget<IpAddr>>,
    /// The connections of joining nodes.
    joining: Arc<FairBudget<IpAddr>>,
    pool: Arc<MemoryPool>,
    known: KnownSources,
}

/// Starts a handshake for each incoming connection that the limits allow, until the endpoint
/// closes.
async fn listen_on(quinn: quinn::Endpoint, listener: Arc<ConnectionAcceptor>) {
    static IGNORED: LogLimit = LogLimit::new();
    let max_unvalidated = listener.handshakes.guaranteed() / RESERVED_HANDSHAKE_PARTS;

    while let Some(incoming) = quinn.accept().await {
        // Under load, clients must prove that they own their address before a handshake is started.
        // Otherwise a single sender could use up the share of any address.
        let busy = listener.handshakes.used() >= max_unvalidated;
        if busy && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }

        let from = incoming.remote_address().ip();
        let is_known = listener.known.contains(from, incoming.local_ip());
        let Some(handshake_slot) = listener.handshakes.try_take_as(source_of(from), 1, is_known)
        else {
            if let Some(omitted) = IGNORED.admit() {
                tracing::warn!(%from, omitted, "delayed a connection: too many handshakes are in \
                                                progress");
            }
            // The client will retransmit its first packet several times before it times out.
            incoming.ignore();
            continue;
        };

        listener.clone().start_handshake(incoming, handshake_slot);
    }
}

impl ConnectionAcceptor {
    /// Spawns the handshake of a new connection. quinn keeps a connection on the runtime that was
    /// current when it was accepted, so this function also chooses the runtime.
    fn start_handshake(self: Arc<Self>, incoming: quinn::Incoming, turn: BudgetShare<IpAddr>) {
        let is_for_peers = incoming.orig_dst_cid().len() == PEER_CONNECTION_ID_BYTES;
        if is_for_peers {
            let from = incoming.remote_address();
            let mut callers = self.peer_callers.lock();
            let from = SocketAddr::new(from.ip().to_canonical(), from.port());
            if callers.len() < MAX_PEER_HANDSHAKES && !callers.contains(&from) {
                callers.push(from);
            }
        }

        let peer_handshake =
            if is_for_peers { self.peer_handshakes.clone().try_acquire_owned().ok() } else { None };
        let runtime = self.runtime.clone();
        let _runtime = peer_handshake.is_none().then(|| runtime.enter());

        let remote = incoming.remote_address();
        let Ok(connecting) = incoming.accept() else { return };
        // Subscribe before the handshake, so that no change of trust during the handshake is
        // missed.
        let changed = self.live.changed();
        #[expect(
            clippy::disallowed_methods,
            reason = "the task serves one connection, and a failure closes it"
        )]
        tokio::spawn(async move {
            let turn_time = limits::HANDSHAKE_TURN;
            let timeout = limits::HANDSHAKE_TIMEOUT;
            let handshake =
                run_handshake((turn, peer_handshake), turn_time, timeout, connecting).await;
            if let Some(Ok(connection)) = handshake {
                self.admit(connection, remote, changed).await;
            }
        });
    }

    /// Verifies and registers a connection, and passes it on. `changed` was subscribed before the
    /// handshake started.
    async fn admit(
        &self,
        connection: quinn::Connection,
        remote: SocketAddr,
        changed: watch::Receiver<u64>,
    ) {
        static REFUSED: LogLimit = LogLimit::new();
        let from = remote.ip();
        let (purpose, peer) = match VerifiedPeer::accept(&connection, &self.live) {
            Ok(verified) => verified,
            Err(why) => {
                tracing::debug!(%from, %why, "rejected a connection");
                return turn_away(&connection, &why);
            }
        };

        let role = peer.as_ref().map(|peer| peer.identity().role);
        let Some(slot) = self.take_slot(from, purpose, role) else {
            if let Some(omitted) = REFUSED.admit() {
                let kind = role.map_or("joining node", Role::as_str);
                tracing::warn!(%from, omitted, "refused a {kind}: there are too many connections; \
                                                close idle ones, or raise the setting `memory`");
            }
            return connection.close(VarInt::from_u32(CLOSE_BUSY), b"");
        };
        let (window, share) = self.receive_window(peer.as_ref());
        let shares = ConnectionShares { _slot: slot, _window: share };
        let connection =
            register(&self.registry, connection, peer, purpose, Some(shares), Vec::new());

        if let Some(peer) = &connection.info.peer {
            if let Err(why) = connection.admit(&self.live, &changed).await {
                tracing::debug!(%from, %why, "rejected a connection");
                return turn_away(&connection.quic, &why);
            }
            peer.record_certificate(&self.live);
            self.known.insert(from);
        }

        open_limits(&connection, window);
        let confirmation = confirm_admission(&connection.quic);
        let Ok(Some(())) = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, confirmation).await
        else {
            return;
        };

        let accepted = match purpose {
            ConnectionPurpose::Peer => AcceptedConnection::Peer(PeerConn(connection)),
            ConnectionPurpose::Bulk => AcceptedConnection::Bulk(BulkConn(connection)),
            ConnectionPurpose::Client => {
                let (pool, live) = (self.pool.clone(), Arc::new(self.live.clone()));
                AcceptedConnection::Client(ClientConn { connection, pool, live })
            }
            ConnectionPurpose::Join => {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the task is a timer that ends with its connection"
                )]
                tokio::spawn(close_after(
                    connection.quic.clone(),
                    limits::MAX_JOIN_CONNECTION_TIME,
                ));
                AcceptedConnection::Join(JoinConn {
                    connection,
                    from: remote,
                    pool: self.pool.clone(),
                })
            }
        };
        let _ = self.accepted.send(accepted).await;
    }

    /// Counts a new connection toward its limit. A joining node has no `role`. Returns `None` if
    /// the limit has been reached.
    fn take_slot(
        &self,
        from: IpAddr,
        purpose: ConnectionPurpose,
        role: Option<Role>,
    ) -> Option<ConnectionSlot> {
        let Some(role) = role else {
            let permit = self.joining.try_take(source_of(from), 1)?;
            return Some(ConnectionSlot::Joining { _place: permit });
        };
        if matches!(purpose, ConnectionPurpose::Peer | ConnectionPurpose::Bulk) {
            return Some(ConnectionSlot::Replication);
        }

        let memory = self.pool.reserve_connection(from, role, limits::QUIC_CONNECTION_BYTES)?;
        Some(ConnectionSlot::Client { _memory: memory })
    }

    /// Returns the receive window for a new connection, in bytes, and the share of the budget that
    /// covers it. A peer can fill its window without ever completing a request, so the windows of
    /// all clients share one budget.
    fn receive_window(&self, peer: Option<&VerifiedPeer>) -> (usize, Option<BudgetShare<NodeId>>) {
        let largest = limits::VERIFIED_WINDOW_BYTES as usize;
        let smallest = limits::UNVERIFIED_WINDOW_BYTES as usize;
        match peer.map(VerifiedPeer::identity) {
            Some(peer) if peer.role.is_member() => (largest, None),
            Some(peer) if peer.role == Role::Client => {
                let share = self.pool.reserve_window(peer.node, largest);
                (share.as_ref().map_or(smallest, BudgetShare::amount), share)
            }
            _ => (smallest, None),
        }
    }
}

/// Tells the peer that it is admitted. Returns `None` if that fails.
async fn confirm_admission(connection: &quinn::Connection) -> Option<()> {
    let mut stream = connection.open_uni().await.ok()?;
    stream.write_all(&[ADMITTED]).await.ok()?;
    stream.finish().ok()
}

/// Closes a connection that is still open after `time`. Requests in progress are completed, but
/// their responses are lost.
async fn close_after(connection: quinn::Connection, time: Duration) {
    if tokio::time::timeout(time, connection.closed()).await.is_err() {
        connection.close(VarInt::from_u32(CLOSE_DONE), b"");
    }
}

/// Lets an admitted peer open streams, with a receive window of `window` bytes for all of them.
fn open_limits(connection: &RegisteredConnection, window: usize) {
    let (uni_streams, bidi_streams) = match connection.info.purpose {
        ConnectionPurpose::Peer => (2, 0),
        ConnectionPurpose::Bulk => (0, 1),
        ConnectionPurpose::Client => (0, limits::MAX_STREAMS_PER_CONNECTION),
        ConnectionPurpose::Join => (0, 1),
    };

    let window = u32::try_from(window).expect("no window is larger than a member's window");
    connection.quic.set_receive_window(VarInt::from_u32(window));
    connection.quic.set_max_concurrent_uni_streams(VarInt::from_u32(uni_streams));
    connection.quic.set_max_concurrent_bi_streams(VarInt::from_u32(bidi_streams));
}
