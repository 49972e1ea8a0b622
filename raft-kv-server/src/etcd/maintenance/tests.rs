//! Calls the service of a real member in this process, without a socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use aws_lc_rs::digest;
use futures_util::StreamExt;
use raft_kv::certificates::Identity;
use raft_kv::cluster::RaftRole;
use raft_kv::config::FreeSpace;
use raft_kv::serving::ClientCertificate;
use raft_kv::{Role, Tuning};
use raft_kv_grpc::etcdserverpb::alarm_request::AlarmAction as Action;
use raft_kv_migration::EtcdSnapshot;
use tonic::Code;

use super::super::kv::tests::{TestCluster, by, by_member, certificate_of, etcd_error, rejection};
use super::*;

/// How long a test waits for a condition.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn status_has_all_fields() {
    let one = TestCluster::start().await;
    let maintenance = &one.etcd;
    let status = maintenance.status(Request::new(StatusRequest {})).await.unwrap().into_inner();
    assert_eq!(status.version.as_str(), ETCD_VERSION);
    assert_eq!(status.leader, one.node.id().0);
    assert!(status.raft_term > 0 && status.raft_applied_index > 0);
    assert!(status.raft_index >= status.raft_applied_index);
    assert!(!status.is_learner && status.errors.is_empty() && !status.storage_version.is_empty());
    assert_eq!(status.header.unwrap().revision, 1);
    assert_eq!(status.db_size, 1);
    assert_eq!(status.db_size_in_use, 0);
    assert_eq!(status.db_size_quota, 8 << 30);
    let learner = one.seen_as(true, RaftRole::Learner);
    learner.status(Request::new(StatusRequest {})).await.unwrap();
}

#[tokio::test]
async fn alarms_work_as_with_etcdctl() {
    let one = TestCluster::start().await;
    let maintenance = &one.etcd;
    let me = one.node.id().0;
    let alarm_request = async |action: Action, member_id: u64, alarm: AlarmType| {
        let request = AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 };
        maintenance.alarm(by_member(&one.etcd, request)).await.unwrap().into_inner().alarms
    };
    let raised = AlarmMember { member_id: me, alarm: AlarmType::Nospace as i32 };

    assert_eq!(alarm_request(Action::Get, 0, AlarmType::None).await, []);
    assert_eq!(alarm_request(Action::Activate, me, AlarmType::Nospace).await, [raised]);
    assert_eq!(alarm_request(Action::Get, 0, AlarmType::None).await, [raised]);

    let rejected = status(one.etcd.own_client().put("k", "").await.unwrap_err());
    assert_eq!(rejected.message(), "etcdserver: mvcc: database space exceeded");
    let errors =
        maintenance.status(Request::new(StatusRequest {})).await.unwrap().into_inner().errors;
    assert_eq!(errors, [format!("memberID:{me} alarm:NOSPACE ")]);

    // `etcdctl alarm disarm` clears each of the listed alarms.
    assert_eq!(alarm_request(Action::Deactivate, me, AlarmType::Nospace).await, [raised]);
    assert_eq!(alarm_request(Action::Get, 0, AlarmType::None).await, []);
    one.etcd.own_client().put("k", "").await.unwrap();
}

