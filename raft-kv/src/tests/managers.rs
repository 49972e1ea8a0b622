//! Controllers, transactions and watches as a manager uses them, on real members.

use futures_util::TryStreamExt;
use raft_kv_orchestration::{Kind, Next, Page, Task, TaskBy};

use crate::history::NewPoint;
use crate::orchestration::Leader;
use crate::tests::support::{retried, until};
use crate::{Error, Node, Rejection, WatchRequest, testing};

#[derive(serde::Serialize, serde::Deserialize)]
struct Service {
    replicas: usize,
}

impl Kind for Service {
    const NAME: &str = "service";
}

async fn reconcile(leader: Leader, id: String) -> Result<Next, Error> {
    let replicas = leader.state().get::<Service>(&id)?.map_or(0, |service| service.spec.replicas);
    let tasks = leader.state().tasks_of(&id);
    if tasks.len() < replicas {
        leader.create_task(Task::new(&id, tasks.len() as u64, "")).await?;
    } else if let Some(task) = tasks.get(replicas) {
        leader.delete_task(&task.id).await?;
    }
    Ok(Next::Idle)
}

async fn wait_for_tasks(node: &Node, count: usize) {
    let has_count = async || {
        let tasks = node.orchestrator().tasks(TaskBy::All, Page::all()).await;
        tasks.is_ok_and(|tasks| tasks.items.len() == count)
    };
    until(&format!("there are {count} tasks"), has_count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_continues_on_the_next_leader_and_follows_a_rollback() {
    let mut cluster = testing::cluster(3).await.unwrap();
    let start =
        |node: &Node| node.controller("scheduler").objects::<Service>().tasks().spawn(reconcile);
    let mut controllers: Vec<_> = cluster.nodes().map(start).collect();
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let orchestrator = cluster.node(other).orchestrator();
    orchestrator.save("web", &Service { replicas: 3 }).await.unwrap();
    wait_for_tasks(cluster.node(other), 3).await;
    orchestrator.store().create_point("three", NewPoint::default()).await.unwrap();

    cluster.crash(leader);
    controllers.remove(leader).await.unwrap();
    retried(async || orchestrator.save("web", &Service { replicas: 5 }).await).await;
    wait_for_tasks(cluster.node(other), 5).await;
    orchestrator.store().rollback("three", None).await.unwrap();
    wait_for_tasks(cluster.node(other), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn transactions_take_effect_once_while_the_leader_crashes() {
    let mut cluster = testing::cluster(3).await.unwrap();
    let leader = cluster.leader().await;
    let orchestrator = cluster.node((leader + 1) % 3).orchestrator();

    let write = |writer: u8| {
        let orchestrator = orchestrator.clone();
        tokio::spawn(async move {
            let mut last = 0;
            while last < 40 {
                let increment = orchestrator.transact(async |tx| {
                    let count = tx.get([writer]).await?.map_or(0, |value| value[0]) + 1;
                    tx.put([writer], [count]).map(|()| count)
                });
                match increment.await {
                    Ok(count) => assert_eq!(count, std::mem::replace(&mut last, count) + 1),
                    Err(error) => assert!(matches!(error, Error::NotDone(_)), "{error}"),
                }
            }
        })
    };

    let mut events = orchestrator.store().watch_key("a").await.unwrap();
    let writers: Vec<_> = (b'a'..=b'h').map(write).collect();

    events.next().await.unwrap().unwrap();
    cluster.crash(leader);

    for writer in writers {
        writer.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_stream_of_events_fails_after_a_compaction() {
    let cluster = testing::cluster(1).await.unwrap();
    let client = cluster.node(0).client();
    let first = client.put("k", "1").await.unwrap();
    client.put("k", "2").await.unwrap();
    client.compact(client.put("k", "3").await.unwrap(), true).await.unwrap();
    let watch = client.watch(WatchRequest::key("k").from_revision(first)).await.unwrap();
    let error = watch.into_events().try_collect::<Vec<_>>().await.unwrap_err();
    assert!(matches!(error, Error::Rejected(Rejection::Compacted { .. })), "{error}");
}
