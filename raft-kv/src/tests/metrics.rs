//! What members measure, as their metrics show it.

use std::time::Duration;

use super::support::{cluster, until};
use crate::Node;
use crate::monitoring::Histogram;

fn count(histogram: &Histogram) -> u64 {
    histogram.buckets().iter().map(|(_, count)| count).sum()
}

/// How many durations the member has recorded for each step of a write.
async fn steps(node: &Node) -> [u64; 5] {
    let metrics = node.local().metrics().await.unwrap();
    let stages = metrics.stages;
    [&stages.queue, &stages.log_sync, &stages.commit, &stages.apply, &metrics.state.write]
        .map(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_measure_writes_and_the_traffic_between_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let leader = nodes.remove(0);
    assert_eq!(leader.leadership().borrow().leader, Some(leader.id()));
    let before = steps(&leader).await;
    leader.client().put("k", "v").await.unwrap();
    until("each step of the write is measured", async || {
        let after = steps(&leader).await;
        before.iter().zip(after).all(|(before, after)| *before < after)
    })
    .await;

    let mut others: Vec<_> = nodes.iter().map(Node::id).collect();
    others.sort_unstable();
    until("traffic with both members is counted", async || {
        let peers = leader.local().metrics().await.unwrap().peers;
        assert_eq!(peers.iter().map(|peer| peer.member).collect::<Vec<_>>(), others);
        peers.iter().all(|peer| {
            peer.connected
                && peer.sent_bytes > 0
                && peer.received_bytes > 0
                && count(&peer.round_trip) > 0
        })
    })
    .await;

    assert_eq!(leader.local().metrics().await.unwrap().proposals.failed, 0);
    drop(nodes);
    let client = leader.client().with_timeout(Duration::from_secs(1));
    client.put("k", "w").await.unwrap_err();
    until("the write has failed, and messages to the others are dropped", async || {
        let metrics = leader.local().metrics().await.unwrap();
        let dropped = metrics.peers.iter().all(|peer| !peer.connected && peer.send_failures > 0);
        metrics.proposals.failed > 0 && metrics.proposals.pending == 0 && dropped
    })
    .await;
}
