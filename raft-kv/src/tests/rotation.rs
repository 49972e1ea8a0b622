//! Root rotation in a running cluster: no client is rejected, no data is lost, and the old root is
//! not trusted afterwards. Nodes that miss a rotation keep their access, unless a key was stolen.

use std::time::{Duration, Instant};

use raft_kv_types::{CaRequest, Purge, TrustState, WatchRequest};

use super::load::Load;
use super::support::{
    cluster, cluster_with, config, connect, eventually, issued, open, shut_down, tuning, until,
    value,
};
use crate::certificates::{CaStatus, IssuedFor};
use crate::config::{Overrides, Readmission};
use crate::{Client, Credentials, Error, Node, Rejection, Role};

async fn rotate(client: &Client, deadline: u64, stolen: bool) {
    client.trust(CaRequest::Rotate { new: None, deadline, stolen }).await.unwrap();
}

async fn settled(client: &Client, old: &CaStatus) -> CaStatus {
    eventually("the rotation completes", async || {
        let now = client.ca_status().await.unwrap();
        (now.rotation.is_none() && now.digests != old.digests).then_some(now)
    })
    .await
}

/// Starts a writer on each member, and nine watchers.
async fn start_load(nodes: &[Node]) -> Load {
    let clients: Vec<Client> = nodes.iter().map(Node::client).collect();
    let watchers: Vec<Client> = clients.iter().cycle().take(9).cloned().collect();
    Load::start(&clients, &watchers, Duration::from_millis(10)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_request_for_a_rotation_is_overtaken_by_a_new_one_but_not_by_a_step() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();
    let ca = &nodes[0].service().ca;
    let trusted = || ca.member.read(raft_kv_store::read::trusted).unwrap();
    // The rotation waits for this client until its deadline.
    issued(&nodes[0], "idle", IssuedFor::Anyone).await;
    let old = client.ca_status().await.unwrap();
    let before = trusted();
    rotate(&client, 3, false).await;
    let during = trusted();
    settled(&client, &old).await;

    let overtaken = ca.rotate_from(before, None, 3, false).await.unwrap_err();
    assert!(overtaken.to_string().contains("another rotation was started"), "{overtaken}");
    assert!(during.trust_revision < trusted().trust_revision);
    ca.rotate_from(during, None, 3, false).await.unwrap();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_request_from_before_a_purge_does_not_take_the_place_of_the_custom_root() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let ca = &nodes[0].service().ca;
    let trusted = || ca.member.read(raft_kv_store::read::trusted).unwrap();
    let before = trusted();
    let mut purge = Purge::default();
    purge.has_custom_root = true;
    nodes[0].client().purge(purge).await.unwrap();
    eventually("the data key is replaced", async || {
        let sealing = ca.member.read(raft_kv_store::read::sealing).unwrap();
        (sealing.is_settled() && ca.member.keyring.active() == sealing.active).then_some(())
    })
    .await;

    // The old data key is gone, so the request has the root's key as it is sealed now.
    let before = TrustState { roots: trusted().roots, ..before };
    let overtaken = ca.rotate_from(before, None, 3, false).await.unwrap_err();
    assert!(overtaken.to_string().contains("another rotation was started"), "{overtaken}");
    assert!(trusted().rotation_requested);
    shut_down(nodes).await;
}

/// The rotation waits for a custom root here. Otherwise, it could end before the member has heard of
/// its removal, and the member would no longer trust the members that could tell it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_that_a_purge_removes_stops() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let stolen = nodes.pop().unwrap();

    let purge = Purge::default().remove(vec!["c".to_owned()]).has_custom_root(true);
    nodes[0].client().purge(purge).await.unwrap();

    let stopped = tokio::time::timeout(Duration::from_secs(60), stolen.stopped()).await;
    let why = stopped.expect("the removed member stops").to_string();
    assert!(why.contains("removed"), "{why}");
    shut_down(nodes).await;
}

/// An archiver ends on this rejection, but not on a failed handshake.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_connected_client_that_misses_the_replacement_of_a_stolen_root_learns_why() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let credentials = issued(&nodes[0], "idle", IssuedFor::Anyone).await;
    let client = Client::connect(&[nodes[0].addr().to_owned()], credentials).await.unwrap();
    let mut watch = client.watch(WatchRequest::key("k")).await.unwrap();

    rotate(&nodes[0].client(), 1, true).await;

    let errors = [watch.next().await.unwrap_err(), client.get("k").await.unwrap_err()];
    for error in errors {
        assert!(matches!(error, Error::Rejected(Rejection::CertificateRejected { .. })), "{error}");
    }
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_root_is_replaced_under_load_and_nothing_fails() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();

    let token = client.join_token(Role::Manager).await.unwrap();
    let load = start_load(&nodes).await;

    let mut old = client.ca_status().await.unwrap();
    let old_credentials: Vec<Credentials> =
        nodes.iter().map(|node| node.trust().credentials()).collect();

    let mut longest = Duration::ZERO;
    for round in 0..3 {
        let began = Instant::now();
        rotate(&client, 0, false).await;
        let new = settled(&client, &old).await;
        longest = longest.max(began.elapsed());

        assert_eq!(new.digests.len(), 1, "round {round}: only the new root is trusted");
        assert!(new.nodes.iter().all(|node| node.issuer == new.digests[0]), "{:?}", new.nodes);
        old = new;
    }
    eprintln!("the longest rotation took {longest:?}");

    load.go_on(21).await;
    load.stop(&nodes[0].client()).await.unwrap();

    // The members' former certificates are rejected.
    for credentials in old_credentials {
        let result = connect(&nodes[1], &credentials).await;
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains("root"), "{error}");
    }

    // A token that pins the old root is rejected, and a new one is available.
    let endpoints = [nodes[0].addr().to_owned()];
    let error =
        Node::join(config(dir.path(), "d"), &token, &endpoints).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("token"), "{error}");

    let token = client.join_token(Role::Manager).await.unwrap();
    let joined = Node::join(config(dir.path(), "d"), &token, &endpoints).await.unwrap();

    joined.shutdown().await.unwrap();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rotation_can_be_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let old = client.ca_status().await.unwrap();

    // One member is off, so that the rotation can't complete.
    let off = nodes.pop().unwrap();
    off.shutdown().await.unwrap();
    let load = start_load(&nodes).await;

    rotate(&client, 0, false).await;
    until("two members have new certificates", async || {
        client.ca_status().await.unwrap().pending.len() == 1
    })
    .await;

    let result =
        client.trust(CaRequest::Rotate { new: None, deadline: u64::MAX, stolen: false }).await;
    assert!(result.is_err());

    client.trust(CaRequest::Abort).await.unwrap();
    until("the rotation is aborted", async || client.ca_status().await.unwrap().rotation.is_none())
        .await;
    let now = client.ca_status().await.unwrap();
    assert_eq!(now.digests, old.digests);

    load.stop(&nodes[0].client()).await.unwrap();
    let restarted = open(&dir.path().join("c")).await;
    eventually("the member is running again", async || {
        value(&restarted.client(), "load/end").await
    })
    .await;
    nodes.push(restarted);

    shut_down(nodes).await;
}

