//! Raft messages between members. For each peer there is one outgoing and one incoming connection.
//!
//! The sender of a frame is always taken from the certificate of its connection, never from the
//! frame. Sending never blocks. Frames that can't be sent are dropped and reported, and Raft sends
//! them again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::ConnectionError;
use raft_kv_pki::ConnectionPurpose;
use raft_kv_types::NodeId;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, Rejection};
use rand::RngExt;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::access::Access;
use crate::connections::{PeerConn, RegisteredConnection};
use crate::dial::{NEXT_ADDRESS_DELAY, no_response};
use crate::endpoint::Endpoint;
use crate::frame::{FrameError, FrameReader, write_frames};
use crate::limits::{MAX_DIAL_PAUSE, MAX_FRAME_BYTES};
pub use crate::outbox::FramePriority;
use crate::outbox::Outbox;
use crate::peer_addresses::PeerAddresses;
use crate::peer_traffic::{PeerTraffic, SentCounters};

/// Pause after the first failed connection attempt to a member. It doubles up to
/// `MAX_DIAL_PAUSE`.
const MIN_DIAL_PAUSE: Duration = Duration::from_millis(50);
/// How long pending writes may take when a connection is renewed.
const RENEWAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer gets to read the last frames of a renewed connection.
const FINAL_READ_TIME: Duration = Duration::from_millis(20);
/// Random delay of a renewal, so that members that got new certificates at the same time do not all
/// connect at once.
const MAX_RENEWAL_JITTER: Duration = Duration::from_millis(100);
/// Until a member has learned of another member's new certificate, the two may reject each other. A
/// rejection is logged only if it lasts longer than this.
const EXPECTED_REJECTION_TIME: Duration = Duration::from_secs(3);
/// Minimum time between two warnings about the same peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// How often the round-trip time to a connected peer is recorded.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(1);

/// Events from the connections to and from peers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerEvent {
    /// A frame arrived. `from` is the ID in the verified certificate, which belongs to a member of
    /// this cluster. Whether it is a member of the Raft group is checked later.
    Frame {
        /// The peer whose certificate the connection uses.
        from: NodeId,
        /// The frame, at most [`MAX_FRAME_BYTES`] long.
        frame: Bytes,
        /// The peer's level of access when the frame arrived.
        access: Access,
    },
    /// The connection to this peer is open, and frames are sent from now on.
    Connected(NodeId),
    /// The connection to this peer failed or was closed by the peer.
    Disconnected(NodeId),
    /// Frames to this peer were dropped.
    Unreachable(NodeId),
}

struct PeerLink {
    addresses: Arc<PeerAddresses>,
    outbox: Arc<Outbox>,
    sent: Arc<SentCounters>,
    task: JoinHandle<()>,
}

/// The newest connection from each peer. Frames from older connections are ignored.
#[derive(Default)]
struct LatestConnections {
    newest: Mutex<BTreeMap<NodeId, LatestConnection>>,
}

#[derive(Default)]
struct LatestConnection {
    /// Increases with each connection from this peer.
    sequence: u64,
    connection: Weak<RegisteredConnection>,
    /// Bytes received over all connections from this peer.
    received: u64,
}

#[derive(Default)]
struct UnreachablePeers {
    unreachable: Mutex<BTreeSet<NodeId>>,
    filled: Notify,
}

impl UnreachablePeers {
    fn unreachable(&self, node: NodeId) {
        self.unreachable.lock().insert(node);
        self.filled.notify_one();
    }
}

struct PeerNetInner {
    endpoint: Endpoint,
    events: mpsc::Sender<PeerEvent>,
    links: Mutex<BTreeMap<NodeId, PeerLink>>,
    reports: Arc<UnreachablePeers>,
    reporter: JoinHandle<()>,
    latest: Arc<LatestConnections>,
}

impl Drop for PeerNetInner {
    fn drop(&mut self) {
        self.reporter.abort();
        for link in self.links.lock().values() {
            link.task.abort();
        }
    }
}

/// Connections to all peers. Clones share them, and they close when the last clone is dropped.
#[derive(Clone)]
pub struct PeerNet {
    inner: Arc<PeerNetInner>,
}

