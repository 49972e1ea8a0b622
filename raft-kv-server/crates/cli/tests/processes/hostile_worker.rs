//! A worker with a valid certificate that tries to access everything: every gRPC method, every path
//! of the JSON gateway, and its own method with IDs of other nodes. All attempts must be rejected in
//! the same way, whether the data exists or not, and must change nothing.
//!
//! The methods come from the generated descriptors, and the paths from the gateway's source. New ones
//! are therefore tested without being listed here.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::SystemTime;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;
use raft_kv::certificates::IssuedFor;
use raft_kv::orchestration::session::{Dispatcher, SessionOpening, SessionSettings};
use raft_kv::orchestration::{Task, TaskState, TaskStatus};
use raft_kv::{Config, Credentials, KeyRange, Node, NodeId, PutRequest, RangeRequest, Role};
use raft_kv_grpc::raftkv::session_request::Payload as WorkerMessage;
use raft_kv_grpc::raftkv::session_response::Payload as ManagerMessage;
use raft_kv_grpc::raftkv::{
    OpenSession, SessionRequest, SessionResponse, WorkerDescription, WorkerHeartbeat, WorkerReport,
    WorkerTaskStatus,
};
use raft_kv_grpc::worker_client::channel;
use raft_kv_pki::ConnectionPurpose;
use raft_kv_server::listener::ClientListener;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use crate::network::connections::{self, PresentedCertificate};
use crate::process::{free_address, with_deadline};
use crate::protos::{WORKER_SESSION, frame, framed, grpc_methods};
use crate::workers::FirstMember;

/// A member with its client listener, tasks of two workers, and a user's key. One of the workers is
/// hostile.
struct HostileWorkerFixture {
    first: FirstMember,
    own: Credentials,
    id: NodeId,
    other: NodeId,
    /// The resume token of the other worker's session.
    token: Bytes,
}

fn task(id: &str, node: NodeId) -> Task {
    Task::new(format!("service-of-{id}"), 1, format!("spec-of-{id}"))
        .id(id)
        .node(node)
        .labels(vec![("rack".into(), format!("label-of-{id}"))])
        .status(TaskStatus::new(TaskState::Assigned, SystemTime::now()))
}

impl HostileWorkerFixture {
    async fn new() -> Self {
        let first = FirstMember::new(SessionSettings::default()).await;
        let (own, id) = first.worker("hostile").await;
        let (_, other) = first.worker("victim-of-it").await;

        let orch = &first.orch;
        orch.create_task(task("mine", id)).await.unwrap();
        orch.create_task(task("theirs", other)).await.unwrap();
        orch.describe_worker(other, "victim-of-it".into(), Bytes::from_static(b"kept"))
            .await
            .unwrap();

        let client = first.node.client();
        client.put_with(PutRequest::new("user/key", "user-value")).await.unwrap();
        client
            .create_token(Role::Manager, IssuedFor::Anyone, "new-manager", None, None)
            .await
            .unwrap();

        let dispatcher = Dispatcher::new(orch.clone(), SessionSettings::default());
        let description = raft_kv::orchestration::WorkerDescription::new("victim-of-it", "kept");
        let token = dispatcher
            .open(SessionOpening::new(other, "victim-of-it").description(description))
            .await
            .unwrap()
            .next()
            .await
            .unwrap()
            .results_in;
        Self { first, own, id, other, token }
    }

    async fn channel(&self) -> Channel {
        channel(&self.first.entry(), &self.own).await.unwrap()
    }

    /// All stored keys except those of the hostile worker, those that the leader's node supervision
    /// writes, and session keys, which expire.
    async fn stored_by_others(&self) -> BTreeMap<Bytes, Bytes> {
        let all = RangeRequest::new(KeyRange::all());
        let found = self.first.node.client().range(all).await.unwrap().body;
        let (own, other) = (self.id.to_string(), self.other.to_string());
        let is_others = |key: &[u8]| {
            let key = String::from_utf8_lossy(key);
            let duty = ["_rk/f".to_owned(), "_rk/k".to_owned(), format!("_rk/w/{other}")];
            !key.contains(&own)
                && !key.contains("mine")
                && !key.starts_with("_rk/a/")
                && !duty.iter().any(|duty| *duty == key)
        };
        let kvs = found.kvs.into_iter().filter(|kv| is_others(&kv.key));
        kvs.map(|kv| (kv.key, [kv.value.as_ref(), &kv.mod_revision.to_le_bytes()].concat().into()))
            .collect()
    }

