//! Members without a quorum, and the recovery from its permanent loss. Two of three members are
//! lost, the third continues alone and excludes the old ones, and a new cluster of three grows from
//! it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_kv_net::{ConnectionPurpose, MemberConnection};

use super::support::{
    cluster, config, end, eventually, issued, put, retried, tuning, until, value, wait_for_voters,
};
use crate::certificates::{IssuedFor, credentials_of};
use crate::client::Reply;
use crate::config::Overrides;
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::repair::{RecoverOptions, RecoverStatus, Recovery, recover_from_quorum_loss};
use crate::{
    Client, Credentials, Error, KeyRange, Node, NotDone, RangeRequest, Rejection, Revision, Role,
    Stopped, WatchBatch, WatchRequest,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Recovers the member in `dir` as soon as its directory is free.
async fn recovered(dir: &Path) -> Recovery {
    let options = RecoverOptions::default().tuning(tuning());
    match retried(|| recover_from_quorum_loss(dir, &options)).await {
        RecoverStatus::Done(recovery) => recovery,
        other => panic!("{other:?}"),
    }
}

/// Starts a member again as soon as its address and directory are free.
async fn opened(dir: &Path) -> Node {
    retried(|| Node::open(dir, Overrides::default(), tuning())).await
}

/// Writes until `stop` is set or a write fails. Returns the acknowledged keys with their revisions.
async fn write(
    client: Client,
    name: &'static str,
    stop: Arc<AtomicBool>,
) -> Vec<(String, Revision)> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        let key = format!("{name}/{number}");
        match client.put_with(put(&key, "v")).await {
            Ok(Reply { header, .. }) => acknowledged.push((key, header.revision)),
            Err(_) => break,
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    acknowledged
}

/// Checks that `credentials` are rejected for every purpose.
async fn refused(endpoint: &str, credentials: Credentials, part: &str) {
    for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client] {
        match MemberConnection::connect(&[endpoint.to_owned()], &credentials, purpose).await {
            Err(Error::Rejected(rejection)) => {
                assert!(rejection.to_string().contains(part), "{rejection}")
            }
            other => panic!("{purpose:?}, {part}: {other:?}"),
        }
    }
}

async fn compacted(client: &Client, revision: Revision) {
    let range = KeyRange::prefix("");
    let request = RangeRequest { revision, ..RangeRequest::new(range.clone()) };
    let read = client.range(request).await.unwrap_err();
    assert!(matches!(read, Error::Rejected(Rejection::Compacted { .. })), "{revision}: {read}");
    let request = WatchRequest { start_revision: revision, ..WatchRequest::new(range) };
    let first = match client.watch(request).await {
        Ok(mut watch) => watch.next().await,
        Err(error) => Err(error),
    };
    let ended = matches!(
        first,
        Ok(Some(WatchBatch::Compacted(_))) | Err(Error::Rejected(Rejection::Compacted { .. }))
    );
    assert!(ended, "{revision}: {first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_a_quorum_a_member_answers_from_its_own_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b"]).await;
    drop(nodes.pop());
    let (credentials, addr) = credentials_of(dir.path().join("a")).unwrap();
    let client = Client::connect(&[addr], credentials).await.unwrap();
    let (began, client) = (Instant::now(), client.with_leader_timeout(Duration::from_secs(1)));
    let no_leader = Error::NotDone(NotDone::NoLeader);
    assert_eq!(client.members().await.unwrap_err(), no_leader);
    assert!(began.elapsed() < DEFAULT_REQUEST_TIMEOUT, "{:?}", began.elapsed());
    assert_eq!(client.local_members().await.unwrap().body.len(), 2);
    assert_eq!(client.info().await.unwrap().body.leader, None);
    let local = nodes[0].client().with_timeout(Duration::from_millis(200));
    assert_eq!(local.put("k", "v").await.unwrap_err(), no_leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn one_survivor_recovers_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let stranger = issued(&nodes[1], "tool", IssuedFor::Anyone).await;
    let token = nodes[0].client().join_token(Role::Manager).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = ["x", "y"]
        .into_iter()
        .map(|name| {
            tokio::spawn(write(nodes[0].client().with_timeout(TIMEOUT), name, stop.clone()))
        })
        .collect();
    eventually("writes are in progress", async || {
        let found = nodes[0].client().get("x/20").await.ok().flatten();
        found.map(drop)
    })
    .await;
    // Drop the members without a clean shutdown, as if their machines were destroyed.
    drop((nodes.pop(), nodes.pop()));
    let survivor = nodes.pop().unwrap();
    let (old_id, addr) = (survivor.id(), survivor.addr().to_owned());
    drop(survivor);
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    stop.store(true, Ordering::Relaxed);
    let recovery = recovered(&at("a")).await;
    assert_eq!(recovery.others.len(), 2);
    assert_eq!(recovery.epoch, 1);
    assert_eq!(recovery.old_id, old_id);
    // In its first minute, the old members below would stop it.
    end([opened(&at("a")).await]).await;
    std::fs::remove_file(at("a").join("first-minute")).unwrap();
    let survivor = opened(&at("a")).await;
    assert_eq!(survivor.id(), recovery.new_id);
    let client = survivor.client().with_timeout(TIMEOUT);
    let last = acknowledged.iter().map(|(_, revision)| *revision).max().unwrap();
    assert!(acknowledged.len() > 20 && recovery.kept_revision >= last);
    for (key, _) in &acknowledged {
        assert_eq!(value(&client, key).await.as_deref(), Some("v"), "{key} was acknowledged");
    }
    let header = client.put_with(put("new", "epoch")).await.unwrap().header;
    assert!(header.revision > recovery.kept_revision + 999_999_999, "{header:?}");
    for revision in [last, recovery.kept_revision + 1, recovery.kept_revision + 5000] {
        compacted(&client, revision).await;
    }
    // Client certificates remain valid.
    let outside = Client::connect(std::slice::from_ref(&addr), stranger).await.unwrap();
    assert_eq!(value(&outside, "new").await.as_deref(), Some("epoch"));

    check_old_members_are_excluded(&client, &addr, [&at("b"), &at("c")]).await;

    // A single old member has no quorum. It learns of the new epoch and stops.
    let alone = opened(&at("b")).await;
    let error = tokio::time::timeout(TIMEOUT, alone.stopped())
        .await
        .expect("the member learns of the new epoch");
    assert!(
        matches!(&error, Error::Stopped(Stopped { why, .. }) if why.contains("join again")),
        "{error}"
    );
    let _ = alone.shutdown().await;

    // With empty directories, the old members can join again, even with the previous token.
    let mut joined = Vec::new();
    for name in ["b", "c"] {
        let fresh = config(&dir.path().join("again"), name);
        joined.push(Node::join(fresh, &token, std::slice::from_ref(&addr)).await.unwrap());
    }
    wait_for_voters(&client, 3).await;
    for (key, _) in &acknowledged {
        assert_eq!(value(&joined[1].client(), key).await.as_deref(), Some("v"), "{key}");
    }
    survivor.shutdown().await.unwrap();
    let two = joined[0].client().with_timeout(TIMEOUT);
    let header = two.put_with(put("after", "it")).await.unwrap().header;
    assert!(header.revision > recovery.new_revision);
    end(joined).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_that_still_runs_stops_after_a_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let running = nodes.pop().unwrap();
    end(nodes).await;
    recovered(&dir.path().join("a")).await;
    let survivor = opened(&dir.path().join("a")).await;
    let error = tokio::time::timeout(test_kit::LIMIT, running.stopped())
        .await
        .expect("it learns of the new epoch");
    assert!(
        matches!(&error, Error::Stopped(Stopped { why, .. }) if why.contains("join again")),
        "{error}"
    );
    end([running, survivor]).await;
}

