//! Removed nodes, unknown nodes and workers with real members: which connections are rejected, how
//! fast, and what a worker can learn.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::future::join_all;
use raft_kv_formats::messages::sample_requests::sample_requests;
use raft_kv_formats::messages::{Joined, Request, ServiceResult};
use raft_kv_net::{ClientCertificate, MemberConnection};
use raft_kv_pki::ext::{CredentialsExt, MemberTokenExt};
use raft_kv_pki::{
    self as pki, ConnectionPurpose, Credentials, Identity, MemberToken, NodeKey, Subject,
};
use raft_kv_remote::find_cluster::connect_with_token;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::*;

use crate::ca::issue::{CertificateSpec, root_key};
use crate::internal_limits::{MAX_WAITING_BYTES, RENEWAL_BURST};
use crate::member::clock::now_seconds;
use crate::member::config::{Overrides, Readmission};
use crate::member::disk::data_dir::DataDir;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::metadata_copies::COPIES_FILE;
use crate::node::Node;
use crate::start::create_member::{NewMember, store_joined_member};
use crate::tests::support;
use crate::tests::support::{
    block_on, config, connect, end, eventually, join, open, put, retried, tuning, until, voters,
};

/// The documented limit is one second. Loaded machines get more time.
const SHORT_TIME: Duration = Duration::from_secs(5);

async fn cluster(dir: &Path) -> Vec<Node> {
    support::cluster(dir, &["manager-alpha", "manager-bravo", "manager-charlie"]).await
}

/// Credentials of a node that is recorded in the cluster.
async fn recorded_credentials(by: &Node, role: Role, name: &str) -> Credentials {
    let (key, id) = (NodeKey::generate(), NodeId(rand::random()));
    let wanted = CertificateSpec::new(id, role, name.to_owned());
    let issued = by.service().ca.issue_request(&wanted, &key.request()).await.unwrap();
    Credentials::new(&key, &issued.chain, &issued.roots)
}

/// Credentials that an attacker with the root key can make.
async fn forged_credentials(by: &Node, role: Role, node: NodeId) -> Credentials {
    let key = NodeKey::generate();
    let trusted = by.service().member.read(raft_kv_store::read::trusted).unwrap();
    let (cluster, name) =
        (by.cluster(), if role == Role::Client { "attacker".into() } else { String::new() });
    let subject = Subject { cluster, node, role, name, hosts: Vec::new() };
    let signer = by.service().ca.leaf_signer();
    let chain =
        signer.sign(trusted.active_root(), &subject, &key.public(), &key.request()).await.unwrap();
    Credentials::new(&key, &chain, &[&trusted.active_root().root])
}

/// Changes nothing, but wakes the tasks that wait for a change of the certificate authority.
async fn wake_renewers(node: &Node) {
    let _ =
        node.service().ca.propose_trust(TrustChange::RemoveExpired { now: now_seconds() }).await;
}

fn record(node: &Node, id: NodeId) -> CertifiedNode {
    node.service().member.read(|view| raft_kv_store::read::node(view, id)).unwrap().unwrap()
}

/// Makes a member renew its certificate, and returns the previous one.
async fn renew_member(node: &Node) -> Credentials {
    let trust = &node.service().member.trust;
    let (old, before) = (trust.credentials(), record(node, node.id()).key);
    // A certificate that is not the one in its record.
    trust.swap(credentials_from(node, SystemTime::now())).unwrap();
    until("the member has renewed its certificate", async || {
        wake_renewers(node).await;
        let record = record(node, node.id());
        record.key != before && record.replaced.is_some()
    })
    .await;
    old
}

/// Another certificate for a member's key, issued when a clock showed `now`.
fn credentials_from(node: &Node, now: SystemTime) -> Credentials {
    let member = &node.service().member;
    let trusted = member.read(raft_kv_store::read::trusted).unwrap();
    let root = root_key(trusted.active_root(), &member.keyring).unwrap().unwrap();
    let old = member.trust.credentials();
    let (own, Identity { cluster, node, role }) =
        (NodeKey::from_der(&old.key).unwrap(), old.identity().unwrap());
    let subject = Subject { cluster, node, role, name: String::new(), hosts: Vec::new() };
    let leaf =
        pki::issue(&root, &subject, &own.public(), now, pki::LEAF_VALIDITY, &mut rand::rng());
    Credentials { chain: vec![leaf.unwrap()], ..old }
}

