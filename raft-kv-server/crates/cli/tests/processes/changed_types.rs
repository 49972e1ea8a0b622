//! Managers that are upgraded to another type while an operator edits objects, and how their
//! failures show.

use std::time::{Duration, SystemTime};

use raft_kv::orchestration::{Index, Kind, Next, ObjectBy, Task, TaskState, TaskStatus};
use raft_kv::{Error, Node, NodeId, testing};
use raft_kv_server::listener::ClientListener;
use serde::{Deserialize, Serialize};

use crate::process::{cli_on, command_on, run, wait_until, with_deadline};

#[derive(Serialize, Deserialize)]
struct Old {
    port: u16,
}

impl Kind for Old {
    const NAME: &str = "service";
}

#[derive(Serialize, Deserialize)]
struct New {
    port: u16,
    #[serde(default)]
    team: String,
}

impl Kind for New {
    const NAME: &str = "service";
    const INDEXES: &[Index] = &[Index::unique("port", "/port")];
}

fn manage<K: Kind + 'static>(node: &Node) -> ClientListener {
    let controller = node.controller("scheduler").objects::<K>();
    controller.spawn(async |leader, id| leader.state().get::<K>(&id).map(|_| Next::Idle));
    ClientListener::builder(node).open().unwrap()
}

async fn save(node: &Node, name: &str, spec: &impl Kind) {
    let repeat = async {
        while let Err(error) = node.orchestrator().save(name, spec).await {
            assert!(!matches!(error, Error::Rejected(_)), "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    with_deadline("the object is saved", repeat).await;
}

fn shows(node: &Node, text: &str) -> bool {
    cli_on(node.data_dir(), &["alert", "ls"]).stdout.contains(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn three_managers_get_a_new_field_and_a_unique_index() {
    let mut cluster = testing::cluster(3).await.unwrap();
    let mut listeners = Vec::from_iter(cluster.nodes().map(manage::<Old>));
    let edit = |node: &Node, name, spec: &str| {
        run(
            command_on(node.data_dir(), &["state", "update", "service", name, "--spec", "-"]),
            spec.as_bytes(),
        )
    };
    for name in ["one", "twin"] {
        save(cluster.node(0), name, &Old { port: 80 }).await;
    }
    for (number, port) in [(0, 1), (1, 2), (2, 3)] {
        drop(listeners.remove(0));
        cluster.crash(number);
        listeners.push(manage::<New>(cluster.restart(number).await.unwrap()));
        let (upgraded, next) = (cluster.node(number), cluster.node((number + 1) % 3));
        save(upgraded, "web", &New { port: 443, team: "shop".into() }).await;
        save(next, "web", &Old { port }).await;
        wait_until("the port is taken", || {
            edit(next, "twin", &format!(r#"{{"port": {port}}}"#))
                .stderr
                .contains("used by service web")
        });
        cli_on(next.data_dir(), &["state", "update", "service", "web", "--label", "by=ann"])
            .assert_success();
        let found =
            upgraded.orchestrator().list::<New>(ObjectBy::index("port", port)).await.unwrap();
        assert_eq!(found[0].spec.team, "shop");
    }

    let node = cluster.node(0);
    wait_until("the conflict is named", || shows(node, "port 80 is used by"));
    edit(node, "twin", r#"{"prot": 81}"#).assert_success();
    wait_until("the bad spec is named", || {
        shows(node, "fails for service twin") && !shows(node, "port 80")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_crash_loop_raises_an_alert_although_its_tasks_are_deleted() {
    let cluster = testing::cluster(1).await.unwrap();
    let (node, worker) = (cluster.node(0), NodeId(5));
    let orchestrator = node.orchestrator();
    orchestrator.describe_worker(worker, "five".into(), "".into()).await.unwrap();
    let _listener = manage::<Old>(node);
    let id = orchestrator.save("web", &Old { port: 80 }).await.unwrap();

    let crash = async {
        while !shows(node, "web #1 keep failing: no image") {
            let task = orchestrator.create_task(Task::new(&id, 1, "")).await.unwrap();
            orchestrator.assign(&task.id, worker).await.unwrap();
            let failed = TaskStatus {
                error: "no image".into(),
                ..TaskStatus::new(TaskState::Failed, SystemTime::now())
            };
            orchestrator.report(worker, vec![(task.id.clone(), failed)]).await.unwrap();
            orchestrator.delete_task(&task.id).await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    with_deadline("the alert", crash).await;
}
