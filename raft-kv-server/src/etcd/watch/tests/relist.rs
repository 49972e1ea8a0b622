//! After a rollback or an undo of several of its keys, Kubernetes' prefix looks compacted.

use raft_kv::history::UndoRequest;
use raft_kv_grpc::etcdserverpb::RangeRequest;
use raft_kv_grpc::etcdserverpb::kv_server::Kv;
use tonic::{Code, Request};

use super::*;
use crate::etcd::kv::KvService;

const PODS: &str = "/registry/pods/";

/// Creates a rollback point, and then `count` keys below each prefix in one revision, which it
/// returns.
async fn create_keys(member: &TestMember, prefixes: &[&str], count: usize) -> Revision {
    member.kv.create_point("empty", Default::default()).await.unwrap();
    let keys = prefixes
        .iter()
        .flat_map(|prefix| (0..count).map(move |number| (format!("{prefix}{number}"), vec![])));
    member.put_all(keys).await
}

async fn roll_back(member: &TestMember) -> Revision {
    member.kv.rollback("empty", None).await.unwrap().header.revision
}

/// The first response after the creation of a watcher, as text.
async fn first_response(member: &TestMember, prefix: &str, start_revision: Revision) -> String {
    let mut stream = member.open();
    stream.created(WatchCreateRequest { start_revision, ..watch_prefix(prefix) }).await;
    kind(&stream.next().await)
}

async fn list(member: &TestMember, prefix: &str, revision: Revision) -> Result<(), Code> {
    let KeyRange { key, end: range_end } = KeyRange::prefix(prefix.to_owned());
    let request = Request::new(RangeRequest { key, range_end, revision, ..Default::default() });
    let response = KvService::new(member.service.clone()).range(request).await;
    response.map(drop).map_err(|status| status.code())
}

#[tokio::test]
async fn kubernetes_must_list_again_after_a_rollback() {
    let member = TestMember::new().await;
    let created = create_keys(&member, &[PODS], 2).await;
    let mut running = member.open();
    running.created(watch_prefix(PODS)).await;

    let rollback = roll_back(&member).await;
    let cancelled = format!("canceled 0, compacted {}", rollback + 1);
    assert_eq!(kind(&running.next().await), cancelled);
    drop(running);

    let member = member.restarted().await;
    let later = member.put("/registry/pods/later", "").await;
    for start_revision in [created, rollback] {
        assert_eq!(first_response(&member, PODS, start_revision).await, cancelled);
    }
    assert_eq!(first_response(&member, "/registry/secrets/", rollback).await, cancelled);
    assert_eq!(list(&member, PODS, created).await, Err(Code::OutOfRange));

    // A new list can be followed by a watch.
    assert_eq!(list(&member, PODS, rollback).await, Ok(()));
    let followed = first_response(&member, PODS, rollback + 1).await;
    assert_eq!(followed, format!("0: +{PODS}later@{later}"));

    // A range that also contains other keys does not belong to Kubernetes.
    assert_eq!(list(&member, "/", created).await, Ok(()));
    assert!(first_response(&member, "/", rollback).await.starts_with(&format!("0: -{PODS}0@")));
}

#[tokio::test]
async fn a_rollback_in_several_steps_cancels_watches_too() {
    let member = TestMember::new().await;
    member.kv.create_point("empty", Default::default()).await.unwrap();
    for batch in 0..30 {
        member.put_all((0..100).map(|number| (format!("{PODS}{batch}-{number}"), vec![]))).await;
    }
    let mut running = member.open();
    running.created(watch_prefix(PODS)).await;

    let before = member.put("other", "").await;
    let rollback = roll_back(&member).await;
    assert!(rollback > before + 1, "a large rollback skips revisions");
    assert_eq!(kind(&running.next().await), format!("canceled 0, compacted {}", rollback + 1));
}

#[tokio::test]
async fn an_undo_cancels_watches_below_the_configured_prefix() {
    let member = TestMember::with_tuning(tuning().kubernetes_prefix("/k3s/".to_owned())).await;
    let created = create_keys(&member, &["/k3s/", PODS], 2).await;
    let undo = member.kv.undo(UndoRequest::new(created)).await.unwrap().header.revision;

    let cancelled = format!("canceled 0, compacted {}", undo + 1);
    assert_eq!(first_response(&member, "/k3s/", undo).await, cancelled);
    let deleted = format!("0: -{PODS}0@{undo} -{PODS}1@{undo}");
    assert_eq!(first_response(&member, PODS, undo).await, deleted);
}

#[tokio::test]
async fn a_single_object_is_rolled_back_with_an_ordinary_event() {
    let member = TestMember::new().await;
    create_keys(&member, &["/other/", PODS, "/vault/"], 1).await;
    let rollback = roll_back(&member).await;
    assert_eq!(first_response(&member, PODS, rollback).await, format!("0: -{PODS}0@{rollback}"));
}
