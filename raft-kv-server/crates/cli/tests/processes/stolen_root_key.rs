//! An attacker with the stolen root key. The test process has the key, issues any certificate it
//! wants, and connects to real members over the network. Without the key of a node, it must never
//! have access: neither before nor after `ca rotate --stolen`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use raft_kv::certificates::{
    Identity, NodeKey, read_credentials_in, readmit, renew_once, write_credentials,
};
use raft_kv::{Client, ClusterId, Credentials, Error, NodeId, Role};
use raft_kv_net::{ConnectionPurpose, MemberConnection};
use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject, issue};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::client_files::ClientFiles;
use crate::custom_root::known_root;
use crate::process::{Member, endpoints_of, tls_config_for};

/// How long the client listener may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// An attacker who has the root key and knows the cluster ID.
struct Attacker {
    root: RootKey,
    cluster: ClusterId,
}

impl Attacker {
    /// Issues a certificate that the cluster did not issue.
    fn forge(&self, node: NodeId, role: Role, name: &str) -> Credentials {
        self.forge_for(&NodeKey::generate(), node, role, name)
    }

    fn forge_for(&self, key: &NodeKey, node: NodeId, role: Role, name: &str) -> Credentials {
        let hosts = vec!["localhost".into(), "127.0.0.1".into()];
        let subject = Subject { cluster: self.cluster, node, role, name: name.into(), hosts };
        let now = SystemTime::now();
        let leaf = issue(&self.root, &subject, &key.public(), now, LEAF_VALIDITY, &mut rand::rng())
            .unwrap();
        Credentials::new(key, &[leaf], &[self.root.cert_der()])
    }
}

/// Creates a cluster with three members whose root key the attacker has.
fn cluster(dir: &Path) -> (Vec<Member>, Attacker) {
    let (root, [cert, key]) = known_root(dir);
    let members = Member::init_with(dir, &["--ca-cert", &cert, "--ca-key", &key]).grow(3, dir, &[]);
    let cluster = members[0].cluster.parse().unwrap();
    (members, Attacker { root, cluster })
}

async fn connect(member: &Member, credentials: &Credentials) -> Result<Client, Error> {
    let client = Client::connect(std::slice::from_ref(&member.addr), credentials.clone()).await?;
    Ok(client.with_timeout(Duration::from_secs(2)))
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, Error>, part: &str) {
    match result.map(drop) {
        Err(Error::Rejected(rejection)) => {
            assert!(rejection.to_string().contains(part), "{rejection}")
        }
        other => panic!("{other:?} instead of a rejection with {part:?}"),
    }
}

/// Whether the client listener responds to a request.
async fn listener_responds(member: &Member, own: &Credentials, attacker: &Attacker) -> bool {
    let config = tls_config_for(&Credentials {
        roots: vec![attacker.root.cert_der().to_vec()],
        ..own.clone()
    });
    let asking = async {
        let socket = TcpStream::connect(member.etcd_addr()).await.ok()?;
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await.ok()?;
        stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await.ok()?;
        let mut response = [0; 4096];
        let length = stream.read(&mut response).await.ok()?;
        Some(response[..length].starts_with(b"HTTP/1.1 200"))
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, asking).await.ok().flatten().unwrap_or(false)
}

/// A legitimate client that writes continuously and renews its certificate automatically.
pub struct LegitimateClient {
    end: Arc<AtomicBool>,
    writer: tokio::task::JoinHandle<u64>,
}

