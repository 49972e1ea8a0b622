//! Root rotation in a running cluster: no client is rejected, no data is lost, and the old root is
//! not trusted afterwards. Nodes that miss a rotation keep their access, unless a key was stolen.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Request, Response};
use raft_kv_types::{CaRequest, CaResponse};

use super::permissions::issued;
use super::support::{cluster, config, eventually, logs, put, tuning, value, voters};
use crate::{
    CaStatus, Client, Credentials, Error, IssuedFor, KeyRange, Node, Overrides, Readmission, Role,
    WatchBatch, WatchRequest,
};

async fn ask(client: &Client, call: CaRequest) -> Result<CaResponse, Error> {
    match client.call(Request::Trust(call)).await? {
        (_, Response::Trust(reply)) => Ok(reply),
        (_, other) => panic!("answered {other:?}"),
    }
}

async fn status(client: &Client) -> CaStatus {
    match ask(client, CaRequest::Status).await {
        Ok(CaResponse::Status(status)) => status,
        other => panic!("answered {other:?}"),
    }
}

async fn rotate(client: &Client, deadline: u64, stolen: bool) {
    ask(client, CaRequest::Rotate { new: None, deadline, stolen }).await.unwrap();
}

async fn settled(client: &Client, old: &CaStatus) -> CaStatus {
    eventually("the rotation completes", || async {
        let now = status(client).await;
        (now.rotation.is_none() && now.digests != old.digests).then_some(now)
    })
    .await
}

