//! Tasks and state over gRPC, as an orchestrator's manager in another process uses them: versions,
//! names, batches, pages, fences, and watches that survive the death of the leader.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_grpc::orchestration_messages::apply_one;
use raft_kv_grpc::raftkv::alert_service_client::AlertServiceClient;
use raft_kv_grpc::raftkv::change::Change::{
    Assign, Create, CreateTask, Delete, DeleteTask, SetDesired, Update,
};
use raft_kv_grpc::raftkv::list_tasks_request::By;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{
    AlertCause, ApplyRequest, Change, CreateTaskRequest, DesiredState, EndAlertRequest,
    GetObjectRequest, GetTaskRequest, ListAlertsRequest, ListObjectsRequest, ListTasksRequest,
    NewTask, ObjectDeletion, RaiseAlertRequest, SetObjectStatusRequest, SetTaskStatusRequest,
    StateLabel, StateObject, StateRef, TaskAssignment, TaskRecord, TaskStatus, TrimTasksRequest,
    WatchObjectsRequest, WatchTasksRequest, change, changed,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::client_files::ClientFiles;
use crate::process::{LIMIT, Member, cluster_of, one_member};

fn run(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(LIMIT * 2, test).await.expect("in time") });
}

fn administrator(member: &Member, dir: &Path) -> ClientFiles {
    ClientFiles::issue(member, "manager", dir, &["--admin"])
}

fn create_task(id: &str, slot: u64) -> CreateTaskRequest {
    let (service, spec) = ("web".into(), Bytes::from_static(b"run"));
    let task =
        TaskRecord { id: id.into(), service, slot, desired: 512, spec, ..TaskRecord::default() };
    CreateTaskRequest { task: Some(task), ..Default::default() }
}

