//! What remains of a request after its caller has given up.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_pki::JoinSecret;
use raft_kv_types::EnrollRequest;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::support::{cluster, end, until};
use crate::client::Election;
use crate::threads::request_permit::RequestPermit;

/// Starts a request that cannot complete, and cancels it. Returns a reference to its share.
async fn cancel(request: impl Future) -> Weak<()> {
    let share = Arc::new(());
    let reference = Arc::downgrade(&share);
    let request = RequestPermit::new(share).scope(request);
    assert!(timeout(Duration::from_millis(1), request).await.is_err(), "it has completed");
    reference
}

#[tokio::test]
async fn work_that_outlives_its_request_keeps_the_permit() {
    const ENROLLMENTS: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b"]).await;
    // Without a quorum, requests stay in the queues until they time out.
    drop(nodes.pop());
    let (client, local) = (nodes[0].client(), nodes[0].local());

    let election = Election::new(client.clone(), "lock");
    let shares = [
        ("a write", cancel(client.put("key", "value")).await),
        ("a read", cancel(client.get("key")).await),
        ("a lease renewal", cancel(client.keep_lease_alive(1)).await),
        ("a candidacy", cancel(election.join(1, Bytes::new())).await),
    ];
    for (request, share) in &shares {
        assert!(share.strong_count() > 0, "{request} has released its share too early");
    }

    // A stranger has no share, so it must not be able to leave a task behind.
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let tasks_before = tasks();
    for _ in 0..ENROLLMENTS {
        let secret = JoinSecret::generate(&mut rand::rng()).to_text().as_str().into();
        let request =
            EnrollRequest { secret, request: Bytes::new(), name: "w".into(), unlock_proof: None };
        cancel(local.serve_enrollment("192.0.2.1:9".parse().unwrap(), request)).await;
    }
    assert!(tasks() < tasks_before + ENROLLMENTS / 2);

    let are_released = async || shares.iter().all(|(_, share)| share.strong_count() == 0);
    until("the shares are released", are_released).await;
    end(nodes).await;
}