async fn shut_down(nodes: Vec<Node>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

/// Writers and watchers that run until they are stopped.
struct Load {
    end: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    writers: Vec<tokio::task::JoinHandle<u64>>,
    watchers: Vec<tokio::task::JoinHandle<u64>>,
}

impl Load {
    async fn start(nodes: &[Node]) -> Self {
        let (end, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut watchers = Vec::new();
        for node in nodes.iter().cycle().take(9) {
            let range = KeyRange::prefix("load/");
            let request = WatchRequest { range, start_revision: 0, ..WatchRequest::default() };
            let mut watch = node.client().watch(request).await.unwrap();
            watchers.push(tokio::spawn(async move {
                let mut seen = 0;
                loop {
                    match watch.next().await.unwrap() {
                        Some(WatchBatch::Changes(changes)) => {
                            for change in changes {
                                if change.events.iter().any(|event| event.kv.key == "load/end") {
                                    return seen;
                                }
                                seen += change.events.len() as u64;
                            }
                        }
                        Some(_) => {}
                        None => panic!("a watch ended"),
                    }
                }
            }));
        }
        let mut writers = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            let (client, end, written) = (node.client(), end.clone(), written.clone());
            writers.push(tokio::spawn(async move {
                let mut done = 0;
                while !end.load(Ordering::Relaxed) {
                    client.put_with(put(&format!("load/{number}"), "v")).await.expect("no write fails");
                    done += 1;
                    written.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                done
            }));
        }
        Self { end, written, writers, watchers }
    }

    async fn stop(self, nodes: &[Node]) {
        self.end.store(true, Ordering::Relaxed);
        let mut written = 0;
        for writer in self.writers {
            written += writer.await.unwrap();
        }
        nodes[0].client().put_with(put("load/end", "")).await.unwrap();
        for watcher in self.watchers {
            assert_eq!(watcher.await.unwrap(), written, "events were lost or duplicated");
        }
        assert!(written > 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_root_is_replaced_under_load_and_nothing_fails() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let token = client.join_token(Role::Manager).await.unwrap();
    let load = Load::start(&nodes).await;
    let mut old = status(&client).await;
    let old_credentials: Vec<Credentials> = nodes.iter().map(|node| node.trust().credentials()).collect();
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
    let before = load.written.load(Ordering::Relaxed);
    eventually("writes continue", || async {
        (load.written.load(Ordering::Relaxed) > before + 20).then_some(())
    })
    .await;
    load.stop(&nodes).await;
    // The members' former certificates are rejected.
    for credentials in old_credentials {
        let refused = Client::connect(&[nodes[1].addr().to_owned()], credentials).await;
        let refused = refused.map(drop).unwrap_err().to_string();
        assert!(refused.contains("root"), "{refused}");
    }
    // A token that pins the old root is rejected, and a new one is available.
    let endpoints = [nodes[0].addr().to_owned()];
    let refused = Node::join(config(dir.path(), "d"), &token, &endpoints).await.map(drop).unwrap_err();
    assert!(refused.to_string().contains("token"), "{refused}");
    let token = client.join_token(Role::Manager).await.unwrap();
    let joined = Node::join(config(dir.path(), "d"), &token, &endpoints).await.unwrap();
    joined.shutdown().await.unwrap();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_can_be_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let old = status(&client).await;
    // One member is off, so that the rotation can't complete.
    let off = nodes.pop().unwrap();
    off.shutdown().await.unwrap();
    let load = Load::start(&nodes).await;
    rotate(&client, 0, false).await;
    eventually("two members have new certificates", || async {
        (status(&client).await.pending.len() == 1).then_some(())
    })
    .await;
    let refused = ask(&client, CaRequest::Rotate { new: None, deadline: u64::MAX, stolen: false }).await;
    assert!(refused.is_err());
    ask(&client, CaRequest::Abort).await.unwrap();
    eventually("the rotation is aborted", || async {
        status(&client).await.rotation.is_none().then_some(())
    })
    .await;
    let now = status(&client).await;
    assert_eq!(now.digests, old.digests);
    load.stop(&nodes).await;
    let back = Node::open(&dir.path().join("c"), Overrides::default(), tuning()).await.unwrap();
    eventually("the member is running again", || async { value(&back.client(), "load/end").await }).await;
    nodes.push(back);
    shut_down(nodes).await;
}

/// Writes through every member with the same certificate and trusted roots. Returns the first
/// error.
async fn write_through(nodes: &[Node], credentials: &Credentials) -> Result<(), Error> {
    for node in nodes {
        let client = Client::connect(&[node.addr().to_owned()], credentials.clone()).await?;
        client.put_with(put("k", "v")).await?;
    }
    Ok(())
}

/// Many programs read their certificate and the trusted roots only once, at their start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_read_its_files_once_survives_three_rotations() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let own = nodes[0].client();
    let credentials = issued(&nodes[0], "static", IssuedFor::Anyone).await;
    for _ in 0..3 {
        let old = status(&own).await;
        rotate(&own, 1, false).await;
        let new = settled(&own, &old).await;
        assert_eq!(new.digests.len(), 1, "only the new root is trusted");
        assert!(!new.nodes.iter().any(|node| new.is_excluded(node)), "{new:?}");
        write_through(&nodes, &credentials).await.unwrap();
    }
    // Also right after the start of a member, before it knows the newest state.
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes.push(Node::open(&dir.path().join("c"), Overrides::default(), tuning()).await.unwrap());
    write_through(&nodes[2..], &credentials).await.unwrap();

    let old = status(&own).await;
    rotate(&own, 1, true).await;
    let new = settled(&own, &old).await;
    assert!(new.nodes.iter().any(|node| node.name == "static" && new.is_excluded(node)), "{new:?}");
    eventually("the client is rejected", || async {
        let refused = write_through(&nodes[..1], &credentials).await.err()?;
        refused.to_string().contains("root").then_some(())
    })
    .await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_missed_rotations_returns_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let off = nodes.pop().unwrap();
    let id = off.id();
    off.shutdown().await.unwrap();
    for _ in 0..2 {
        let old = status(&client).await;
        rotate(&client, 1, false).await;
        settled(&client, &old).await;
    }
    client.put_with(put("k", "v")).await.unwrap();
    nodes.push(Node::open(&dir.path().join("c"), Overrides::default(), tuning()).await.unwrap());
    eventually("the member has a new certificate", || async {
        let now = status(&client).await;
        now.nodes.iter().any(|node| node.id == id && node.issuer == now.digests[0]).then_some(())
    })
    .await;
    eventually("the member has all keys", || async { value(&nodes[2].client(), "k").await }).await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_stolen_key_a_quorum_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();
    let old = status(&client).await;
    let off = nodes.pop().unwrap();
    let id = off.id();
    off.shutdown().await.unwrap();
    rotate(&client, 0, true).await;
    let now = settled(&client, &old).await;
    let late: Vec<_> =
        now.nodes.iter().filter(|node| node.issuer != now.digests[0]).map(|node| node.id).collect();
    assert_eq!(late, [id]);
    client.put_with(put("k", "v")).await.unwrap();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_expired_certificates_restarts() {
    let dir = tempfile::tempdir().unwrap();
    logs();
    let short = tuning().leaf_validity(Duration::from_secs(6));
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        let config = config(dir.path(), name).tuning(short.clone());
        let node = match nodes.first() {
            None => Node::create(config).await.unwrap(),
            Some(first) => {
                let first: &Node = first;
                let token = first.client().join_token(Role::Manager).await.unwrap();
                Node::join(config, &token, &[first.addr().to_owned()]).await.unwrap()
            }
        };
        nodes.push(node);
    }
    let own = nodes[0].client();
    eventually("all members are voters", || async { (voters(&own).await == 3).then_some(()) }).await;
    let token = own.join_token(Role::Manager).await.unwrap();
    drop(own);
    let first: Vec<Credentials> = nodes.iter().map(|node| node.trust().credentials()).collect();
    let load = Load::start(&nodes).await;
    eventually("all certificates are renewed", || async {
        let renewed =
            nodes.iter().zip(&first).all(|(node, old)| node.trust().credentials().chain != old.chain);
        renewed.then_some(())
    })
    .await;
    load.stop(&nodes).await;
    let last: Vec<Credentials> = nodes.iter().map(|node| node.trust().credentials()).collect();
    shut_down(nodes).await;
    eventually("all certificates have expired", || async {
        let now = std::time::SystemTime::now();
        let ended = |it: &Credentials| now > raft_kv_net::pki::certificate_validity(&it.chain[0]).unwrap().1;
        last.iter().all(ended).then_some(())
    })
    .await;
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        // A service may always give a token. No other member responds to the first one.
        let readmission = (name == "a").then(|| Readmission::new(token.clone()));
        let overrides = Overrides::default().readmission(readmission);
        nodes.push(Node::open(&dir.path().join(name), overrides, short.clone()).await.unwrap());
    }
    eventually("the cluster serves requests again", || async {
        nodes[2].client().put_with(put("k", "v")).await.ok()
    })
    .await;
    shut_down(nodes).await;
}
