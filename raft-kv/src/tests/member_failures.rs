//! Members that have lost data, were removed, hang, or are behind.

use std::fs;

use test_kit::copy;

use super::support::{
    block_on, cluster, config, eventually, join, make_leader, open, retried, tuning, until, value,
    wait_for_voters,
};
use crate::cluster::MemberRole;
use crate::config::Overrides;
use crate::{Error, Node, Role, Stopped};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_stops_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let gone = nodes.pop().unwrap();

    // Without force, only a voter that does not respond is removed.
    for node in &nodes {
        let error = node.client().remove_member(gone.id(), false).await.unwrap_err().to_string();
        assert!(error.contains("`force`"), "{error}");
    }

    let members = nodes[1].client().remove_member(gone.id(), true).await.unwrap().body;
    assert_eq!(members.len(), 2);

    let Error::Stopped(Stopped { why, .. }) = gone.stopped().await else {
        panic!("the member stops")
    };
    assert!(why.contains("removed"), "{why}");
    assert!(gone.shutdown().await.is_err());

    nodes[0].client().put("k", "v").await.unwrap();

    // The certificate is rejected, even after a restart.
    match Node::open(&dir.path().join("c"), Overrides::default(), tuning()).await {
        Err(_) => {}
        Ok(back) => {
            let Error::Stopped(Stopped { why, .. }) = back.stopped().await else {
                panic!("the member stops again")
            };
            assert!(why.contains("removed"), "{why}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_can_be_removed_and_the_last_voter_cannot() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let leader = nodes[0].leadership().borrow().leader.unwrap();
    let other = nodes.iter().find(|node| node.id() != leader).unwrap();
    let members = other.client().remove_member(leader, true).await.unwrap().body;
    assert_eq!(members.len(), 1);
    other.client().put("k", "v").await.unwrap();
    let error = other.client().remove_member(other.id(), false).await.unwrap_err().to_string();
    assert!(error.contains("only voter"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_does_not_respond_is_removed_without_force() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let gone = nodes.pop().unwrap();
    let id = gone.id();
    gone.shutdown().await.unwrap();
    let removed = eventually("the member is removed", async || {
        nodes[0].client().remove_member(id, false).await.ok()
    });
    assert_eq!(removed.await.body.len(), 2);
}

/// The member can learn about its new leader only from that leader, which it does not know yet. The
/// other members vouch for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_accepts_a_leader_that_joined_in_the_meantime() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    let new = join(&nodes[0], config(dir.path(), "d")).await;
    make_leader(&nodes[0].client(), &new).await;
    new.client().put("k", "v").await.unwrap();
    let restarted = open(&dir.path().join("c")).await;
    // If the member kept rejecting the unknown leader, it would never catch up.
    eventually("the member has caught up", async || {
        let found = restarted.client().get("k").await.ok().flatten();
        found.map(|kv| assert_eq!(kv.value, "v"))
    })
    .await;
    assert_eq!(
        restarted.leadership().borrow().leader,
        Some(new.id()),
        "the leader has not changed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_truncated_log_rejoins_with_a_new_id() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;

    let old = nodes.pop().unwrap();
    let (old_id, data_dir, image) = (old.id(), dir.path().join("c"), dir.path().join("image"));
    old.shutdown().await.unwrap();
    copy(&data_dir, &image);

    let restarted = open(&data_dir).await;
    for number in 0..50 {
        restarted.client().put(format!("k{number}"), "v").await.unwrap();
    }
    restarted.shutdown().await.unwrap();

    // Restore everything except the marker to an earlier state, so that acknowledged log entries
    // are missing.
    fs::copy(data_dir.join("log/marker"), image.join("log/marker")).unwrap();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&image, &data_dir).unwrap();

    let new = open(&data_dir).await;
    assert_ne!(new.id(), old_id, "it must not vote or acknowledge under its old id");

    wait_for_voters(&nodes[0].client(), 3).await;
    assert_eq!(value(&new.client(), "k49").await.as_deref(), Some("v"));
    let members = nodes[0].client().members().await.unwrap().body;
    assert!(
        members.iter().all(|member| member.record.id != old_id && member.role == MemberRole::Voter)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_join_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let token = nodes[0].client().join_token(Role::Manager).await.unwrap();
    let endpoints = [nodes[0].addr().to_owned()];
    let first = config(dir.path(), "b");
    let joined = Node::join(first.clone(), &token, &endpoints).await.unwrap();
    let id = joined.id();
    // The directory is lost before or after the member became a voter. In both cases, the name can
    // be used again.
    drop(joined);
    eventually("the address is free", async || std::net::UdpSocket::bind(first.listen_addr).ok())
        .await;
    let members = nodes[0].client().members().await.map(|reply| reply.body).unwrap_or_default();
    if members.iter().any(|member| member.record.id == id && member.role == MemberRole::Learner) {
        fs::remove_dir_all(&first.data_dir).unwrap();
        let again = Node::join(first, &token, &endpoints).await.unwrap();
        assert_ne!(again.id(), id);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_runtime_is_blocked_hands_over() {
    let dir = tempfile::tempdir().unwrap();
    let healthy = cluster(dir.path(), &["a"]).await.remove(0);
    let token = healthy.client().join_token(Role::Manager).await.unwrap();
    let config = config(dir.path(), "b").join(token, [healthy.addr()]);

    let (leads, term) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::channel();

    let blocked = std::thread::spawn(move || {
        block_on(async {
            let node = Node::start(config).await.unwrap();
            make_leader(&node.client(), &node).await;
            leads.send(node.leadership().borrow().term).unwrap();
            released.recv().unwrap()
        })
    });

    let term = term.await.unwrap();
    let leads_again = async || {
        let now = *healthy.leadership().borrow();
        now.term > term && now.leader == Some(healthy.id())
    };
    until("the other member leads", leads_again).await;
    healthy.client().put("k", "v").await.unwrap();

    release.send(()).unwrap();
    blocked.join().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_does_not_serve_its_past_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let write = async |node: &Node| {
        let mut revision = 0;
        for _ in 0..50 {
            revision = retried(async || node.client().put("k", "v").await).await;
        }
        revision
    };
    let reopen = async || {
        retried(async || Node::open(&dir.path().join("c"), Overrides::default(), tuning()).await)
            .await
    };
    let revision_of = |node: &Node| node.local().local_header().unwrap().revision;

    let served = write(&nodes[2]).await;
    nodes.pop();
    let restarted = reopen().await;
    assert_eq!(revision_of(&restarted), served);

    // Without a quorum, it can't know that its last entry was committed.
    let served = write(&restarted).await;
    drop((nodes, restarted));
    assert!(revision_of(&reopen().await) >= served - 1);
}