/// Requests whose results remain useful after the previous certificate is rejected.
fn lasting_requests() -> Vec<Request> {
    let request = NodeKey::generate().request().into();
    vec![
        Request::IssueCertificate {
            name: "attacker".into(),
            role: Role::Client,
            issued_for: IssuedFor::Administrator,
            request,
        },
        Request::Trust(CaRequest::Keys),
        Request::Trust(CaRequest::UnlockKey),
        Request::Trust(CaRequest::Token("manager-1".into())),
        Request::Trust(CaRequest::TokenCreate {
            role: Role::Manager,
            issued_for: IssuedFor::Anyone,
            label: String::new(),
            ttl: 0,
            uses: 0,
        }),
        Request::Trust(CaRequest::NodeReadmit(NodeId(1))),
        Request::MemberAdd { addr: "192.0.2.1:2380".into(), is_learner: true },
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn previous_certificate_gets_nothing_that_lasts() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let client = connect(&node, &renew_member(&node).await).await.unwrap();
    client.get("k").await.unwrap();
    for request in lasting_requests() {
        let answered = client.call(request.clone()).await;
        // Shortly after a renewal, the request is to be repeated with the newest certificate.
        let error = matches!(
            answered,
            Err(Error::NotDone(NotDone::Busy)
                | Error::Rejected(Rejection::CertificateRejected { .. }))
        );
        assert!(error, "{request:?}: {answered:?}");
    }
    end([node]).await;
}

/// A member's previous certificate is still accepted, but must not get a token.
#[tokio::test]
#[ignore = "slow"]
async fn only_the_newest_certificate_gets_the_unlock_key() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let client = connect(&node, &renew_member(&node).await).await.unwrap();
    let client = client.with_timeout(Duration::from_millis(300));
    let result = client.unlock_key().await.map(drop);
    end([node]).await;
    // The member's newest certificate is new, so a request with another one is asked to retry.
    assert!(matches!(result, Err(Error::NotDone(_))));
}

/// Renews the certificate of a client.
async fn renew_client(node: &Node, old: &Credentials) -> Credentials {
    let (client, key) = (connect(node, old).await.unwrap(), NodeKey::generate());
    let reply =
        client.trust(CaRequest::Renew { request: key.request().into() }).await.unwrap().body;
    let CaResponse::Certificate { chain, .. } = reply else { panic!("{reply:?}") };
    Credentials::new(&key, &chain, &old.roots)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_clients_earlier_certificate_works_until_it_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let old = recorded_credentials(&node, Role::Client, "tool").await;
    let new = renew_client(&node, &old).await;
    assert_eq!(record(&node, id_of(&old)).replaced, None);

    // The new certificate was first used ten minutes ago.
    let nodes = vec![(id_of(&new), pki::key_digest_of(&new.chain[0]).unwrap())];
    let used = TrustChange::Confirmed { nodes, now: now_seconds() - 600 };
    node.service().ca.propose_trust(used).await.unwrap();
    let open = dial(&node, &old, ConnectionPurpose::Client).await.unwrap();

    let revoked_by_old = connect(&node, &old).await.unwrap().revoke_earlier_certificates().await;
    assert_rejected(revoked_by_old, "newest certificate");
    connect(&node, &new).await.unwrap().revoke_earlier_certificates().await.unwrap();
    assert_closes(&open).await;
    assert_rejected(dial(&node, &old, ConnectionPurpose::Client).await, "newer certificate");

    // Members notice the first use by themselves.
    let newest = renew_client(&node, &new).await;
    dial(&node, &newest, ConnectionPurpose::Client).await.unwrap();
    eventually("the first use is recorded", async || {
        wake_renewers(&node).await;
        record(&node, id_of(&new)).replaced
    })
    .await;
    end([node]).await;
}

