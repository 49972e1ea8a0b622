//! Background tasks that fail, hang or panic are reported, on whichever member they run.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;

use super::support::{cluster, eventually, new_client, shut_down, until};
use crate::certificates::IssuedFor;
use crate::member::health::alerts::ALERTS_TASK;
use crate::orchestration::AlertKind;
use crate::orchestration::leader_tasks::start_leader_tasks;
use crate::orchestration::session::SessionSettings;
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

/// The subjects of the leader's active alerts for background tasks, as `node` gets them.
async fn alerts(node: &Node) -> Vec<String> {
    let mut alerts = node.client().unstored_alerts().await.unwrap_or_default();
    alerts.retain(|alert| alert.kind == AlertKind::BackgroundTaskFailing && alert.ended.is_none());
    let mut subjects: Vec<String> = alerts.into_iter().map(|alert| alert.subject).collect();
    subjects.sort();
    subjects
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn tasks_that_fail_or_hang_are_reported_until_they_work() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b"]).await;
    let (node, mut all) = (&nodes[1], Vec::new());
    for local in nodes.iter().map(Node::local) {
        let mut tasks = local.background_tasks();
        start_leader_tasks(&mut tasks, &local, SessionSettings::default());
        all.push(tasks);
    }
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
    until("the leader raises the alerts", async || alerts(node).await == reported).await;
    // A client that may read the stored alerts gets these from any member.
    for member in &nodes {
        let client = new_client(member, member.name(), IssuedFor::Anyone).await;
        assert!(
            client
                .unstored_alerts()
                .await
                .unwrap()
                .iter()
                .any(|alert| alert.subject == reported[0])
        );
    }
    let failures = node.client().info().await.unwrap().1.background_failures;
    assert!(
        failures.iter().any(|failure| failure.task == "fails" && failure.why == "a reason"),
        "{failures:?}"
    );
    assert!(node.local().metrics().await.unwrap().background_tasks.contains(&("hangs", true)));

    release.notify_one();
    until("the alert ends", async || alerts(node).await == subjects(&["ends", "fails", "idles"]))
        .await;

    nodes.remove(0).shutdown().await.unwrap();
    let client = nodes[0].client().with_timeout(Duration::from_secs(1));
    until("missing alerts are an error", async || client.unstored_alerts().await.is_err()).await;
    shut_down(nodes).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn failure_of_the_task_for_alerts_is_an_alert() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let mut tasks = nodes[0].local().background_tasks();
    hang(&mut tasks, ALERTS_TASK);
    let subject = eventually("there is an alert", async || alerts(&nodes[0]).await.pop()).await;
    assert_eq!(subject, format!("{}/alerts", nodes[0].id()));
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
