//! Counts a node's traffic with each peer, for the metrics.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use raft_kv_types::NodeId;
use raft_kv_types::histogram::Histogram;

/// The traffic with one of the other members.
#[derive(Clone, Debug)]
pub struct PeerTraffic {
    /// The other member.
    pub member: NodeId,
    /// Whether there is a connection to it.
    pub connected: bool,
    /// Bytes sent since that member was added, including snapshots.
    pub sent_bytes: u64,
    /// Bytes received since this process started, including snapshots.
    pub received_bytes: u64,
    /// How often frames to this member were dropped, because there was no connection or the queue
    /// was full.
    pub send_failures: u64,
    /// The round-trip time, measured once a second while there is a connection.
    pub round_trip: Histogram,
}

/// The counters for traffic sent to one peer.
#[derive(Debug, Default)]
pub(crate) struct SentCounters {
    bytes: AtomicU64,
    failures: AtomicU64,
    pub(crate) round_trip: Histogram,
}

impl SentCounters {
    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_failure(&self) {
        self.failures.fetch_add(1, Relaxed);
    }

    /// Combines these counters with the other statistics for `member`.
    pub(crate) fn traffic(
        &self,
        member: NodeId,
        connected: bool,
        received_bytes: u64,
    ) -> PeerTraffic {
        PeerTraffic {
            member,
            connected,
            sent_bytes: self.bytes.load(Relaxed),
            received_bytes,
            send_failures: self.failures.load(Relaxed),
            round_trip: self.round_trip.clone(),
        }
    }
}
