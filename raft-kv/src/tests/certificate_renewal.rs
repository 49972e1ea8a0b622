//! A client with automatic renewal survives root rotations, restarts and the expiry of its
//! certificate. No call fails, and no event is lost or duplicated.

use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::time::Duration;

use raft_kv_types::CaRequest;
use raft_kv_types::ext::CertifiedNodeExt;

use super::load::Load;
use super::support::{
    cluster, config, eventually, issued, join, open, retried, shut_down, tuning, wait_for_voters,
};
use crate::backups::{BackupKey, RestorePlan, restore_backup};
use crate::certificates::{
    IssuedFor, NodeKey, Purge, read_credentials_in, readmit_in, renew_once, write_credentials,
};
use crate::config::Overrides;
use crate::repair::{RecoverOptions, RecoverStatus, recover_from_quorum_loss};
use crate::{Client, Credentials, Node, Role};

/// The pause of a writer after each write.
const PAUSE: Duration = Duration::from_millis(5);

/// Creates a client certificate in its own directory.
async fn client(node: &Node, dir: &Path, name: &str) -> PathBuf {
    let dir = dir.join(name);
    std::fs::create_dir(&dir).unwrap();
    write_credentials(&dir, &issued(node, name, IssuedFor::Anyone).await).unwrap();
    dir
}

fn addresses(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.addr().to_owned()).collect()
}

async fn rotated(client: &Client, deadline: u64, stolen: bool) {
    let old = client.ca_status().await.unwrap();
    client.trust(CaRequest::Rotate { new: None, deadline, stolen }).await.unwrap();
    eventually("the rotation completes", async || {
        let now = client.ca_status().await.ok()?;
        (now.rotation.is_none() && now.digests != old.digests).then_some(())
    })
    .await;
}

async fn through_rotations(
    names: &[&str],
    rotations: u64,
    deadline: u64,
    stolen: bool,
) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), names).await;

    let files = client(&nodes[0], dir.path(), "kept").await;
    let client = Client::connect_renewing(&addresses(&nodes), &files).await.unwrap();
    let load = Load::start(&vec![client.clone(); 3], &vec![client.clone(); 5], PAUSE).await;

    for _ in 0..rotations {
        rotated(&nodes[0].client(), deadline, stolen).await;
    }
    // Connections that use the old root are closed a moment later.
    load.go_on(400).await;

    let own = nodes[0].client();
    let result = load.stop(&own).await;

    let renewals = client.renewals().unwrap().borrow().clone();
    if result.is_ok() {
        assert!(renewals.renewed >= rotations, "{renewals:?}");
        // The files contain valid credentials.
        let again = Client::connect(&addresses(&nodes), read_credentials_in(&files).unwrap())
            .await
            .unwrap();
        again.put("k", "v").await.unwrap();
    }

    drop(client);
    shut_down(nodes).await;
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_renewing_client_survives_root_rotations() {
    through_rotations(&["a", "b", "c"], 3, 60, false).await.unwrap();
}

/// After a key compromise, the old certificate is rejected at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_its_renewed_certificate_at_once() {
    through_rotations(&["a"], 1, 60, true).await.unwrap();
}

/// Regression test. Processes that shared a certificate replaced the newest one with an old one, or
/// got several for the same key, of which the cluster had not seen the last. The rotation then
/// waited for its deadline and excluded them. Found by the `trust` suite of jepsen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_that_share_a_certificate_all_get_the_new_root() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let files = client(&nodes[0], dir.path(), "kept").await;
    let mut programs = Vec::new();
    for _ in 0..12 {
        programs.push(Client::connect_renewing(&addresses(&nodes), &files).await.unwrap());
    }
    for _ in 0..3 {
        rotated(&nodes[0].client(), 60, false).await;
    }
    // The cluster has seen one of the clients with the newest root. The connections of the others
    // may be closed during their first call.
    for program in &programs {
        eventually("the client is admitted", async || program.put("k", "v").await.ok()).await;
    }
    drop(programs);
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_watch_continues_on_another_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let files = client(&nodes[0], dir.path(), "kept").await;
    // The client is connected to the first endpoint.
    let client = Client::connect_renewing(&addresses(&nodes), &files).await.unwrap();
    let load = Load::start(&vec![nodes[1].client(); 2], &vec![client.clone(); 5], PAUSE).await;
    tokio::time::timeout(Duration::from_secs(30), nodes.remove(0).shutdown())
        .await
        .unwrap()
        .unwrap();
    eventually("writes continue", async || nodes[0].client().put("other", "v").await.ok()).await;
    load.stop(&nodes[0].client()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_certificate_is_renewed_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let tuning = tuning().leaf_validity(Duration::from_secs(6));
    let node = Node::create(config(dir.path(), "a").tuning(tuning)).await.unwrap();
    let files = client(&node, dir.path(), "kept").await;
    let client = Client::connect_renewing(&[node.addr().to_owned()], &files).await.unwrap();
    let load = Load::start(from_ref(&client), from_ref(&client), PAUSE).await;
    let mut renewals = client.renewals().unwrap();
    let done =
        tokio::time::timeout(Duration::from_secs(30), renewals.wait_for(|now| now.renewed >= 2));
    done.await.expect("the certificate is renewed in time").unwrap();
    load.stop(&node.client()).await.unwrap();
    node.shutdown().await.unwrap();
}