impl LegitimateClient {
    pub async fn start(members: &[Member], files: &Path) -> Self {
        let client = Client::connect_renewing(&endpoints_of(members), files).await.unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let ends = end.clone();
        let writer = tokio::spawn(async move {
            let mut written = 0;
            while !ends.load(Ordering::Relaxed) {
                client
                    .put("k", written.to_string())
                    .await
                    .expect("no write of a legitimate client fails");
                written += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            written
        });
        Self { end, writer }
    }

    pub async fn stop(self) -> u64 {
        self.end.store(true, Ordering::Relaxed);
        self.writer.await.unwrap()
    }
}

/// Checks that every listener of every member rejects this certificate.
async fn assert_no_access(members: &[Member], own: &Credentials, attacker: &Attacker, part: &str) {
    // A member waits a moment for a log entry that could admit the certificate.
    let tries = members.iter().map(|member| async move {
        let (quic, tcp) =
            tokio::join!(connect(member, own), listener_responds(member, own, attacker));
        assert_rejected(quic, part);
        assert!(!tcp, "{} accepts the certificate", member.addr);
    });
    futures_util::future::join_all(tries).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stolen_root_key_gives_no_access() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (mut members, attacker) = cluster(temp_dir.path());
    let ClientFiles(files) =
        ClientFiles::issue(&members[0], "alice", temp_dir.path(), &["--admin"]);
    let alice = Identity::from_cert(&read_credentials_in(&files).unwrap().chain[0]).unwrap().node;
    let old_token = members[0].token();
    let legitimate = LegitimateClient::start(&members, &files).await;

    // A certificate with an unknown node ID is rejected regardless of its role, even before the
    // root is replaced.
    for role in [Role::Manager, Role::Client, Role::Worker] {
        let stranger = attacker.forge(
            NodeId(0xbad),
            role,
            if role == Role::Manager { "" } else { "stranger" },
        );
        let why =
            if role == Role::Worker { "belongs to a worker" } else { "does not know this node" };
        assert_no_access(&members[..1], &stranger, &attacker, why).await;
    }

    // The IDs of existing nodes do not help either, because the cluster has recorded their keys.
    let as_alice = attacker.forge(alice, Role::Client, "alice");
    let as_member = attacker.forge(members[1].id.parse().unwrap(), Role::Manager, "");
    for own in [&as_alice, &as_member] {
        assert_no_access(&members, own, &attacker, "newer certificate").await;
    }
    let key = NodeKey::from_der(&read_credentials_in(&files).unwrap().key).unwrap();
    let control = attacker.forge_for(&key, alice, Role::Client, "alice");
    connect(&members[0], &control).await.expect("control: only the key is wrong");
    assert!(
        listener_responds(&members[0], &control, &attacker).await,
        "control: only the key is wrong"
    );

    members[0].cli(&["ca", "rotate", "--stolen", "--keep", "alice", "--yes"]).assert_success();
    // A follower that has not applied the last step yet would give another reason.
    for member in &members {
        member.cli(&["put", "settled", "yes"]).assert_success();
    }
    for own in [&as_alice, &as_member] {
        assert_no_access(&members, own, &attacker, "root").await;
    }

    // The kill would leave the result of a write in progress unknown.
    assert!(legitimate.stop().await > 0);

    // The attacker remains excluded after a restart, and with an old token.
    members[2].running.kill();
    let data_dir = members[2].data_dir.clone();
    members[2] = Member::restart(&data_dir);
    assert_no_access(&members[2..], &as_member, &attacker, "root").await;
    let join = members[0].join_command("four", &old_token, &[]);
    Member::start_command(join, &temp_dir.path().join("four")).unwrap_err().assert_fails(1, &[]);

    ClientFiles(files).cli(&members[1].addr, &["get", "k"]).json();
}

/// Requests a certificate of the new root repeatedly. Returns the number of attempts, and whether
/// any of them succeeded.
struct RenewalAttempts {
    end: Arc<AtomicBool>,
    asking: tokio::task::JoinHandle<(u64, bool)>,
}

impl RenewalAttempts {
    /// Uses the certificate files in `dir`.
    fn start(endpoints: Vec<String>, dir: std::path::PathBuf) -> Self {
        let end = Arc::new(AtomicBool::new(false));
        let ends = end.clone();
        let asking = tokio::spawn(async move {
            let (mut times, mut given) = (0, false);
            while !ends.load(Ordering::Relaxed) {
                given |= renew_once(&endpoints, &dir).await.is_ok();
                times += 1;
            }
            (times, given)
        });
        Self { end, asking }
    }

