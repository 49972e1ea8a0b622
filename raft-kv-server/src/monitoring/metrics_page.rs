//! `/metrics`: the metrics of the member, the client listener and the process, in the format of
//! Prometheus.
//!
//! Anyone may read these metrics, so no label contains a name, an address or a key. Members' IDs
//! are not secret, because each member presents its certificate on every connection.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::header;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use raft_kv::certificates::RotationPhase;
use raft_kv::monitoring::{Info, JobKind, JobProgress, MemoryUse, TransferCounts};
use raft_kv::orchestration::{AlertKind, ObjectCounts, TaskState, WorkerState};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Memory, Reply};
use rustix::process::{Resource, getrlimit};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::measured_metrics::measured;
use crate::api::EtcdApi;
use crate::etcd::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::telemetry::metrics::{Labeled, counter, encode, gauge};

/// The unit of the CPU times in `/proc`, in clock ticks per second. It is constant on Linux.
const TICKS_PER_SECOND: f64 = 100.0;
/// How long the page waits for the figures that only the Raft thread has.
const RAFT_THREAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The page with all metrics of a member.
pub(super) async fn render(etcd: &EtcdApi) -> String {
    let mut registry = Registry::default();

    // These two requests hang while the Raft thread is stuck. The page must not hang with them,
    // because its alerts report that.
    let local = etcd.own_client();
    let (info, metrics) = tokio::join!(
        timeout(RAFT_THREAD_TIMEOUT, local.info()),
        timeout(RAFT_THREAD_TIMEOUT, local.metrics())
    );
    if let Ok(Ok(Reply { body: info, .. })) = info {
        member(&mut registry, &info);
        let help = "Whether this member is a learner that will become a voter";
        gauge(&mut registry, "etcd_server_is_learner", help, i64::from(etcd.is_learner()));
        let help = "The cluster version, which every member supports";
        gauge(&mut registry, "raft_kv_cluster_version", help, info.cluster_version);
    }

    if let Ok(Ok(metrics)) = metrics {
        measured(&mut registry, etcd.member(), &metrics);
    }
    if let Some(counts) = local.local_snapshots() {
        snapshots(&mut registry, &counts);
    }

    memory(&mut registry, local.memory(), &local.memory_use());

    let rotation = local.local_rotation().unwrap_or_default();
    rotation_metrics(
        &mut registry,
        rotation.as_ref().map(|(rotation, pending)| (rotation.phase, *pending)),
    );
    join_failures(&mut registry, &local.join_failures());

    let active = Vec::from_iter(local.watch_alerts().borrow().iter().map(|alert| alert.kind));
    alerts(&mut registry, &active);

    if let Some(counts) = local.last_counts() {
        fleet(&mut registry, &counts);
    }

    process(&mut registry, etcd.has_leader());
    etcd.metrics().render() + &encode(&registry)
}

/// The page of a member that does not serve requests yet.
pub(super) fn render_starting() -> String {
    let mut registry = Registry::default();
    alerts(&mut registry, &[AlertKind::NoLeader]);
    process(&mut registry, false);
    encode(&registry)
}

pub(super) fn response(page: String) -> Response {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], page).into_response()
}

/// The member's memory limit, and the size and the use of each share of it.
fn memory(registry: &mut Registry, limit: Memory, shares: &[MemoryUse]) {
    gauge(
        registry,
        "raft_kv_memory_limit_bytes",
        "The member's memory limit, from the `memory` setting",
        limit.0,
    );

    let series = |usage: &MemoryUse, bytes: usize| {
        ([("share", usage.share.name())], ConstGauge::new(bytes as u64))
    };
    let sizes = shares.iter().map(|share| series(share, share.size));
    let help = "Size of each share of the member's memory in bytes";
    registry.register("raft_kv_memory_share_bytes", help, Labeled(sizes.collect()));

    let used = shares.iter().filter_map(|share| Some(series(share, share.used?)));
    let help = "Bytes that each measured share uses, including what it has borrowed from the share \
                `spare`";
    registry.register("raft_kv_memory_used_bytes", help, Labeled(used.collect()));
}

