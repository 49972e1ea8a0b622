//! Members that are too far behind for the log. They receive a snapshot, which resumes after an
//! interruption. The log is kept for slow members only up to a limit.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::support::{
    cluster_with, config, eventually, free_space, join, make_leader, raised, retried, tuning,
    until, value, voters, wait_for_voters,
};
use crate::config::{LogRetention, Overrides};
use crate::monitoring::AlertKind;
use crate::monitoring::{CatchUpProblem, TransferStatus};
use crate::{Client, Node, NodeId, Tuning};

/// Size of each value in bytes. The values can't be compressed.
const VALUE: usize = 64 * 1024;

/// The settings of the other tests, but with a log that is truncated early.
fn short_log(snapshot_rate: u64) -> Tuning {
    let log_retention = LogRetention::default()
        .flush_bytes(1)
        .flush_after(Duration::from_millis(100))
        .keep_for_followers(50)
        .keep_at_most(150);
    tuning().log_retention(log_retention).snapshot_rate(snapshot_rate)
}

async fn fill(client: &Client, count: usize) {
    let mut seed = 88172645463325252u64;
    for number in 0..count {
        let mut bytes = Vec::with_capacity(VALUE);
        while bytes.len() < VALUE {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            bytes.extend(seed.to_le_bytes());
        }
        client.put(format!("large{number:04}"), bytes).await.unwrap();
    }
}

/// Starts a member again.
async fn again(dir: &Path, tuning: &Tuning) -> Node {
    retried(|| Node::open(dir, Overrides::default(), tuning.clone())).await
}

