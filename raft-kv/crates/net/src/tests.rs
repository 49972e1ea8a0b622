//! Tests with real sockets on the loopback interface: which peers are admitted or rejected, and
//! which reason they receive.

mod bulk;
mod chains;
mod endpoints;
mod etcd_clients;
mod floods;
mod https;
mod peers;
mod trust;

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_pki::{
    Credentials, JoinSecret, JoinToken, LEAF_VALIDITY, NodeKey, RootKey, Subject, issue,
};
use raft_kv_types::error::Error;
use raft_kv_types::{ClusterId, NodeId, NodeStanding, Role};

use super::*;
use crate::limits;

const CLUSTER: ClusterId = ClusterId(0xc1);
const DAY: Duration = Duration::from_secs(86400);

/// The standing of nodes in a cluster that has removed one of them.
fn only_removed(node: u64) -> impl Fn(&raft_kv_pki::Identity) -> NodeStanding {
    move |who| {
        if who.node == NodeId(node) { NodeStanding::Removed } else { NodeStanding::Known(who.role) }
    }
}

/// The CA of a test cluster, which issues certificates and tokens.
struct TestCa {
    root: RootKey,
    cluster: ClusterId,
}

impl TestCa {
    fn new(cluster: ClusterId) -> Self {
        Self { root: RootKey::generate(cluster, SystemTime::now()), cluster }
    }

    /// The same root key, but the ID of another cluster.
    fn with_other_id(&self) -> Self {
        let root = RootKey::from_parts(self.root.cert_der(), self.root.key_der()).unwrap();
        Self { root, cluster: ClusterId(0xc2) }
    }

    fn node(&self, node: u64, role: Role) -> Credentials {
        self.node_at(node, role, SystemTime::now())
    }

    fn node_at(&self, node: u64, role: Role, now: SystemTime) -> Credentials {
        let subject = Subject {
            cluster: self.cluster,
            node: NodeId(node),
            role,
            name: "tester".into(),
            hosts: vec![],
        };
        self.root.issue_credentials(&subject, now, LEAF_VALIDITY).unwrap()
    }

    fn manager(&self, node: u64) -> Endpoint {
        bind(self.node(node, Role::Manager), 0)
    }

    fn token(&self) -> JoinToken {
        JoinToken { root: self.root.digest(), secret: JoinSecret::generate(&mut rand::rng()) }
    }
}

fn bind(credentials: Credentials, port: u16) -> Endpoint {
    let listen = SocketAddr::from(([127, 0, 0, 1], port));
    Endpoint::bind(listen, LiveTrust::new(credentials).unwrap()).unwrap()
}

fn addr(endpoint: &Endpoint) -> String {
    endpoint.local_addr().to_string()
}

/// Runs `test` on a single thread, and with a
/// timeout.
fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(8), test).await.unwrap() })
}

/// Responds to each request from clients and joining nodes with the request and the id of its
/// sender.
fn serve_echo(endpoint: Endpoint) -> Endpoint {
    let listener = endpoint.clone();
    tokio::spawn(async move {
        while let Some(accepted) = listener.accept().await {
            tokio::spawn(async move {
                match accepted {
                    AcceptedConnection::Client(client) => {
                        while let Some(stream) = client.next_stream().await {
                            tokio::spawn(echo(stream));
                        }
                    }
                    AcceptedConnection::Join(joiner) => {
                        while let Some(stream) = joiner.next_stream().await {
                            tokio::spawn(echo(stream));
                        }
                    }
                    // Keeps the connection open until the peer is done.
                    AcceptedConnection::Peer(peer) => {
                        tokio::time::sleep(Duration::from_secs(5)).await;
                        drop(peer);
                    }
                    AcceptedConnection::Bulk(bulk) => drop(bulk.incoming().await),
                }
            });
        }
    });
    endpoint
}

/// A CA, and its member 1, which responds as [`serve_echo`] does.
fn echo_server() -> (TestCa, Endpoint) {
    let ours = TestCa::new(CLUSTER);
    let server = serve_echo(ours.manager(1));
    (ours, server)
}

async fn dial(
    server: &Endpoint,
    credentials: &Credentials,
    purpose: ConnectionPurpose,
) -> Result<MemberConnection, Error> {
    MemberConnection::connect(&[addr(server)], credentials, purpose).await
}

async fn dial_client(
    server: &Endpoint,
    credentials: &Credentials,
) -> Result<MemberConnection, Error> {
    dial(server, credentials, ConnectionPurpose::Client).await
}

/// After this request, [`echo`] keeps the stream open until the client closes it.
const STAY_OPEN: &str = "stay open";

async fn echo(mut stream: RequestStream) {
    let request = match stream.recv().await {
        Ok(Some(request)) => request,
        Ok(None) => return,
        Err(error) => return drop(stream.send(error.to_string().into()).await),
    };

    let who = stream.identity.map_or("nobody".into(), |who| who.node.to_string());
    let sent = stream.send([who.as_bytes(), b":", &request].concat().into()).await;
    if sent.is_ok() && request == STAY_OPEN {
        stream.stopped().await;
    }
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, Error>, expect: &str) {
    match result {
        Err(Error::Rejected(rejection)) => {
            let text = rejection.to_string();
            assert!(text.contains(expect), "{text:?} does not contain {expect:?}");
            assert!(!text.contains("127.0.0.1"), "{text:?} contains an address");
        }
        other => panic!("not rejected with {expect:?}: {other:?}"),
    }
}
