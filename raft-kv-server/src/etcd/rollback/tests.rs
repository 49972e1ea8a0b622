//! Calls the service of a real member in this process, without a socket.

use futures_util::StreamExt;
use tonic::Code;

use super::super::kv::tests::{TestCluster, by_member, rejection};
use super::*;

fn create(name: &str) -> Request<CreatePointRequest> {
    Request::new(CreatePointRequest {
        name: name.into(),
        comment: "c".into(),
        ..Default::default()
    })
}

#[tokio::test]
async fn point_is_created_compared_and_restored() {
    let one = TestCluster::start().await;
    let service = &one.etcd;
    one.node.client().put("a", "1").await.unwrap();
    let created = service.create_point(create("p")).await.unwrap().into_inner().point.unwrap();
    assert_eq!(created.name.as_str(), "p");
    assert_eq!(created.revision, 2);
    assert_eq!(created.expires, 0);
    assert_eq!(created.comment.as_str(), "c");
    one.node.client().put("a", "2").await.unwrap();
    one.node.client().put("b", "2").await.unwrap();

    let request = PreviewRollbackRequest { point: "p".into(), ..Default::default() };
    let mut parts = service.preview_rollback(Request::new(request)).await.unwrap().into_inner();
    let (mut keys, mut counts) = (Vec::new(), (0, 0, 0));
    while let Some(part) = parts.next().await.map(Result::unwrap) {
        assert_eq!(part.from, 2);
        assert_eq!(part.to, 4);
        counts = (counts.0 + part.created, counts.1 + part.changed, counts.2 + part.deleted);
        keys.extend(part.differences.into_iter().map(|difference| {
            (difference.key, difference.then.is_some(), difference.now.is_some())
        }));
    }
    assert_eq!(keys, [("a".into(), true, true), ("b".into(), false, true)]);
    assert_eq!(counts, (1, 1, 0));

    let request = RollBackRequest { point: "p".into(), prefix: "a".into(), keep_secrets: false };
    let response = service.roll_back(Request::new(request)).await.unwrap().into_inner();
    assert_eq!(response.to, 2);
    assert_eq!(response.revision, 5);
    assert_eq!(response.events, 1);
    assert_eq!(response.undo.as_str(), "before-rollback-5");
    assert_eq!(one.etcd.own_client().get("a").await.unwrap().unwrap().value, "1");

    let schedule = Schedule { name: "hourly".into(), every: 3600, keep: 3, last: 0 };
    let set = SetScheduleRequest { schedule: Some(schedule) };
    service.set_schedule(by_member(&one.etcd, set)).await.unwrap();
    let list = service.list_points(Request::new(ListPointsRequest {})).await.unwrap().into_inner();
    let undo = list.points.iter().find(|point| point.name == response.undo).unwrap();
    assert_eq!(undo.rollback_to, "p");
    assert_eq!(list.schedules[0].every, 3600);
    assert_eq!(list.schedules[0].keep, 3);
    let end = RemoveScheduleRequest { name: "hourly".into() };
    service.remove_schedule(by_member(&one.etcd, end)).await.unwrap();
    let gone = RemovePointRequest { name: "p".into() };
    let gone =
        service.remove_point(by_member(&one.etcd, gone)).await.unwrap().into_inner().point.unwrap();
    assert_eq!(gone.name, "p");
}

#[tokio::test]
async fn invalid_requests_create_nothing() {
    let one = TestCluster::start().await;
    let service = &one.etcd;
    one.node.client().put("a", "1").await.unwrap();
    let spaces = rejection(service.create_point(create("two words")).await);
    assert_eq!(spaces.0, Code::InvalidArgument);
    let unknown =
        RollBackRequest { point: "never".into(), prefix: Default::default(), keep_secrets: false };
    let unknown = rejection(service.roll_back(Request::new(unknown)).await);
    assert!(unknown.1.contains("never"), "{unknown:?}");
    let request = PreviewRollbackRequest { point: "never".into(), ..Default::default() };
    let mut parts = service.preview_rollback(Request::new(request)).await.unwrap().into_inner();
    assert!(parts.next().await.unwrap().unwrap_err().message().contains("never"));
    let list = service.list_points(Request::new(ListPointsRequest {})).await.unwrap().into_inner();
    assert_eq!(list.points.len(), 0);
    assert_eq!(list.schedules.len(), 0);
}
