//! Members with new addresses: moved one by one, all at once, or changed by `member update`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use raft_kv_pki::has_alternative_name;
use raft_kv_types::CaRequest;
use test_kit::free_addr;

use super::support::{cluster, end, eventually, retried, shut_down, tuning, until, value};
use crate::cluster::MemberRecord;
use crate::config::Overrides;
use crate::{Client, Node, NodeId};

/// The host of members that have moved. The others are at 127.0.0.1, which is in every certificate.
const NEW_HOST: [u8; 4] = [127, 0, 0, 2];

fn new_addr() -> SocketAddr {
    SocketAddr::new(IpAddr::from(NEW_HOST), free_addr().unwrap().port())
}

/// Starts a member as soon as its directory and address are free.
async fn opened(dir: &Path, overrides: &Overrides) -> Node {
    retried(|| Node::open(dir, overrides.clone(), tuning())).await
}

async fn record(client: &Client, id: NodeId) -> Option<MemberRecord> {
    let members = client.members().await.ok()?.body;
    members.into_iter().map(|member| member.record).find(|record| record.id == id)
}

/// Waits until the cluster has recorded this address, and one of the member's certificates names
/// the host.
async fn recorded(client: &Client, node: &Node, addr: &str) {
    let host = addr.rsplit_once(':').unwrap().0;
    eventually("the address is recorded", async || {
        let record = record(client, node.id()).await?;
        let chain = node.trust().credentials().chain;
        let is_named = chain.iter().any(|cert| has_alternative_name(cert, host));
        (record.addr == addr && is_named).then_some(())
    })
    .await;
    assert_eq!(node.client().info().await.unwrap().body.addr, addr);
}

async fn writable(client: &Client) {
    eventually("the cluster accepts writes", async || client.put("k", "v").await.ok()).await;
}

/// If the first member did not return, the cluster would lose its quorum with the second one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_can_be_moved_one_by_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    for _ in 0..2 {
        let (old, addr) = (nodes.remove(0), new_addr());
        let (id, data_dir) = (old.id(), old.data_dir().to_owned());
        old.shutdown().await.unwrap();
        let moved = opened(&data_dir, &Overrides::default().listen_addr(addr)).await;
        assert_eq!(moved.id(), id);
        recorded(&nodes[0].client(), &moved, &addr.to_string()).await;
        nodes.push(moved);
    }
    writable(&nodes[0].client()).await;
    shut_down(nodes).await;
}

/// Each member gets the new address of one other at most. They tell each other the rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_members_can_be_moved_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    nodes[0].client().put("before", "v").await.unwrap();
    let data_dirs: Vec<PathBuf> = nodes.iter().map(|node| node.data_dir().to_owned()).collect();
    shut_down(nodes).await;
    let (mut nodes, mut previous) = (Vec::new(), Vec::new());
    for data_dir in &data_dirs {
        let addr = new_addr();
        let overrides = Overrides::default().listen_addr(addr).endpoints(previous);
        nodes.push(opened(data_dir, &overrides).await);
        previous = vec![addr.to_string()];
    }
    writable(&nodes[0].client()).await;
    for node in &nodes {
        recorded(&nodes[0].client(), node, node.addr()).await;
        assert_eq!(value(&node.client(), "before").await.as_deref(), Some("v"));
    }

    // The members remember the new addresses, even if a crash resets their state to an older one.
    for data_dir in &data_dirs {
        until("the addresses are stored", async || {
            let file = std::fs::read_to_string(data_dir.join("node")).unwrap();
            nodes
                .iter()
                .all(|node| file.contains(&format!("member = {} {}\n", node.id(), node.addr())))
        })
        .await;
    }
    drop(nodes);
    let mut nodes = Vec::new();
    for data_dir in &data_dirs {
        nodes.push(opened(data_dir, &Overrides::default()).await);
    }
    writable(&nodes[0].client()).await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_can_exchange_their_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let moving = nodes.split_off(1);
    let data_dirs = Vec::from_iter(moving.iter().map(|node| node.data_dir().to_owned()));
    let addrs: Vec<SocketAddr> = moving.iter().map(|node| node.addr().parse().unwrap()).collect();
    shut_down(moving).await;

    for (data_dir, addr) in data_dirs.iter().zip(addrs.into_iter().rev()) {
        nodes.push(opened(data_dir, &Overrides::default().listen_addr(addr)).await);
    }
    for node in &nodes {
        recorded(&nodes[0].client(), node, node.addr()).await;
    }
    shut_down(nodes).await;
}