impl PeerNet {
    /// Creates a network on `endpoint` that has no peers yet. All of its tasks run on
    /// [`Endpoint::peer_runtime`].
    ///
    /// Events are sent to `events`. The channel's capacity limits the number of frames that wait
    /// for the node, and a full channel applies backpressure to the senders.
    pub fn new(endpoint: Endpoint, events: mpsc::Sender<PeerEvent>) -> Self {
        let reports = Arc::new(UnreachablePeers::default());
        let reporter =
            endpoint.start_task("unreachable-peers", report(reports.clone(), events.clone()));
        let links = Mutex::default();
        let inner =
            PeerNetInner { endpoint, events, links, reports, reporter, latest: Arc::default() };
        Self { inner: Arc::new(inner) }
    }

    /// Sets the peers (ID and `host:port`) to keep connections to.
    ///
    /// A peer that is no longer listed is disconnected without an event, and its queued frames are
    /// dropped. If a peer's address changes, its connection stays open, and the new address is
    /// tried once the previous address stops working.
    pub fn set_peers(&self, peers: Vec<(NodeId, String)>) {
        let own_id = self.inner.endpoint.live().identity().node;
        let wanted: BTreeMap<NodeId, String> =
            peers.into_iter().filter(|(node, _)| *node != own_id).collect();

        let mut links = self.inner.links.lock();
        links.retain(|node, link| {
            let keep = wanted.contains_key(node);
            if !keep {
                link.task.abort();
            }
            keep
        });

        for (node, addr) in wanted {
            match links.entry(node) {
                Entry::Occupied(link) => link.get().addresses.set_recorded(addr),
                Entry::Vacant(link) => {
                    link.insert(self.link(node, addr));
                }
            }
        }
    }

    /// Starts the task that keeps a connection to `node` open.
    fn link(&self, node: NodeId, addr: String) -> PeerLink {
        let incoming = self.inner.latest.of(node);
        let addresses = Arc::new(PeerAddresses::new(addr, incoming));
        let outbox = Arc::new(Outbox::default());
        let sent = Arc::new(SentCounters::default());

        let sender = PeerSender {
            node,
            addresses: addresses.clone(),
            endpoint: self.inner.endpoint.clone(),
            events: self.inner.events.clone(),
            reports: self.inner.reports.clone(),
            outbox: outbox.clone(),
            sent: sent.clone(),
        };

        let task = self.inner.endpoint.start_task("peer-sender", run_link(sender));
        PeerLink { addresses, outbox, sent, task }
    }

    /// Adds an address at which the peer may be, according to the peer itself or to another member.
    pub fn report_address(&self, node: NodeId, addr: String) {
        if let Some(link) = self.inner.links.lock().get(&node) {
            link.addresses.set_reported(addr);
        }
    }

    /// Returns the address at which each peer was last reached or, failing that, its recorded
    /// address.
    pub fn addresses(&self) -> BTreeMap<NodeId, String> {
        self.inner.links.lock().iter().map(|(node, link)| (*node, link.addresses.first())).collect()
    }

    /// Returns the connected peers, each with the address that other members should use for it.
    pub fn connected(&self) -> BTreeMap<NodeId, String> {
        let links = self.inner.links.lock();
        let connected = links.iter().filter(|(_, link)| link.outbox.is_open());
        connected.map(|(node, link)| (*node, link.addresses.for_others())).collect()
    }

    /// Returns the traffic statistics for each peer.
    pub fn traffic(&self) -> Vec<PeerTraffic> {
        let links = self.inner.links.lock();
        let newest = self.inner.latest.newest.lock();
        let traffic_of = |(node, link): (&NodeId, &PeerLink)| {
            let received = newest.get(node).map_or(0, |latest| latest.received);
            link.sent.traffic(*node, link.outbox.is_open(), received)
        };
        links.iter().map(traffic_of).collect()
    }

    /// Counts a snapshot that was sent to a peer over a separate connection.
    pub fn count_sent(&self, to: NodeId, bytes: u64) {
        if let Some(link) = self.inner.links.lock().get(&to) {
            link.sent.add_bytes(bytes);
        }
    }

    /// Counts a snapshot that was received from a peer over a separate connection.
    pub fn count_received(&self, from: NodeId, bytes: u64) {
        self.inner.latest.newest.lock().entry(from).or_default().received += bytes;
    }

