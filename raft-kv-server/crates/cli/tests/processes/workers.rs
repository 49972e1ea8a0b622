//! Workers at the members' client listeners: sessions that continue after the death of a leader,
//! nodes that fail and return, and a worker with a valid certificate that exceeds its permissions.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raft_kv::certificates::Identity;
use raft_kv::cluster::MemberRole;
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::orchestration::{
    Object, ObjectKey, Orchestrator, SystemClock, Task, TaskState, TaskStatus, WorkerState,
};
use raft_kv::{Client, Config, Credentials, Node, NodeId, Role};
use raft_kv_grpc::raftkv::session_request::Payload as WorkerMessage;
use raft_kv_grpc::raftkv::session_response::Payload as ManagerMessage;
use raft_kv_grpc::raftkv::worker_service_client::WorkerServiceClient;
use raft_kv_grpc::raftkv::{
    OpenSession, ReportResult, SessionEndReason, SessionRequest, SessionResponse, WorkerHeartbeat,
    WorkerReport, WorkerTaskStatus, WorkerUpdate,
};
use raft_kv_grpc::worker_client::{WorkerClient, channel};
use raft_kv_server::listener::ClientListener;
use raft_kv_types::time::from_millis;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::client_files::ClientFiles;
use crate::process::{Member, free_address, new_member, token_file, with_deadline};

type Orch = Orchestrator<Client, SystemClock>;

/// The first member of a cluster, in the process of the test.
pub struct FirstMember {
    pub node: Node,
    listener: ClientListener,
    pub orch: Orch,
    temp_dir: tempfile::TempDir,
}

impl FirstMember {
    /// Returns the directory, which also has the data of other members.
    pub fn stop(self) -> tempfile::TempDir {
        self.temp_dir
    }

    pub async fn new(settings: SessionSettings) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let config = Config::new(
            temp_dir.path().join("one"),
            "first-member",
            free_address().parse().unwrap(),
        );
        let config = config.client_addr(SocketAddr::from(([127, 0, 0, 1], 0)));
        let node = Node::create(config).await.unwrap();
        let listener = ClientListener::builder(&node).workers(settings).open().unwrap();
        node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();
        let orch = Orchestrator::new(node.client(), SystemClock);
        Self { node, listener, orch, temp_dir }
    }

    pub fn entry(&self) -> String {
        self.listener.addr().to_string()
    }

    /// Enrolls a worker. Returns its certificate and its ID.
    pub async fn worker(&self, name: &str) -> (Credentials, NodeId) {
        let token = self.node.client().join_token(Role::Worker).await.unwrap();
        let files = ClientFiles(self.temp_dir.path().join(name));
        let (addr, name) = (self.entry(), name.to_owned());
        let enroll = move || {
            files.enroll(&addr, &token, &name).assert_success();
            files.credentials()
        };
        let own = tokio::task::spawn_blocking(enroll).await.unwrap();
        let id = Identity::from_cert(&own.chain[0]).unwrap().node;
        (own, id)
    }

    async fn assign_task(&self, id: &str, node: NodeId, refs: Vec<ObjectKey>) -> Task {
        let task = Task::new("web", 1, "run").id(id).refs(refs);
        self.orch.create_task(task).await.unwrap();
        self.orch.assign(id, node).await.unwrap()
    }

    pub async fn end(self) {
        drop(self.orch);
        self.listener.close().await;
        self.node.shutdown().await.unwrap();
        drop(self.temp_dir);
    }
}

fn client(entries: &[String], own: &Credentials) -> WorkerClient {
    WorkerClient::new(entries.to_vec(), own, Bytes::from_static(b"linux")).unwrap()
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, from_millis(7)).message("so")
}

/// Processes updates until `done` returns true. Returns whether a complete update was among them.
async fn process_until(
    what: &str,
    worker: &mut WorkerClient,
    done: impl Fn(&WorkerClient) -> bool,
) -> bool {
    let mut is_complete = false;
    with_deadline(what, async {
        while !done(worker) {
            is_complete |= worker.next().await.unwrap().complete;
        }
    })
    .await;
    is_complete
}

/// Calls `holds` repeatedly until it returns true.
async fn poll_until(what: &str, holds: impl AsyncFn() -> bool) {
    let poll = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    with_deadline(what, poll).await;
}