async fn sending(leader: &Node, to: NodeId) -> Option<TransferStatus> {
    let counts = leader.local().local_snapshots().unwrap();
    counts.sending.into_iter().find(|transfer| transfer.member == to && transfer.bytes > 0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_snapshot_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let slow = tuning().snapshot_rate(512 * 1024);
    let nodes = cluster_with(dir.path(), &["a"], &slow).await;
    fill(&nodes[0].client(), 64).await;

    let new = join(&nodes[0], config(dir.path(), "b")).await;
    let id = new.id();

    // The state has 4 MiB. A quarter arrives within two seconds, and the rest would take six more.
    let broken = eventually("a quarter has arrived", async || {
        sending(&nodes[0], id).await.filter(|transfer| transfer.percent() >= 25)
    })
    .await;
    assert!(broken.bytes >= 4 * 1024 * 1024, "{broken:?}");

    drop(new);
    let new = again(&dir.path().join("b"), &tuning()).await;
    wait_for_voters(&nodes[0].client(), 2).await;
    assert_eq!(value(&new.client(), "nothing").await, None);
    assert!(new.client().get("large0063").await.unwrap().is_some());

    let counts = nodes[0].local().local_snapshots().unwrap();
    assert!(counts.reused > 0, "received data is not sent again: {counts:?}");
    // The chunk in progress may be sent twice, and so may the small files of the database.
    assert!(counts.sent <= broken.bytes + 1024 * 1024, "{counts:?} of {broken:?}");
    assert!(counts.sending.is_empty() && counts.receiving.is_empty(), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_log_is_kept_within_limits_and_checkpoints_are_shared() {
    let dir = tempfile::tempdir().unwrap();
    let tuning = short_log(1024 * 1024);
    let mut nodes = cluster_with(dir.path(), &["a", "b", "c", "d", "e"], &tuning).await;

    let client = nodes[0].client();
    make_leader(&client, &nodes[0]).await;
    let first = nodes[0].local();
    let made = || first.local_snapshots().unwrap().made;

    // The member is only a little behind: the log is kept for it, although it does not respond.
    let before = made();
    let late = nodes.pop().unwrap();
    late.shutdown().await.unwrap();
    for number in 0..10 {
        client.put(format!("little{number}"), "v").await.unwrap();
    }

    nodes.push(again(&dir.path().join("e"), &tuning).await);
    let back = nodes[4].client();
    eventually("the member has caught up", async || back.get("little9").await.ok().flatten()).await;
    drop(back);
    assert_eq!(made(), before, "no snapshot was needed");

    // The members are far behind: the log is not kept for members that do not respond.
    for _ in 0..2 {
        nodes.pop().unwrap().shutdown().await.unwrap();
    }
    fill(&client, 24).await;
    for number in 0..300 {
        client.put(format!("far{number}"), "v").await.unwrap();
    }

    // The log is kept for a while, but not beyond the limit.
    until("the log is truncated", async || {
        client.put("after", "v").await.unwrap();
        let info = client.info().await.unwrap().body;
        info.log_first + 200 > info.applied
    })
    .await;

    let (before, term) = (made(), nodes[0].leadership().borrow().term);
    nodes.push(again(&dir.path().join("d"), &tuning).await);
    nodes.push(again(&dir.path().join("e"), &tuning).await);

    for node in &nodes[3..] {
        let client = node.client();
        eventually("the member has caught up", async || client.get("far299").await.ok().flatten())
            .await;
        assert!(
            node.local().local_snapshots().unwrap().received > VALUE as u64 * 24,
            "the member received a snapshot"
        );
    }

    // If the leader changed on a busy machine, the new one has made its own checkpoint.
    if nodes[0].leadership().borrow().term == term {
        assert_eq!(made(), before + 1, "both members received the same checkpoint");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_too_low_snapshot_rate_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "a").tuning(tuning().snapshot_rate(1000));
    let result = Node::create(config).await;
    assert!(result.unwrap_err().to_string().contains("too low"));
    assert!(!dir.path().join("a").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_waits_for_free_disk_space() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster_with(dir.path(), &["a"], &tuning()).await;
    fill(&nodes[0].client(), 64).await;

    let free = Arc::new(AtomicU64::new(3 << 20));
    let new =
        join(&nodes[0], config(dir.path(), "b").tuning(tuning().free_space(free_space(&free))))
            .await;

    // The state has 4 MiB.
    let alert = raised(&nodes[0], AlertKind::MemberLagging).await;
    assert!(alert.text.contains("cannot catch up: its disk has 3 MiB free"), "{alert:?}");

    assert_eq!(voters(&nodes[0].client()).await, 1);
    assert!(nodes[0].local().local_snapshots().unwrap().sent < 1 << 20, "no data was accepted");

    free.store(1 << 40, Ordering::Relaxed);
    wait_for_voters(&nodes[0].client(), 2).await;
    assert!(new.client().get("large0063").await.unwrap().is_some());
}

/// Adds a member to a leader with `tuning`, whose snapshot takes four seconds. Writes continuously
/// until `is_done` returns true for the leader.
async fn join_under_writes(
    dir: &Path,
    tuning: &Tuning,
    is_done: impl AsyncFn(&Node) -> bool,
) -> [Node; 2] {
    let leader = cluster_with(dir, &["a"], tuning).await.remove(0);
    fill(&leader.client(), 32).await;
    let new = join(&leader, config(dir, "b")).await;

    until("the writer is done", async || {
        leader.client().put("hot", "v").await.unwrap();
        is_done(&leader).await
    })
    .await;
    [leader, new]
}

/// Settings with which a snapshot of 2 MiB takes longer than the log is normally retained.
fn slow_snapshots() -> Tuning {
    let tuning = short_log(512 * 1024);
    let log_retention = tuning.log_retention.keep_for_followers(5).keep_at_most(20);
    tuning.log_retention(log_retention)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_snapshot_is_enough_even_if_it_outlasts_the_usual_log() {
    let dir = tempfile::tempdir().unwrap();
    let ample = Arc::new(AtomicU64::new(1 << 40));
    let tuning = slow_snapshots().free_space(free_space(&ample));

    let votes = async |leader: &Node| voters(&leader.client()).await == 2;
    let [leader, _new] = join_under_writes(dir.path(), &tuning, votes).await;
    assert_eq!(leader.local().local_snapshots().unwrap().made, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_whose_log_is_discarded_gives_its_files_to_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let tuning = slow_snapshots();
    let log_retention = tuning.log_retention.keep_after_snapshot(20);
    let tuning = tuning.log_retention(log_retention);

    let is_reported = async |leader: &Node| {
        let followers = leader.client().info().await.unwrap().body.followers;
        let is_discarded = followers[0].problem == Some(CatchUpProblem::LogDiscarded);
        is_discarded && leader.local().local_snapshots().unwrap().reused > 0
    };
    let [leader, _new] = join_under_writes(dir.path(), &tuning, is_reported).await;
    wait_for_voters(&leader.client(), 2).await;
}
