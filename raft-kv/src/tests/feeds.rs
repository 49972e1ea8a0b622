//! A feed delivers a large rollback completely and with its author, in this process and over QUIC.

use super::support::{cluster, new_client, shut_down};
use crate::certificates::IssuedFor;
use crate::feeds::Feed;
use crate::history::NewPoint;
use crate::limits::{MAX_FEED_BATCH_EVENTS, MAX_TXN_OPS, ROLLBACK_STEP_KEYS};
use crate::{DeleteRequest, Txn, TxnOp};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_in_several_steps_is_delivered_completely() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    let keys: Vec<String> = (0..ROLLBACK_STEP_KEYS + 10).map(|number| format!("k/{number}")).collect();
    for some in keys.chunks(MAX_TXN_OPS) {
        client.txn(Txn::new().then(some.iter().map(|key| TxnOp::put(key.clone(), "v")))).await.unwrap();
    }
    client.point_create("full", NewPoint::default()).await.unwrap();
    client.delete_with(DeleteRequest::prefix("k/")).await.unwrap();
    client.create_feed(Feed::new("f")).await.unwrap();
    let remote = new_client(&nodes[0], "reader", IssuedFor::Anyone).await;
    let running = [client.read_feed("f").await.unwrap(), remote.read_feed("f").await.unwrap()];

    let (_, done) = client.clone().with_reason("a mistake").rollback("full", None).await.unwrap();
    client.compact(done.revision, true).await.unwrap();
    for mut reader in running.into_iter().chain([remote.read_feed("f").await.unwrap()]) {
        let mut delivered = Vec::new();
        loop {
            let batch = reader.next().await.unwrap();
            assert!(batch.events().count() <= MAX_FEED_BATCH_EVENTS);
            for (event, by) in batch.events() {
                assert_eq!(by.unwrap().author.reason, "a mistake");
                delivered.push(String::from_utf8(event.kv.key.to_vec()).unwrap());
            }
            if batch.position == done.revision {
                break;
            }
        }
        delivered.sort_by_key(|key| key[2..].parse::<usize>().unwrap());
        assert!(delivered == keys, "{} of {} keys", delivered.len(), keys.len());
    }
    shut_down(nodes).await;
}
