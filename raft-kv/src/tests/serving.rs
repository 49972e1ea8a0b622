//! Basic operation of a cluster: requests to every member, clean shutdown, and leases.

use std::time::{Duration, Instant};

use super::support::{cluster, config, eventually, open, put, shut_down, until, value};
use crate::{Error, Node, NotDone, PutRequest, RangeRequest, WatchBatch, WatchRequest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_member_of_a_cluster_serves_requests() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;

    for (number, node) in nodes.iter().enumerate() {
        let header = node.client().put_with(put(&format!("k{number}"), "v")).await.unwrap().header;
        assert_eq!(header.revision, 2 + number as i64);
        for other in &nodes {
            assert_eq!(value(&other.client(), &format!("k{number}")).await.as_deref(), Some("v"));
        }
    }

    let mut watch = nodes[2]
        .client()
        .watch(WatchRequest { start_revision: 2, ..WatchRequest::prefix("k") })
        .await
        .unwrap();
    let mut seen = Vec::new();
    while seen.len() < 3 {
        let Some(WatchBatch::Changes(changes)) = watch.next().await.unwrap() else {
            panic!("events expected")
        };
        seen.extend(changes.iter().map(|change| change.revision));
    }

    assert_eq!(seen, [2, 3, 4]);
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_clean_stop_of_the_leader_loses_no_write_and_a_restart_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[1].client();

    let writer = tokio::spawn(async move {
        let (mut failed, mut longest) = (0, Duration::ZERO);
        for number in 0..200 {
            let began = Instant::now();
            failed += usize::from(client.put(format!("w{number}"), "v").await.is_err());
            longest = longest.max(began.elapsed());
        }
        (failed, longest)
    });

    let leader = nodes[0].id();
    let gone = nodes.remove(0);
    assert_eq!(gone.leadership().borrow().leader, Some(leader));
    gone.shutdown().await.unwrap();

    let (failed, longest) = writer.await.unwrap();
    assert_eq!(failed, 0, "no write fails when the leader stops cleanly (longest {longest:?})");

    let restarted = open(&dir.path().join("a")).await;
    until("the member is running again", async || {
        value(&restarted.client(), "w199").await.is_some()
    })
    .await;
    let request = RangeRequest { serializable: true, ..RangeRequest::prefix("w") };
    assert_eq!(restarted.client().range(request).await.unwrap().body.count, 200);

    restarted.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lease_expires_unless_it_is_renewed() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "a")).await.unwrap();
    let client = node.client();
    eventually("the member leads", async || client.get("x").await.ok()).await;
    let (id, ttl) = client.grant_lease_with(0, Duration::from_secs(1)).await.unwrap().body;
    assert_eq!(ttl, Duration::from_secs(2));
    client.put_with(PutRequest { lease: id, ..put("leased", "v") }).await.unwrap();
    for _ in 0..6 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        client.keep_lease_alive(id).await.unwrap();
    }
    assert!(value(&client, "leased").await.is_some());
    let status = client.lease_time_to_live(id, true).await.unwrap().body;
    assert_eq!(status.keys, ["leased"]);
    until("the key is gone", async || value(&client, "leased").await.is_none()).await;
    assert!(client.keep_lease_alive(id).await.is_err());
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_watch_in_the_process_ends_with_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "a")).await.unwrap();
    let client = node.client().with_timeout(Duration::MAX);
    let request = WatchRequest::prefix("k");
    let mut watch = client.watch(request).await.unwrap();
    client.put("k", "v").await.unwrap();
    assert!(matches!(watch.next().await, Ok(Some(WatchBatch::Changes(_)))));
    let follow = tokio::spawn(async move { watch.next().await });
    node.shutdown().await.unwrap();
    let ended = tokio::time::timeout(Duration::from_secs(5), follow)
        .await
        .expect("the watch does not wait any longer")
        .unwrap();
    assert_eq!(ended.unwrap_err(), Error::NotDone(NotDone::ShuttingDown));
}
