//! Sessions and locks, on clients in a member's process and elsewhere.

use std::time::Duration;

use tokio::time::timeout;

use crate::certificates::IssuedFor;
use crate::locks::{Election, Lock};
use crate::tests::support::{new_client, until};
use crate::{Client, Error, Rejection, Txn, TxnOp, testing};

const TTL: Duration = Duration::from_secs(60);
/// After this time, a call that waits for a lock counts as blocked.
const BLOCKED: Duration = Duration::from_millis(300);

async fn can_write(client: &Client, lock: &Lock) -> bool {
    client
        .txn(Txn::new().when([lock.fence()]).then([TxnOp::put("k", "v")]))
        .await
        .unwrap()
        .body
        .succeeded
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_lock_has_one_holder_and_waiters_survive_the_leader() {
    let mut cluster = testing::cluster(3).await.unwrap();
    let leader = cluster.leader().await;
    let local = cluster.node((leader + 1) % 3).client();
    let remote = new_client(cluster.node((leader + 2) % 3), "app", IssuedFor::Anyone).await;
    let (first, second) = (local.session(TTL).await.unwrap(), remote.session(TTL).await.unwrap());
    let held = first.campaign("gc", "one").await.unwrap();
    let key = Election::new(remote.clone(), "gc").leader().await.unwrap().body.unwrap();
    assert_eq!(key.key, format!("gc/{:x}", first.lease()));
    assert_eq!(key.value, "one");

    // A caller that gives up leaves no key behind, and does not release the lock of its own
    // session.
    for session in [&first, &second] {
        timeout(BLOCKED, session.lock("gc")).await.unwrap_err();
    }
    until("the waiter has left", async || local.get_prefix("gc/").await.unwrap().len() == 1).await;
    assert!(can_write(&local, &held).await);

    let waiter = tokio::spawn(async move { second.lock("gc").await.unwrap() });
    cluster.crash(leader);
    let term = held.term();
    drop(held);
    let next = waiter.await.unwrap();
    assert!(next.term() > term && can_write(&remote, &next).await);
    next.unlock().await.unwrap();
    assert!(local.get_prefix("gc/").await.unwrap().is_empty());
    cluster.restart(leader).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_holder_learns_that_its_lock_is_lost() {
    let mut cluster = testing::cluster(1).await.unwrap();
    let client = cluster.node(0).client();
    let ttl = Duration::from_secs(3);
    let session = client.session(ttl).await.unwrap();
    let lock = session.lock("gc").await.unwrap();
    timeout(ttl + Duration::from_secs(1), lock.lost())
        .await
        .expect_err("the session renews itself");
    client.delete(format!("gc/{:x}", session.lease())).await.unwrap();
    lock.lost().await;
    assert!(!can_write(&client, &lock).await);

    let dropped = client.session(TTL).await.unwrap().lease();
    until("a dropped session ends", async || {
        client.leases().await.unwrap().body.iter().all(|(id, _)| *id != dropped)
    })
    .await;

    // Nobody tells it that its lease has ended.
    cluster.crash(0);
    session.lost().await;
    let late = session.lock("other").await.unwrap_err();
    assert!(matches!(late, Error::Rejected(Rejection::LeaseNotFound { .. })), "{late}");
}