/// The number of active alerts by cause. `active` has the cause of each alert.
fn alerts(registry: &mut Registry, active: &[AlertKind]) {
    let counts = AlertKind::ALL.iter().map(|kind| {
        let count = active.iter().filter(|cause| *cause == kind).count() as u64;
        let labels = [("cause", kind.as_str()), ("severity", kind.severity().as_str())];
        (labels, ConstGauge::new(count))
    });
    let help = "Active alerts by cause; `raft-kv alert ls` lists them";
    registry.register("raft_kv_alerts", help, Labeled(counts.collect()));
}

/// The kind and the progress of the running job.
fn job(registry: &mut Registry, running: Option<&JobProgress>) {
    let by_kind = |value: fn(&JobProgress) -> u64| {
        let series = JobKind::ALL.map(|kind| {
            let job = running.filter(|job| job.kind == kind);
            ([("kind", kind.as_str())], ConstGauge::new(job.map_or(0, value)))
        });
        Labeled(series.into())
    };

    let help = "Whether a job of this kind is running; `raft-kv status` shows who started it";
    registry.register("raft_kv_job_running", help, by_kind(|_| 1));
    let help = "Number of keys that the running job has deleted or restored so far";
    registry.register("raft_kv_job_processed_keys", help, by_kind(|job| job.done));
}

/// Tasks and workers by state.
fn fleet(registry: &mut Registry, counts: &ObjectCounts) {
    let by_state = |state: &'static str, count: u64| ([("state", state)], ConstGauge::new(count));

    let tasks = TaskState::ALL
        .map(|state| by_state(state.as_str(), counts.tasks.get(&state).copied().unwrap_or(0)));
    let help = "Number of tasks by observed state; reported only by the leader";
    registry.register("raft_kv_tasks", help, Labeled(tasks.into()));

    let help = "Number of service slots without a running task; reported only by the leader";
    gauge(registry, "raft_kv_tasks_missing", help, counts.missing_tasks());

    let workers = WorkerState::ALL.map(|state| by_state(state.as_str(), counts.workers_in(state)));
    let help = "Number of workers by state; reported only by the leader";
    registry.register("raft_kv_workers", help, Labeled(workers.into()));
}

