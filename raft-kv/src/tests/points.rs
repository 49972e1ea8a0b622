//! A large rollback with real members. Local and remote watchers receive exactly the differences,
//! in parts. Readers see the keys either before or after it. The leader does not change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_store::{Command, CommandResponse};
use raft_kv_types::error::Error;
use raft_kv_types::*;

use crate::client::{Client, NewPoint, Watch};
use crate::enroll;
use crate::node::Node;
use crate::tests::support::{cluster, connect, end};

/// Number of keys; more than a single step of a rollback processes.
const KEYS: usize = 5000;

const TIMEOUT: Duration = Duration::from_secs(60);

type State = BTreeMap<Bytes, Bytes>;

fn key(number: usize) -> Bytes {
    format!("key/{number:06}").into()
}

fn put(number: usize, version: u8) -> TxnOp {
    TxnOp::Put(PutRequest {
        key: key(number),
        value: vec![version; 300].into(),
        ..PutRequest::default()
    })
}

async fn write(client: &Client, ops: Vec<TxnOp>) {
    for some in ops.chunks(crate::limits::MAX_TXN_OPS) {
        client.txn(Txn { success: some.to_vec(), ..Txn::default() }).await.unwrap();
    }
}

async fn change(node: &Node, change: PointChange) -> Result<PointChangeResponse, Error> {
    match node.service().member.propose(Command::Point(change), TIMEOUT).await? {
        (_, CommandResponse::Point(reply)) => Ok(reply),
        other => panic!("unexpected result of a change of points: {other:?}"),
    }
}

