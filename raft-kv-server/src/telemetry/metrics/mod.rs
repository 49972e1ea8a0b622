//! The metrics of the client listener in the format of Prometheus.
//!
//! A metric reuses one of etcd's names only if etcd's alerts and dashboards work correctly with it.
//! Every label has a fixed set of values, so clients cannot create new time series.

mod rpc;
mod values;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
pub use rpc::{Rpc, RpcMetrics};
pub(crate) use values::{Durations, Labeled, counter, gauge};

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

/// The counters of the client listener.
#[derive(Debug)]
pub struct Metrics {
    /// The RPCs of its clients.
    pub rpcs: RpcMetrics,
    handshakes_rejected: Family<ReasonLabel, Counter>,
    connections_closed: Family<ReasonLabel, Counter>,
    connections: Gauge,
    leaders: Counter,
    registry: Registry,
}

impl Metrics {
    /// Creates the metrics, all at zero.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let rpcs = RpcMetrics::new(&mut registry);
        let handshakes_rejected = Family::default();
        let connections_closed = Family::default();
        let connections = Gauge::default();
        registry.register(
            "raft_kv_client_handshakes_rejected",
            "Number of rejected TLS handshakes by reason",
            Family::clone(&handshakes_rejected),
        );
        registry.register(
            "raft_kv_client_connections_closed",
            "Number of open connections closed because their certificate is no longer trusted, by \
             reason",
            Family::clone(&connections_closed),
        );
        registry.register(
            "raft_kv_client_connections",
            "Number of open client connections",
            Gauge::clone(&connections),
        );

        let leaders = Counter::default();
        let help = "Number of leader changes that this member has seen";
        registry.register("etcd_server_leader_changes_seen", help, Counter::clone(&leaders));

        Self { rpcs, handshakes_rejected, connections_closed, connections, leaders, registry }
    }

    /// Counts a rejected handshake.
    pub fn handshake_rejected(&self, reason: &'static str) {
        self.handshakes_rejected.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Counts an open connection that was closed by the server.
    pub fn connection_closed(&self, reason: &'static str) {
        self.connections_closed.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Counts a new leader.
    pub fn leader_seen(&self) {
        self.leaders.inc();
    }

    /// Counts a connection as open until the result is dropped.
    pub fn connected(&self) -> OpenConnection {
        self.connections.inc();
        OpenConnection(self.connections.clone())
    }

    /// The metrics of the client listener in the OpenMetrics format, without the end marker.
    pub fn render(&self) -> String {
        encode(&self.registry).trim_end_matches("# EOF\n").to_owned()
    }
}

/// All metrics in `registry` in the OpenMetrics format.
pub(crate) fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry)
        .expect("writing to a string cannot fail");
    text
}

/// An open connection that is counted.
#[derive(Debug)]
pub struct OpenConnection(Gauge);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}