    /// Values that must not appear in any response to the hostile worker.
    fn secrets(&self) -> Vec<Vec<u8>> {
        let (node, other) = (&self.first.node, self.other);
        let port = |addr: &str| format!(":{}", addr.rsplit_once(':').unwrap().1).into_bytes();
        let mut all = vec![
            node.addr().as_bytes().to_vec(),
            port(node.addr()),
            node.name().as_bytes().to_vec(),
            node.id().to_string().into_bytes(),
            node.id().0.to_string().into_bytes(),
            node.id().0.to_le_bytes().to_vec(),
            node.id().0.to_be_bytes().to_vec(),
            node.cluster().0.to_string().into_bytes(),
        ];
        all.extend(self.secrets_of_other_users());
        all.extend([other.0.to_le_bytes().to_vec(), other.0.to_be_bytes().to_vec()]);
        all
    }

    /// Values that belong to another worker or to a user.
    fn secrets_of_other_users(&self) -> Vec<Vec<u8>> {
        let other = self.other;
        let args = ["theirs", "victim-of-it", "user/key", "user-value", "new-manager"];
        let ids = [other.to_string(), other.0.to_string()];
        args.iter()
            .map(|word| word.as_bytes().to_vec())
            .chain(ids.map(String::into_bytes))
            .collect()
    }
}

fn assert_no_secrets(what: &str, received: &[u8], secrets: &[Vec<u8>]) {
    for secret in secrets {
        let there = memchr::memmem::find(received, secret).is_some();
        assert!(!there, "{what} tells {}: {}", secret.escape_ascii(), received.escape_ascii());
    }
}

/// The bodies sent to every method: nothing, an empty message, a range of all keys, the ID of
/// another worker's task, another worker's node ID, and invalid data.
fn bodies(fixture: &HostileWorkerFixture) -> Vec<Vec<u8>> {
    // The first two fields as bytes. Depending on the method they are a range of all keys, a key
    // and a value, or a name and a password.
    let all_keys = [0x0a, 1, 0, 0x12, 1, 0];
    let name = [&[0x0a, 6][..], b"theirs"].concat();
    let mut id = vec![0x08];
    prost::encoding::encode_varint(fixture.other.0, &mut id);
    vec![
        Vec::new(),
        framed(&[]),
        framed(&all_keys),
        framed(&name),
        framed(&id),
        framed(&[0xff; 40]),
        frame(0, u32::MAX, &[0; 40]),
        frame(1, 5, &[9; 5]),
        vec![7; 100_000],
    ]
}

/// The complete response without the date: status, headers, body and trailers.
async fn send_raw(
    channel: &mut Channel,
    path: &str,
    content: Option<&str>,
    body: Vec<u8>,
) -> Vec<u8> {
    let mut request = http::Request::post(path).header("authorization", "root");
    if let Some(content) = content {
        request = request.header("content-type", content);
    }
    let request = request.body(tonic::body::Body::new(Full::new(Bytes::from(body)))).unwrap();

    let ready = with_deadline(path, channel.ready()).await.unwrap();
    let response = with_deadline(path, ready.call(request)).await.unwrap();
    let (head, body) = response.into_parts();

    let mut received = format!("{}\n", head.status.as_u16()).into_bytes();
    let mut note = |headers: &http::HeaderMap| {
        for (name, value) in headers.iter().filter(|(name, _)| *name != http::header::DATE) {
            received.extend_from_slice(format!("{name}: ").as_bytes());
            received.extend_from_slice(value.as_bytes());
            received.push(b'\n');
        }
    };
    note(&head.headers);

    // The stream was reset, so there is no further data.
    let Ok(all) = with_deadline(path, body.collect()).await else { return received };
    if let Some(trailers) = all.trailers() {
        note(trailers);
    }
    received.extend_from_slice(&all.to_bytes());
    received
}