/// Regression test: the returning member knows none of the keys that the others use now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_accepts_certificates_that_were_renewed_while_it_was_off() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path()).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    for _ in 0..2 {
        for node in &nodes {
            renew_member(node).await;
        }
    }
    nodes[0].client().put("k", "v").await.unwrap();
    let restarted = open(&dir.path().join("manager-charlie")).await;
    eventually("the member has caught up", async || {
        restarted.client().get("k").await.ok().flatten()
    })
    .await;
    nodes.push(restarted);
    end(nodes).await;
}

/// Starts members whose certificates were issued while all clocks were 100 days ahead. Returns
/// whether they get valid ones.
async fn future_certificates_are_replaced(names: &[&str]) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let ahead = SystemTime::now() + Duration::from_secs(100 * 86_400);
    let nodes = support::cluster(dir.path(), names).await;

    let issued: Vec<Credentials> = nodes.iter().map(|node| credentials_from(node, ahead)).collect();
    end(nodes).await;

    let mut nodes = Vec::new();
    for (name, credentials) in names.iter().zip(&issued) {
        let dir = dir.path().join(name);
        Keystore::open(&dir, None).unwrap().save(credentials).unwrap();
        // They contain the previous certificate, which would be restored.
        std::fs::remove_file(dir.join(COPIES_FILE)).unwrap();
        let Ok(node) = Node::open(&dir, Overrides::default(), tuning()).await else { return false };
        nodes.push(node);
    }

    let own = nodes[0].client();
    eventually("the cluster accepts writes", async || own.put("k", "v").await.ok()).await;

    let is_valid =
        |node: &Node| node.trust().credentials().check_date(SystemTime::now(), "").is_ok();
    let all_valid = nodes.iter().all(is_valid);

    // The same while a member runs.
    nodes[0].trust().swap(credentials_from(&nodes[0], ahead)).unwrap();
    until("the certificate is replaced", async || is_valid(&nodes[0])).await;

    end(nodes).await;
    all_valid
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_replace_certificates_that_are_not_valid_yet() {
    assert!(
        future_certificates_are_replaced(&["manager-alpha", "manager-bravo", "manager-charlie"])
            .await
    );
}

/// The clocks were wrong while it joined. Without data, it can't replace its certificate itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn new_member_with_a_future_certificate_gets_another_one_with_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), "manager-alpha");
    let alpha = Node::create(first.clone()).await.unwrap();
    alpha.client().put("k", "v").await.unwrap();
    let text = alpha.client().join_token(Role::Manager).await.unwrap();
    let (token, endpoints) = (text.parse::<MemberToken>().unwrap(), [alpha.addr().to_owned()]);
    let new = NewMember::prepare(config(dir.path(), "manager-bravo")).unwrap();
    let connecting = connect_with_token(&token, &endpoints);
    let (key, joined) = new.ask_to_join(&token.secret(), connecting).await.unwrap();
    let issuer = &alpha.service().member;
    let trusted = issuer.read(raft_kv_store::read::trusted).unwrap();
    let root = root_key(trusted.active_root(), &issuer.keyring).unwrap().unwrap();
    let subject = Subject {
        cluster: joined.cluster,
        node: joined.node,
        role: Role::Manager,
        name: String::new(),
        hosts: Vec::new(),
    };
    let ahead = SystemTime::now() + Duration::from_secs(100 * 86_400);
    let leaf =
        pki::issue(&root, &subject, &key.public(), ahead, pki::LEAF_VALIDITY, &mut rand::rng());
    let joined = Joined { chain: vec![leaf.unwrap().into()], ..joined };
    let settings = new.node_config(joined.cluster, joined.node);
    store_joined_member(&new.staging, &tuning(), &key, joined, settings).unwrap();
    drop(new);
    end([alpha]).await;

    // It waits until another member responds.
    let overrides = Overrides::default().readmission(Readmission::new(text));
    let bravo = Node::open(&dir.path().join("manager-bravo"), overrides, tuning()).await.unwrap();
    let alpha = retried(|| Node::open(&first.data_dir, Overrides::default(), tuning())).await;
    eventually("the member has its data", async || bravo.client().get("k").await.ok().flatten())
        .await;
    end([bravo, alpha]).await;
}