/// Moves two members while the third one is off. Returns them and the directory of the third.
async fn moved_without_one(dir: &Path) -> (Node, Node, PathBuf) {
    let nodes = cluster(dir, &["a", "b", "c"]).await;
    let data_dirs: Vec<PathBuf> = nodes.iter().map(|node| node.data_dir().to_owned()).collect();
    shut_down(nodes).await;
    let a = opened(&data_dirs[0], &Overrides::default().listen_addr(new_addr())).await;
    let overrides =
        Overrides::default().listen_addr(new_addr()).endpoints(vec![a.addr().to_owned()]);
    let b = opened(&data_dirs[1], &overrides).await;
    for node in [&a, &b] {
        recorded(&a.client(), node, node.addr()).await;
    }
    (a, b, data_dirs[2].clone())
}

/// The certificates with the new host names must have the keys that the third member knows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_that_was_off_while_the_others_moved_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, data_dir) = moved_without_one(dir.path()).await;
    let c = opened(&data_dir, &Overrides::default()).await;
    writable(&c.client()).await;
    shut_down([a, b, c]).await;
}

/// The third member knows neither the addresses nor the keys of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_that_was_off_returns_with_one_address_after_a_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, data_dir) = moved_without_one(dir.path()).await;
    let client = a.client();
    client.trust(CaRequest::Rotate { new: None, deadline: 1, stolen: false }).await.unwrap();
    eventually("the rotation completes", async || {
        client.ca_status().await.ok()?.rotation.is_none().then_some(())
    })
    .await;
    let c = opened(&data_dir, &Overrides::default().endpoints(vec![b.addr().to_owned()])).await;
    writable(&c.client()).await;
    drop(client);
    shut_down([a, b, c]).await;
}

/// The recorded addresses of the others are wrong. They send the key over connections to the right
/// ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_that_was_off_gets_the_new_data_key() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let Ok([a, b, c]) = <[Node; 3]>::try_from(nodes) else { panic!("three members") };
    let data_dir = c.data_dir().to_owned();
    c.shutdown().await.unwrap();

    let client = a.client();
    for (node, wrong) in [(&a, "127.0.0.3:8"), (&b, "127.0.0.3:9")] {
        let record = record(&client, node.id()).await.unwrap();
        client.update_member(MemberRecord { addr: wrong.into(), ..record }).await.unwrap();
    }

    client.autolock(true).await.unwrap();
    eventually("the data key is replaced", async || {
        client.lock_status().await.ok()?.settled.then_some(())
    })
    .await;

    let (token, _) = client.tokens().await.unwrap().remove(0);
    let c = opened(&data_dir, &Overrides::default()).await;
    eventually("the member can decrypt a token", async || c.client().token_text(&token).await.ok())
        .await;

    drop(client);
    shut_down([a, b, c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_wrong_address_does_not_cut_a_member_off() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let Ok([a, b, c]) = <[Node; 3]>::try_from(nodes) else { panic!("three members") };
    let (right, wrong) = (b.addr().to_owned(), "127.0.0.3:9");
    let known = record(&a.client(), b.id()).await.unwrap();
    let conflicting_record = MemberRecord { addr: a.addr().to_owned(), ..known.clone() };
    a.client().update_member(conflicting_record).await.unwrap_err();
    a.client().update_member(MemberRecord { addr: wrong.into(), ..known }).await.unwrap();
    recorded(&a.client(), &b, wrong).await;
    let error = a.client().remove_member(b.id(), false).await.unwrap_err().to_string();
    assert!(error.contains("responds and votes"), "{error}");

    // This member has to connect to the other one again, and then depends on it for a quorum.
    let data_dir = c.data_dir().to_owned();
    c.shutdown().await.unwrap();
    let c = opened(&data_dir, &Overrides::default()).await;
    writable(&c.client()).await;
    a.shutdown().await.unwrap();
    writable(&c.client()).await;
    assert_eq!(record(&c.client(), b.id()).await.unwrap().addr, wrong);

    // An address given at the start replaces the recorded one.
    let data_dir = b.data_dir().to_owned();
    b.shutdown().await.unwrap();
    let b = opened(&data_dir, &Overrides::default().advertise_addr(right.clone())).await;
    recorded(&c.client(), &b, &right).await;
    end([b, c]).await;
}