    /// Sends `frames` to `to` as soon as possible, ordered within each priority. Never blocks:
    /// without a connection, or if the queue is full, frames are dropped and
    /// [`PeerEvent::Unreachable`] follows.
    ///
    /// # Panics
    /// If a frame is longer than [`MAX_FRAME_BYTES`].
    pub fn send(&self, to: NodeId, frames: Vec<(FramePriority, Bytes)>) {
        assert!(
            frames.iter().all(|(_, frame)| frame.len() <= MAX_FRAME_BYTES),
            "a frame exceeds MAX_FRAME_BYTES"
        );

        let links = self.inner.links.lock();
        let link = links.get(&to);
        if !link.is_some_and(|link| link.outbox.push(frames)) {
            if let Some(link) = link {
                link.sent.add_failure();
            }
            drop(links);
            self.inner.reports.unreachable(to);
        }
    }

    /// Reads frames from a peer's connection until it is closed. Any older connection from the same
    /// peer is closed, and its remaining frames are not delivered.
    pub fn receive(&self, connection: PeerConn) {
        let from = connection.identity().node;
        let connection = connection.0;
        let sequence = self.inner.latest.begin(from, &connection);

        // The peer is evidently running, so connect to it without waiting for the backoff.
        if let Some(link) = self.inner.links.lock().get(&from) {
            link.addresses.set_incoming(&connection);
        }

        let incoming = PeerReceiver {
            from,
            sequence,
            connection,
            events: self.inner.events.clone(),
            latest: self.inner.latest.clone(),
        };
        self.inner.endpoint.start_task("peer-receiver", incoming.run());
    }
}

impl std::fmt::Debug for PeerNet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerNet").field("endpoint", &self.inner.endpoint).finish_non_exhaustive()
    }
}

/// Delivers reports of unreachable peers. While the node is busy, the reports for one peer are
/// merged, so they cannot pile up.
async fn report(reports: Arc<UnreachablePeers>, events: mpsc::Sender<PeerEvent>) {
    loop {
        let next = reports.unreachable.lock().pop_first();
        match next {
            Some(node) => {
                if events.send(PeerEvent::Unreachable(node)).await.is_err() {
                    return;
                }
            }
            None => reports.filled.notified().await,
        }
    }
}

struct PeerSender {
    node: NodeId,
    addresses: Arc<PeerAddresses>,
    endpoint: Endpoint,
    events: mpsc::Sender<PeerEvent>,
    reports: Arc<UnreachablePeers>,
    outbox: Arc<Outbox>,
    sent: Arc<SentCounters>,
}

/// Logs a periodic warning if a peer rejects this member for longer than a certificate change can
/// explain. This happens if the member was offline while the root was replaced, and no other
/// message would reveal it.
#[derive(Default)]
struct RejectionWarning {
    since: Option<Instant>,
    warned: Option<Instant>,
}

impl RejectionWarning {
    fn note(&mut self, peer: NodeId, error: &Error) {
        if !matches!(error, Error::Rejected(why) if why.needs_new_credentials()) {
            self.since = None;
            return;
        }

        let since = *self.since.get_or_insert_with(Instant::now);
        if since.elapsed() >= EXPECTED_REJECTION_TIME
            && self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned = Some(Instant::now());
            tracing::warn!(%peer, %error, "a peer rejects this member's certificate, or this member rejects the peer's");
        }
    }
}

/// Signals that the receiver of a link's events is gone, so the link must stop.
struct EventsClosed;

/// Keeps a connection to the peer open, and reconnects with exponential backoff.
async fn run_link(link: PeerSender) {
    let mut backoff = Backoff::new(MIN_DIAL_PAUSE, MAX_DIAL_PAUSE);
    let mut rejections = RejectionWarning::default();
    let mut address_changes = link.addresses.changes();

    loop {
        // An address change after this point cuts the pause below short.
        address_changes.mark_unchanged();
        let began = Instant::now();
        let Ok(was_connected) = link.connect_and_serve(&mut rejections).await else { return };

        if was_connected {
            let has_dropped_frames = link.outbox.close();
            if has_dropped_frames {
                link.report_dropped();
            }
            if link.events.send(PeerEvent::Disconnected(link.node)).await.is_err() {
                return;
            }

            // A connection that breaks immediately counts as a failed attempt.
            if began.elapsed() > MAX_DIAL_PAUSE {
                backoff.reset();
            }
        }

        let _ = tokio::time::timeout(backoff.next_pause(), address_changes.changed()).await;
    }
}