pub async fn add_member_to(first: &FirstMember, name: &str) -> Member {
    let token = first.node.client().join_token(Role::Manager).await.unwrap();
    let token = token_file(first.temp_dir.path(), &token);
    let join = new_member(name, &["--token-file", &token, "--join", first.node.addr()]);
    let data_dir = first.temp_dir.path().join(name);
    tokio::task::spawn_blocking(move || Member::start_command(join, &data_dir).unwrap())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_session_continues_after_leader_death() {
    let first = FirstMember::new(SessionSettings::default()).await;
    let (mut two, three) =
        (add_member_to(&first, "two").await, add_member_to(&first, "three").await);
    let (own, node) = first.worker("w").await;
    for number in 0..30 {
        first.assign_task(&format!("t{number:02}"), node, Vec::new()).await;
    }

    let leader = NodeId(u64::from_str_radix(&two.id, 16).unwrap());
    with_deadline("the leadership moves", async {
        while first.node.leadership().borrow().leader != Some(leader) {
            let _ = first.node.client().move_leader(Some(leader)).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    poll_until("all members are voters", async || {
        let members = first.node.client().members().await.unwrap().body;
        members.iter().filter(|member| member.role == MemberRole::Voter).count() >= 3
    })
    .await;

    // The worker first connects to the member that is killed, and learns the other addresses later.
    let mut worker = client(&[two.etcd_addr().to_owned()], &own);
    process_until("all tasks", &mut worker, |worker| worker.tasks().len() == 30).await;
    worker.set_endpoints(vec![
        two.etcd_addr().to_owned(),
        three.etcd_addr().to_owned(),
        first.entry(),
    ]);
    let reporter = worker.reporter();

    two.running.kill();
    reporter.report("t00", status(TaskState::Running));
    let change = async {
        // The cluster may need a moment to elect a new leader.
        while first.orch.set_desired("t07", TaskState::Shutdown).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let is_shut_down = |worker: &WorkerClient| worker.tasks()["t07"].desired == TaskState::Shutdown;
    let (whole, ()) =
        tokio::join!(process_until("the change is seen", &mut worker, is_shut_down), change);

    assert!(!whole, "everything was sent again");
    assert_eq!(worker.tasks().len(), 30);

    with_deadline("the report is stored", async {
        while reporter.waiting() > 0
            || first.orch.task("t00").await.unwrap().unwrap().status.state != TaskState::Running
        {
            let _ = tokio::time::timeout(Duration::from_millis(200), worker.next()).await;
        }
    })
    .await;

    drop((worker, two, three));
    first.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_late_worker_of_a_hung_follower_keeps_its_session() {
    let first = FirstMember::new(SessionSettings::default()).await;
    let (mut two, three) =
        (add_member_to(&first, "two").await, add_member_to(&first, "three").await);
    two.wait_for_voters(3);
    let (own, node) = first.worker("w").await;
    first.assign_task("before", node, Vec::new()).await;
    let mut worker = client(&[two.etcd_addr().to_owned()], &own);
    process_until("its task", &mut worker, |worker| worker.tasks().len() == 1).await;
    worker.set_endpoints(vec![two.etcd_addr().to_owned(), first.entry()]);

    // The same key stays, unless the lease of the session ends.
    let session = async || {
        let keys = first
            .node
            .client()
            .get_prefix(raft_kv::serving::limits::ORCHESTRATION_PREFIX)
            .await
            .unwrap();
        keys.iter().find(|kv| kv.lease != 0).map(|kv| kv.create_revision)
    };
    let before = session().await.unwrap();
    two.running.pause().unwrap();
    first.assign_task("after", node, Vec::new()).await;
    tokio::time::sleep(SessionSettings::default().ttl()).await;
    process_until("the next task", &mut worker, |worker| worker.tasks().len() == 2).await;
    assert_eq!(session().await, Some(before));
    drop((worker, two, three));
    first.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tasks_of_a_failed_node_are_orphaned() {
    let settings = SessionSettings::default()
        .heartbeat(Duration::from_secs(1))
        .orphan_after(Duration::from_secs(1))
        .tick(Duration::from_millis(200));
    let first = FirstMember::new(settings).await;
    let (own, node) = first.worker("w").await;
    first.assign_task("a", node, Vec::new()).await;

    let is = async |state| {
        let has_state = async || {
            first.orch.worker(node).await.unwrap().is_some_and(|record| record.state == state)
        };
        poll_until("the node's state", has_state).await;
    };

    let mut worker = client(&[first.entry()], &own);
    process_until("its task", &mut worker, |worker| worker.tasks().len() == 1).await;
    is(WorkerState::Ready).await;
    assert_eq!(first.orch.worker(node).await.unwrap().unwrap().name, "w", "as it has enrolled");

    drop(worker);
    is(WorkerState::Down).await;
    let state = async || first.orch.task("a").await.unwrap().unwrap().status.state;
    poll_until("its task is orphaned", async || state().await == TaskState::Orphaned).await;

    let mut worker = client(&[first.entry()], &own);
    process_until("the worker receives the order to stop the task", &mut worker, |worker| {
        worker.tasks().get("a").is_some_and(|task| task.desired == TaskState::Shutdown)
    })
    .await;
    is(WorkerState::Ready).await;

    drop(worker);
    first.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_learns_once_that_its_session_is_lost_before_it_can_be_down() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::init_with(temp_dir.path(), &["--worker-heartbeat", "1s"]);
    let token = member.token_for("worker");
    let own = raft_kv_worker::certificate::enroll(&token, &[member.etcd_addr().to_owned()], "w")
        .await
        .unwrap();
    let mut worker = client(&[member.etcd_addr().to_owned()], &own);
    assert!(with_deadline("the first update", worker.next()).await.unwrap().complete);

    // Responses to heartbeats put the loss off.
    tokio::time::timeout(Duration::from_secs(7), worker.next()).await.unwrap_err();

    // The earliest time of `down` is 8 s after the last heartbeat, which is at most 1.1 s old.
    member.running.pause().unwrap();
    let changes = tokio::time::timeout(Duration::from_millis(6900), worker.next()).await;
    assert!(changes.unwrap().unwrap().lost);
    tokio::time::timeout(Duration::from_secs(1), worker.next()).await.unwrap_err();
}

/// A worker session with hand-written messages.
struct RawSession {
    outgoing: mpsc::Sender<SessionRequest>,
    incoming: Streaming<SessionResponse>,
}

impl RawSession {
    async fn new(entry: &str, own: &Credentials) -> Self {
        let (outgoing, messages) = mpsc::channel(300);
        let mut stub = WorkerServiceClient::new(channel(entry, own).await.unwrap());
        let incoming = stub.session(ReceiverStream::new(messages)).await.unwrap().into_inner();
        Self { outgoing, incoming }
    }

    async fn send(&self, payload: WorkerMessage) {
        let _ = self.outgoing.send(SessionRequest { payload: Some(payload) }).await;
    }

    async fn opened(entry: &str, own: &Credentials, resume: Bytes) -> (Self, WorkerUpdate) {
        let mut raw = Self::new(entry, own).await;
        raw.send(WorkerMessage::Open(OpenSession { resume, ..Default::default() })).await;
        loop {
            if let ManagerMessage::Update(update) = raw.receive().await.expect("an update") {
                return (raw, update);
            }
        }
    }

    /// The next message. `None` if the session has ended, also with an error.
    async fn receive(&mut self) -> Option<ManagerMessage> {
        with_deadline("a message", self.incoming.message())
            .await
            .ok()
            .flatten()
            .and_then(|payload| payload.payload)
    }

    async fn assert_ended(mut self, why: SessionEndReason) {
        loop {
            match self.receive().await {
                Some(ManagerMessage::Ended(ended)) => return assert_eq!(ended.reason(), why),
                Some(_) => {}
                None => panic!("the session ended without a message"),
            }
        }
    }
}

fn ids(update: &WorkerUpdate) -> Vec<&str> {
    update.tasks.iter().map(|task| task.id.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn hostile_worker_sessions_are_rejected_uniformly() {
    let first = FirstMember::new(SessionSettings::default()).await;
    let secret = ObjectKey { kind: "secret".into(), id: "s1".into() };
    first.orch.create(Object::new(secret.clone(), "password", "hidden")).await.unwrap();
    let ((own, node), (other, other_node)) = (first.worker("w").await, first.worker("v").await);
    first.assign_task("mine", node, Vec::new()).await;
    first.assign_task("theirs", other_node, vec![secret.clone()]).await;
    let entry = first.entry();

    // With the resume token of another worker, a forged one or none, the session begins with the
    // worker's own complete task list.
    let (_keep, theirs) = RawSession::opened(&entry, &other, Bytes::new()).await;
    assert_eq!(ids(&theirs), vec!["theirs"]);
    assert_eq!(theirs.objects.len(), 1);
    let forged = [
        Bytes::from(vec![0; 44]),
        Bytes::from(vec![9; 44]),
        Bytes::from(vec![1; 100_000]),
        "x".into(),
    ];
    let mut lengths = std::collections::BTreeSet::new();
    for token in forged.into_iter().chain([theirs.results_in.clone()]) {
        let (_, update) = RawSession::opened(&entry, &own, token).await;
        assert!(update.applies_to.is_empty() && update.objects.is_empty());
        assert_eq!(ids(&update), ["mine"]);
        lengths.insert(update.results_in.len());
    }
    assert_eq!(lengths.len(), 1);

    // A worker may use its own resume token again.
    let (raw, update) = RawSession::opened(&entry, &own, Bytes::new()).await;
    drop(raw);
    for _ in 0..2 {
        let (_, again) = RawSession::opened(&entry, &own, update.results_in.clone()).await;
        assert_eq!(again.applies_to.clone(), update.results_in.clone());
        assert_eq!(again.tasks.len(), 0);
    }

    check_reports(&entry, &own).await;
    assert_eq!(first.orch.task("theirs").await.unwrap().unwrap().status.state, TaskState::Assigned);
    check_protocol_violations(&entry, &own).await;

    // A new session ends the older one with a message. Only workers can open a session.
    let (older, _) = RawSession::opened(&entry, &own, Bytes::new()).await;
    let (_newer, _) = RawSession::opened(&entry, &own, Bytes::new()).await;
    older.assert_ended(SessionEndReason::Replaced).await;
    let (manager, _) = raft_kv::certificates::credentials_of(first.node.data_dir()).unwrap();
    let mut stub = WorkerServiceClient::new(channel(&entry, &manager).await.unwrap());
    let rejected = stub.session(tokio_stream::empty()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::PermissionDenied);
    first.end().await;
}

/// Status reports that a worker may not send. The response is the same whether the task exists or
/// not.
async fn check_reports(entry: &str, own: &Credentials) {
    let (mut raw, _) = RawSession::opened(entry, own, Bytes::new()).await;
    let of = |id: &str, state: i32| WorkerTaskStatus { id: id.into(), state, ..Default::default() };
    let ids = ["theirs", "nobodys", "", "../mine", "mine/", "%2F", "mine"];
    let statuses = ids.iter().map(|id| of(id, 512)).collect();
    raw.send(WorkerMessage::Report(WorkerReport { number: 5, statuses })).await;

    loop {
        if let Some(ManagerMessage::Acknowledged(response)) = raw.receive().await {
            let mut expect = vec![ReportResult::NotAssigned as i32; ids.len() - 1];
            expect.push(ReportResult::Stored as i32);
            assert_eq!(response.number, 5);
            assert_eq!(response.results, expect);
            break;
        }
    }

    for statuses in
        [vec![of("mine", 800)], vec![of("mine", 1)], vec![of("mine", 192)], vec![of("x", 512); 101]]
    {
        let (raw, _) = RawSession::opened(entry, own, Bytes::new()).await;
        raw.send(WorkerMessage::Report(WorkerReport { number: 1, statuses })).await;
        raw.assert_ended(SessionEndReason::ProtocolError).await;
    }
}

async fn check_protocol_violations(entry: &str, own: &Credentials) {
    let heartbeat = || WorkerMessage::Heartbeat(WorkerHeartbeat {});
    let raw = RawSession::new(entry, own).await;
    raw.send(heartbeat()).await;
    raw.assert_ended(SessionEndReason::ProtocolError).await;

    let (raw, _) = RawSession::opened(entry, own, Bytes::new()).await;
    raw.send(WorkerMessage::Open(OpenSession::default())).await;
    raw.assert_ended(SessionEndReason::ProtocolError).await;

    // Exceeds the maximum message size.
    let raw = RawSession::new(entry, own).await;
    raw.send(WorkerMessage::Open(OpenSession {
        resume: vec![0; 2 * 1024 * 1024].into(),
        ..Default::default()
    }))
    .await;
    raw.assert_ended(SessionEndReason::ProtocolError).await;

    // More heartbeats than requested are processed one after another.
    let (mut raw, _) = RawSession::opened(entry, own, Bytes::new()).await;
    for _ in 0..200 {
        raw.send(heartbeat()).await;
    }
    for _ in 0..200 {
        assert!(matches!(
            raw.receive().await,
            Some(ManagerMessage::Beat(_) | ManagerMessage::Update(_))
        ));
    }
}