/// Failed attempts to join with a token.
fn join_failures(registry: &mut Registry, failures: &[(&'static str, u64)]) {
    let counts =
        failures.iter().map(|(reason, count)| ([("reason", *reason)], ConstCounter::new(*count)));
    let help = "Failed attempts to join, enroll or rejoin with a token at this member since its \
                start, by reason";
    registry.register("raft_kv_join_failures", help, Labeled(counts.collect()));
}

/// The phase of a rotation of the root, and the number of pending nodes.
fn rotation_metrics(registry: &mut Registry, rotation: Option<(RotationPhase, usize)>) {
    let phase = match rotation {
        None => 0,
        Some((RotationPhase::Introduce, _)) => 1,
        Some((RotationPhase::Reissue, _)) => 2,
    };
    let help = "The phase of the root rotation: 0 none, 1 the new root is introduced, 2 \
                certificates are reissued";
    gauge(registry, "raft_kv_ca_rotation_phase", help, phase);

    let pending = rotation.map_or(0, |(_, pending)| pending);
    gauge(
        registry,
        "raft_kv_ca_pending_nodes",
        "Number of nodes that the CA rotation is waiting for",
        pending,
    );
}

/// The size of the data, the quota, and the disk space.
fn storage(registry: &mut Registry, info: &Info) {
    // Both metrics report the size that counts toward the quota, because etcd's standard alerts
    // compare them with the quota, and recommend defragmenting if they differ.
    let live = info.usage.bytes;
    let help = "Size of all live keys and values in bytes, to which the quota applies";
    gauge(registry, "etcd_mvcc_db_total_size_in_bytes", help, live);
    let help =
        "Equal to `etcd_mvcc_db_total_size_in_bytes`, because raft-kv needs no defragmentation";
    gauge(registry, "etcd_mvcc_db_total_size_in_use_in_bytes", help, live);
    let help = "Size of the state on disk in bytes, including old versions";
    gauge(registry, "raft_kv_state_bytes", help, info.state_bytes);

    // Omit the metric if there is no quota. With any value, etcd's alerts would report that it is
    // exceeded.
    if let Some(quota) = info.usage.quota {
        let help = "Quota for live keys and values in bytes; missing if there is none";
        gauge(registry, "etcd_server_quota_backend_bytes", help, quota);
    }

    gauge(registry, "etcd_debugging_mvcc_keys_total", "Number of live keys", info.usage.keys);
    let help = "Free disk space for the data directory in bytes";
    gauge(registry, "raft_kv_disk_free_bytes", help, info.disk_free);
}

fn member(registry: &mut Registry, info: &Info) {
    let leads = i64::from(info.leader == Some(info.member));
    gauge(registry, "etcd_server_is_leader", "Whether this member is the leader", leads);

    let help = "Number of log entries known to be committed";
    gauge(registry, "etcd_server_proposals_committed_total", help, info.committed);
    let help = "Number of log entries applied";
    gauge(registry, "etcd_server_proposals_applied_total", help, info.applied);

    storage(registry, info);
    job(registry, info.job.as_ref());

    let help = "Unix time of the data in the last backup, or 0 if there is no backup";
    let last_backup = info.backups.last.map_or(0, to_seconds);
    gauge(registry, "raft_kv_last_backup_timestamp_seconds", help, last_backup);

    let help = "The current revision";
    gauge(registry, "etcd_debugging_mvcc_current_revision", help, info.revision);
    let help = "The oldest readable revision";
    gauge(registry, "etcd_debugging_mvcc_compact_revision", help, info.compacted);
    let help = "Number of watchers, including a few that the member uses internally";
    gauge(registry, "etcd_debugging_mvcc_watcher_total", help, info.watchers);

    let id = info.member.to_string();
    for (name, help, label, value) in [
        (
            "etcd_server_version",
            "The etcd release that this server is compatible with",
            "server_version",
            ETCD_VERSION,
        ),
        (
            "etcd_cluster_version",
            "The etcd cluster version that this server reports",
            "cluster_version",
            ETCD_CLUSTER_VERSION,
        ),
        ("etcd_server_id", "The ID of this member", "server_id", &id),
    ] {
        registry.register(
            name,
            help,
            Labeled(vec![([(label, value.to_owned())], ConstGauge::new(1))]),
        );
    }

    gauge(registry, "raft_kv_raft_term", "The current Raft term", info.term);
    let help =
        "The epoch of the cluster: 1, plus one for each restore or recovery from quorum loss";
    gauge(registry, "raft_kv_epoch", help, info.epoch);
    let help = "Unix time at which this member's certificate expires";
    gauge(
        registry,
        "raft_kv_certificate_expiry_timestamp_seconds",
        help,
        to_seconds(info.certificate_expires),
    );

    let help = "Unix time of the last scrub that found no corruption, or 0 if there was none";
    gauge(
        registry,
        "raft_kv_scrub_completed_timestamp_seconds",
        help,
        info.scrub.ended.map_or(0, to_seconds),
    );
    gauge(
        registry,
        "raft_kv_scrub_bytes",
        "Number of bytes read by the last complete scrub",
        info.scrub.bytes,
    );
    counter(
        registry,
        "raft_kv_scrub_rounds",
        "Number of scrubs completed since the member started",
        info.scrub.rounds,
    );
    counter(
        registry,
        "raft_kv_scrub_problems",
        "Number of corruptions that scrubs have found since the member started",
        info.scrub.problems,
    );
}

/// Snapshots between members. These metrics exist even while this member has no state yet.
fn snapshots(registry: &mut Registry, counts: &TransferCounts) {
    let help = "Number of checkpoints created in order to send snapshots";
    counter(registry, "raft_kv_snapshot_checkpoints", help, counts.made);
    let help = "Snapshot bytes sent since the member started";
    counter(registry, "raft_kv_snapshot_sent_bytes", help, counts.sent);
    let help = "Snapshot bytes received since the member started";
    counter(registry, "raft_kv_snapshot_received_bytes", help, counts.received);
    let help = "Snapshot bytes that were reused from an interrupted transfer";
    counter(registry, "raft_kv_snapshot_reused_bytes", help, counts.reused);

    for (name, help, all) in [
        ("raft_kv_snapshot_sending", "Snapshots that this member is sending", &counts.sending),
        (
            "raft_kv_snapshot_receiving",
            "Snapshots that this member is receiving",
            &counts.receiving,
        ),
    ] {
        gauge(registry, name, help, all.len());
        let (done, bytes) = all
            .iter()
            .fold((0, 0), |(done, bytes), transfer| (done + transfer.done, bytes + transfer.bytes));
        gauge(
            registry,
            format!("{name}_bytes"),
            "Total size of the snapshots in transit, in bytes",
            bytes,
        );
        gauge(
            registry,
            format!("{name}_done_bytes"),
            "Bytes of the snapshots in transit that have already been transferred",
            done,
        );
    }
}

/// The resident memory of this process.
pub(super) fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
}

/// Adds the metrics that exist from startup: whether there is a leader, and the standard
/// Prometheus process metrics that can be read from `/proc`.
fn process(registry: &mut Registry, has_leader: bool) {
    gauge(registry, "etcd_server_has_leader", "Whether a leader is known", i64::from(has_leader));
    let help = "Number of log lines that were lost, because standard error failed or was too slow";
    counter(registry, "raft_kv_log_lost_lines", help, raft_kv::logging::lost_lines());

    let async_tasks = Handle::current().metrics().num_alive_tasks();
    let help = "Number of Tokio tasks in the runtime that serves clients";
    gauge(registry, "raft_kv_async_tasks", help, async_tasks);

    if let Some(resident) = resident_bytes() {
        let help = "Resident memory size in bytes";
        gauge(registry, "process_resident_memory_bytes", help, resident.cast_signed());
    }

    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    if let (Some(user), Some(system)) = (stat_field(&stat, 14), stat_field(&stat, 15)) {
        let used = ConstCounter::new((user + system) as f64 / TICKS_PER_SECOND);
        registry.register("process_cpu_seconds", "CPU time used, in seconds", used);
    }

    let system = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let boot = system.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<i64>().ok());
    if let (Some(boot), Some(started)) = (boot, stat_field(&stat, 22)) {
        let help = "Unix time at which the process started";
        let started = boot + (started as f64 / TICKS_PER_SECOND) as i64;
        gauge(registry, "process_start_time_seconds", help, started);
    }

    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        gauge(registry, "process_open_fds", "Number of open file descriptors", files.count());
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        gauge(registry, "process_max_fds", "Limit on the number of open file descriptors", limit);
    }
}