impl PeerSender {
    /// Sends frames until the peer is lost, and returns whether a connection was established at
    /// all. Renewing the connection after a certificate change does not count as a loss, and
    /// produces no events.
    async fn connect_and_serve(
        &self,
        rejections: &mut RejectionWarning,
    ) -> Result<bool, EventsClosed> {
        let peer = self.node;
        let mut was_connected = false;

        loop {
            let connection = match self.connect().await {
                Ok(connection) => connection,
                Err(error) => {
                    tracing::debug!(%peer, %error, "failed to connect to a peer");
                    rejections.note(peer, &error);
                    return Ok(was_connected);
                }
            };

            *rejections = RejectionWarning::default();
            self.outbox.open();
            if !was_connected {
                self.events.send(PeerEvent::Connected(peer)).await.map_err(|_| EventsClosed)?;
                was_connected = true;
            }

            if let Some(why) = self.serve(&connection).await {
                tracing::debug!(%peer, %why, "lost the connection to a peer");
                return Ok(true);
            }
            tracing::debug!(%peer, "reconnecting to a peer after a certificate change");
        }
    }

    /// Reports that frames were dropped.
    fn report_dropped(&self) {
        self.sent.add_failure();
        self.reports.unreachable(self.node);
    }

    /// Connects to the peer at the first of its addresses that responds.
    async fn connect(&self) -> Result<Arc<RegisteredConnection>, Error> {
        let mut addr = self.addresses.first();
        let mut tried = Vec::new();

        loop {
            tried.push(addr.clone());

            // Give up on an unresponsive address early if there is another address to try.
            let next_address = async {
                self.addresses.wait_for_next(&tried).await;
                tokio::time::sleep(NEXT_ADDRESS_DELAY).await;
            };

            let connected = tokio::select! {
                connected = self.endpoint.dial(ConnectionPurpose::Peer, &addr, Some(self.node)) => connected,
                () = next_address => Err(no_response()),
            };

            match connected {
                Ok(connection) => {
                    self.addresses.set_working(addr);
                    return Ok(connection);
                }
                Err(error) => addr = self.addresses.next(&tried).ok_or(error)?,
            }
        }
    }

    /// Writes both queues until the connection fails, and returns the reason. Returns `None` if the
    /// connection must be renewed because one side's certificate has changed, in which case no
    /// frame is lost.
    async fn serve(&self, connection: &RegisteredConnection) -> Option<String> {
        let stop = StopSignal::default();
        let writers = async {
            tokio::join!(
                self.write_queue(connection, FramePriority::Urgent, &stop),
                self.write_queue(connection, FramePriority::Append, &stop)
            )
        };
        tokio::pin!(writers);

        let mut failure = tokio::select! {
            (urgent, append) = &mut writers => return urgent.or(append),
            why = self.measure_until_closed(connection) => Some(why.to_string()),
            () = self.renewal(connection) => None,
        };

        if failure.is_none() {
            // Let the pending writes complete. Frames that are still queued will use the next
            // connection.
            stop.trigger();
            let written = tokio::time::timeout(RENEWAL_WRITE_TIMEOUT, writers).await;
            failure = written.ok().and_then(|(urgent, append)| urgent.or(append));
        }
        failure
    }

    /// Completes when this connection must be renewed: this node or the peer has a new certificate,
    /// or the peer's certificate is no longer trusted.
    async fn renewal(&self, connection: &RegisteredConnection) {
        let mut changes = self.endpoint.live().changed();
        let leaf = connection.leaf.clone();
        let live = self.endpoint.live();
        let trusted = || connection.check_again(live).is_ok();
        let replaced = || {
            let peer = connection.info.peer.as_ref();
            peer.is_some_and(|peer| live.is_replaced(peer.identity().node, &peer.key()))
        };

        // This cannot fail, because the sender lives as long as the endpoint.
        let _ = changes.wait_for(|_| live.leaf() != leaf || replaced() || !trusted()).await;
        if !trusted() {
            return;
        }

        // Not all members should reconnect at the same time.
        let jitter = rand::rng().random_range(0..MAX_RENEWAL_JITTER.as_millis() as u64);
        tokio::time::sleep(Duration::from_millis(jitter)).await;
    }

    /// Records round-trip times until the connection is closed, and returns the reason.
    async fn measure_until_closed(&self, connection: &RegisteredConnection) -> ConnectionError {
        loop {
            self.sent.round_trip.record(connection.quic.rtt());
            let closed = tokio::time::timeout(ROUND_TRIP_INTERVAL, connection.quic.closed());
            if let Ok(why) = closed.await {
                return why;
            }
        }
    }

