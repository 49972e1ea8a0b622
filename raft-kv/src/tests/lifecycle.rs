//! A member can be used as soon as it has started, and is completely gone once it has ended.

use std::time::Duration;

use raft_kv_types::Role;

use crate::tests::support::{config, shut_down, until};
use crate::{Error, Node, testing};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_requests_of_a_new_member_wait_for_its_state() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::start(config(dir.path(), "a")).await.unwrap();
    first.client().put("old", "value").await.unwrap();
    let token = first.client().join_token(Role::Manager).await.unwrap();

    let second = Node::start(config(dir.path(), "b").join(token, [first.addr()])).await.unwrap();
    let (client, orchestrator) = (second.client(), second.orchestrator());
    let (put, get, watch, session, members, transaction) = tokio::join!(
        client.put("new", "value"),
        client.get("old"),
        client.watch_prefix("new"),
        client.session(Duration::from_secs(10)),
        client.members(),
        orchestrator.transact(async |tx| tx.put("other", "value")),
    );

    assert!(get.unwrap().is_some());
    let results = [put.err(), watch.err(), session.err(), members.err(), transaction.err()];
    assert_eq!(results, [const { None }; 5]);
    shut_down([second, first]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shutdown_releases_what_was_dropped_but_not_what_is_held() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(config(dir.path(), "a")).await.unwrap();
    let open_session = async || node.client().session(Duration::from_secs(600)).await.unwrap();
    let (session, other_session) = (open_session().await, open_session().await);
    let _held = session.lock("held").await.unwrap();

    drop((session.lock("dropped").await.unwrap(), other_session));
    node.shutdown().await.unwrap();

    let node = Node::start(config(dir.path(), "a")).await.unwrap();
    let client = node.client();
    assert_eq!(client.get_prefix("dropped/").await.unwrap().len(), 0);
    assert_eq!(client.get_prefix("held/").await.unwrap().len(), 1);
    assert_eq!(client.leases().await.unwrap().body.len(), 1);
    shut_down([node]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_after_a_shutdown_fail_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(config(dir.path(), "a")).await.unwrap();
    let client = node.client();
    // An open watch keeps parts of the member in memory.
    let _watch = client.watch_prefix("k").await.unwrap();
    let leadership = node.leadership();
    node.shutdown().await.unwrap();
    assert!(!leadership.borrow().ready);

    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Stopped(_)) && !error.is_transient(), "{error:?}");
}

#[test]
#[ignore = "slow"]
fn a_member_stops_when_its_runtime_is_dropped() {
    let new_runtime = || tokio::runtime::Runtime::new().unwrap();
    let cluster = new_runtime().block_on(testing::cluster(1)).unwrap();
    let client = cluster.node(0).client();

    new_runtime().block_on(until("the member stops", async || {
        let error = client.put("k", "v").await.err();
        error.is_some_and(|error| error.to_string().contains("Tokio runtime"))
    }));
}
