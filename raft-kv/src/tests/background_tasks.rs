//! Background tasks that fail, hang or panic are reported, on whichever member they run.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;

use super::support::{alerts_of, cluster, shut_down, until};
use crate::monitoring::AlertKind;
use crate::serving::{BackgroundTasks, NextRound, TaskError};
use crate::{Error, Node, Rejection, Stopped};

/// Starts a task that hangs until it is notified.
fn hang(tasks: &mut BackgroundTasks, name: &'static str) -> Arc<Notify> {
    let release = Arc::new(Notify::new());
    tasks.repeat_within(Duration::ZERO, name, release.clone(), |release| {
        release.notified().map(|()| Ok(NextRound::after(Duration::MAX))).boxed()
    });
    release
}

/// The subjects of the active alerts for background tasks, as `node` lists them.
fn alerts(node: &Node) -> Vec<String> {
    let alerts = alerts_of(node, AlertKind::BackgroundTaskFailing);
    alerts.into_iter().map(|alert| alert.subject).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tasks_that_fail_or_hang_are_reported_until_they_work() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let (leader, node) = (&nodes[0], &nodes[1]);
    let mut tasks = node.local().background_tasks();
    let release = hang(&mut tasks, "hangs");
    tasks.repeat("fails", (), |()| async { Err(TaskError::Other("a reason".into())) }.boxed());
    // Its rounds succeed, like rounds that only open a watch.
    tasks.repeat("idles", (), |()| {
        ready(Ok(NextRound::when(ready(Err(Rejection::EmptyKey.into()))))).boxed()
    });
    tasks.serve("ends", async {});
    let subjects = |names: &[&str]| {
        names.iter().map(|name| format!("{}/{name}", node.id())).collect::<Vec<_>>()
    };
    let reported = subjects(&["ends", "fails", "hangs", "idles"]);
    until("the leader lists the alerts", async || alerts(leader) == reported).await;
    let failures = node.client().info().await.unwrap().body.background_failures;
    assert!(
        failures.iter().any(|failure| failure.task == "fails" && failure.why == "a reason"),
        "{failures:?}"
    );

    release.notify_one();
    until("the alert ends", async || alerts(leader) == subjects(&["ends", "fails", "idles"])).await;
    shut_down(nodes).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_task_that_panics_stops_its_member() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    let mut tasks = node.local().background_tasks();
    tasks.repeat("buggy", (), |()| panic!("a bug"));
    let error = node.stopped().await;
    assert!(
        matches!(&error, Error::Stopped(Stopped { why, .. }) if why.contains("buggy")),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_panic_in_the_connections_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["a"]).await.remove(0);
    let others = node.service().member.others.upgrade().unwrap();
    others.endpoint.start_task("buggy", async { panic!("a bug") });
    let error = node.stopped().await;
    assert!(
        matches!(&error, Error::Stopped(Stopped { why, .. }) if why.contains("member-connections")),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_receives_a_snapshot_is_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let member = nodes[0].service().member.clone();
    until("the member is up to date", async || !member.tasks.is_catching_up().await).await;
    member.runtime.incoming().start().unwrap();
    assert!(member.tasks.is_catching_up().await);
    drop(member);
    shut_down(nodes).await;
}
