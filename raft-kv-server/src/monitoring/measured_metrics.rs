//! Exposes the member's measurements as metrics: durations, proposals, traffic with other members,
//! the CA, and rollback points.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use raft_kv::NodeId;
use raft_kv::monitoring::{MemberMetrics, PeerTraffic};
use raft_kv::orchestration::ControllerStatus;
use raft_kv::unix_time::to_seconds;

use crate::telemetry::metrics::{Durations, Labeled, counter, gauge};

/// Batches that take longer than this to apply count as slow, in seconds. It is the bucket boundary
/// closest to etcd's default of 0.1.
const SLOW_APPLY: f64 = 0.128;
/// The same threshold for linearizable reads. etcd uses 0.5.
const SLOW_READ: f64 = 0.512;

/// The metrics of the member `own`.
pub(super) fn measured(registry: &mut Registry, own: NodeId, metrics: &MemberMetrics) {
    let help = "Number of client writes on this member that are waiting for their result";
    gauge(registry, "etcd_server_proposals_pending", help, metrics.proposals.pending);
    let help = "Number of client writes on this member that timed out or had an unknown outcome";
    counter(registry, "etcd_server_proposals_failed", help, metrics.proposals.failed);

    let slow = metrics.stages.apply.buckets().into_iter().filter(|(bound, _)| *bound > SLOW_APPLY);
    let help = "Number of batches of log entries that took longer than 128 ms to apply";
    counter(registry, "etcd_server_slow_apply", help, slow.map(|(_, count)| count).sum());

    events(registry, metrics);
    controllers(registry, &metrics.controllers);

    for (name, help, histogram) in [
        (
            "raft_kv_request_queue_duration_seconds",
            "Time that a request waits on this member before it is processed",
            &metrics.stages.queue,
        ),
        (
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of writing and syncing a batch of Raft log entries",
            &metrics.stages.log_sync,
        ),
        (
            "raft_kv_commit_duration_seconds",
            "Time from proposing log entries until a quorum has stored them; only measured by the \
             leader",
            &metrics.stages.commit,
        ),
        (
            "raft_kv_apply_duration_seconds",
            "Time to apply a batch of committed log entries",
            &metrics.stages.apply,
        ),
        (
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of writing a batch to the state database; rises if the disk cannot keep up",
            &metrics.state.write,
        ),
        (
            "raft_kv_state_flush_duration_seconds",
            "Time to flush the state to disk, in the background",
            &metrics.state.flush,
        ),
    ] {
        registry.register(name, help, Durations(histogram.clone()));
    }

    peers(registry, own, &metrics.peers);
    if let Some(expires) = metrics.ca_expires {
        let help = "Unix time of the earliest expiry among the certificates of the cluster's CA";
        gauge(registry, "raft_kv_ca_expiry_timestamp_seconds", help, to_seconds(expires));
        gauge(
            registry,
            "raft_kv_rollback_points",
            "Number of rollback points",
            metrics.points.len(),
        );
        let newest = metrics.points.iter().max().map_or(0, |created| to_seconds(*created));
        let help =
            "Unix time at which the newest rollback point was created, or 0 if there is none";
        gauge(registry, "raft_kv_rollback_point_created_timestamp_seconds", help, newest);
    }
}

fn events(registry: &mut Registry, MemberMetrics { stages, counts, .. }: &MemberMetrics) {
    let slow = stages.read_index.buckets().into_iter().filter(|(bound, _)| *bound > SLOW_READ);
    let help = "Number of batches of linearizable reads that waited longer than 512 ms";
    counter(registry, "etcd_server_slow_read_indexes", help, slow.map(|(_, count)| count).sum());

    for (name, help, count) in [
        ("etcd_mvcc_put", "Number of keys that this member has written", &counts.puts),
        ("etcd_mvcc_delete", "Number of keys that this member has deleted", &counts.deletes),
        (
            "etcd_server_read_indexes_failed",
            "Number of batches of linearizable reads that failed",
            &counts.failed_reads,
        ),
        (
            "etcd_server_heartbeat_send_failures",
            "Number of heartbeats that the leader sent late because it was overloaded",
            &counts.late_heartbeats,
        ),
    ] {
        counter(registry, name, help, count.load(Ordering::Relaxed));
    }
}

fn controllers(registry: &mut Registry, all: &[ControllerStatus]) {
    fn each<M>(
        all: &[ControllerStatus],
        metric: impl Fn(&ControllerStatus) -> M,
    ) -> Labeled<[(&'static str, String); 1], M> {
        Labeled(
            all.iter()
                .map(|controller| ([("controller", controller.name.clone())], metric(controller)))
                .collect(),
        )
    }

    let depths = each(all, |controller| ConstGauge::new(controller.queue_depth as i64));
    registry.register(
        "raft_kv_controller_queue_depth",
        "Number of keys that wait for a controller",
        depths,
    );

    let durations = each(all, |controller| Durations(controller.durations.clone()));
    registry.register(
        "raft_kv_controller_reconcile_duration_seconds",
        "Time that a controller takes for a key",
        durations,
    );

    let errors = each(all, |controller| ConstCounter::new(controller.errors));
    registry.register(
        "raft_kv_controller_reconcile_errors",
        "Number of calls of a controller that have failed",
        errors,
    );
}

/// The traffic with each of the other members. The labels have the names that etcd uses.
fn peers(registry: &mut Registry, own: NodeId, peers: &[PeerTraffic]) {
    fn each<M>(
        peers: &[PeerTraffic],
        label: &'static str,
        metric: impl Fn(&PeerTraffic) -> M,
    ) -> Labeled<[(&'static str, String); 1], M> {
        Labeled(
            peers.iter().map(|peer| ([(label, peer.member.to_string())], metric(peer))).collect(),
        )
    }

    let sent = each(peers, "To", |peer| ConstCounter::new(peer.sent_bytes));
    registry.register("etcd_network_peer_sent_bytes", "Bytes sent to another member", sent);
    let received = each(peers, "From", |peer| ConstCounter::new(peer.received_bytes));
    registry.register(
        "etcd_network_peer_received_bytes",
        "Bytes received from another member",
        received,
    );

    let failures = each(peers, "To", |peer| ConstCounter::new(peer.send_failures));
    let help = "How often messages to another member were dropped, most likely because it can't be \
                reached";
    registry.register("etcd_network_peer_sent_failures", help, failures);

    let round_trips = each(peers, "To", |peer| Durations(peer.round_trip.clone()));
    let help = "Round-trip time to another member, measured once a second";
    registry.register("etcd_network_peer_round_trip_time_seconds", help, round_trips);

    let active = peers.iter().map(|peer| {
        let labels = [("Local", own.to_string()), ("Remote", peer.member.to_string())];
        (labels, ConstGauge::new(u32::from(peer.connected)))
    });
    let help = "Whether this member is connected to the given peer";
    registry.register("etcd_network_active_peers", help, Labeled(active.collect()));
}