/// etcd clients see one NOSPACE alarm for both kinds, and disarming it clears both. If the disk
/// space is still low, the member raises its alarm again.
#[tokio::test]
async fn low_disk_alarm_is_nospace() {
    use raft_kv::quota::AlarmRequest as Asked;
    let free = Arc::new(AtomicU64::new(0));
    let seen = free.clone();
    let space = FreeSpace::Custom(Arc::new(move || seen.load(Ordering::Relaxed)));
    let one = TestCluster::start_with(Tuning::default().free_space(space)).await;

    let (maintenance, me) = (one.etcd.clone(), one.node.id());
    let alarm_request = async |action: Action, alarm: AlarmType| {
        let request = AlarmRequest { action: action as i32, member_id: 0, alarm: alarm as i32 };
        maintenance.alarm(by_member(&one.etcd, request)).await.unwrap().into_inner().alarms
    };
    let raised = [AlarmMember { member_id: me.0, alarm: AlarmType::Nospace as i32 }];
    let wait_for_alarms = async |expect: &[AlarmMember]| {
        let started = Instant::now();
        while alarm_request(Action::Get, AlarmType::Nospace).await != expect {
            assert!(started.elapsed() < TIMEOUT, "the alarms are not {expect:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    wait_for_alarms(&raised).await;

    let own = one.etcd.own_client();
    own.alarm(Asked::Activate(me, AlarmKind::NoSpace)).await.unwrap();
    assert_eq!(alarm_request(Action::Get, AlarmType::None).await, raised, "of both kinds");
    let errors =
        maintenance.status(Request::new(StatusRequest {})).await.unwrap().into_inner().errors;
    assert_eq!(errors, [format!("memberID:{} alarm:NOSPACE ", me.0)]);

    let rejected = status(own.put("k", "").await.unwrap_err());
    let expect = etcd_error(Code::ResourceExhausted, "mvcc: database space exceeded");
    assert_eq!((rejected.code(), rejected.message().to_owned()), expect);

    assert_eq!(alarm_request(Action::Deactivate, AlarmType::Nospace).await, raised);
    wait_for_alarms(&raised).await;
    assert!(own.put("k", "").await.is_err(), "the alarm is raised again");

    free.store(u64::MAX, Ordering::Relaxed);
    wait_for_alarms(&[]).await;
    own.put("k", "").await.unwrap();
}

/// Treated as `None`, an unknown number would clear every alarm.
#[tokio::test]
async fn unknown_alarms_are_rejected() {
    let one = TestCluster::start().await;
    let maintenance = &one.etcd;
    let me = one.node.id().0;
    let alarm_request = async |action: Action, alarm: i32| {
        let request = AlarmRequest { action: action as i32, member_id: 0, alarm };
        maintenance.alarm(by_member(&one.etcd, request)).await
    };

    let raise = AlarmRequest {
        action: Action::Activate as i32,
        member_id: me,
        alarm: AlarmType::Nospace as i32,
    };
    maintenance.alarm(by_member(&one.etcd, raise)).await.unwrap();
    for action in [Action::Get, Action::Activate, Action::Deactivate] {
        for number in [3, -1, i32::MAX] {
            let expect = format!("unknown alarm type {number}");
            assert_eq!(
                rejection(alarm_request(action, number).await),
                (Code::InvalidArgument, expect)
            );
        }
    }

    let raised = AlarmMember { member_id: me, alarm: AlarmType::Nospace as i32 };
    assert_eq!(
        alarm_request(Action::Get, 0).await.unwrap().into_inner().alarms,
        [raised],
        "it is still raised"
    );
}

/// Also without an alarm, so that the response does not depend on the alarms.
#[tokio::test]
async fn only_administrators_change_alarms() {
    let one = TestCluster::start().await;
    let bob = one.enable_auth().await;
    let root = certificate_of(&one.node.client(), "root").await;
    let maintenance = &one.etcd;
    let request =
        |action: Action| AlarmRequest { action: action as i32, ..AlarmRequest::default() };
    for action in [Action::Activate, Action::Deactivate] {
        let denied = etcd_error(Code::PermissionDenied, "permission denied");
        assert_eq!(rejection(maintenance.alarm(by(&bob, request(action))).await), denied);
        maintenance.alarm(by(&root, request(action))).await.unwrap();
    }
    maintenance.alarm(by(&bob, request(Action::Get))).await.unwrap();
    let no_user = etcd_error(Code::InvalidArgument, "user name is empty");
    assert_eq!(rejection(maintenance.alarm(Request::new(request(Action::Get))).await), no_user);
}

#[tokio::test]
async fn other_maintenance_requests_succeed() {
    let one = TestCluster::start().await;
    let maintenance = &one.etcd;
    let done = maintenance
        .defragment(by_member(&one.etcd, DefragmentRequest {}))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(done.header, None);
    let hash = async |revision| {
        let request = by_member(&one.etcd, HashKvRequest { revision });
        maintenance.hash_kv(request).await.map(|response| response.into_inner().hash)
    };
    let empty = hash(0).await.unwrap();
    one.etcd.own_client().put("k", "").await.unwrap();
    assert_ne!(hash(0).await.unwrap(), empty);
    assert_eq!(hash(1).await.unwrap(), empty, "as of that revision");
    assert_eq!(hash(9).await.unwrap_err().code(), Code::OutOfRange);
    let response =
        maintenance.hash(by_member(&one.etcd, HashRequest {})).await.unwrap().into_inner();
    assert_eq!(response.hash, hash(0).await.unwrap());

    let unknown = by_member(&one.etcd, MoveLeaderRequest { target_id: 99 });
    let rejected = rejection(maintenance.move_leader(unknown).await);
    assert_eq!(rejected, etcd_error(Code::FailedPrecondition, "bad leader transferee"));
    let downgrade = maintenance.downgrade(by_member(&one.etcd, DowngradeRequest::default())).await;
    assert_eq!(rejection(downgrade).0, Code::FailedPrecondition);
}

async fn copy(maintenance: &EtcdApi) -> Vec<SnapshotResponse> {
    let stream = maintenance
        .snapshot(by_member(maintenance, SnapshotRequest {}))
        .await
        .unwrap()
        .into_inner();
    stream.map(|part| part.unwrap()).collect().await
}

fn left_over(one: &TestCluster) -> usize {
    std::fs::read_dir(one.dir.path().join("data/copies")).unwrap().count()
}

async fn eventually_removed(one: &TestCluster) {
    let started = Instant::now();
    while left_over(one) > 0 {
        assert!(started.elapsed() < TIMEOUT, "the files of the copy are not removed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Starts a snapshot as soon as the member's certificate has less than two.
async fn in_turn(maintenance: &EtcdApi) -> <EtcdApi as Maintenance>::SnapshotStream {
    let started = Instant::now();
    loop {
        match maintenance.snapshot(by_member(maintenance, SnapshotRequest {})).await {
            Ok(stream) => return stream.into_inner(),
            Err(status) => assert_eq!(status.code(), Code::ResourceExhausted),
        }
        assert!(started.elapsed() < TIMEOUT, "no slot becomes free");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Writes more data than is buffered for a client that does not read.
async fn large(one: &TestCluster) {
    for n in 0..4u8 {
        let value: Vec<u8> =
            (0..1u32 << 19).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8 ^ n).collect();
        one.etcd.own_client().put([b'k', n], value).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_has_the_format_of_etcd() {
    let one = TestCluster::start().await;
    for n in 0..50 {
        one.etcd.own_client().put(format!("k{n}"), vec![n; 4096]).await.unwrap();
    }

    let maintenance = &one.etcd;
    let parts = copy(maintenance).await;
    let (checksum, content) = parts.split_last().unwrap();
    let snapshot: Vec<u8> = content.iter().flat_map(|part| part.blob.to_vec()).collect();
    assert_eq!(snapshot.len() % 512, 0);
    assert_eq!(checksum.blob.as_ref(), digest::digest(&digest::SHA256, &snapshot).as_ref());

    let mut left = snapshot.len() as u64;
    for part in content {
        assert!(part.blob.len() <= 32 * 1024);
        left -= part.blob.len() as u64;
        assert_eq!(part.remaining_bytes, left, "the checksum does not count");
    }
    assert_eq!(left, 0);
    assert_eq!(checksum.remaining_bytes, 0);

    // Like a file of `etcdctl snapshot save`, with the checksum at the end.
    let file = one.dir.path().join("saved");
    std::fs::write(&file, [&snapshot[..], &checksum.blob].concat()).unwrap();
    let summary = EtcdSnapshot::open(&file, None).unwrap().summary().clone();
    assert_eq!(summary.revision, 51);
    assert_eq!(summary.versions, 50);
    eventually_removed(&one).await;
}

/// Clients that disconnect while the copy is being made, before the first read, and in the middle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_snapshot_leaves_no_files() {
    let one = TestCluster::start().await;
    large(&one).await;
    let maintenance = &one.etcd;
    for wait in [0, 300, 3_000] {
        let snapshot = maintenance.snapshot(by_member(maintenance, SnapshotRequest {}));
        let _ = tokio::time::timeout(Duration::from_micros(wait), snapshot).await;
    }
    // With two new snapshots, all earlier ones have ended.
    let mut first = in_turn(maintenance).await;
    let second = in_turn(maintenance).await;
    first.next().await.unwrap().unwrap();
    assert_eq!(left_over(&one), 2, "only the two open snapshots");
    drop((first, second));
    eventually_removed(&one).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_of_one_caller_leave_some_to_others() {
    let one = TestCluster::start().await;
    large(&one).await;
    let maintenance = &one.etcd;
    let (first, _second) = (in_turn(maintenance).await, in_turn(maintenance).await);
    let third = maintenance
        .snapshot(by_member(maintenance, SnapshotRequest {}))
        .await
        .map(drop)
        .unwrap_err();
    assert_eq!(third.code(), Code::ResourceExhausted);
    assert!(third.message().contains("its share of the backups"), "{third}");
    let identity = Identity { cluster: one.etcd.cluster(), node: NodeId(77), role: Role::Manager };
    let other = by(&ClientCertificate::new(identity, Default::default()), SnapshotRequest {});
    drop(maintenance.snapshot(other).await.expect("another caller gets one"));
    drop(first);
    drop(in_turn(maintenance).await);
}
