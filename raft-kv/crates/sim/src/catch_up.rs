//! A rolling restart over slow links. One member misses megabytes of writes, and then a second
//! member stops, so that writes depend on the member that is behind. Meanwhile, a client may keep
//! reading.
//!
//! The leader must send little more than the member lacks, and writes must resume in about the time
//! that the link needs to carry it. The scenario uses its own cluster, because the clusters of
//! other runs keep so little of their logs that the member would receive a snapshot.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::request::NodeRequest;
use raft_kv_store::Command;
use raft_kv_types::PutRequest;
use rand::RngExt;

use crate::HostId;
use crate::checks::{CheckResult, Violation, violation};
use crate::cluster::{Cluster, ClusterEvent, ClusterOptions, ScheduledEvent};
use crate::network::NetworkOptions;
use crate::scheduler::{pick, stream};

const CHECK: &str = "a member that is behind catches up";

/// The leader may send this multiple of the missed bytes, and take this multiple of their time.
const TOLERANCE: f64 = 1.3;
/// Additional time for the start of the member, and for round trips.
const SLACK: Duration = Duration::from_secs(3);
/// The time after which the scenario gives up on anything that it waits for.
const GIVE_UP: Duration = Duration::from_secs(120);
/// The interval at which the client reads, and at which conditions are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay until a sender is told that its peer is unreachable.
const REPORT_DELAY: Duration = Duration::from_millis(10);

/// Runs the scenario with the sizes, the link and the readers that `seed` selects.
pub(crate) fn check(seed: u64) -> CheckResult {
    let mut random = stream(seed, "catch-up");
    let value_bytes: usize =
        pick(&mut random, &[20_000, 300_000, 1_000_000]).expect("the list is not empty");
    let values = random.random_range(3_000_000..12_000_000) / value_bytes;
    let bandwidth = random.random_range(1_000_000..6_000_000);
    let most_delay = Duration::from_millis(random.random_range(1..50));
    let has_reader = random.random_bool(0.75);

    let network = NetworkOptions { most_delay, ..NetworkOptions::default() };
    let mut cluster = Cluster::new(seed, ClusterOptions::default().network(network));
    wait_for(&mut cluster, "the cluster did not form", |cluster, _| cluster.is_complete())?;
    // Every member must know the final configuration before one of them stops.
    cluster.run_for(SLACK, &mut Vec::new());
    let leader = cluster.leader().ok_or_else(|| Violation::new(CHECK, "there is no leader"))?;
    let [behind, next] = [1, 2].map(|offset| (leader + offset) % 3);

    // The real transport reports the broken connection, so the leader stops sending entries.
    cluster.kill_process(behind);
    let report = EngineInput::Unreachable(cluster.hosts()[behind].id());
    cluster
        .scheduler
        .after(REPORT_DELAY, ScheduledEvent::Input(cluster.hosts()[leader].id(), report));
    write(&mut cluster, leader, values, value_bytes, false)?;
    // Nothing that was sent to the stopped member may still be on its way.
    cluster.run_for(SLACK, &mut Vec::new());

    cluster.network().set_bandwidth(bandwidth);
    let (began, sent_before) = (cluster.now(), cluster.network().counts().bulk_bytes);
    cluster.restart(behind, Duration::ZERO);
    cluster.run_for(Duration::from_secs(1), &mut Vec::new());
    cluster.kill_process(next);
    write(&mut cluster, leader, 1, 1, has_reader)?;

    let missed = (values * value_bytes) as f64;
    let sent = (cluster.network().counts().bulk_bytes - sent_before) as f64;
    if sent > TOLERANCE * missed {
        return violation(CHECK, format!("{sent} bytes were sent for {missed} missed bytes"));
    }

    let (took, needed) =
        (cluster.now() - began, Duration::from_secs_f64(missed / bandwidth as f64));
    if took > needed.mul_f64(TOLERANCE) + SLACK {
        return violation(CHECK, format!("it took {took:?}, but the link needs only {needed:?}"));
    }
    Ok(())
}

/// Writes `count` values at `host`, and waits until all of these writes have succeeded.
fn write(
    cluster: &mut Cluster,
    host: HostId,
    count: usize,
    value_bytes: usize,
    has_reader: bool,
) -> CheckResult {
    let put = Command::Put(PutRequest::new("key", Bytes::from(vec![7; value_bytes])));
    let mut waiting: Vec<_> =
        (0..count).map(|_| cluster.ask(host, put.clone().into(), GIVE_UP)).collect();

    wait_for(cluster, "a write did not succeed", |cluster, happened| {
        if has_reader {
            cluster.ask(host, NodeRequest::Barrier, SLACK);
        }
        for event in happened {
            if let ClusterEvent::Response(_, ticket, Ok(_)) = event {
                waiting.retain(|waiting| *waiting != Some(*ticket));
            }
        }
        waiting.is_empty()
    })
}

/// Runs the cluster until `is_done` returns true. It is called after each [`POLL_INTERVAL`], with the events
/// of that step.
fn wait_for(
    cluster: &mut Cluster,
    failure: &str,
    mut is_done: impl FnMut(&mut Cluster, &[ClusterEvent]) -> bool,
) -> CheckResult {
    let deadline = cluster.now() + GIVE_UP;
    while cluster.now() < deadline {
        let mut happened = Vec::new();
        cluster.run_for(POLL_INTERVAL, &mut happened);
        if is_done(cluster, &happened) {
            return Ok(());
        }
    }
    violation(CHECK, format!("{failure} within {GIVE_UP:?}"))
}
