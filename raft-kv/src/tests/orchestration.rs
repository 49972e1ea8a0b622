//! The typed layer on a real member: objects, tasks, and the rollback of a bad deployment. Other
//! nodes can read all of it, but can't change it with raw key-value requests.

use raft_kv_net::ClientCertificate;
use raft_kv_orchestration::{
    Change, Fence, Object, ObjectBy, ObjectKey, Orchestrator, Page, Reported, Task, TaskBy,
    TaskState, TaskStatus,
};
use raft_kv_pki::Identity;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    DeleteRequest, KeyRange, NodeId, PutRequest, RangeRequest, Role, Txn, TxnOp, WatchRequest,
};

use crate::client::{Client, NewPoint};
use crate::internal_limits::ORCHESTRATION_PREFIX;
use crate::node::Node;
use crate::orchestration::SystemClock;
use crate::tests::support::config;

fn service(spec: &'static str) -> Object {
    let labels = vec![("tier".into(), spec.into())];
    Object { labels, ..Object::new(ObjectKey::new("service", "web"), "web", spec) }
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, from_millis(1))
}

fn task(slot: u64) -> Task {
    Task::new("web", slot, "")
}

async fn check_rollback_of_a_bad_deployment(client: &Client) {
    let fence = Fence::acquire(client, "test", 1).await.unwrap();
    let orchestrator = Orchestrator::new(client.clone(), SystemClock).fenced(fence);
    let good = orchestrator.create(service("v1")).await.unwrap();
    assert_eq!(orchestrator.object(&good.key).await.unwrap().unwrap(), good);
    client.create_point("v1", NewPoint::default()).await.unwrap();
    let bad = Object { version: good.version, ..service("v2") };
    let stale = bad.clone();
    let bad = orchestrator.update(bad).await.unwrap();
    let error = orchestrator.update(stale).await.unwrap_err();
    assert!(matches!(error, Error::Rejected(Rejection::VersionConflict { .. })), "{error}");
    let creations = (0..3).map(|slot| Change::CreateTask(task(slot), Some(2))).collect();
    let (revision, _) = orchestrator.batch(creations).await.unwrap();
    let tasks = orchestrator.tasks(TaskBy::Service("web".into()), Page::all()).await.unwrap().items;
    assert!(tasks.len() == 3 && tasks.iter().all(|task| task.version == revision));
    let id = &tasks[0].id;
    orchestrator.assign(id, NodeId(5)).await.unwrap();
    let report =
        vec![(id.clone(), status(TaskState::Failed)), ("other".into(), status(TaskState::Failed))];
    assert_eq!(
        orchestrator.report(NodeId(5), report).await.unwrap(),
        [Reported::Committed, Reported::NotAssigned]
    );

    client.rollback("v1", None).await.unwrap();
    let restored_object = orchestrator.object_named("service", "web").await.unwrap().unwrap();
    assert_eq!(restored_object.spec.as_ref(), b"v1".as_slice());
    assert_eq!(restored_object.labels, service("v1").labels);
    assert!(restored_object.version > bad.version);
    let by = |value: &str| ObjectBy::Label("tier".into(), value.into());
    assert_eq!(
        orchestrator.objects("service", by("v1"), Page::all()).await.unwrap().items.len(),
        1
    );
    assert!(orchestrator.objects("service", by("v2"), Page::all()).await.unwrap().items.is_empty());
    let failed = orchestrator.task(id).await.unwrap().unwrap();
    assert_eq!(failed.status.state, TaskState::Failed);
    assert_eq!(failed.node, Some(NodeId(5)));
}

async fn check_raw_writes_are_rejected(node: &Node) {
    let identity = Identity { cluster: node.cluster(), node: node.id(), role: Role::Manager };
    let other =
        node.local().with_certificate(&ClientCertificate::new(identity, Default::default()));

    let all = RangeRequest::prefix(ORCHESTRATION_PREFIX);
    let before = other.range(all.clone()).await.unwrap().body;
    assert!(before.kvs.len() > 10);
    other.watch(WatchRequest::new(all.range.clone())).await.unwrap();

    let key = before.kvs[0].key.clone();
    let put = PutRequest { key: key.clone(), value: "x".into(), ..PutRequest::default() };
    let reserved = Error::Rejected(Rejection::ReservedPrefix);
    assert_eq!(other.put_with(put.clone()).await.unwrap_err(), reserved);
    let delete = DeleteRequest::key(key);
    assert_eq!(other.delete_with(delete.clone()).await.unwrap_err(), reserved);

    let inner = Txn { failure: vec![TxnOp::Put(put)], ..Txn::default() };
    let nested = Txn { success: vec![TxnOp::Txn(inner)], ..Txn::default() };
    assert_eq!(other.txn(nested).await.unwrap_err(), reserved);

    let part = DeleteRequest::prefix("_rk/t");
    assert_eq!(other.delete_with(part).await.unwrap_err(), reserved);
    assert_eq!(other.range(all).await.unwrap().body, before);

    let all = DeleteRequest::new(KeyRange::all());
    assert_eq!(
        other.delete_with(all).await.unwrap().body.deleted,
        before.count - 1,
        "the fence stays"
    );

    // A client of the etcd API needs no certificate.
    let anonymous = node.local().acting_as(crate::auth::Caller::Anonymous);
    assert_eq!(anonymous.put("_rk/t/1", "x").await.unwrap_err(), reserved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_typed_layer_works_on_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "one")).await.unwrap();
    check_rollback_of_a_bad_deployment(&node.client()).await;
    check_raw_writes_are_rejected(&node).await;
    node.shutdown().await.unwrap();
}