/// The two lost members run again. They have a majority of the old epoch and serve their data. The
/// two epochs reject each other, and no data passes between them.
async fn check_old_members_are_excluded(client: &Client, addr: &str, dirs: [&Path; 2]) {
    // A member that is alone would ask the survivor, and learn that it was removed.
    let old: [Node; 2] = tokio::join!(opened(dirs[0]), opened(dirs[1])).into();

    let theirs = old[0].client().with_timeout(TIMEOUT);
    let header = theirs.put_with(put("theirs", "alone")).await.unwrap().header;
    assert!(header.revision < client.info().await.unwrap().header.revision);

    let (members, mine) =
        (theirs.members().await.unwrap().body, client.members().await.unwrap().body);
    assert_eq!(members.len(), 3);
    assert_eq!(mine.len(), 1);
    for member in &mine {
        assert!(
            members.iter().all(|other| other.record.id != member.record.id),
            "no id exists in both epochs"
        );
    }

    for (node, dir) in old.iter().zip(dirs) {
        refused(addr, credentials_of(dir).unwrap().0, "removed").await;
        let new = credentials_of(dirs[0].with_file_name("a")).unwrap().0;
        refused(node.addr(), new, "does not know this node").await;
    }

    assert_eq!(value(client, "theirs").await, None);
    assert_eq!(value(&theirs, "new").await, None);
    client.put("ours", "alone").await.unwrap();
    assert_eq!(value(&theirs, "ours").await, None);

    end(old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_can_be_recovered_twice() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b"]).await;
    nodes[0].client().put("k", "1").await.unwrap();
    let token = nodes[0].client().join_token(Role::Manager).await.unwrap();
    drop((nodes.pop(), nodes.pop()));

    let first = recovered(&dir.path().join("a")).await;
    let one = opened(&dir.path().join("a")).await;

    let endpoints = [one.addr().to_owned()];
    let two = Node::join(config(dir.path(), "c"), &token, &endpoints).await.unwrap();
    wait_for_voters(&one.client(), 2).await;

    one.client().put("k", "2").await.unwrap();
    until("the new member has the value", async || {
        value(&two.client(), "k").await.as_deref() == Some("2")
    })
    .await;
    drop((one, two));

    // Recover the member that joined in the first recovery epoch, which starts the second one.
    let second = recovered(&dir.path().join("c")).await;
    assert_eq!(second.epoch, 2);
    assert_eq!(second.others.len(), 1);
    assert_eq!(second.others[0].record.id, first.new_id);

    let last = opened(&dir.path().join("c")).await;
    let client = last.client().with_timeout(TIMEOUT);
    assert_eq!(value(&client, "k").await.as_deref(), Some("2"));

    for gone in ["a", "a/epoch-1", "b"] {
        refused(last.addr(), credentials_of(dir.path().join(gone)).unwrap().0, "removed").await;
    }
    last.shutdown().await.unwrap();
}
