//! The programs of the README do what it says, as real processes.

use std::process::Command;
use std::time::Duration;

use raft_kv::orchestration::{Availability, Object, ObjectKey, Orchestrator, SystemClock};
use raft_kv::{Client, Role};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::UpdateNodeRequest;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::worker_client::channel;
use raft_kv_worker::{Agent, Config, TaskState};
use test_kit::{LIMIT, Process, free_addr, run, wait_for};

const PAUSE: Duration = Duration::from_millis(50);

const README: &str = include_str!("../../../../README.md");

#[test]
fn the_readme_quotes_the_programs() {
    let blocks = README.split("```rust\n").skip(1);
    let blocks: Vec<&str> = blocks.filter_map(|rest| rest.split("```").next()).collect();
    let [embedded, reconcile] = blocks[..] else { panic!("it has {} programs", blocks.len()) };

    assert!(include_str!("../src/bin/embedded.rs").ends_with(embedded));
    assert!(reconcile.ends_with("\n}\n") && include_str!("../src/main.rs").contains(reconcile));
}

#[test]
fn the_embedded_member_prints_what_the_readme_shows_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut embedded = Command::new(env!("CARGO_BIN_EXE_embedded"));
    embedded.current_dir(&dir).arg(free_addr().unwrap().to_string());

    for _ in 0..2 {
        let printed = run(&embedded, &[]).unwrap().success().unwrap();
        assert!(README.contains(&format!("```text\n{}\n```", printed.trim())), "{printed}");
    }
}

/// Works until it has this many tasks of `image`. Those of the image `broken` fail.
async fn work_until(agent: &mut Agent, image: &str, count: usize) {
    while agent.tasks().values().filter(|task| task.spec == image).count() < count {
        let changes = tokio::time::timeout(LIMIT, agent.next()).await.expect(image).unwrap();
        for id in changes.tasks {
            let is_broken = agent.tasks()[&id].spec == "broken";
            let state = if is_broken { TaskState::Failed } else { TaskState::Running };
            agent.reporter().report(id, state);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_manager_runs_a_service_and_rolls_back_after_it_was_killed() {
    let dir = tempfile::tempdir().unwrap();
    let [member_addr, client_addr] = [(); 2].map(|()| free_addr().unwrap().to_string());
    let start = async || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_manager"));
        let manager =
            Process::start(command.current_dir(&dir).args(["one", &member_addr, &client_addr]))
                .unwrap();
        let credentials =
            || Ok(raft_kv::certificates::credentials_of(dir.path().join("data/one")).ok());
        let (credentials, addr) =
            wait_for("the manager's certificate", LIMIT, credentials).unwrap();
        let connect = async {
            loop {
                if let Ok(client) =
                    Client::connect(std::slice::from_ref(&addr), credentials.clone()).await
                    && client.get("ready").await.is_ok()
                    && let Ok(grpc) = channel(&client_addr, &credentials).await
                {
                    return (client, grpc);
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        (manager, tokio::time::timeout(LIMIT, connect).await.expect("the manager serves"))
    };
    let key = ObjectKey::new("service", "web");
    let spec = |image: &str| format!(r#"{{"image": "{image}", "replicas": 2}}"#);

    let (mut manager, (client, grpc)) = start().await;
    let config = Config::new(dir.path().join("worker"), "worker").manager(&client_addr);
    let mut agent =
        Agent::start(config.token(client.join_token(Role::Worker).await.unwrap())).await.unwrap();
    let orchestrator = Orchestrator::new(client, SystemClock);
    let object = messages::object(Object::new(key.clone(), "web", spec("web:1")));
    StateServiceClient::new(grpc).apply(messages::apply_one(Change::Create(object))).await.unwrap();
    let is_deployed = async {
        while orchestrator.object(&key).await.unwrap().unwrap().status != "web:1" {
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::select! {
        () = work_until(&mut agent, "web:1", 3) => panic!("the service has too many tasks"),
        () = is_deployed => {}
    }

    manager.kill();
    let (_manager, (client, grpc)) = start().await;
    let orchestrator = Orchestrator::new(client, SystemClock);
    let before = agent.tasks().clone();
    let service = orchestrator.object(&key).await.unwrap().unwrap();
    let object = messages::object(Object { spec: spec("broken").into(), ..service });
    StateServiceClient::new(grpc.clone())
        .apply(messages::apply_one(Change::Update(object)))
        .await
        .unwrap();
    work_until(&mut agent, "broken", 1).await;
    work_until(&mut agent, "web:1", 2).await;
    assert!(
        before.keys().any(|id| agent.tasks().contains_key(id)),
        "the deployment has stopped all replicas"
    );

    let mut worker = orchestrator.worker(agent.id()).await.unwrap().unwrap();
    worker.availability = Availability::Drain;
    let node = Some(messages::node(worker));
    TaskServiceClient::new(grpc)
        .update_node(UpdateNodeRequest { node, ..Default::default() })
        .await
        .unwrap();
    while !agent.tasks().is_empty() {
        tokio::time::timeout(LIMIT, agent.next()).await.expect("the worker is drained").unwrap();
    }
}