/// The paths of the gateway without their prefixes, and a few other texts from its source.
fn gateway_paths() -> Vec<&'static str> {
    let texts = include_str!("../../../../src/gateway/mod.rs").split('"').skip(1).step_by(2);
    texts.filter(|text| text.starts_with(|first: char| first.is_ascii_lowercase())).collect()
}

/// Sends every body to every path. The responses must contain no secrets and be equal. Returns the
/// response.
async fn uniform_response<'a>(
    fixture: &HostileWorkerFixture,
    paths: impl IntoIterator<Item = &'a String>,
    bodies: &[(Option<&str>, Vec<u8>)],
) -> String {
    let (secrets, mut channel) = (fixture.secrets(), fixture.channel().await);
    let mut responses = BTreeSet::new();
    for path in paths {
        for (content, body) in bodies {
            let received = send_raw(&mut channel, path, *content, body.clone()).await;
            assert_no_secrets(path, &received, &secrets);
            responses.insert(Bytes::from(received));
        }
    }
    assert_eq!(responses.len(), 1, "{responses:?}");
    String::from_utf8(responses.pop_first().unwrap().into()).unwrap()
}

/// Every connection reveals a member's certificate. Only a client that asks for one of the member's
/// host names sees them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn handshakes_reveal_no_names_of_members() {
    let temp_dir = tempfile::tempdir().unwrap();
    let listen: SocketAddr = free_address().parse().unwrap();
    let config = Config::new(temp_dir.path().join("one"), "first-member", listen)
        .advertise_addr(format!("peer-one.internal:{}", listen.port()))
        .client_addr(SocketAddr::from(([127, 0, 0, 1], 0)))
        .advertise_client_addr("entry-one.internal:2379".to_owned());
    let node = Node::create(config).await.unwrap();
    let listener = ClientListener::open(&node).unwrap();

    let token = node.client().join_token(Role::Worker).await.unwrap();
    let own =
        raft_kv_worker::certificate::enroll(&token, &[listener.addr().to_string()], "hostile")
            .await
            .unwrap();
    let (own, tcp) = (PresentedCertificate::from(&own), listener.addr());
    let secrets = ["first-member", "peer-one", "entry-one"].map(|name| name.as_bytes().to_vec());

    for host in ["raft-kv", "127.0.0.1", "unknown.internal"] {
        let certificates =
            with_deadline(host, connections::listener_certificates(tcp, &own, host)).await;
        assert_no_secrets(host, &certificates, &secrets);
    }
    for purpose in ConnectionPurpose::ALL {
        let certificates =
            with_deadline("QUIC", connections::quic_certificates(listen, &own, purpose)).await;
        assert_no_secrets(&format!("{purpose:?}"), &certificates, &secrets);
    }

    let certificates = connections::listener_certificates(tcp, &own, "entry-one.internal").await;
    assert!(certificates.windows(9).any(|part| part == b"entry-one"), "the search finds names");

    listener.close().await;
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_methods_and_paths_are_rejected_uniformly() {
    let fixture = HostileWorkerFixture::new().await;
    let before = fixture.stored_by_others().await;
    let mut grpc = grpc_methods();
    assert!(grpc.remove(WORKER_SESSION) && grpc.len() > 50);
    grpc.retain(|path| !path.starts_with("/raftkv.v1.CertificateService/"));
    let more = [
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        "/raftkv.v1.CertificateService/Nothing",
        "/raftkv.v1.WorkerService/Nothing",
        "/raftkv.v1.WorkerService/Session/",
        "/raftkv.v1.WorkerService/session",
        "//raftkv.v1.WorkerService/Session",
        "/no.Service/Nothing",
    ];
    grpc.extend(more.map(str::to_owned));
    let bodies: Vec<_> =
        bodies(&fixture).into_iter().map(|body| (Some("application/grpc"), body)).collect();
    let rejection = uniform_response(&fixture, &grpc, &bodies).await;
    assert!(
        rejection.starts_with("200\n") && rejection.contains("grpc-status: 7\n"),
        "{rejection}"
    );
    assert!(rejection.contains("not%20permitted%20with%20this%20certificate"), "{rejection}");

    let pages = [
        "/",
        "/metrics",
        "/health",
        "/version",
        "/debug/pprof/",
        "/nothing",
        "/v3/",
        "/v3/nothing",
    ];
    let mut paths: Vec<String> = pages.map(str::to_owned).into();
    let gateway = gateway_paths();
    assert!(gateway.len() > 80 && gateway.contains(&"kv/range"), "{gateway:?}");
    paths
        .extend(gateway.iter().flat_map(|path| [format!("/v3/{path}"), format!("/v3beta/{path}")]));
    paths.push(WORKER_SESSION.to_owned());
    let bodies = [
        (Some("application/json"), br#"{"key":"AA==","range_end":"AA=="}"#.to_vec()),
        (Some("text/plain"), b"[".to_vec()),
        (None, Vec::new()),
    ];
    let forbidden = uniform_response(&fixture, paths.iter().chain(&grpc), &bodies).await;
    assert!(forbidden.starts_with("403\n"), "{forbidden}");

    // The response must not depend on how many objects exist.
    for number in 0..20 {
        fixture
            .first
            .orch
            .create_task(task(&format!("theirs-{number}"), fixture.other))
            .await
            .unwrap();
    }
    let members = "/etcdserverpb.Cluster/MemberList".to_owned();
    let again =
        uniform_response(&fixture, [&members], &[(Some("application/grpc"), framed(&[]))]).await;
    assert_eq!(again, rejection);
    let after = fixture.stored_by_others().await;
    assert!(before.iter().all(|(key, value)| after.get(key) == Some(value)), "data was changed");
    fixture.first.end().await;
}

/// Whether these frames contain the last part of an update.
fn has_update(mut data: &[u8]) -> bool {
    while let Some((head, rest)) = data.split_at_checked(5) {
        let length = u32::from_be_bytes(head[1..].try_into().unwrap()) as usize;
        let Some((message, rest)) = rest.split_at_checked(length) else { return false };
        let payload = SessionResponse::decode(message).unwrap().payload;
        if matches!(payload, Some(ManagerMessage::Update(update)) if !update.more) {
            return true;
        }
        data = rest;
    }
    false
}

/// Returns everything that the server sends in one session. If `stays` is set, the session stays
/// open until the worker has received its tasks, and is then ended by a protocol error. Otherwise
/// the request stream ends after `sent`.
async fn run_session(channel: &mut Channel, what: &str, sent: Vec<u8>, stays: bool) -> Vec<u8> {
    let (more, rest) = mpsc::channel(2);
    more.send(sent).await.unwrap();
    let mut more = stays.then_some(more);

    let body =
        ReceiverStream::new(rest).map(|sent| Ok::<_, Infallible>(Frame::data(Bytes::from(sent))));
    let request = http::Request::post(WORKER_SESSION).header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::new(StreamBody::new(body))).unwrap();
    let ready = with_deadline(what, channel.ready()).await.unwrap();
    let response = with_deadline(what, ready.call(request)).await.unwrap();

    let mut received = format!("{:?}", response.headers()).into_bytes();
    let (mut body, mut data) = (response.into_body(), Vec::new());
    // The stream was reset, so there is no further data.
    while let Some(Ok(frame)) = with_deadline(what, body.frame()).await {
        match frame.into_data() {
            Ok(part) => data.extend_from_slice(&part),
            Err(frame) => {
                received.extend_from_slice(format!("{:?}", frame.trailers_ref()).as_bytes())
            }
        }
        if has_update(&data)
            && let Some(more) = more.take()
        {
            let _ = more.send(encode_message(WorkerMessage::Open(OpenSession::default()))).await;
        }
    }

    received.extend_from_slice(&data);
    received
}

