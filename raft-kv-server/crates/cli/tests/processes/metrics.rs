//! The metrics that etcd's dashboard and alerts use.

use crate::etcdctl::Etcdctl;
use crate::process::{cluster_of, spawn, wait_until};

/// Every metric in the expressions of etcd's mixin (contrib/mixin of etcd 3.7), except `up`. Each
/// has the type that it has in etcd, and the labels that the expressions select or group by.
const MIXIN: &[(&str, &str, &str)] = &[
    ("etcd_disk_backend_commit_duration_seconds", "histogram", ""),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram", ""),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge", ""),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge", ""),
    ("etcd_network_client_grpc_received_bytes", "counter", ""),
    ("etcd_network_client_grpc_sent_bytes", "counter", ""),
    ("etcd_network_peer_received_bytes", "counter", "From=\""),
    ("etcd_network_peer_round_trip_time_seconds", "histogram", "To=\""),
    ("etcd_network_peer_sent_bytes", "counter", "To=\""),
    ("etcd_network_peer_sent_failures", "counter", "To=\""),
    ("etcd_server_has_leader", "gauge", ""),
    ("etcd_server_leader_changes_seen", "counter", ""),
    ("etcd_server_proposals_applied_total", "gauge", ""),
    ("etcd_server_proposals_committed_total", "gauge", ""),
    ("etcd_server_proposals_failed", "counter", ""),
    ("etcd_server_proposals_pending", "gauge", ""),
    ("etcd_server_quota_backend_bytes", "gauge", ""),
    (
        "grpc_server_handled",
        "counter",
        "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Watch\"",
    ),
    (
        "grpc_server_handled",
        "counter",
        "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Lease\"",
    ),
    (
        "grpc_server_handled",
        "counter",
        "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\",grpc_code=\"OK\"",
    ),
    ("grpc_server_handling_seconds", "histogram", "grpc_type=\"unary\""),
    (
        "grpc_server_started",
        "counter",
        "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Watch\"",
    ),
    (
        "grpc_server_started",
        "counter",
        "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Lease\"",
    ),
    ("grpc_server_started", "counter", "grpc_type=\"unary\""),
    ("process_resident_memory_bytes", "gauge", ""),
];

/// The values of a metric whose labels contain `labels`.
fn values(page: &str, name: &str, labels: &str) -> Vec<f64> {
    let series = page.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let rest = series.strip_prefix(name)?;
        ((rest.is_empty() || rest.starts_with('{')) && rest.contains(labels)).then_some(value)
    });
    series.map(|value| value.parse().expect("a number")).collect()
}

#[test]
#[ignore = "needs etcd"]
fn all_metrics_of_etcds_dashboard_and_alerts_are_served() {
    let (temp_dir, members) = cluster_of(3);
    let etcdctl = Etcdctl::of(&members[0], temp_dir.path());
    etcdctl.run(&["put", "key", "value"]).assert_success();
    let page = members[0].metrics();
    for (name, kind, labels) in MIXIN {
        assert!(page.contains(&format!("# TYPE {name} {kind}\n")), "{name} is no {kind} in {page}");
        let series = match *kind {
            "histogram" => format!("{name}_bucket"),
            "counter" => format!("{name}_total"),
            _ => (*name).to_owned(),
        };
        assert!(!values(&page, &series, labels).is_empty(), "no {series} with {labels} in {page}");
    }
    let sum = |name: &str| values(&page, name, "").iter().sum::<f64>();
    for name in [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_backend_commit_duration_seconds_count",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
    ] {
        assert!(sum(name) > 0.0, "{name} in {page}");
    }
    assert_eq!(values(&page, "etcd_network_peer_round_trip_time_seconds_count", "To=\"").len(), 2);
    // The alerts for the size of the database.
    let (size, quota) =
        (sum("etcd_mvcc_db_total_size_in_bytes"), sum("etcd_server_quota_backend_bytes"));
    let used = sum("etcd_mvcc_db_total_size_in_use_in_bytes");
    assert!(size > 0.0 && size / quota < 0.95 && used / size > 0.5, "{size} {used} {quota}");

    // The panel for active streams shows the difference of two counters.
    let open = |service: &str| {
        let page = members[0].metrics();
        let labels = format!("grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.{service}\"");
        let sum = |name| values(&page, name, &labels).iter().sum::<f64>();
        sum("grpc_server_started_total") - sum("grpc_server_handled_total")
    };
    assert_eq!(open("Watch"), 0.0);
    let watch = spawn(etcdctl.command(&["watch", "key"]));
    wait_until("the watch is shown", || open("Watch") == 1.0);
    drop(watch);
    wait_until("the watch has ended", || open("Watch") == 0.0);
}