/// Repeats a request until it succeeds. One with an unknown result may have been applied. Its
/// repetition then fails with `applied`.
async fn repeat<T>(applied: Code, mut request: impl AsyncFnMut() -> Result<T, Status>) {
    while request().await.is_err_and(|error| error.code() != applied) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn object(id: &str, name: &str) -> StateObject {
    StateObject {
        key: Some(key(id)),
        name: name.into(),
        labels: [("tier".to_owned(), "front".to_owned())].into(),
        spec: Bytes::from_static(b"image: web:1"),
        ..StateObject::default()
    }
}

fn key(id: &str) -> StateRef {
    StateRef { kind: "service".into(), id: id.into() }
}

/// Applies a change that must succeed, and returns the object after it.
async fn stored(state: &mut StateServiceClient<Channel>, change: change::Change) -> StateObject {
    match state.apply(apply_one(change)).await.unwrap().into_inner().changed.remove(0).changed {
        Some(changed::Changed::Object(object)) => object,
        other => panic!("{other:?}"),
    }
}

fn assert_code<T: std::fmt::Debug>(response: Result<T, Status>, expect: Code, part: &str) {
    let error = response.expect_err(part);
    assert_eq!(error.code(), expect, "{error}");
    assert!(error.message().contains(part), "{error}");
}

#[test]
fn objects_have_versions_and_atomic_batches() {
    let (temp_dir, member) = one_member();
    run(async {
        let mut state =
            StateServiceClient::new(administrator(&member, temp_dir.path()).channel(&[&member]));
        let create = |object| apply_one(Create(object));
        let created = stored(&mut state, Create(object("1", "web"))).await;
        assert!(created.version > 0 && created.created > 0, "{created:?}");
        assert_code(state.apply(create(object("1", "other"))).await, Code::AlreadyExists, "exists");
        assert_code(state.apply(create(object("2", "web"))).await, Code::AlreadyExists, "web");
        let newer = StateObject { spec: Bytes::from_static(b"image: web:2"), ..created.clone() };
        let newer = stored(&mut state, Update(newer)).await;
        assert!(newer.version > created.version);
        assert_code(
            state.apply(apply_one(Update(created.clone()))).await,
            Code::Aborted,
            "changed",
        );
        let status = SetObjectStatusRequest {
            key: Some(key("1")),
            status: "fine".into(),
            ..Default::default()
        };
        state.set_object_status(status).await.unwrap();
        let by_name =
            GetObjectRequest { kind: "service".into(), name: "web".into(), ..Default::default() };
        let got = state.get_object(by_name).await.unwrap().into_inner().object.unwrap();
        assert_eq!(got.version, newer.version);
        assert_eq!(&got.status[..], &b"fine"[..]);
        assert_eq!(&got.spec[..], &b"image: web:2"[..]);
        let neither = GetObjectRequest { kind: "service".into(), ..Default::default() };
        assert_code(state.get_object(neither).await, Code::InvalidArgument, "either");

        // A batch is atomic: the second change is rejected, so the first one is not applied.
        let change = |change| Change { change: Some(change) };
        let batch = |second| ApplyRequest {
            changes: vec![change(Create(object("3", "db"))), change(second)],
            ..Default::default()
        };
        assert_code(
            state.apply(batch(Create(object("4", "web")))).await,
            Code::AlreadyExists,
            "web",
        );
        let by_id =
            GetObjectRequest { kind: "service".into(), id: "3".into(), ..Default::default() };
        assert_code(state.get_object(by_id.clone()).await, Code::NotFound, "service 3");
        let task = NewTask { task: create_task("", 1).task, history: None };
        let whole = state.apply(batch(CreateTask(task))).await.unwrap().into_inner();
        assert_eq!(whole.changed.len(), 2);
        let found = state.get_object(by_id).await.unwrap().into_inner().object.unwrap();
        assert_eq!(found.version, whole.revision);

        // All pages show the same revision, regardless of writes in between.
        let label = Some(StateLabel { name: "tier".into(), value: "front".into() });
        let list =
            ListObjectsRequest { kind: "service".into(), label, limit: 1, ..Default::default() };
        let first = state.list_objects(list.clone()).await.unwrap().into_inner();
        state.apply(create(object("0", "early"))).await.unwrap();
        let rest = ListObjectsRequest { after: first.next.clone(), limit: 10, ..list };
        let second = state.list_objects(rest).await.unwrap().into_inner();
        assert_eq!(first.objects.len(), 1);
        assert_eq!(second.objects.len(), 1);
        assert_eq!(first.revision, second.revision);
        let delete = |version| apply_one(Delete(ObjectDeletion { key: Some(key("1")), version }));
        assert_code(state.apply(delete(created.version)).await, Code::Aborted, "changed");
        state.apply(delete(newer.version)).await.unwrap();
    });
}

#[test]
fn tasks_follow_their_rules_over_grpc() {
    let (temp_dir, member) = one_member();
    run(async {
        let channel = administrator(&member, temp_dir.path()).channel(&[&member]);
        let mut state = StateServiceClient::new(channel.clone());
        let (mut tasks, mut alerts) =
            (TaskServiceClient::new(channel.clone()), AlertServiceClient::new(channel));
        let created =
            tasks.create_task(create_task("", 1)).await.unwrap().into_inner().task.unwrap();
        assert_eq!(created.id.len(), 25);
        let assign = |node: &str| {
            apply_one(Assign(TaskAssignment { id: created.id.clone(), node: node.into() }))
        };
        assert_code(state.apply(assign("no node")).await, Code::InvalidArgument, "hexadecimal");
        state.apply(assign("7")).await.unwrap();
        let get = GetTaskRequest { id: created.id.clone() };
        let placed = tasks.get_task(get).await.unwrap().into_inner().task.unwrap();
        assert_eq!(placed.node.as_str(), "0000000000000007");
        assert_eq!(placed.status.unwrap().state, 192);
        assert_code(state.apply(assign("8")).await, Code::FailedPrecondition, "node");
        // After the assignment, only the node may change the task's status.
        let say = |state| SetTaskStatusRequest {
            id: created.id.clone(),
            status: Some(TaskStatus { state, ..Default::default() }),
            ..Default::default()
        };
        assert_code(tasks.set_task_status(say(512)).await, Code::FailedPrecondition, "");
        assert_code(tasks.set_task_status(say(513)).await, Code::InvalidArgument, "unknown state");
        let desired =
            |desired| apply_one(SetDesired(DesiredState { id: created.id.clone(), desired }));
        state.apply(desired(640)).await.unwrap();
        assert_code(state.apply(desired(512)).await, Code::FailedPrecondition, "");
        let of = |by| ListTasksRequest { by: Some(by), ..Default::default() };
        for by in [By::Node("7".into()), By::Service("web".into()), By::Desired(640)] {
            let tasks = tasks.list_tasks(of(by)).await.unwrap().into_inner().tasks;
            assert_eq!(tasks.iter().map(|task| &task.id).collect::<Vec<_>>(), [&created.id]);
        }
        assert!(
            tasks.list_tasks(of(By::Desired(512))).await.unwrap().into_inner().tasks.is_empty()
        );

        // After a leader with a higher term has acquired the fence, writes with a lower fence are
        // rejected.
        let fenced = |fence| ApplyRequest { fence, ..desired(800) };
        state
            .acquire_fence(raft_kv_grpc::raftkv::AcquireFenceRequest {
                name: String::new(),
                term: 5,
            })
            .await
            .unwrap();
        tasks.create_task(CreateTaskRequest { fence: 5, ..create_task("t2", 2) }).await.unwrap();
        assert_code(state.apply(fenced(4)).await, Code::Aborted, "term 4");
        state.apply(fenced(5)).await.unwrap();
        let trim =
            TrimTasksRequest { service: "web".into(), slot: 1, fence: 5, ..Default::default() };
        assert_eq!(
            tasks.trim_tasks(trim).await.unwrap().into_inner().removed,
            0,
            "it has not ended"
        );
        state.apply(apply_one(DeleteTask(created.id.clone()))).await.unwrap();
        assert_code(
            tasks.get_task(GetTaskRequest { id: created.id.clone() }).await,
            Code::NotFound,
            "task",
        );

        let (cause, subject) = (AlertCause::NoCapacity.into(), "web".to_owned());
        let raise = RaiseAlertRequest {
            cause,
            subject: subject.clone(),
            text: "no node fits".into(),
            ..Default::default()
        };
        alerts.raise_alert(raise.clone()).await.unwrap();
        alerts.raise_alert(raise).await.unwrap();
        let listed =
            alerts.list_alerts(ListAlertsRequest { all: false }).await.unwrap().into_inner().alerts;
        assert_eq!(
            listed.iter().map(|alert| (alert.count, alert.ended)).collect::<Vec<_>>(),
            [(2, 0)]
        );
        alerts.end_alert(EndAlertRequest { cause, subject, ..Default::default() }).await.unwrap();
        assert!(
            alerts
                .list_alerts(ListAlertsRequest { all: false })
                .await
                .unwrap()
                .into_inner()
                .alerts
                .is_empty()
        );
        assert_eq!(
            alerts
                .list_alerts(ListAlertsRequest { all: true })
                .await
                .unwrap()
                .into_inner()
                .alerts
                .len(),
            1
        );
        let other = RaiseAlertRequest { cause: 99, subject: "x".into(), ..Default::default() };
        assert_code(alerts.raise_alert(other).await, Code::InvalidArgument, "unknown value");
    });
}

/// Follows all tasks. Returns their IDs and desired states once the last expected task has arrived.
async fn follow_tasks(
    mut tasks: TaskServiceClient<Channel>,
    end: tokio::sync::watch::Receiver<Option<String>>,
) -> BTreeMap<String, i32> {
    let (mut known, mut after, mut pending) = (BTreeMap::new(), 0, false);
    loop {
        let Ok(stream) = tasks.watch_tasks(WatchTasksRequest { after_revision: after }).await
        else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };

        if after == 0 {
            known.clear();
        }
        let mut stream = stream.into_inner();
        while let Ok(Some(step)) = stream.message().await {
            known.extend(step.tasks.into_iter().map(|task| (task.id, task.desired)));
            for id in step.removed {
                known.remove(&id);
            }
            pending = step.more;
            after = step.revision;
            if !pending && end.borrow().as_ref().is_some_and(|last| known.contains_key(last)) {
                return known;
            }
        }
        assert!(!pending || after == 0 || !known.is_empty());
    }
}