    /// Writes one queue to its own stream. Returns the reason if that fails, or `None` after
    /// `stop`.
    async fn write_queue(
        &self,
        connection: &RegisteredConnection,
        priority: FramePriority,
        stop: &StopSignal,
    ) -> Option<String> {
        let mut stream = match connection.quic.open_uni().await {
            Ok(stream) => stream,
            Err(error) => return Some(error.to_string()),
        };
        let _ = stream.set_priority(if priority == FramePriority::Urgent { 1 } else { 0 });

        loop {
            let frames = tokio::select! {
                biased;
                () = stop.triggered() => break,
                frames = self.outbox.take(priority) => frames,
            };

            let bytes = frames.iter().map(Bytes::len).sum::<usize>();
            if let Err(error) = write_frames(&mut stream, frames).await {
                self.report_dropped();
                return Some(error.to_string());
            }
            self.sent.add_bytes(bytes as u64);
        }

        // Wait until the peer has received everything, and then give it time to read the frames
        // before a newer connection replaces this one.
        let _ = stream.finish();
        let _ = stream.stopped().await;
        tokio::time::sleep(FINAL_READ_TIME).await;
        None
    }
}

/// Tells both queues of a connection to stop.
#[derive(Default)]
struct StopSignal(tokio::sync::watch::Sender<bool>);

impl StopSignal {
    fn trigger(&self) {
        self.0.send_replace(true);
    }

    async fn triggered(&self) {
        // This cannot fail, because `self` is the sender.
        let _ = self.0.subscribe().wait_for(|triggered| *triggered).await;
    }
}

impl LatestConnections {
    /// The newest connection from this peer.
    fn of(&self, node: NodeId) -> Weak<RegisteredConnection> {
        self.newest.lock().get(&node).map(|latest| latest.connection.clone()).unwrap_or_default()
    }

    /// Makes `connection` the newest connection from this peer, closes the previous connection, and
    /// returns the new sequence number.
    fn begin(&self, from: NodeId, connection: &Arc<RegisteredConnection>) -> u64 {
        let mut newest = self.newest.lock();
        let latest = newest.entry(from).or_default();
        latest.sequence += 1;
        let sequence = latest.sequence;
        let previous = std::mem::replace(&mut latest.connection, Arc::downgrade(connection));
        drop(newest);

        if let Some(previous) = previous.upgrade() {
            previous.quic.close(0u32.into(), b"replaced by a newer connection");
        }
        sequence
    }
}

struct PeerReceiver {
    from: NodeId,
    sequence: u64,
    connection: Arc<RegisteredConnection>,
    events: mpsc::Sender<PeerEvent>,
    latest: Arc<LatestConnections>,
}

impl PeerReceiver {
    async fn run(self) {
        let this = Arc::new(self);
        // The stream limit of the connection bounds the number of tasks.
        while let Ok(stream) = this.connection.quic.accept_uni().await {
            let this = this.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "the task reads one stream, and a failure stops that stream"
            )]
            tokio::spawn(async move { this.read(FrameReader::new(stream, MAX_FRAME_BYTES)).await });
        }
    }

    async fn read(&self, mut frames: FrameReader) {
        loop {
            match frames.next().await {
                Ok(Some(frame)) => {
                    if !self.deliver(frame).await {
                        return;
                    }
                }
                Ok(None) | Err(FrameError::Lost(_)) => return,
                Err(FrameError::Truncated) => {
                    return self
                        .connection
                        .refuse(&Rejection::Malformed { what: "a frame is truncated".into() });
                }
                Err(FrameError::TooLarge { len, max }) => {
                    let why = format!("it has {len} bytes, the limit is {max}");
                    return self.connection.refuse(&Rejection::invalid("frame", why));
                }
            }
        }
    }

    /// Delivers a frame to the node. Returns whether to continue.
    async fn deliver(&self, frame: Bytes) -> bool {
        // Reserve the channel slot first, so that there is no await between the check for a newer
        // connection and the delivery.
        let Ok(permit) = self.events.reserve().await else { return false };
        let mut newest = self.latest.newest.lock();
        match newest.get_mut(&self.from) {
            Some(latest) if latest.sequence == self.sequence => {
                latest.received += frame.len() as u64
            }
            _ => return false,
        }

        let access = self.connection.access().expect("only admitted connections are read");
        permit.send(PeerEvent::Frame { from: self.from, frame, access });
        true
    }
}