    async fn stop(self) -> (u64, bool) {
        self.end.store(true, Ordering::Relaxed);
        self.asking.await.unwrap()
    }
}

async fn dial(
    member: &Member,
    own: &Credentials,
    purpose: ConnectionPurpose,
) -> Result<MemberConnection, Error> {
    MemberConnection::connect(std::slice::from_ref(&member.addr), own, purpose).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stolen_root_key_is_replaced_while_a_member_is_offline() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (mut members, attacker) = cluster(temp_dir.path());
    let endpoints = endpoints_of(&members);
    let mut legitimate = Vec::new();
    for name in ["alice", "bob", "carol"] {
        let ClientFiles(files) = ClientFiles::issue(&members[0], name, temp_dir.path(), &[]);
        legitimate.push(LegitimateClient::start(&members, &files).await);
    }
    let alice = read_credentials_in(temp_dir.path().join("alice")).unwrap();
    let token =
        members[0].cli(&["token", "create", "client"]).json()["token"].as_str().unwrap().to_owned();
    let mut off = members.pop().unwrap();
    off.running.kill();

    let written = |name: &str, own: &Credentials| {
        let dir = temp_dir.path().join(name);
        fs::create_dir(&dir).unwrap();
        write_credentials(&dir, own).unwrap();
        dir
    };
    let as_stranger = attacker.forge(NodeId(0xbad), Role::Manager, "");
    let as_off = attacker.forge(off.id.parse().unwrap(), Role::Manager, "");
    let as_alice =
        attacker.forge(Identity::from_cert(&alice.chain[0]).unwrap().node, Role::Client, "alice");
    let (stranger_files, alice_files) =
        (written("stranger", &as_stranger), written("as-alice", &as_alice));
    ClientFiles(stranger_files)
        .cli(&members[0].addr, &["get", "k"])
        .assert_fails(1, &["does not know this node"]);
    for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk] {
        assert_rejected(dial(&members[0], &as_stranger, purpose).await, "does not know this node");
        assert_rejected(dial(&members[0], &as_alice, purpose).await, "client certificate");
        assert_rejected(dial(&members[0], &as_off, purpose).await, "newer certificate");
    }
    // The attacker can't obtain a certificate issued by the cluster, neither by renewal nor with a
    // token.
    assert_rejected(renew_once(&endpoints, &alice_files).await, "newer certificate");
    assert_rejected(
        readmit(&as_alice, &token, &endpoints[..2]).await,
        "newer certificate with another key",
    );

    let renewing = RenewalAttempts::start(endpoints[..2].to_vec(), alice_files.clone());
    let rotated = members[1].cli(&["ca", "rotate", "--stolen", "--yes"]);
    rotated.assert_fails(7, &["without three", "raft-kv node readmit"]);
    let (times, given) = renewing.stop().await;
    assert!(
        times > 0 && !given,
        "the attacker received a certificate of the new root in one of {times} attempts"
    );
    assert_rejected(readmit(&as_alice, &token, &endpoints[..2]).await, "token");

    // The kill takes the quorum away, and would leave the result of a write in progress unknown.
    for writer in legitimate {
        assert!(writer.stop().await > 0);
    }

    // On all members and listeners, even after a restart.
    let data_dir = members[1].data_dir.clone();
    for restarted in [false, true] {
        if restarted {
            members[1].running.kill();
            members[1] = Member::restart(&data_dir);
        }
        for own in [&as_alice, &as_off, &as_stranger] {
            assert_no_access(&members, own, &attacker, "root").await;
            for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk] {
                assert_rejected(dial(&members[1], own, purpose).await, "root");
            }
        }
    }
    let status = members[0].cli(&["ca", "status"]).json();
    assert!(status["rotation"].is_null(), "{status}");
    ClientFiles(temp_dir.path().join("alice"))
        .cli(&members[1].addr, &["put", "k", "v"])
        .assert_success();
}