fn encode_message(payload: WorkerMessage) -> Vec<u8> {
    framed(&SessionRequest { payload: Some(payload) }.encode_to_vec())
}

/// Complete sessions on the worker's own method, each with a different protocol violation or forged
/// value.
fn session_cases(fixture: &HostileWorkerFixture) -> Vec<(&'static str, Vec<u8>)> {
    let open = |resume: Bytes| {
        encode_message(WorkerMessage::Open(OpenSession { resume, ..Default::default() }))
    };
    let description = |bytes: usize| WorkerDescription {
        description: vec![1; bytes].into(),
        ..Default::default()
    };
    let status = |id: &str, state| WorkerTaskStatus {
        id: id.into(),
        state,
        message: "x".into(),
        ..Default::default()
    };
    let report =
        |statuses| encode_message(WorkerMessage::Report(WorkerReport { number: 1, statuses }));
    let opened = || open(Bytes::new());
    let then = |more: Vec<u8>| [opened(), more].concat();

    let mut forged = fixture.token.to_vec();
    forged[20] ^= 1;
    let ids = ["theirs", "nobodys", "", "%2F", "../t/theirs", "theirs/", "t\0h", "_rk/t/theirs"];
    let states = [0, 64, 192, 800, 832, 1, -1];

    let mut all = vec![
        ("another's token", open(fixture.token.clone())),
        ("a forged token", open(forged.into())),
        ("a cut token", open(fixture.token.slice(..43))),
        ("no token", open(vec![0; 44].into())),
        ("a long token", open(vec![1; 500_000].into())),
        ("a heartbeat first", encode_message(WorkerMessage::Heartbeat(WorkerHeartbeat {}))),
        ("a report first", report(vec![status("theirs", 512)])),
        ("a description first", encode_message(WorkerMessage::Describe(description(1)))),
        ("opened twice", then(opened())),
        ("nothing sent", then(framed(&[]))),
        ("others' tasks", then(report(ids.iter().map(|id| status(id, 512)).collect()))),
        ("too many statuses", then(report(vec![status("theirs", 512); 101]))),
        ("too long an id", then(report(vec![status(&"i".repeat(5000), 512)]))),
        (
            "too long a description",
            then(encode_message(WorkerMessage::Describe(description(65 * 1024)))),
        ),
        ("no message", then(framed(&[0xff; 64]))),
        ("no message at first", framed(&[0xff; 64])),
        ("a frame without an end", frame(0, 1000, &[8; 10])),
        ("a frame beyond all bounds", frame(0, u32::MAX, &[8; 10])),
        ("a compressed frame", frame(1, 3, &[8; 3])),
        ("an unknown flag", frame(9, 0, &[])),
        ("nothing", Vec::new()),
    ];
    all.extend(
        states.map(|state| ("no worker's state", then(report(vec![status("theirs", state)])))),
    );
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn worker_sessions_reveal_nothing_of_others() {
    let fixture = HostileWorkerFixture::new().await;
    let before = fixture.stored_by_others().await;
    let (secrets, mut channel) = (fixture.secrets(), fixture.channel().await);
    let mut served = 0;

    for (what, sent) in session_cases(&fixture) {
        let cut = ["nothing", "a frame without an end"].contains(&what);
        let received = run_session(&mut channel, what, sent, !cut).await;
        assert_no_secrets(what, &received, &secrets);
        served += usize::from(received.windows(12).any(|part| part == b"spec-of-mine"));
    }

    assert!(served > 5, "{served} sessions received their own tasks");
    assert_eq!(fixture.stored_by_others().await, before, "data of others was changed");

    let stored = fixture.first.orch.task("theirs").await.unwrap().unwrap();
    assert_eq!(stored.status.state, TaskState::Assigned);
    assert_eq!(stored.node, Some(fixture.other));
    let record = fixture.first.orch.worker(fixture.other).await.unwrap().unwrap();
    assert_eq!(record.name.as_str(), "victim-of-it");
    assert_eq!(record.description.as_ref(), &b"kept"[..]);

    fixture.first.end().await;
}
