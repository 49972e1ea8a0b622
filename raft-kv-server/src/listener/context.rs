//! The state that all connections of a client listener share, and the limits on their number.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv::certificates::Identity;
use raft_kv::serving::LiveTrust;
use raft_kv::serving::limits;
use raft_kv::serving::{
    BudgetShare, ClientPolicy, ConnectionMemory, FairBudget, HandshakeError, KnownSources,
    MemoryPool,
};
use raft_kv::{NodeId, Role};
use tokio::sync::{Notify, watch};
use tokio_rustls::rustls::ServerConfig;

use super::client_limits::{
    ConnectionSlot, ConnectionSlots, ConnectionStage, HandshakeQueue, TOO_MANY,
};
use super::own_services::OwnServices;
use crate::api::EtcdApi;
use crate::api::request_memory::RequestMemoryBudget;
use crate::etcd::key_calls::KeyCalls;
use crate::telemetry::metrics::Metrics;
#[cfg(feature = "otlp")]
use crate::telemetry::traces::Tracer;

/// If connections run out, clients that have sent no request for this long since they connected are
/// disconnected.
const UNUSED_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long responses in progress may take after the listener closes, or after the root of the
/// client's certificate has been revoked.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a listener still serves its connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ListenerState {
    Open,
    Draining,
    Closed,
}

/// The services, limits and budgets that all connections of a listener share.
pub(super) struct ListenerContext {
    /// The current roots and revocations, against which client certificates are checked.
    pub(super) trust: LiveTrust,
    pub(super) tls: Arc<ServerConfig>,
    /// The TLS configuration for clients that connect in order to enroll. They have no certificate
    /// yet, and identify themselves by requesting a special server name.
    pub(super) enrollment_tls: Arc<ServerConfig>,
    pub(super) etcd: EtcdApi,
    pub(super) policy: ClientPolicy,
    /// The maximum number of concurrent HTTP/2 streams on one connection.
    pub(super) max_streams: u32,
    /// Serves the most frequent calls. `grpc` serves all others.
    pub(super) keys: Arc<KeyCalls>,
    pub(super) grpc: axum::Router,
    /// The routes of `WorkerService`, which only workers may call.
    pub(super) workers: axum::Router,
    pub(super) certificates: axum::Router,
    pub(super) own: Arc<OwnServices>,
    pub(super) pages: axum::Router,
    pub(super) metrics: Arc<Metrics>,
    #[cfg(feature = "otlp")]
    pub(super) tracer: Option<Tracer>,
    /// Tells the connections when the listener drains or closes.
    pub(super) state: watch::Receiver<ListenerState>,
    /// Limits the number of open connections, in total and per address.
    pub(super) connections: ConnectionSlots,
    /// The share of those connections that workers can use.
    pub(super) worker_connections: Arc<FairBudget<NodeId>>,
    /// The memory for requests in progress, except workers' requests.
    pub(super) requests: Arc<RequestMemoryBudget>,
    /// The memory for calls that stay open indefinitely, such as watches.
    pub(super) streams: Arc<RequestMemoryBudget>,
    /// The memory for workers' requests in progress.
    pub(super) worker_requests: Arc<RequestMemoryBudget>,
    pub(super) pool: Arc<MemoryPool>,
    pub(super) known: KnownSources,
    /// Limits the number of concurrent TLS handshakes.
    pub(super) handshakes: HandshakeQueue,
    /// Anyone can open an enrollment connection, so these connections displace only each other.
    pub(super) enrollments: ConnectionStage,
    /// Notifies connections that a client was refused because there are too many.
    pub(super) exhausted: Notify,
    /// When `exhausted` was last notified.
    pub(super) notified: Mutex<Option<Instant>>,
}

/// A connection's share of the listener's limits. Dropping it releases that share.
pub(super) struct ClientSlots {
    _slot: ConnectionSlot,
    pub(super) memory: Mutex<ConnectionMemory>,
    /// Its part of the connections for workers, if it belongs to a worker.
    _worker_share: Option<BudgetShare<NodeId>>,
}

impl ClientSlots {
    /// Charges the connection for having this many `requests` open at once. Returns `false` if its
    /// address has used up its share.
    ///
    /// The charge never shrinks, because neither do the tables in which h2 keeps the streams.
    pub(super) fn make_room_for(&self, requests: usize) -> bool {
        /// The number of requests that the fixed charge for a connection covers.
        const INCLUDED_REQUESTS: usize = 64;
        /// The size of a request in h2's tables, in bytes.
        const TABLE_BYTES: usize = 256;

        let Some(excess) = requests.checked_sub(INCLUDED_REQUESTS) else { return true };
        let charge = limits::CLIENT_CONNECTION_BYTES + excess * TABLE_BYTES;
        let mut memory = self.memory.lock();
        charge <= memory.amount() || memory.resize(charge)
    }
}

impl ListenerContext {
    /// Completes when connections have run out, and an unused connection that was opened at `opened_at`
    /// is old enough to be closed.
    pub(super) async fn slot_is_needed(&self, opened_at: Instant) {
        loop {
            self.exhausted.notified().await;
            if opened_at.elapsed() >= UNUSED_CLIENT_TIMEOUT {
                return;
            }
        }
    }

    /// Lets unused connections close, because a client was refused.
    pub(super) fn close_unused(&self) {
        let mut notified = self.notified.lock();

        // Rate-limit the notification, because it wakes the task of every connection.
        if notified.is_none_or(|at| at.elapsed() >= UNUSED_CLIENT_TIMEOUT) {
            *notified = Some(Instant::now());
            self.exhausted.notify_waiters();
        }
    }

    /// Exchanges the slot of a completed handshake for a connection slot.
    pub(super) fn admit(
        &self,
        handshake: ConnectionSlot,
        from: IpAddr,
        peer: Identity,
    ) -> Result<ClientSlots, HandshakeError> {
        let refused = |why: &str| HandshakeError::of(TOO_MANY, why);

        let slot = self.connections.admit(handshake, from, peer.role);
        let memory = self.pool.reserve_connection(from, peer.role, limits::CLIENT_CONNECTION_BYTES);
        let (Some(slot), Some(memory)) = (slot, memory) else {
            self.close_unused();
            return Err(refused("there are too many connections, or too many from this address"));
        };

        if peer.role != Role::Worker {
            return Ok(ClientSlots { _slot: slot, memory: memory.into(), _worker_share: None });
        }

        // Limit each worker's connections. Each connection lengthens the pause between two checks
        // of all connections, and that pause delays the removal of a node.
        let worker_share = self.worker_connections.try_take(peer.node, 1);
        let is_within_limit =
            self.worker_connections.used_by(peer.node) <= limits::MAX_CONNECTIONS_PER_WORKER;
        if worker_share.is_none() || !is_within_limit {
            return Err(refused(
                "there are too many connections of workers, or too many of this one",
            ));
        }
        Ok(ClientSlots { _slot: slot, memory: memory.into(), _worker_share: worker_share })
    }
}