async fn state(client: &Client) -> State {
    let request = RangeRequest::prefix("key/");
    let response = client.range(request).await.unwrap().body;
    response.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

/// Reads a watch up to the end of the first revision from `last` on. Returns the resulting state,
/// the number of parts, and the number of events of that revision.
async fn follow(mut watch: Watch, mut state: State, last: Revision) -> (State, usize, usize) {
    let (mut parts, mut events) = (0, 0);

    let mut take = |change: RevisionEvents| {
        for event in change.events {
            assert_eq!(event.kv.mod_revision, change.revision);
            let before = match event.kind {
                EventKind::Put => state.insert(event.kv.key, event.kv.value),
                EventKind::Delete => state.remove(&event.kv.key),
            };
            assert_eq!(event.prev.map(|prev| prev.value), before, "previous value");
            events += usize::from(change.revision >= last);
        }
    };

    loop {
        let batch = tokio::time::timeout(TIMEOUT, watch.next())
            .await
            .expect("a batch arrives in time")
            .unwrap();
        let done = match batch.expect("the watch goes on") {
            WatchBatch::Part(change) => {
                parts += 1;
                take(change);
                false
            }
            WatchBatch::Changes(changes) => {
                let is_complete = changes.iter().any(|change| change.revision >= last);
                changes.into_iter().for_each(&mut take);
                is_complete
            }
            WatchBatch::Progress(revision) => revision >= last,
            WatchBatch::Compacted(_) => panic!("nothing was compacted"),
        };

        if done {
            return (state, parts, events);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_rollback_is_atomic_for_readers_and_watchers() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["one", "two", "three"]).await;
    let near = nodes[0].client().with_timeout(TIMEOUT);
    write(&near, (0..KEYS).map(|number| put(number, 1)).collect()).await;
    let before = state(&near).await;
    let name = || "p".to_owned();
    let created = PointChange::Create {
        name: name(),
        at: None,
        expires: None,
        author: "ann".into(),
        comment: String::new(),
        now: 1,
    };
    change(&nodes[0], created).await.unwrap();
    // Change some keys, delete some and add some.
    write(&near, (0..KEYS).filter(|number| number % 3 > 0).map(|number| put(number, 2)).collect())
        .await;
    let third = KeyRange::span(key(0), key(KEYS / 3));
    near.delete_with(DeleteRequest::new(third)).await.unwrap();
    write(&near, (KEYS..KEYS + 1000).map(|number| put(number, 3)).collect()).await;
    let after = state(&near).await;
    let revision = nodes[0].service().member.read(raft_kv_store::read::current_revision).unwrap();

    let (_, token) =
        near.create_token(Role::Client, IssuedFor::Anyone, "watcher", None, Some(1)).await.unwrap();
    let credentials = enroll(&token, &[nodes[2].addr().to_owned()], "watcher").await.unwrap();
    let far = connect(&nodes[2], &credentials).await.unwrap();
    let request = WatchRequest {
        start_revision: revision + 1,
        prev_kv: true,
        ..WatchRequest::new(KeyRange::all())
    };
    let mut following = Vec::new();
    for client in [nodes[1].client(), far] {
        let watch = client.watch(request.clone()).await.unwrap();
        following.push(tokio::spawn(follow(watch, after.clone(), revision + 1)));
    }
    let over = Arc::new(AtomicBool::new(false));
    let reading = nodes.iter().map(|node| {
        let (client, over) = (node.client().with_timeout(TIMEOUT), over.clone());
        let (before, after) = (before.clone(), after.clone());
        tokio::spawn(async move {
            while !over.load(Ordering::Relaxed) {
                let seen = state(&client).await;
                assert!(seen == before || seen == after, "a reader sees a partial rollback");
            }
        })
    });
    let reading: Vec<_> = reading.collect();

    let now = crate::member::clock::now_millis();
    let rollback = |point: String| PointChange::Rollback {
        point,
        prefix: None,
        author: "ann".into(),
        now,
        secrets: Default::default(),
        kubernetes_prefix: None,
    };
    let reply = change(&nodes[0], rollback(name())).await.unwrap();
    let PointChangeResponse::RolledBack(done) = reply else { panic!("{reply:?}") };
    let differ = before.iter().filter(|(key, value)| after.get(*key) != Some(value)).count() + 1000;
    assert_eq!(done.events, differ as u64);
    for client in nodes.iter().map(|node| node.client().with_timeout(TIMEOUT)) {
        assert!(state(&client).await == before, "the state is restored");
    }
    for one in following {
        let (seen, parts, events) = one.await.unwrap();
        assert!(seen == before, "the events lead to the state");
        assert!(parts > 0 && events == differ, "{events} events came, {parts} times in parts");
    }
    over.store(true, Ordering::Relaxed);
    for one in reading {
        one.await.unwrap();
    }
    // Another member undoes the rollback.
    let reply = change(&nodes[1], rollback(done.undo.unwrap())).await.unwrap();
    assert!(
        matches!(reply, PointChangeResponse::RolledBack(undone) if undone.events == differ as u64),
        "{differ}"
    );
    assert!(state(&near).await == after, "undone");
    end(nodes).await;
}

/// Clients choose their names.
#[tokio::test]
#[ignore = "slow"]
async fn a_client_cannot_remove_the_undo_points_of_another_with_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["one"]).await.remove(0);
    let (near, addr) = (node.client(), [node.addr().to_owned()]);
    near.create_point("p", NewPoint::default()).await.unwrap();
    let mut undo = Vec::new();
    for rollbacks in [1, crate::internal_limits::MAX_UNDO_POINTS] {
        let (_, token) =
            near.create_token(Role::Client, IssuedFor::Anyone, "ann", None, Some(1)).await.unwrap();
        let client =
            Client::connect(&addr, enroll(&token, &addr, "ann").await.unwrap()).await.unwrap();
        for _ in 0..rollbacks {
            near.put("k", "v").await.unwrap();
            undo.push(client.rollback("p", None).await.unwrap().body.undo.unwrap());
        }
    }
    let points = near.points().await.unwrap().body.points;
    assert!(points.iter().any(|point| point.name == undo[0]), "{points:?}");
    node.shutdown().await.unwrap();
}