#[test]
fn watches_are_complete_after_leader_death() {
    let (temp_dir, mut members) = cluster_of(3);
    run(async {
        let manager = administrator(&members[0], temp_dir.path());
        let all = manager.channel(&[&members[0], &members[1], &members[2]]);
        let left = manager.channel(&[&members[1], &members[2]]);
        let (mut tasks, mut state) =
            (TaskServiceClient::new(all.clone()), StateServiceClient::new(left.clone()));
        let (last, end) = tokio::sync::watch::channel(None);

        let mut expect = BTreeMap::new();
        for number in 0..5 {
            let id = format!("before-{number}");
            tasks.create_task(create_task(&id, number)).await.unwrap();
            expect.insert(id, 512);
        }

        let followers: Vec<_> = [all, left.clone()]
            .map(|at| tokio::spawn(follow_tasks(TaskServiceClient::new(at), end.clone())))
            .into();
        let mut tasks = TaskServiceClient::new(left);

        for number in 0..60_u64 {
            if number == 20 {
                members[0].running.kill();
            }
            let id = format!("t-{number}");
            repeat(Code::AlreadyExists, async || tasks.create_task(create_task(&id, number)).await)
                .await;
            expect.insert(id.clone(), 512);
            if number % 3 == 0 {
                let gone = apply_one(DeleteTask(id.clone()));
                repeat(Code::NotFound, async || state.apply(gone.clone()).await).await;
                expect.remove(&id);
            }
        }

        last.send_replace(Some("t-59".to_owned()));
        // One more task, because a follower that is caught up notices the end only with the next
        // change.
        repeat(Code::AlreadyExists, async || tasks.create_task(create_task("end", 99)).await).await;
        for follower in followers {
            let mut known = follower.await.unwrap();
            known.remove("end");
            assert_eq!(known, expect);
        }

        // Objects can be watched in the same way.
        let watch = WatchObjectsRequest { kind: "service".into(), after_revision: 0 };
        let mut steps = state.watch_objects(watch).await.unwrap().into_inner();
        let empty = steps.message().await.unwrap().unwrap();
        assert!(empty.objects.is_empty() && !empty.more && empty.revision > 0);

        let created = stored(&mut state, Create(object("1", "web"))).await;
        let step = steps.message().await.unwrap().unwrap();
        assert_eq!(step.revision, created.version);
        assert_eq!(step.objects[0].version, created.version);

        let gone = ObjectDeletion { key: Some(key("1")), version: created.version };
        state.apply(apply_one(Delete(gone))).await.unwrap();
        assert_eq!(steps.message().await.unwrap().unwrap().removed, [key("1")]);
    });
}
