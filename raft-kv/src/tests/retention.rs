//! The limits on the history in a running cluster, whose program does nothing to enforce them.

use std::time::Duration;

use raft_kv_store::{StateView, Table};

use super::support::{bytes_below, cluster, make_leader, new_client, raised, shut_down, until};
use crate::backups::ArchivePlan;
use crate::certificates::IssuedFor;
use crate::history::{NewPoint, Retention};
use crate::internal_limits::{MIN_HISTORY_BYTES, MIN_POINT_BYTES};
use crate::monitoring::AlertKind;
use crate::{DeleteRequest, KeyRange, PutRequest, Txn, TxnOp, WatchRequest};

/// The values are so short that the Raft thread usually applies them itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_key_under_a_small_quota_does_not_fill_the_store() {
    const VALUE_BYTES: usize = 15_000;
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    assert_eq!(client.retention().await.unwrap().body.retention, Retention::default());
    client.set_quota(Some(1 << 20)).await.unwrap();
    for _ in 0..700 {
        client.put("key", vec![7; VALUE_BYTES]).await.unwrap();
    }
    let most = MIN_HISTORY_BYTES as usize + 4 * VALUE_BYTES;
    assert!(client.retention().await.unwrap().body.bytes as usize <= most);
    let values = |view: &dyn StateView| Ok(view.scan(Table::Values, b"", None).count());
    let is_removed = async || nodes[0].service().member.read(values).unwrap() * VALUE_BYTES <= most;
    until("the old values are removed", is_removed).await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_new_leader_compacts_old_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let client = nodes[0].client();
    client.put("key", "value").await.unwrap();
    let header = client
        .set_retention(Retention::default().age(Duration::from_secs(1)))
        .await
        .unwrap()
        .header;
    make_leader(&client, &nodes[1]).await;
    let is_compacted = async || client.info().await.unwrap().body.compacted >= header.revision;
    until("the history is compacted", is_compacted).await;
    shut_down(nodes).await;
}

/// Otherwise its next reconnection would end it, although it has missed nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_position_of_an_idle_watch_keeps_up_with_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = new_client(&nodes[0], "watcher", IssuedFor::Anyone).await;
    let mut watch = client.watch(WatchRequest::new(KeyRange::prefix("quiet"))).await.unwrap();
    for value in ["1", "2", "3"] {
        client.put("other", value).await.unwrap();
    }
    let revision = client.info().await.unwrap().header.revision;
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
#[ignore = "slow"]
async fn the_oldest_points_are_removed_when_all_keep_too_much() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    client.set_quota(Some(2 << 20)).await.unwrap();

    let add_points = async |numbers: std::ops::Range<u64>| {
        for number in numbers {
            client.put("k", vec![7; (1 << 20) - 1]).await.unwrap();
            client.create_point(&format!("p{number:02}"), NewPoint::default()).await.unwrap();
        }
    };

    let oldest = async || client.points().await.unwrap().body.points[0].name.clone();
    let fitting = MIN_POINT_BYTES >> 20;

    add_points(0..fitting).await;
    raised(&nodes[0], AlertKind::PointsNearLimit).await;
    assert_eq!(oldest().await, "p00");

    // The newest point keeps nothing yet.
    add_points(fitting..fitting + 3).await;
    until("two points are removed", async || oldest().await == "p02").await;

    shut_down(nodes).await;
}

/// The bounds are based on "What takes disk space" in docs/src/operate/quota.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_that_come_and_go_fill_nothing_under_a_point_and_an_archive() {
    const QUOTA: u64 = 1 << 20;
    /// Enough rounds that their keys would exceed the bound on the files if they were kept.
    const ROUNDS: usize = 150;
    /// The space for the log's newest entries and for files that RocksDB has yet to compact.
    const SLACK_BYTES: u64 = 128 << 20;

    let [dir, archive] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();

    client.set_quota(Some(QUOTA)).await.unwrap();
    client.create_point("point", NewPoint::default()).await.unwrap();

    // The history is compacted in whole revisions, so it can exceed its limit by one of them.
    let most_state = 2 * QUOTA + MIN_HISTORY_BYTES;
    let most_file_bytes = 2 * most_state + MIN_HISTORY_BYTES + SLACK_BYTES;

    // While a backup runs, `copies` holds hard links to the member's files, which take no space.
    let file_bytes = || -> u64 {
        let entries =
            std::fs::read_dir(nodes[0].data_dir()).unwrap().map(|entry| entry.unwrap().path());
        entries.filter(|path| !path.ends_with("copies")).map(|path| bytes_below(&path)).sum()
    };

    let churn = async {
        for round in 0..ROUNDS {
            let put = |job| TxnOp::Put(PutRequest::new(format!("job/{round}/{job:4000}"), ""));
            client
                .txn(Txn { success: (0..100).map(put).collect(), ..Txn::default() })
                .await
                .unwrap();
            client.delete_with(DeleteRequest::new(KeyRange::prefix("job/"))).await.unwrap();

            let bytes = file_bytes();
            assert!(bytes <= most_file_bytes, "the files take {bytes} bytes in round {round}");
        }
    };

    let plan = ArchivePlan::default().every(Duration::from_millis(200));
    client.archive(archive.path(), &plan, churn, |_| {}).await.unwrap();

    let stored = |view: &dyn StateView| {
        let pairs = Table::ALL.into_iter().flat_map(|table| view.scan(table, b"", None));
        pairs
            .map(|pair| pair.map(|(key, value)| (key.len() + value.len()) as u64))
            .sum::<Result<u64, _>>()
    };

    let is_small = async || nodes[0].service().member.read(stored).unwrap() <= most_state;
    until("the dead keys are removed", is_small).await;

    assert_eq!(client.rollback("point", None).await.unwrap().body.compared, 0);
    shut_down(nodes).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_later_watcher_gets_previous_values_that_nobody_wanted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = super::support::cluster(temp_dir.path(), &["a"]).await;
    let client = nodes[0].client();
    client.put("k", vec![1; 2000]).await.unwrap();
    let start_revision = client.put("k", "new").await.unwrap();
    let range = crate::KeyRange::key("k");
    let request =
        crate::WatchRequest { range, start_revision, prev_kv: true, ..Default::default() };
    let batch = client.watch(request).await.unwrap().next().await.unwrap();
    let Some(crate::WatchBatch::Changes(changes)) = batch else { panic!("{batch:?}") };
    assert_eq!(changes[0].events[0].prev.as_ref().unwrap().value, vec![1; 2000]);
}
