//! The alerts of members that are embedded without a server. The tests of damage, snapshots, rollback
//! points and background tasks cover the alerts about those.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_formats::messages::Request;
use raft_kv_remote::connection::RemoteConnection;
use raft_kv_store::Command;
use raft_kv_types::BackupReport;

use super::support::{
    alerts_of, cluster, cluster_of, config, end, free_space, issued, join, make_leader, new_client,
    raised, shut_down, tuning, until, wait_for_leader, wait_for_voters,
};
use crate::alerts::monitor::AlertMonitor;
use crate::auth::AuthChange;
use crate::backups::BackupKey;
use crate::certificates::{IssuedFor, NewRotation};
use crate::internal_limits::{APPLY_STEP_KEYS, MAX_KEY_BYTES};
use crate::monitoring::{AlertKind, JobKind};
use crate::orchestration::{Kind, Next};
use crate::quota::{AlarmKind, AlarmRequest};
use crate::{DeleteRequest, Error, Node, Rejection, Txn, TxnOp};

/// Runs the quick checks of `node` now, and again as if the waiting time of `kind` had passed.
async fn skip_waiting_time(node: &Node, kind: AlertKind) {
    let mut monitor = AlertMonitor::new(node.service().clone());
    monitor.check(Instant::now()).await.unwrap();
    monitor.check(Instant::now() + kind.waiting_time()).await.unwrap();
}

async fn all_ended(node: &Node) {
    let mut alerts = node.watch_alerts();
    let ended = tokio::time::timeout(test_kit::LIMIT, alerts.wait_for(Vec::is_empty)).await;
    assert!(ended.is_ok(), "{:?}", *node.watch_alerts().borrow());
}