/// The certificates name the first cluster, and its root. Both are replaced before they are used
/// again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn certificates_outlive_restores_a_recovery_and_rotations() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = cluster(dir.path(), &["a"]).await.remove(0);
    let renewing = client(&node, dir.path(), "renewing").await;
    let stopped = client(&node, dir.path(), "stopped").await;
    let (file, key) = (dir.path().join("backup"), BackupKey::generate());
    for name in ["b", "c"] {
        retried(async || node.client().backup(&file, Some(&key), true).await).await;
        node.shutdown().await.unwrap();
        let plan = RestorePlan::default().key(Some(key.clone()));
        restore_backup(config(dir.path(), name), &file, &plan).await.unwrap();
        node = open(&dir.path().join(name)).await;
    }
    let lost = join(&node, config(dir.path(), "d")).await;
    wait_for_voters(&node.client(), 2).await;
    drop((node, lost));
    let (data_dir, options) = (dir.path().join("c"), RecoverOptions::default().tuning(tuning()));
    let recovered = retried(|| recover_from_quorum_loss(&data_dir, &options)).await;
    assert!(matches!(recovered, RecoverStatus::Done(_)), "{recovered:?}");
    let node = retried(|| Node::open(&data_dir, Overrides::default(), tuning())).await;
    let (own, endpoints) = (node.client(), addresses(from_ref(&node)));
    let works = async |files: &Path| {
        let client =
            Client::connect(&endpoints, read_credentials_in(files).unwrap()).await.unwrap();
        client.put("k", "v").await.unwrap();
    };
    eventually("a write succeeds", async || own.put("k", "v").await.ok()).await;
    works(&stopped).await;

    rotated(&own, 1, false).await;
    renew_once(&endpoints, &renewing).await.unwrap();
    works(&renewing).await;

    rotated(&own, 1, true).await;
    let id = read_credentials_in(&stopped).unwrap().identity().unwrap().node;
    let is_excluded = async || {
        let status = own.ca_status().await.unwrap();
        status.nodes.iter().any(|node| node.id == id && status.is_excluded(node))
    };
    assert!(is_excluded().await);
    own.readmit_node(id).await.unwrap();
    readmit_in(&stopped, &own.join_token(Role::Client).await.unwrap(), &endpoints).await.unwrap();
    assert!(!is_excluded().await);
    works(&stopped).await;
    node.shutdown().await.unwrap();
}

/// Whether a certificate that is not the node's newest can be renewed. A certificate issued with a
/// stolen root key would be in the same situation.
async fn an_older_certificate_is_renewed() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let files = client(&nodes[0], dir.path(), "kept").await;
    let old = read_credentials_in(&files).unwrap();
    renew_once(&addresses(&nodes), &files).await.unwrap();
    let attacker = dir.path().join("attacker");
    std::fs::create_dir(&attacker).unwrap();
    write_credentials(&attacker, &old).unwrap();
    let renewed = renew_once(&addresses(&nodes), &attacker).await;
    // The owner of the newest certificate can still renew it.
    if renewed.is_err() {
        renew_once(&addresses(&nodes), &files).await.unwrap();
        let status = nodes[0].client().ca_status().await.unwrap();
        let record = status.nodes.iter().find(|node| node.name == "kept").unwrap();
        assert_eq!(record.error, "", "the last renewal succeeded");
    }
    renewed.is_ok()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_certificate_that_is_not_the_newest_is_not_renewed() {
    assert!(!an_older_certificate_is_renewed().await);
}

/// If the response of a renewal is lost, the request is repeated with the same key and the old
/// certificate.
#[tokio::test]
#[ignore = "slow"]
async fn a_renewal_can_be_repeated_after_a_lost_response() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let files = client(&nodes[0], dir.path(), "kept").await;
    let old = read_credentials_in(&files).unwrap();
    let key = NodeKey::generate();
    let pem = Credentials { key: key.der().to_vec(), ..Default::default() }.to_pem().key;
    std::fs::write(files.join("next-key.pem"), pem).unwrap();
    let client = Client::connect(&addresses(&nodes), old).await.unwrap();
    let lost = client.trust(CaRequest::Renew { request: key.request().into() }).await;
    lost.unwrap();
    renew_once(&addresses(&nodes), &files).await.unwrap();
    assert_eq!(read_credentials_in(&files).unwrap().key, key.der());
    assert!(!files.join("next-key.pem").exists());
}

/// A program loads its files once, while another process keeps renewing them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_loaded_certificate_outlives_renewals_and_rotations_but_not_a_purge() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (own, endpoints) = (nodes[0].client(), addresses(&nodes));
    let files = client(&nodes[0], dir.path(), "program").await;
    let loaded = read_credentials_in(&files).unwrap();
    let works = async || Client::connect(&endpoints, loaded.clone()).await?.put("k", "v").await;

    renew_once(&endpoints, &files).await.unwrap();
    let _renewer = Client::connect_renewing(&endpoints, &files).await.unwrap();
    // The second rotation forgets the first root unless a certificate from it is still accepted.
    for _ in 0..2 {
        rotated(&own, 60, false).await;
    }
    works().await.unwrap();

    own.purge(Purge::default().keep(vec![loaded.identity().unwrap().node.to_string()]))
        .await
        .unwrap();
    let status = own.ca_status().await.unwrap();
    let record = status.nodes.iter().find(|node| node.name == "program").unwrap();
    let loaded_key = raft_kv_pki::key_digest_of(&loaded.chain[0]).unwrap();
    assert!(!record.accepts_key(&loaded_key, status.now));
    shut_down(nodes).await;
}