/// Writes through every member with the same certificate and trusted roots. Returns the first
/// error.
async fn write_through(nodes: &[Node], credentials: &Credentials) -> Result<(), Error> {
    for node in nodes {
        let client = connect(node, credentials).await?;
        client.put("k", "v").await?;
    }
    Ok(())
}

/// Many programs read their certificate and the trusted roots only once, at their start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_that_read_its_files_once_survives_three_rotations() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let own = nodes[0].client();
    let credentials = issued(&nodes[0], "static", IssuedFor::Anyone).await;
    for _ in 0..3 {
        let old = own.ca_status().await.unwrap();
        rotate(&own, 1, false).await;
        let new = settled(&own, &old).await;
        assert_eq!(new.digests.len(), 1, "only the new root is trusted");
        assert!(!new.nodes.iter().any(|node| new.is_excluded(node)), "{new:?}");
        write_through(&nodes, &credentials).await.unwrap();
    }
    // Also right after the start of a member, before it knows the newest state.
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes.push(open(&dir.path().join("c")).await);
    write_through(&nodes[2..], &credentials).await.unwrap();

    let old = own.ca_status().await.unwrap();
    rotate(&own, 1, true).await;
    let new = settled(&own, &old).await;
    assert!(new.nodes.iter().any(|node| node.name == "static" && new.is_excluded(node)), "{new:?}");
    eventually("the client is rejected", async || {
        let error = write_through(&nodes[..1], &credentials).await.err()?;
        error.to_string().contains("root").then_some(())
    })
    .await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_that_missed_rotations_returns_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();

    let off = nodes.pop().unwrap();
    let id = off.id();
    off.shutdown().await.unwrap();

    for _ in 0..2 {
        let old = client.ca_status().await.unwrap();
        rotate(&client, 1, false).await;
        settled(&client, &old).await;
    }
    client.put("k", "v").await.unwrap();

    nodes.push(open(&dir.path().join("c")).await);
    until("the member has a new certificate", async || {
        let now = client.ca_status().await.unwrap();
        now.nodes.iter().any(|node| node.id == id && node.issuer == now.digests[0])
    })
    .await;
    eventually("the member has all keys", async || value(&nodes[2].client(), "k").await).await;

    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn with_a_stolen_key_a_quorum_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let old = client.ca_status().await.unwrap();
    let off = nodes.pop().unwrap();
    let id = off.id();
    off.shutdown().await.unwrap();
    rotate(&client, 0, true).await;
    let now = settled(&client, &old).await;
    let late: Vec<_> =
        now.nodes.iter().filter(|node| node.issuer != now.digests[0]).map(|node| node.id).collect();
    assert_eq!(late, [id]);
    client.put("k", "v").await.unwrap();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_with_expired_certificates_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let short = tuning().leaf_validity(Duration::from_secs(6));
    let nodes = cluster_with(dir.path(), &["a", "b", "c"], &short).await;

    let token = nodes[0].client().join_token(Role::Manager).await.unwrap();
    let first: Vec<Credentials> = nodes.iter().map(|node| node.trust().credentials()).collect();

    let load = start_load(&nodes).await;
    until("all certificates are renewed", async || {
        nodes.iter().zip(&first).all(|(node, old)| node.trust().credentials().chain != old.chain)
    })
    .await;
    load.stop(&nodes[0].client()).await.unwrap();

    let last: Vec<Credentials> = nodes.iter().map(|node| node.trust().credentials()).collect();
    shut_down(nodes).await;

    until("all certificates have expired", async || {
        let now = std::time::SystemTime::now();
        let is_expired = |credentials: &Credentials| {
            now > raft_kv_pki::certificate_validity(&credentials.chain[0]).unwrap().1
        };
        last.iter().all(is_expired)
    })
    .await;

    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        // A service may always give a token. No other member responds to the first one.
        let readmission = (name == "a").then(|| Readmission::new(token.clone()));
        let overrides = Overrides::default().readmission(readmission);
        nodes.push(Node::open(&dir.path().join(name), overrides, short.clone()).await.unwrap());
    }

    eventually("the cluster serves requests again", async || {
        nodes[2].client().put("k", "v").await.ok()
    })
    .await;

    shut_down(nodes).await;
}