/// Starts two members, of which the second has a simulated disk with `free` bytes.
async fn pair_with_disk(dir: &std::path::Path, free: &Arc<AtomicU64>) -> [Node; 2] {
    let second = config(dir, "b").tuning(tuning().free_space(free_space(free)));
    cluster_of([config(dir, "a"), second]).await.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_member_lists_a_missing_member_across_an_election() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = cluster(dir.path(), &["a", "b", "c"]).await.try_into().unwrap();
    let revision = a.client().put("k", "v").await.unwrap();
    let missing = c.id();
    c.shutdown().await.unwrap();

    let alert = raised(&b, AlertKind::MemberDown).await;
    assert_eq!(alert.subject, missing.to_string());

    make_leader(&a.client(), &b).await;
    wait_for_leader(&b).await;
    skip_waiting_time(&b, AlertKind::MemberDown).await;
    assert_eq!(b.client().alerts().await.unwrap(), [alert]);

    b.client().remove_member(missing, false).await.unwrap();
    all_ended(&a).await;
    assert_eq!(b.client().info().await.unwrap().body.revision, revision);
    shut_down([a, b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_without_a_quorum_reports_its_own_problems() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let [a, b] = pair_with_disk(dir.path(), &free).await;
    let client = new_client(&b, "operator", IssuedFor::Anyone).await;
    end([a]).await;
    free.store(100 << 20, Ordering::Relaxed);

    let expected = [raised(&b, AlertKind::NoLeader).await, raised(&b, AlertKind::DiskLow).await];
    let listed = client.alerts().await.unwrap();
    assert!(listed.iter().map(|alert| &alert.text).eq(expected.iter().map(|alert| &alert.text)));
    end([b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_quorum_that_has_paused_stalls_the_writes() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let [a, b] = pair_with_disk(dir.path(), &free).await;

    // Deletes of a long key that does not exist take space only in the log.
    free.store(200_000, Ordering::Relaxed);
    let client = a.client().with_timeout(Duration::from_millis(300));
    until("the writes stall", async || {
        let _ = client.delete_with(DeleteRequest::key(vec![7; MAX_KEY_BYTES])).await;
        !alerts_of(&a, AlertKind::WritesStalled).is_empty()
    })
    .await;
    assert_eq!(raised(&a, AlertKind::DiskLow).await.subject, b.id().to_string());

    free.store(1 << 40, Ordering::Relaxed);
    all_ended(&a).await;
    shut_down([a, b]).await;
}

#[tokio::test]
async fn the_quota_and_alarms_refuse_writes() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    let client = node.client();
    let causes = async || {
        skip_waiting_time(&node, AlertKind::WritesRefused).await;
        Vec::from_iter(client.alerts().await.unwrap().iter().map(|alert| alert.kind))
    };

    client.put("k", "v".repeat(899)).await.unwrap();
    client.set_quota(Some(1000)).await.unwrap();
    assert_eq!(causes().await, [AlertKind::QuotaNearlyReached]);
    client.put("k", "v".repeat(995)).await.unwrap();
    assert_eq!(causes().await, [AlertKind::WritesRefused, AlertKind::QuotaNearlyReached]);

    client.set_quota(None).await.unwrap();
    assert_eq!(causes().await, []);
    client.alarm(AlarmRequest::Activate(node.id(), AlarmKind::NoSpace)).await.unwrap();
    assert_eq!(causes().await, [AlertKind::WritesRefused]);
    shut_down([node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_large_delete_is_visible_and_its_request_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    for numbers in Vec::from_iter(0..64 * APPLY_STEP_KEYS).chunks(128) {
        let puts = numbers.iter().map(|number| TxnOp::put(format!("k/{number}"), ""));
        node.client().txn(Txn::new().then(puts)).await.unwrap();
    }

    // The job takes much longer than the request's timeout.
    let credentials = issued(&node, "cleanup", IssuedFor::Anyone).await;
    let remote = RemoteConnection::connect(&[node.addr().to_owned()], credentials).await.unwrap();
    let command = Command::Delete(DeleteRequest::prefix("k/"));
    let request = Request::Command { command, idempotency_key: None, reason: String::new() };
    let delete = remote.call_awaiting_job(request, Duration::from_millis(200));

    let observe = async {
        let mut jobs = node.service().member.runtime.job_changes();
        jobs.wait_for(Option::is_some).await.unwrap();
        skip_waiting_time(&node, AlertKind::WritesBlocked).await;
        let job = node.client().info().await.unwrap().body.job.unwrap();
        (job, alerts_of(&node, AlertKind::WritesBlocked))
    };
    let (deleted, (job, alerts)) = tokio::join!(delete, observe);

    deleted.unwrap();
    assert_eq!((job.kind, job.blocks_writes), (JobKind::Delete, true));
    assert!(alerts[0].text.contains("started by client cleanup"), "{alerts:?}");
    all_ended(&node).await;
    shut_down([node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn frequent_elections_are_an_alert() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;

    let mut leaders = nodes.iter().cycle();
    until("the elections are frequent", async || {
        let leader = leaders.next().unwrap();
        make_leader(&leader.client(), leader).await;
        wait_for_leader(leader).await;
        !alerts_of(leader, AlertKind::FrequentElections).is_empty()
    })
    .await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_learner_that_is_never_promoted_is_an_alert() {
    let dir = tempfile::tempdir().unwrap();
    let leader = cluster(dir.path(), &["a"]).await.remove(0);
    let config = config(dir.path(), "b");
    leader.client().add_member(&config.listen_addr.to_string(), true).await.unwrap();
    let learner = join(&leader, config).await;
    wait_for_leader(&learner).await;

    skip_waiting_time(&learner, AlertKind::LearnerNotPromoted).await;
    let alert = raised(&leader, AlertKind::LearnerNotPromoted).await;
    assert!(alert.text.contains("`raft-kv member promote b`"), "{alert:?}");

    until("it is promoted", async || leader.client().promote_member(learner.id()).await.is_ok())
        .await;
    all_ended(&leader).await;
    shut_down([leader, learner]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn problems_with_backups_are_alerts_whose_details_need_permission() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    let client = node.client();

    client.backup(&dir.path().join("backup"), Some(&BackupKey::generate()), false).await.unwrap();
    client.rotate_ca(NewRotation::default()).await.unwrap();
    raised(&node, AlertKind::BackupOutdated).await;

    let report = BackupReport::ArchiverFailed { problem: "no access to s3://secret".into() };
    client.call(Request::RecordBackup(report)).await.unwrap();
    assert!(raised(&node, AlertKind::BackupOverdue).await.text.contains("s3://secret"));

    let add_user = |name: &str| AuthChange::UserAdd { name: name.into(), password: None };
    let grant_root = AuthChange::UserGrant { name: "root".into(), role: "root".into() };
    for change in [add_user("stranger"), add_user("root"), grant_root, AuthChange::enable()] {
        client.change_auth(change).await.unwrap();
    }
    let stranger = new_client(&node, "stranger", IssuedFor::user("stranger")).await;
    let alerts = stranger.alerts().await.unwrap();
    let texts = [AlertKind::BackupOverdue, AlertKind::BackupOutdated].map(AlertKind::summary);
    assert_eq!(Vec::from_iter(alerts.iter().map(|alert| &alert.text)), texts);
    shut_down([node]).await;
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Service;

impl Kind for Service {
    const NAME: &str = "service";
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_failing_controller_is_a_stored_alert() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    let fail = async |_, _| Err::<Next, Error>(Rejection::EmptyKey.into());
    node.controller("scheduler").objects::<Service>().spawn(fail);
    node.orchestrator().save("web", &Service).await.unwrap();

    let alert = raised(&node, AlertKind::ControllerFailing).await;
    assert_eq!(node.orchestrator().alerts().all().await.unwrap(), [alert]);
    shut_down([node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_leader_whose_runtime_is_blocked_hands_over_and_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let first = runtime.spawn(Node::start(config(dir.path(), "a"))).await.unwrap().unwrap();
    let second = join(&first, config(dir.path(), "b")).await;
    let others = [second, join(&first, config(dir.path(), "c")).await];
    wait_for_voters(&first.client(), 3).await;
    make_leader(&first.client(), &first).await;

    let (release, blocked) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move { blocked.recv() });
    let alert = raised(&others[0], AlertKind::RuntimeBlocked).await;
    assert!(alert.text.starts_with("member a gave up the leadership"), "{alert:?}");

    drop(release);
    shut_down([first]).await;
    shut_down(others).await;
    runtime.shutdown_background();
}