fn id_of(credentials: &Credentials) -> NodeId {
    Identity::from_cert(&credentials.chain[0]).unwrap().node
}

async fn dial(
    to: &Node,
    own: &Credentials,
    purpose: ConnectionPurpose,
) -> Result<MemberConnection, Error> {
    MemberConnection::connect(&[to.addr().to_owned()], own, purpose).await
}

async fn assert_closes(connection: &MemberConnection) {
    let closed = async {
        while !connection.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SHORT_TIME, closed).await.expect("the member closes the connection");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn new_member_serves_watches() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let header = first.client().put_with(put("k", "v")).await.unwrap().header;
    let second = join(&first, config(dir.path(), "manager-bravo")).await;
    // The second member has no state yet. The watch waits for it.
    let request = WatchRequest::key("k").from_revision(header.revision);
    let mut watch =
        second.client().with_timeout(Duration::from_secs(30)).watch(request).await.unwrap();
    let batch = tokio::time::timeout(Duration::from_secs(30), watch.next())
        .await
        .expect("it comes")
        .unwrap();
    assert!(
        matches!(batch, Some(WatchBatch::Changes(changes)) if changes[0].events[0].kv.value == "v")
    );
    end([second, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn removed_client_is_rejected_by_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path()).await;
    let gone = recorded_credentials(&nodes[0], Role::Client, "gone").await;
    let stays = recorded_credentials(&nodes[0], Role::Client, "stays").await;

    let mut open = Vec::new();
    for node in &nodes {
        let client = connect(node, &gone).await.unwrap();
        let watch = client.watch(WatchRequest::prefix("k")).await.unwrap();
        let idle = dial(node, &gone, ConnectionPurpose::Client).await.unwrap();
        client.put("k", "v").await.unwrap();
        let other = dial(node, &stays, ConnectionPurpose::Client).await.unwrap();
        open.push((watch, idle, other));
    }

    let began = Instant::now();
    nodes[1].client().remove_node(id_of(&gone)).await.unwrap();

    for (watch, idle, other) in &mut open {
        let ended = async { while watch.next().await.is_ok_and(|batch| batch.is_some()) {} };
        tokio::time::timeout(SHORT_TIME, ended).await.expect("its streams end");
        assert_closes(idle).await;
        assert!(!other.is_closed(), "other clients keep their connections");
    }
    eprintln!("a removed client's streams ended on all members after {:?}", began.elapsed());

    for node in &nodes {
        assert_rejected(dial(node, &gone, ConnectionPurpose::Client).await, "was removed");
        assert_rejected(dial(node, &gone, ConnectionPurpose::Peer).await, "does not allow");
    }
    assert_rejected(nodes[2].client().remove_node(id_of(&gone)).await, "was removed");

    // The certificate is also rejected after a restart.
    let (node, data) = (nodes.remove(0), dir.path().join("manager-alpha"));
    node.shutdown().await.unwrap();
    let again = support::open(&data).await;
    assert_rejected(dial(&again, &gone, ConnectionPurpose::Client).await, "was removed");

    eventually("the other client can connect", async || {
        dial(&again, &stays, ConnectionPurpose::Client).await.ok()
    })
    .await;

    nodes.insert(0, again);
    end(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn removed_member_is_rejected_by_all_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path()).await;
    let (out, id) = (nodes[2].service().member.trust.credentials(), nodes[2].id());
    let client = recorded_credentials(&nodes[0], Role::Client, "tool").await;

    let own = nodes[0].client();
    assert_rejected(own.readmit_node(NodeId(77)).await, "there is no node");
    own.readmit_node(id_of(&client)).await.unwrap();

    let status = own.ca_status().await.unwrap();
    let record = status.nodes.iter().find(|node| node.id == id_of(&client)).unwrap();
    let left = record.readmit.unwrap().duration_since(status.now).unwrap().as_secs();
    assert!((86_000..87_000).contains(&left), "{record:?}");

    let streams = [
        dial(&nodes[0], &out, ConnectionPurpose::Client).await.unwrap(),
        dial(&nodes[1], &out, ConnectionPurpose::Client).await.unwrap(),
    ];
    assert_rejected(own.remove_node(id).await, "`raft-kv member rm`");
    assert_rejected(own.remove_member(id, false).await, "`force`");
    own.remove_member(id, true).await.unwrap();

    for stream in streams {
        assert_closes(&stream).await;
    }
    let stopped = tokio::time::timeout(Duration::from_secs(30), nodes[2].stopped()).await.unwrap();
    assert!(stopped.to_string().contains("removed"), "{stopped}");

    for node in &nodes[..2] {
        for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client]
        {
            assert_rejected(dial(node, &out, purpose).await, "was removed");
        }
    }
    assert_rejected(own.readmit_node(id).await, "must join again");

    drop(nodes.pop());
    end(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn forged_certificates_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path()).await;

    let mut tries = tokio::task::JoinSet::new();
    for (number, node) in nodes.iter().enumerate() {
        for (role, purposes) in [
            (
                Role::Manager,
                &[ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client][..],
            ),
            (Role::Client, &[ConnectionPurpose::Client]),
        ] {
            for purpose in purposes {
                let attacker = forged_credentials(node, role, NodeId(0xbad + number as u64)).await;
                let (to, purpose) = (vec![node.addr().to_owned()], *purpose);
                tries.spawn(async move {
                    MemberConnection::connect(&to, &attacker, purpose).await.map(drop)
                });
            }
        }
    }

    while let Some(tried) = tries.join_next().await {
        assert_rejected(tried.unwrap(), "does not know this node");
    }

    // The ID of a recorded node is useless without its key.
    let client = recorded_credentials(&nodes[0], Role::Client, "climber").await;
    for (role, id, purpose) in [
        (Role::Manager, nodes[1].id(), ConnectionPurpose::Peer),
        (Role::Manager, nodes[1].id(), ConnectionPurpose::Client),
        (Role::Client, id_of(&client), ConnectionPurpose::Client),
    ] {
        let attacker = forged_credentials(&nodes[0], role, id).await;
        assert_rejected(dial(&nodes[0], &attacker, purpose).await, "newer certificate");
    }

    // A recorded node can't use a role other than its own.
    let climbed = forged_credentials(&nodes[0], Role::Manager, id_of(&client)).await;
    for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client] {
        assert_rejected(dial(&nodes[1], &climbed, purpose).await, "was not given that role");
    }

    end(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_joining_member_admits_no_forged_certificate() {
    use ConnectionPurpose::{Bulk, Client, Peer};

    let dir = tempfile::tempdir().unwrap();
    let leader = support::cluster(dir.path(), &["a"]).await.remove(0);
    // The new member has no state for as long as it has no room for the snapshot.
    let free = Arc::new(AtomicU64::new(0));
    let tuning = support::tuning().free_space(support::free_space(&free));
    let new = support::join(&leader, support::config(dir.path(), "b").tuning(tuning)).await;

    let attempts = [NodeId(0xbad), leader.id(), new.id()].map(async |id| {
        let attacker = forged_credentials(&leader, Role::Manager, id).await;
        join_all([Peer, Bulk, Client].map(|purpose| dial(&new, &attacker, purpose))).await
    });
    for attempt in join_all(attempts).await.into_iter().flatten() {
        assert!(matches!(attempt, Err(Error::NotDone(_))), "{attempt:?}");
    }
    dial(&new, &new.trust().credentials(), Client).await.unwrap();

    // An honest node moves on to the next member.
    let token = leader.client().join_token(Role::Client).await.unwrap();
    let endpoints = [&new, &leader].map(|node| node.addr().to_owned());
    crate::enroll(&token, &endpoints, "honest").await.unwrap();

    free.store(1 << 40, Ordering::Relaxed);
    support::wait_for_voters(&leader.client(), 2).await;
    end([leader, new]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_on_behalf_of_a_removed_node_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = support::cluster(dir.path(), &["a"]).await.remove(0);
    let caller = recorded_credentials(&node, Role::Client, "scheduler").await;
    let certificate = ClientCertificate::from_leaf(&caller.chain[0]).unwrap();
    let on_behalf = node.local().with_certificate(&certificate).unrestricted();
    on_behalf.put("k", "before").await.unwrap();

    node.client().remove_node(id_of(&caller)).await.unwrap();
    assert_rejected(on_behalf.put("k", "after").await, "was removed");
}

/// Appends everything that arrives on a stream, until it ends or pauses.
async fn all_bytes(dialer: &MemberConnection, call: &Request, received: &mut Vec<u8>) {
    let mut note = |error: &Error| {
        received.extend_from_slice(format!("{error} {error:?}").as_bytes());
        received.extend_from_slice(
            &Err::<(Header, raft_kv_formats::messages::Response), _>(error.clone()).to_bytes(),
        );
    };

    let mut stream = match dialer.open_stream(call.to_bytes()).await {
        Ok(stream) => stream,
        Err(error) => return note(&error),
    };
    stream.finish();

    let mut frames = Vec::new();
    // Streams that never end are read for a limited time.
    while let Ok(next) = tokio::time::timeout(Duration::from_millis(1500), stream.next()).await {
        match next {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => break,
            Err(error) => {
                note(&error);
                break;
            }
        }
    }

    for frame in frames {
        received.extend_from_slice(
            format!("{:?}", ServiceResult::from_bytes(frame.clone())).as_bytes(),
        );
        received.extend_from_slice(&frame);
    }
}

/// Byte sequences that reveal the address, name or id of a manager.
fn secrets(node: &Node) -> Vec<Vec<u8>> {
    let (id, port) = (node.id(), node.addr().rsplit_once(':').unwrap().1.to_owned());
    vec![
        node.addr().as_bytes().to_vec(),
        format!(":{port}").into_bytes(),
        node.name().as_bytes().to_vec(),
        id.to_string().into_bytes(),
        id.0.to_string().into_bytes(),
        id.0.to_be_bytes().to_vec(),
        id.0.to_le_bytes().to_vec(),
        id.to_bytes().to_vec(),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn workers_learn_nothing_about_managers() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path()).await;
    let worker = recorded_credentials(&nodes[0], Role::Worker, "rack-7").await;
    let token = nodes[0].client().join_token(Role::Worker).await.unwrap();
    let token: pki::JoinToken = token.parse().unwrap();
    // The worker does not connect to these managers.
    let hidden: Vec<(String, Vec<u8>)> = nodes[1..]
        .iter()
        .flat_map(|node| secrets(node).into_iter().map(|secret| (node.name().to_owned(), secret)))
        .collect();
    let dialled = secrets(&nodes[0]);
    let mut received = Vec::new();
    // The certificates in the handshake, which joining nodes can see as well.
    let credentials = nodes[0].service().member.trust.credentials();
    let certificates = credentials.split_chain().0.iter().chain(&credentials.roots);
    let public_bytes: Vec<u8> = certificates.flatten().copied().collect();
    let calls = sample_requests(nodes[1].id(), &token.secret.to_text());
    for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client] {
        let error = dial(&nodes[0], &worker, purpose).await.unwrap_err();
        received.extend_from_slice(format!("{error} {error:?}").as_bytes());
    }
    for call in &calls {
        let joiner = MemberConnection::join(&[nodes[0].addr().to_owned()], &token).await.unwrap();
        all_bytes(&joiner, call, &mut received).await;
    }
    assert!(voters(&nodes[0].client()).await == 3, "a worker has changed the membership");

    // The watch that the client port serves: behind a relay, without a leader, and after a
    // shutdown.
    let local = nodes[0].local();
    let key = pki::key_digest_of(&worker.chain[0]).unwrap();
    let certificate = ClientCertificate::new(worker.identity().unwrap(), key);
    let mut watch = async || {
        let relay = vec!["192.0.2.1:2379".to_owned()];
        let trust = async { local.watch_trust(&certificate, relay).await?.next().await }.await;
        received.extend_from_slice(format!("{trust:?}").as_bytes());
    };
    watch().await;
    while let Some(node) = nodes.pop() {
        node.shutdown().await.unwrap();
        watch().await;
    }
    assert!(received.len() > 5_000, "{} bytes", received.len());
    // Of the manager that it connected to, it knows the address, and sees the ID in the
    // certificate.
    let is_in =
        |secret: &Vec<u8>, all: &Vec<u8>| all.windows(secret.len()).any(|part| part == secret);
    assert!(dialled.iter().any(|secret| is_in(secret, &public_bytes)), "the search finds the ID");
    assert!(
        !dialled[..3].iter().any(|secret| is_in(secret, &public_bytes)),
        "address or name in a certificate"
    );
    let learned = dialled[2..].iter().find(|secret| is_in(secret, &received));
    assert_eq!(learned, None, "a response contains the name or the ID of the manager");
    received.extend_from_slice(&public_bytes);
    for (name, secret) in &hidden {
        let leak = received.windows(secret.len()).position(|part| part == secret);
        let around = leak.map(|at| {
            String::from_utf8_lossy(
                &received[at.saturating_sub(200)..][..400.min(received.len() - at)],
            )
            .into_owned()
        });
        assert_eq!(around, None, "{:?} of {name}", String::from_utf8_lossy(secret));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_a_worker_that_connects_directly_learns_addresses() {
    const ADDR: &str = "127.0.0.1:2379";
    let dir = tempfile::tempdir().unwrap();
    let addr: std::net::SocketAddr = ADDR.parse().unwrap();
    // The library only advertises this address; nothing listens on it.
    let node = Node::create(config(dir.path(), "manager-alpha").client_addr(addr)).await.unwrap();
    node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();

    let worker = recorded_credentials(&node, Role::Worker, "rack-7").await;
    let certificate = ClientCertificate::new(worker.identity().unwrap(), Default::default());
    let learned = async |endpoint: &str| {
        let watch = node.local().watch_trust(&certificate, vec![endpoint.to_owned()]).await;
        watch.unwrap().next().await.unwrap().unwrap().managers
    };

    assert_eq!(learned(ADDR).await, [ADDR]);
    assert!(learned("192.0.2.1:2379").await.is_empty(), "through a relay");
    node.service().member.trust.hide_addresses();
    assert!(learned(ADDR).await.is_empty(), "with hidden addresses");
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replayed_signing_request_does_not_prove_an_identity() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();
    let token = node.client().join_token(Role::Client).await.unwrap();
    let endpoints = [node.addr().to_owned()];
    let next_key = pki::NodeKey::generate();
    let readmit = async |old: &Credentials| {
        raft_kv_remote::enroll::request_readmission(old, &next_key, &token, &endpoints).await
    };

    let victim = recorded_credentials(&node, Role::Client, "victim").await;
    readmit(&victim).await.unwrap();

    let attacker = forged_credentials(&node, Role::Client, id_of(&victim)).await;
    assert_rejected(readmit(&attacker).await, "another key");
    readmit(&victim).await.expect("the node itself can repeat its request");
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_burst_that_exceeds_the_share_of_its_node_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let identity = Identity { cluster: node.cluster(), node: node.id(), role: Role::Manager };
    let client = node
        .local()
        .patient()
        .with_certificate(&ClientCertificate::new(identity, Default::default()));
    let puts = (0..48).map(|_| client.put("key", vec![0; MAX_WAITING_BYTES / 64]));
    futures_util::future::try_join_all(puts).await.unwrap();
    node.shutdown().await.unwrap();
}

/// Regression test: the next process used to rename a RocksDB file that the previous one still had
/// open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn open_watch_keeps_the_data_directory_locked() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let watch = node.client().watch(WatchRequest::new(KeyRange::all())).await.unwrap();
    let data_dir = dir.path().join("manager-alpha");
    drop(node);
    let busy = DataDir::open(&data_dir).unwrap_err().to_string();
    assert!(busy.contains("another process uses it"), "{busy}");
    drop(watch);
    eventually("the directory is free", async || DataDir::open(&data_dir).ok()).await;
    open(&data_dir).await.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_rejects_port_0_and_a_different_name() {
    let dir = tempfile::tempdir().unwrap();
    let original = config(dir.path(), "a");
    Node::start(original.clone()).await.unwrap().shutdown().await.unwrap();

    let mut any_port = original.clone();
    any_port.listen_addr.set_port(0);
    let renamed = crate::Config { name: "b".into(), ..original };

    for (config, expected) in [(any_port, "choose a fixed port"), (renamed, "member a, not b")] {
        let error = Node::start(config).await.map(drop).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// RocksDB aborts a process that exits while a database is open.
#[test]
#[ignore = "slow"]
fn a_dropped_member_leaves_no_open_database() {
    let dir = tempfile::tempdir().unwrap();
    for (name, held_for) in [("a", None), ("b", Some(0)), ("c", Some(500))] {
        block_on(async {
            let node = Node::create(config(dir.path(), name)).await.unwrap();
            node.client().put("key", "value").await.unwrap();

            // Like a controller in the middle of a request: nothing joins this thread.
            if let Some(milliseconds) = held_for {
                let service = node.service().clone();
                std::thread::spawn(move || {
                    std::thread::sleep(Duration::from_millis(milliseconds));
                    drop(service);
                });
            }
        });
        let result = DataDir::open(&dir.path().join(name));
        assert!(result.is_ok(), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shutdown_releases_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let data_dir = dir.path().join("manager-alpha");
    for _ in 0..3 {
        let client = node.client();
        client.put("key", "value").await.unwrap();
        node.shutdown().await.unwrap();
        client.get("key").await.unwrap_err();
        let result = DataDir::open(&data_dir);
        assert!(result.is_ok(), "{result:?}");
        drop(result);
        node = open(&data_dir).await;
    }
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_earlier_key_cannot_use_up_the_renewals_of_its_client() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let stolen = recorded_credentials(&node, Role::Client, "tool").await;
    let current = renew_client(&node, &stolen).await;

    let thief = connect(&node, &stolen).await.unwrap();
    for _ in 0..2 * RENEWAL_BURST {
        let renewal = CaRequest::Renew { request: NodeKey::generate().request().into() };
        assert_rejected(thief.trust(renewal).await, "newer certificate");
        assert_rejected(thief.revoke_earlier_certificates().await, "newest certificate");
    }
    assert_eq!(record(&node, id_of(&current)).error, "");

    let newest = renew_client(&node, &current).await;
    connect(&node, &newest).await.unwrap().revoke_earlier_certificates().await.unwrap();
    end([node]).await;
}

/// A request whose response was lost may be repeated, but it needs neither a certificate nor a token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn readmissions_count_towards_the_limit_on_renewals() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "manager-alpha")).await.unwrap();
    let old = recorded_credentials(&node, Role::Worker, "worker").await;
    let request = Bytes::from(NodeKey::generate().request());
    let certificate = ClientCertificate::from_leaf(&old.chain[0]).unwrap();
    node.local().serve_renewal(certificate, request.clone()).await.unwrap();

    let repeated = ReadmitRequest {
        secret: SecretString::default(),
        proof: pki::sign_possession_proof(&old.key, &request).unwrap().into(),
        old: old.chain[0].clone().into(),
        request,
    };
    let from = ([127, 0, 0, 1], 1).into();
    let mut last = Ok(CaResponse::Done);
    for _ in 0..10 * RENEWAL_BURST {
        last = node.local().serve_readmission(from, repeated.clone()).await;
        if last.is_err() {
            break;
        }
    }
    assert!(matches!(last, Err(Error::NotDone(_))), "{last:?}");
    end([node]).await;
}
