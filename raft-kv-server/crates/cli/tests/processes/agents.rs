//! Workers of the crate `raft-kv-worker`, and a gRPC service of a manager's own.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use raft_kv::certificates::{NewRotation, credentials_of};
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::orchestration::{Orchestrator, SystemClock, Task, WorkerState};
use raft_kv::serving::{ENROLLMENT_NAME, TLS_NAME};
use raft_kv::{Role, testing};
use raft_kv_grpc::worker_client::{channel, connect};
use raft_kv_pki::tls::enrollment_tls_config;
use raft_kv_server::listener::{ClientListener, caller};
use raft_kv_worker::{Agent, Config, Error, TaskState};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::process::{cli_on, one_member, with_deadline};
use crate::workers::{FirstMember, add_member_to};

/// Responds to every call with the ID of the caller as the message of its status.
#[derive(Clone)]
struct WhoAmI;

impl tonic::server::NamedService for WhoAmI {
    const NAME: &str = "example.WhoAmI";
}

impl tower::Service<http::Request<Body>> for WhoAmI {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let id = caller(&tonic::Request::from_http(request)).unwrap().node;
        std::future::ready(Ok(Status::ok(id.to_string()).into_http()))
    }
}

async fn call(channel: Channel, path: &str) -> Status {
    let request =
        http::Request::post(path).header("content-type", "application/grpc").body(Body::empty());
    Status::from_header_map(channel.oneshot(request.unwrap()).await.unwrap().headers()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_enrolls_follows_a_rotation_and_calls_its_manager() {
    let cluster = testing::cluster(1).await.unwrap();
    let node = cluster.node(0);
    let (client, orchestrator) = (node.client(), node.orchestrator());
    let listener = ClientListener::builder(node).grpc(WhoAmI, &[Role::Worker]).open().unwrap();
    let addr = listener.addr().to_string();
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new(dir.path().join("new/worker"), "one").manager(&addr);
    let wrong = config.clone().token(client.join_token(Role::Client).await.unwrap());
    assert!(Agent::start(wrong).await.unwrap_err().to_string().contains("for the role client"));
    let token = client.join_token(Role::Worker).await.unwrap();
    let id = Agent::start(config.clone().token(token)).await.unwrap().id();
    let mut agent = Agent::start(config).await.unwrap();
    assert_eq!(agent.id(), id);

    let own = agent.connect(&addr).await.unwrap();
    assert_eq!(call(own.clone(), "/example.WhoAmI/Get").await.message(), id.to_string());
    assert_eq!(call(own, "/etcdserverpb.KV/Range").await.code(), tonic::Code::PermissionDenied);
    let other = channel(&addr, &credentials_of(node.data_dir()).unwrap().0).await.unwrap();
    assert_eq!(call(other, "/example.WhoAmI/Get").await.code(), tonic::Code::PermissionDenied);

    let working = tokio::spawn(async move {
        loop {
            let changes = match agent.next().await {
                Ok(changes) => changes,
                Err(error) => return error,
            };
            for id in changes.tasks {
                agent.reporter().report(id, TaskState::Running);
            }
        }
    });
    let mut cache = orchestrator.cache().await.unwrap();
    client.rotate_ca(NewRotation::default()).await.unwrap();
    with_deadline("the worker runs a task with a certificate of the new root", async {
        while client.ca_status().await.unwrap().rotation.is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let task = orchestrator.create_task(Task::new("web", 1, "")).await.unwrap();
        orchestrator.assign(&task.id, id).await.unwrap();
        while !cache.state().tasks().any(|task| task.status.state == TaskState::Running) {
            cache.changed().await.unwrap();
        }
    })
    .await;

    client.remove_node(id).await.unwrap();
    let ended = with_deadline("a removed worker ends", working).await.unwrap();
    assert!(ended.to_string().contains("was removed"), "{ended}");
}

/// Works until `holds` is true.
pub async fn work_until(what: &str, agent: &mut Agent, holds: impl Fn(&Agent) -> bool) {
    let work = async {
        while !holds(agent) {
            if let Ok(changes) = tokio::time::timeout(Duration::from_millis(20), agent.next()).await
            {
                changes.unwrap();
            }
        }
    };
    with_deadline(what, work).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_outlives_the_manager_that_it_was_given() {
    let first = FirstMember::new(SessionSettings::default()).await;
    let dir = tempfile::tempdir().unwrap();
    let entry = first.entry();
    let config = Config::new(dir.path(), "one").manager(&entry);
    let token = first.node.client().join_token(Role::Worker).await.unwrap();
    let mut agent = Agent::start(config.clone().token(token)).await.unwrap();
    work_until("a session", &mut agent, |agent| agent.manager().is_some()).await;

    let second = add_member_to(&first, "two").await;
    let learned = || std::fs::read_to_string(dir.path().join("managers")).unwrap_or_default();
    work_until("the new manager is known", &mut agent, |_| learned().contains(second.etcd_addr()))
        .await;
    second.cli(&["member", "rm", "first-member", "--force"]).assert_success();
    let _dir = first.stop();
    let has_moved = |agent: &Agent| {
        agent.manager() == Some(second.etcd_addr()) && learned().lines().count() == 1
    };
    work_until("a session with the new manager", &mut agent, has_moved).await;

    let error = Agent::start(config).await.unwrap_err().to_string();
    assert!(error.contains("another process uses"), "{error}");

    // A copy of the files finds that manager, too, but gets the session only after the original.
    let copy = tempfile::tempdir().unwrap();
    test_kit::copy(dir.path(), copy.path());
    let mut twin = Agent::start(Config::new(copy.path(), "one").manager(entry)).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(3), twin.next()).await.is_err());
    agent.close().await;
    work_until("the copy has the session", &mut twin, |twin| twin.manager().is_some()).await;
}

#[test]
#[ignore = "slow"]
fn a_worker_whose_journal_fails_or_hangs_is_unhealthy_until_it_recovers() {
    let manager = Runtime::new().unwrap();
    let first = manager.block_on(FirstMember::new(SessionSettings::default()));
    let dir = tempfile::tempdir().unwrap();
    let token = manager.block_on(first.node.client().join_token(Role::Worker)).unwrap();
    let config = Config::new(dir.path(), "one").manager(first.entry()).token(token);

    let worker = Builder::new_multi_thread().max_blocking_threads(1).enable_all().build().unwrap();
    let mut agent = worker.block_on(Agent::start(config)).unwrap();
    let id = agent.id();
    let add_task = || manager.block_on(first.orch.create_task(Task::new("web", 1, "").node(id)));
    let stored = || manager.block_on(first.orch.worker(id)).unwrap();
    let mut await_state = |state: WorkerState| {
        let began = std::time::Instant::now();
        while stored().is_none_or(|record| record.state != state) {
            assert!(began.elapsed() < Duration::from_secs(60), "not {state:?}: {:?}", stored());
            let next =
                async { tokio::time::timeout(Duration::from_millis(50), agent.next()).await };
            let changes = worker.block_on(next).ok().transpose().unwrap();
            assert!(changes.is_none_or(|changes| changes.start.is_empty()));
        }
        stored().unwrap().problem
    };
    await_state(WorkerState::Ready);

    // A file cannot replace a directory.
    let journal = dir.path().join("started");
    std::fs::create_dir(&journal).unwrap();
    add_task().unwrap();
    assert!(await_state(WorkerState::Unhealthy).contains("cannot be written"));
    std::fs::remove_dir(&journal).unwrap();
    await_state(WorkerState::Ready);

    // The journal's write waits for this thread.
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    worker.spawn_blocking(move || blocked.recv());
    add_task().unwrap();
    assert!(await_state(WorkerState::Unhealthy).contains("takes more than"));
    drop(release);
    await_state(WorkerState::Ready);

    worker.block_on(agent.close());
    assert_eq!(stored().unwrap().problem, "it has shut down");
}

#[test]
#[ignore = "slow"]
fn a_slow_journal_stops_no_heartbeat_and_a_restart_hides_no_loss() {
    let manager = Runtime::new().unwrap();
    let first = manager.block_on(FirstMember::new(SessionSettings::default()));
    let (client, dir) = (first.node.client(), tempfile::tempdir().unwrap());
    let token = manager.block_on(client.join_token(Role::Worker)).unwrap();
    let config = Config::new(dir.path(), "one").manager(first.entry()).token(token);

    let worker = Builder::new_multi_thread().max_blocking_threads(1).enable_all().build().unwrap();
    let mut agent = worker.block_on(Agent::start(config.clone())).unwrap();
    worker.block_on(work_until("a session", &mut agent, |agent| agent.manager().is_some()));

    // The write of the first task waits for this thread. Only a live session gets the second one.
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    worker.spawn_blocking(move || blocked.recv());
    let orchestrator = Orchestrator::new(client, SystemClock);
    for tasks in [1, 2] {
        let task = Task::new("web", tasks as u64, "").node(agent.id());
        manager.block_on(orchestrator.create_task(task)).unwrap();
        worker.block_on(work_until("a task", &mut agent, |agent| agent.tasks().len() == tasks));
    }
    drop(release);
    for _ in 0..2 {
        assert_eq!(worker.block_on(with_deadline("a start", agent.next())).unwrap().start.len(), 1);
    }

    drop((agent, orchestrator));
    manager.block_on(first.end());
    let mut agent = worker.block_on(Agent::start(config)).unwrap();
    assert!(worker.block_on(with_deadline("the loss", agent.next())).unwrap().lost);
}

/// Passes TCP connections on to `target`. Returns its address, and the number of open connections.
async fn load_balancer(
    target: String,
    tasks: &mut JoinSet<()>,
) -> (String, impl Fn() -> usize + use<>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let counter = Arc::new(());
    let open = Arc::downgrade(&counter);
    tasks.spawn(async move {
        while let Ok((mut front, _)) = listener.accept().await {
            let (mut back, counted) = (TcpStream::connect(&target).await.unwrap(), counter.clone());
            tokio::spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut front, &mut back).await;
                drop(counted);
            });
        }
    });
    (addr, move || open.strong_count() - 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_behind_a_load_balancer_needs_one_connection_and_learns_no_address() {
    let first = FirstMember::new(SessionSettings::default()).await;
    let (client, mut tasks) = (first.node.client(), JoinSet::new());
    let (addr, connections) = load_balancer(first.entry(), &mut tasks).await;
    let dir = tempfile::tempdir().unwrap();
    let token = client.join_token(Role::Worker).await.unwrap();
    let config = Config::new(dir.path(), "one").manager(addr).token(token);
    let mut agent = Agent::start(config).await.unwrap();
    work_until("a session", &mut agent, |agent| agent.manager().is_some()).await;

    let certificate = || std::fs::read(dir.path().join("cert.pem")).unwrap();
    let old = certificate();
    client.rotate_ca(NewRotation::default()).await.unwrap();
    work_until("a new certificate", &mut agent, |_| certificate() != old).await;
    work_until("one connection", &mut agent, |agent| {
        agent.manager().is_some() && connections() == 1
    })
    .await;

    assert!(!dir.path().join("managers").exists());
    first.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_name_for_enrollment_serves_nothing_else_and_only_the_tokens_cluster() {
    let (ours, other) = (testing::cluster(1).await.unwrap(), testing::cluster(1).await.unwrap());
    let listener = ClientListener::builder(ours.node(0)).grpc(WhoAmI, &[Role::Worker]).open();
    let listener = listener.unwrap();
    let addr = listener.addr().to_string();

    let dir = tempfile::tempdir().unwrap();
    let foreign = other.node(0).client().join_token(Role::Worker).await.unwrap();
    let config = Config::new(dir.path(), "one").manager(&addr).token(foreign);
    let error = Agent::start(config).await.unwrap_err().to_string();
    assert!(error.contains("nothing was sent to it"), "{error}");

    let token = ours.node(0).client().join_token(Role::Worker).await.unwrap();
    let tls = enrollment_tls_config(&token.parse().unwrap());
    let stranger = connect(&addr, tls.clone(), ENROLLMENT_NAME, Duration::MAX).await.unwrap();
    for path in [
        "/etcdserverpb.KV/Range",
        "/raftkv.v1.CertificateService/WatchTrust",
        "/example.WhoAmI/Get",
    ] {
        assert_eq!(call(stranger.clone(), path).await.code(), tonic::Code::Unimplemented, "{path}");
    }

    // With any other name, a certificate is still required.
    let unnamed = connect(&addr, tls, TLS_NAME, Duration::MAX).await;
    if let Ok(channel) = unnamed {
        let request =
            http::Request::post("/raftkv.v1.EnrollmentService/EnrollNode").body(Body::empty());
        channel.oneshot(request.unwrap()).await.unwrap_err();
    }
}

/// A worker whose runtime runs only when the test lets it.
#[test]
#[ignore = "slow"]
fn after_a_compromise_a_slow_worker_is_awaited_and_a_late_one_is_readmitted() {
    let (dir, member) = one_member();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::new(dir.path().join("worker"), "one").manager(member.etcd_addr());
    let mut agent =
        runtime.block_on(Agent::start(config.token(member.token_for("worker")))).unwrap();
    let connect = |agent: &mut Agent| {
        runtime.block_on(work_until("a session", agent, |agent| agent.manager().is_some()))
    };
    connect(&mut agent);

    let compromise = ["ca", "rotate", "--stolen", "--yes", "--deadline"];
    std::thread::scope(|threads| {
        let command =
            threads.spawn(|| cli_on(&member.data_dir, &[&compromise[..], &["5m"]].concat()));
        std::thread::sleep(Duration::from_secs(5));
        runtime.block_on(work_until("the new root", &mut agent, |_| command.is_finished()));
        command.join().unwrap().assert_success();
    });

    assert_eq!(member.cli(&[&compromise[..], &["1s"]].concat()).code, Some(7));
    let error = runtime.block_on(async { with_deadline("it notices", failure(&mut agent)).await });
    assert!(
        matches!(error, Error::LockedOut(_)) && error.to_string().contains("readmit --workers"),
        "{error}"
    );
    member.cli(&["node", "readmit", "--workers"]).assert_success();
    connect(&mut agent);
}

async fn failure(agent: &mut Agent) -> Error {
    loop {
        if let Err(error) = agent.next().await {
            return error;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_service_name_is_used_once() {
    let cluster = testing::cluster(1).await.unwrap();
    let twice =
        ClientListener::builder(cluster.node(0)).grpc(WhoAmI, &[]).grpc(WhoAmI, &[Role::Worker]);
    assert!(twice.open().unwrap_err().to_string().contains("example.WhoAmI is taken"));
}
