//! The limits on the history in a running cluster, whose program does nothing to enforce them.

use std::time::Duration;

use raft_kv_store::{StateView, Table};

use super::support::{cluster, make_leader, new_client, shut_down, until, value};
use crate::limits::MIN_HISTORY_BYTES;
use crate::{Feed, IssuedFor, KeyRange, NewPoint, Retention, WatchRequest};

/// The values are so short that the Raft thread usually applies them itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_under_a_small_quota_does_not_fill_the_store() {
    const VALUE_BYTES: usize = 15_000;
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    assert_eq!(client.retention().await.unwrap().1.retention, Retention::default());
    client.quota_set(Some(1 << 20)).await.unwrap();
    for _ in 0..700 {
        client.put("key", vec![7; VALUE_BYTES]).await.unwrap();
    }
    let most = MIN_HISTORY_BYTES as usize + 4 * VALUE_BYTES;
    assert!(client.retention().await.unwrap().1.bytes as usize <= most);
    let values = |view: &dyn StateView| Ok(view.scan(Table::Values, b"", None).count());
    let is_removed = async || nodes[0].service().member.read(values).unwrap() * VALUE_BYTES <= most;
    until("the old values are removed", is_removed).await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_compacts_old_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let client = nodes[0].client();
    client.put("key", "value").await.unwrap();
    let (header, _) = client.retention_set(Retention::default().age(Duration::from_secs(1))).await.unwrap();
    make_leader(&client, &nodes[1]).await;
    let is_compacted = async || client.info().await.unwrap().1.compacted >= header.revision;
    until("the history is compacted", is_compacted).await;
    shut_down(nodes).await;
}

/// Otherwise its next reconnection would end it, although it has missed nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_position_of_an_idle_watch_keeps_up_with_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = new_client(&nodes[0], "watcher", IssuedFor::Anyone).await;
    let mut watch = client.watch(WatchRequest::new(KeyRange::prefix("quiet"))).await.unwrap();
    for value in ["1", "2", "3"] {
        client.put("other", value).await.unwrap();
    }
    let revision = client.info().await.unwrap().0.revision;
    nodes[0].client().compact(revision, false).await.unwrap();
    until("the position has moved", async || {
        let next = tokio::time::timeout(Duration::from_millis(50), watch.next()).await;
        assert!(next.is_err(), "no progress was requested: {next:?}");
        watch.resumes_at() > Some(revision)
    })
    .await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feeds_and_rollback_points_keep_what_they_need() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    let write = async |value: &str| client.put("k", value).await.unwrap();
    write("at the point").await;
    client.point_create("point", NewPoint::default()).await.unwrap();
    write("replaced").await;
    let before_feed = write("before the feed").await;
    client.create_feed(Feed::new("f")).await.unwrap();
    let written = [write("1").await, write("2").await, write("3").await];
    client.retention_set(Retention::UNLIMITED.revisions(1)).await.unwrap();
    assert_eq!(client.info().await.unwrap().1.compacted, before_feed);
    let is_removed = async || *nodes[0].service().member.runtime.collected().borrow() >= before_feed;
    until("the old values are removed", is_removed).await;

    let (mut reader, mut delivered) = (client.read_feed("f").await.unwrap(), Vec::new());
    while delivered.last() != written.last() {
        delivered.extend(reader.next().await.unwrap().events().map(|(event, _)| event.kv.mod_revision));
    }
    assert_eq!(delivered, written);
    client.rollback("point", None).await.unwrap();
    assert_eq!(value(&client, "k").await.unwrap(), "at the point");
    shut_down(nodes).await;
}
