//! Requests that are short but need very many keys. They do not delay the writes of other clients.

use std::path::Path;

use super::support::{cluster, committed, put, shut_down};
use crate::kv::{CompareOp, CompareTarget};
use crate::{
    Compare, DeleteRequest, Error, KeyRange, Node, RangeRequest, Rejection, Txn, TxnOp,
    TxnOpResponse,
};

/// More keys than one transaction may read.
const KEYS: usize = 20_000;

fn key_of(number: usize) -> String {
    format!("k/{number:06}")
}

async fn cluster_with_keys(dir: &Path) -> Vec<Node> {
    let nodes = cluster(dir, &["a", "b"]).await;
    let client = nodes[0].client();
    for from in (0..KEYS).step_by(125) {
        let puts = (from..from + 125).map(|number| TxnOp::Put(put(&key_of(number), "")));
        client.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
    }
    nodes
}

fn count(range: KeyRange) -> TxnOp {
    TxnOp::Range(RangeRequest { count_only: true, ..RangeRequest::new(range) })
}

/// Eight clients send a transaction of 8 KB that counts all keys 120 times. Each is rejected before
/// it enters the log, so members only apply the puts of another client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn costly_transactions_do_not_enter_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster_with_keys(dir.path()).await;

    let mut success = vec![count(KeyRange::all()); 120];
    success.push(TxnOp::Put(put("a", "x")));
    let txn = Txn { success, ..Txn::default() };
    let before = committed(&nodes[0].client()).await;

    let caller = |number: usize| {
        let (client, txn) = (nodes[number % 2].client(), txn.clone());
        tokio::spawn(async move {
            for _ in 0..10 {
                let error = client.txn(txn.clone()).await.unwrap_err();
                let field = matches!(&error, Error::Rejected(Rejection::Invalid { field, .. }) if field == "transaction");
                assert!(field, "{error}");
            }
        })
    };
    let callers: Vec<_> = (0..8).map(caller).collect();

    let other = nodes[1].client();
    let mut puts = 0;
    while puts < 50 || callers.iter().any(|caller| !caller.is_finished()) {
        other.put("other", puts.to_string()).await.unwrap();
        puts += 1;
    }

    for caller in callers {
        caller.await.unwrap();
    }

    let entries = committed(&other).await - before;
    // The cluster itself may have added a few entries in the meantime.
    assert!(entries < puts + 30, "{entries} entries for {puts} puts");
    assert!(other.get("a").await.unwrap().is_none());

    shut_down(nodes).await;
}

/// Ranges, conditions over ranges and large deletes work as long as they are within the limits, on
/// every member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn transactions_with_ranges_get_their_results() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster_with_keys(dir.path()).await;

    for (number, node) in nodes.iter().enumerate() {
        let client = node.client();
        let some = KeyRange::span(key_of(0), key_of(3000));
        let exist = Compare {
            range: some.clone(),
            op: CompareOp::Greater,
            target: CompareTarget::Version(0),
        };
        let new = TxnOp::Put(put(&format!("k/000000-{number}"), ""));
        let success = vec![count(some.clone()), new, count(some)];

        let response = client
            .txn(Txn { compares: vec![exist], success, ..Txn::default() })
            .await
            .unwrap()
            .body;
        let counts: Vec<i64> = response
            .responses
            .iter()
            .filter_map(|response| match response {
                TxnOpResponse::Range(range) => Some(range.count),
                _ => None,
            })
            .collect();
        assert!(response.succeeded);
        assert_eq!(counts, vec![3000 + number as i64, 3001 + number as i64]);
    }

    let all = DeleteRequest::prefix("k/");
    let deleted = nodes[1].client().delete_with(all).await.unwrap().body;
    assert_eq!(deleted.deleted as usize, KEYS + 2);
    shut_down(nodes).await;
}