/// Returns a field of `/proc/self/stat`, numbered as in `proc(5)`. The second field is the
/// program's name in parentheses, and can contain any character, so fields are counted from the
/// last parenthesis.
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(number - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gauge_counts_the_alerts_of_every_cause() {
        for &kind in AlertKind::ALL {
            let mut registry = Registry::default();
            alerts(&mut registry, &[kind, kind]);
            let page = encode(&registry);

            let (cause, severity) = (kind.as_str(), kind.severity().as_str());
            let is_active = |line: &&str| line.starts_with("raft_kv") && !line.ends_with(" 0");
            assert_eq!(
                Vec::from_iter(page.lines().filter(is_active)),
                [format!("raft_kv_alerts{{cause=\"{cause}\",severity=\"{severity}\"}} 2")]
            );
        }
    }

    #[test]
    fn process_times_are_parsed_with_any_process_name() {
        let stat = "12 (a) b) c) S 1 2 3 4 5 6 7 8 9 10 70 30 0 0 20 0 1 0 500 6";
        assert_eq!(
            [14, 15, 22].map(|number| stat_field(stat, number)),
            [Some(70), Some(30), Some(500)]
        );
        assert_eq!(stat_field("", 14), None);
        assert_eq!(stat_field("1 (x) S 1", 14), None);
    }
}
