//! The client listener over real sockets: which clients are accepted, the limits for handshakes and
//! headers, and the pages served over plain HTTP.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{SocketAddr, TcpStream as StdStream};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use raft_kv::certificates::credentials_of;
use raft_kv::serving::LiveTrust;
use raft_kv::serving::limits;
use raft_kv::{ClusterId, Config, Credentials, Memory, Node, NodeId, Role, Tuning};
use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject, TLS_NAME};
use raft_kv_server::api::EtcdApi;
use raft_kv_server::api::response_budget::ResponseBudget;
use raft_kv_server::listener::ClientListener;
use raft_kv_types::NodeStanding;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::client::TlsStream;

use crate::client_files::ClientFiles;
use crate::network::connections::{
    accept_any_server, connect, drive_connection, grpc_channel, read_response, send_over,
};
use crate::process::{
    LIMIT, Member, block_on, cli_on, free_address, metric, one_member, path_str, text_field,
    tls_config_for, wait_for, wait_until,
};

/// The memory for the responses of a fixture, in bytes.
const RESPONSE_BUDGET_BYTES: usize = 512 * 1024 * 1024;

const CLUSTER: ClusterId = ClusterId(0xc1);
const DAY: Duration = Duration::from_secs(86400);

/// A certificate authority whose key the test has, so that the test can issue any certificate.
struct TestAuthority {
    root: RootKey,
    cluster: ClusterId,
}

impl TestAuthority {
    fn new() -> Self {
        Self { root: RootKey::generate(CLUSTER, SystemTime::now()), cluster: CLUSTER }
    }

    fn node(&self, node: u64, role: Role) -> Credentials {
        self.node_at(node, role, SystemTime::now())
    }

    fn node_at(&self, node: u64, role: Role, now: SystemTime) -> Credentials {
        let name = if role == Role::Client { "alice".to_owned() } else { String::new() };
        let subject =
            Subject { cluster: self.cluster, node: NodeId(node), role, name, hosts: vec![] };
        self.root.issue_credentials(&subject, now, LEAF_VALIDITY).unwrap()
    }
}

/// A member whose client listener trusts the test's authority.
struct ListenerFixture {
    authority: TestAuthority,
    trust: LiveTrust,
    listener: ClientListener,
    budget: ResponseBudget,
    node: Node,
    temp_dir: tempfile::TempDir,
}

impl ListenerFixture {
    async fn new(tuning: Tuning) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let config =
            Config::new(temp_dir.path().join("one"), "one", free_address().parse().unwrap())
                .client_addr(SocketAddr::from(([127, 0, 0, 1], 0)))
                .tuning(tuning.log_segment_bytes(1024 * 1024));
        let node = Node::create(config).await.unwrap();

        let authority = TestAuthority::new();
        let trust = LiveTrust::new(authority.node(1, Role::Manager)).unwrap();
        let listener = node.client_listener().unwrap();

        let budget =
            ResponseBudget::of(RESPONSE_BUDGET_BYTES).with_stall(Duration::from_millis(100));
        let etcd =
            EtcdApi::new(node.local(), node.cluster(), node.id()).with_budget(budget.clone());
        let listener = ClientListener::builder(&node)
            .socket(listener)
            .api(etcd)
            .trust(trust.clone())
            .open()
            .unwrap();

        assert_eq!(node.client_url(), format!("https://{}", listener.addr()));
        node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();
        Self { authority, trust, listener, budget, node, temp_dir }
    }

    fn client(&self) -> Credentials {
        self.authority.node(7, Role::Client)
    }

    async fn connect(&self, own: &Credentials, alpn: &[&str]) -> TlsStream<TcpStream> {
        connect_tls(self.listener.addr(), Some(own), alpn).await.unwrap()
    }

    async fn get(&self, path: &str) -> (StatusCode, String) {
        self.get_as(&self.client(), path).await
    }

    async fn get_as(&self, own: &Credentials, path: &str) -> (StatusCode, String) {
        http1_get(self.connect(own, &["http/1.1"]).await, path, &[]).await.unwrap()
    }

    async fn end(self) {
        self.listener.close().await;
        self.node.shutdown().await.unwrap();
        drop(self.temp_dir);
    }
}

/// Runs `test` with its own member, with a timeout.
fn with_fixture(test: impl AsyncFnOnce(&ListenerFixture)) {
    with_tuned_fixture(Tuning::default(), test);
}

fn with_tuned_fixture(tuning: Tuning, test: impl AsyncFnOnce(&ListenerFixture)) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let fixture = ListenerFixture::new(tuning).await;
        tokio::time::timeout(LIMIT, test(&fixture)).await.unwrap();
        fixture.end().await;
    });
}

/// Opens a TLS connection to the listener with the certificate and the roots of `own`. Without
/// `own` the client has no certificate and accepts any server.
async fn connect_tls(
    addr: SocketAddr,
    own: Option<&Credentials>,
    alpn: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    connect(addr, own.map_or_else(|| accept_any_server(None), tls_config_for), alpn).await
}

type HttpResult = Result<(StatusCode, String), hyper::Error>;

fn request(path: &str, headers: &[(&str, &str)]) -> Request<Full<Bytes>> {
    let mut request = Request::get(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::default()).unwrap()
}

async fn http1_get(
    stream: TlsStream<TcpStream>,
    path: &str,
    headers: &[(&str, &str)],
) -> HttpResult {
    let mut headers = headers.to_vec();
    headers.push(("host", "raft-kv"));
    send_over(stream, request(path, &headers)).await
}

async fn http2_get(
    stream: TlsStream<TcpStream>,
    path: &str,
    headers: &[(&str, &str)],
) -> HttpResult {
    let io = TokioIo::new(stream);
    let (mut send, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await?;
    let path = format!("https://raft-kv{path}");
    drive_connection(connection, read_response(send.send_request(request(&path, headers)))).await
}

#[test]
#[ignore = "slow"]
fn version_is_served_over_http1_and_http2() {
    with_fixture(async |fixture| {
        let expect = r#"{"etcdserver":"3.7.4","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        // Without ALPN, the server detects the protocol from the first bytes.
        for (alpn, two) in [(&["http/1.1"][..], false), (&["h2"], true), (&[], false), (&[], true)]
        {
            for role in [Role::Client, Role::Manager] {
                let own = fixture.authority.node(7, role);
                let stream = fixture.connect(&own, alpn).await;
                let response = if two {
                    http2_get(stream, "/version", &[]).await
                } else {
                    http1_get(stream, "/version", &[]).await
                };
                assert_eq!(
                    response.unwrap(),
                    (StatusCode::OK, expect.into()),
                    "{alpn:?} {two} {role}"
                );
            }
        }

        assert_eq!(fixture.get("/nowhere").await.0, StatusCode::NOT_FOUND);
    });
}

#[test]
#[ignore = "slow"]
fn invalid_certificates_fail_the_handshake() {
    with_fixture(async |fixture| {
        let ours = &fixture.authority;
        let renamed = TestAuthority {
            root: RootKey::from_parts(ours.root.cert_der(), ours.root.key_der()).unwrap(),
            cluster: ClusterId(0xc2),
        };
        let mut stranger = TestAuthority::new().node(7, Role::Client);
        stranger.roots = vec![ours.root.cert_der().to_vec()];

        fixture.trust.set_standing(|who| {
            if who.node == NodeId(66) {
                NodeStanding::Removed
            } else {
                NodeStanding::Known(who.role)
            }
        });
        let cases = [
            ("no_certificate", None),
            ("other_cluster", Some(renamed.node(7, Role::Client))),
            ("unknown_root", Some(stranger)),
            ("expired", Some(ours.node_at(7, Role::Client, SystemTime::now() - 100 * DAY))),
            ("removed", Some(ours.node(66, Role::Manager))),
        ];

        for (reason, own) in cases {
            // With TLS 1.3 a client learns of the rejection only when it reads the first response.
            if let Ok(stream) =
                connect_tls(fixture.listener.addr(), own.as_ref(), &["http/1.1"]).await
            {
                let response = http1_get(stream, "/version", &[]).await;
                assert!(response.is_err(), "{reason}: {response:?}");
            }
            let page = fixture.get("/metrics").await.1;
            let name = format!("raft_kv_client_handshakes_rejected_total{{reason=\"{reason}\"}}");
            assert_eq!(metric::<f64>(&page, &name), 1.0, "{name} in {page}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn one_worker_has_only_a_few_connections() {
    with_fixture(async |fixture| {
        let worker = fixture.authority.node(8, Role::Worker);
        let mut open = Vec::new();
        for _ in 0..limits::MAX_CONNECTIONS_PER_WORKER + 3 {
            open.push(fixture.connect(&worker, &["h2"]).await);
        }

        let error = "raft_kv_client_handshakes_rejected_total{reason=\"too_many_connections\"} 3\n";
        while !fixture.get("/metrics").await.1.contains(error) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

/// The first message of a TLS handshake.
fn client_hello(own: &Credentials) -> Vec<u8> {
    let name = ServerName::try_from(TLS_NAME).unwrap();
    let mut client = rustls::ClientConnection::new(Arc::new(tls_config_for(own)), name).unwrap();
    let mut message = Vec::new();
    client.write_tls(&mut message).unwrap();
    message
}

#[test]
#[ignore = "slow"]
fn many_clients_can_connect_at_once() {
    with_fixture(async |fixture| {
        let (addr, own) = (fixture.listener.addr(), fixture.client());
        // Half of these clients send nothing, the others stop after their first message.
        let hello = client_hello(&own);
        let mut stalled = Vec::new();
        for number in 0..limits::MAX_HANDSHAKES / 2 {
            let mut stream = StdStream::connect(addr).unwrap();
            if number % 2 == 0 {
                stream.write_all(&hello).unwrap();
            }
            stalled.push(stream);
        }
        let clients = (0..300).map(|_| async { fixture.get_as(&own, "/version").await.0 });
        assert_eq!(join_all(clients).await, [StatusCode::OK; 300]);
        drop(stalled);
    });
}

#[test]
#[ignore = "slow"]
fn stalled_clients_do_not_keep_others_waiting() {
    with_fixture(async |fixture| {
        let (addr, own) = (fixture.listener.addr(), fixture.client());

        // The beginning of a message, from many addresses.
        let hello = client_hello(&own);
        let mut stalled = Vec::new();
        for number in 0..3500_u16 {
            let socket = TcpSocket::new_v4().unwrap();
            let [_, last] = (number % 250 + 2).to_be_bytes();
            socket.bind(SocketAddr::from(([127, 0, 1, last], 0))).unwrap();
            let mut stream = socket.connect(addr).await.unwrap();
            stream.write_all(&hello[..11]).await.unwrap();
            stalled.push(stream);
        }

        let connecting = connect_tls(addr, Some(&own), &["http/1.1"]);
        let stream = tokio::time::timeout(limits::CLIENT_HANDSHAKE_TIMEOUT, connecting).await;
        let stream = stream.expect("the client gave up").unwrap();
        assert_eq!(http1_get(stream, "/version", &[]).await.unwrap().0, StatusCode::OK);
        drop(stalled);
    });
}

#[test]
#[ignore = "slow"]
fn idle_connections_leave_enough_files_for_the_store() {
    const MAX_FILES: usize = 256;
    let temp_dir = tempfile::tempdir().unwrap();

    let mut command = Command::new("sh");
    command.args([
        "-c",
        &format!("ulimit -n {MAX_FILES}; exec \"$@\""),
        "sh",
        env!("CARGO_BIN_EXE_raft-kv"),
    ]);
    command.args(["start", "--name", "one", "--listen-addr", &free_address()]);
    command.args(["--etcd-addr", "127.0.0.1:0"]);
    let one = Member::start_command(command, &temp_dir.path().join("one")).unwrap();

    let addr = one.etcd_addr().parse().unwrap();
    let own = credentials_of(&one.data_dir).unwrap().0;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let idle =
        runtime.block_on(join_all((0..MAX_FILES).map(|_| connect_tls(addr, Some(&own), &["h2"]))));

    // A backup flushes the state and opens the files of the copy.
    one.cli(&["put", "k", "v"]).json();
    one.cli(&["backup", "create", path_str(&temp_dir.path().join("backup"))]).assert_success();

    // Idle connections are closed for new clients.
    wait_until("a new client is served", || one.metrics().contains("# EOF"));
    drop(idle);
}

#[test]
#[ignore = "slow"]
fn idle_watches_leave_room_for_short_calls_and_probes() {
    let smallest = Tuning::default().memory(Memory(limits::MIN_MEMORY_BYTES));
    with_tuned_fixture(smallest, async |fixture| {
        let post = |path: &str, body: &'static str| {
            Request::post(format!("https://raft-kv{path}"))
                .body(Full::new(Bytes::from(body)))
                .unwrap()
        };
        let connect = async || {
            let io = TokioIo::new(fixture.connect(&fixture.client(), &["h2"]).await);
            let (send, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
            tokio::spawn(connection);
            send
        };

        let mut watches = Vec::new();
        let rejected = loop {
            let mut send = connect().await;
            let watch = || post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
            let responses = join_all((0..100).map(|_| send.send_request(watch()))).await;

            let (open, mut rejected): (Vec<_>, Vec<_>) = responses
                .into_iter()
                .map(Result::unwrap)
                .partition(|response| response.status().is_success());
            watches.extend(open);
            if let Some(response) = rejected.pop() {
                break response.into_body().collect().await.unwrap().to_bytes();
            }
        };
        let error = String::from_utf8_lossy(&rejected);
        assert!(error.contains("raise the setting `memory`"), "{error}");

        let mut send = connect().await;
        let get = send.send_request(post("/v3/kv/range", r#"{"key":"aw=="}"#)).await.unwrap();
        assert_eq!(get.status(), StatusCode::OK);
        assert_eq!(fixture.get("/livez").await.0, StatusCode::OK);
    });
}

#[test]
#[ignore = "slow"]
fn header_size_is_limited() {
    with_fixture(async |fixture| {
        let own = fixture.client();
        let large = "x".repeat(2 * limits::MAX_CLIENT_HEADER_BYTES as usize);
        let headers = [("x-large", large.as_str())];
        let stream = fixture.connect(&own, &["http/1.1"]).await;
        // The connection may be closed before the response is read.
        if let Ok((code, _)) = http1_get(stream, "/version", &headers).await {
            assert_eq!(code, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
        }
        let stream = fixture.connect(&own, &["h2"]).await;
        if let Ok((code, _)) = http2_get(stream, "/version", &headers).await {
            assert_eq!(code, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
        }
        assert_eq!(fixture.get("/version").await.0, StatusCode::OK);
    });
}

#[test]
#[ignore = "slow"]
fn health_checks_respond_like_etcd() {
    with_fixture(async |fixture| {
        let healthy = r#"{"health":"true","reason":""}"#;
        let checks = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n\
                      [+]non_learner ok\nok\n";
        for (path, body) in [
            ("/health", healthy),
            ("/health?serializable=true", healthy),
            ("/health?exclude=NOSPACE", healthy),
            ("/livez", "ok\n"),
            ("/livez?verbose", "[+]serializable_read ok\nok\n"),
            ("/livez/serializable_read", "ok\n"),
            ("/readyz", "ok\n"),
            ("/readyz?verbose=true", checks),
            (
                "/readyz?verbose&exclude=data_corruption&exclude=non_learner&exclude=linearizable_read",
                "[+]serializable_read ok\nok\n",
            ),
            ("/readyz/linearizable_read?verbose", "[+]linearizable_read ok\nok\n"),
        ] {
            assert_eq!(fixture.get(path).await, (StatusCode::OK, body.into()), "{path}");
        }

        assert_eq!(fixture.get("/livez/linearizable_read").await.0, StatusCode::NOT_FOUND);

        let page = fixture.get("/metrics").await.1;
        for (name, expect) in [
            ("etcd_server_has_leader", 1.0),
            ("etcd_server_is_leader", 1.0),
            ("etcd_server_is_learner", 0.0),
            ("etcd_server_leader_changes_seen_total", 1.0),
            ("etcd_debugging_mvcc_current_revision", 1.0),
            ("etcd_server_version{server_version=\"3.7.4\"}", 1.0),
            ("raft_kv_client_connections", 1.0),
        ] {
            assert_eq!(metric::<f64>(&page, name), expect, "{name} in {page}");
        }
        for name in
            ["process_resident_memory_bytes", "raft_kv_certificate_expiry_timestamp_seconds"]
        {
            assert!(metric::<f64>(&page, name) > 0.0, "{name} in {page}");
        }
        assert!(page.ends_with("# EOF\n") && page.matches("# EOF").count() == 1, "{page}");
    });
}

#[test]
#[ignore = "slow"]
fn grpc_shares_the_port() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;
    with_fixture(async |fixture| {
        let channel =
            grpc_channel(fixture.listener.addr(), tls_config_for(&fixture.client())).await;
        let mut health = HealthClient::new(channel);
        let served = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
        assert_eq!(served.status(), ServingStatus::Serving);

        let unknown =
            health.check(HealthCheckRequest { service: "none".into() }).await.unwrap_err();
        assert_eq!(unknown.code(), tonic::Code::NotFound);

        let page = fixture.get("/metrics").await.1;
        for (code, expect) in [("OK", 1.0), ("NotFound", 1.0)] {
            let name = format!(
                "grpc_server_handled_total{{grpc_type=\"unary\",grpc_service=\"grpc.health.v1.Health\",\
                 grpc_method=\"Check\",grpc_code=\"{code}\"}}"
            );
            assert_eq!(metric::<f64>(&page, &name), expect, "{name} in {page}");
        }
    });
}

/// Reads until the server closes the connection.
async fn read_until_closed(mut stream: TlsStream<TcpStream>) {
    let mut buffer = [0; 1024];
    while stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
}

#[test]
#[ignore = "slow"]
fn connections_end_when_their_certificate_is_revoked() {
    with_fixture(async |fixture| {
        let connect_as = async |node| {
            let own = fixture.authority.node(node, Role::Client);
            let mut stream = fixture.connect(&own, &["http/1.1"]).await;
            // A response shows that the connection was accepted.
            stream.write_all(b"GET /version HTTP/1.1\r\nhost: h\r\n\r\n").await.unwrap();
            assert!(stream.read(&mut [0; 8]).await.unwrap() > 0);
            stream
        };

        let (removed, stays) = (connect_as(8).await, connect_as(9).await);
        fixture.trust.set_standing(|who| {
            if who.node == NodeId(8) {
                NodeStanding::Removed
            } else {
                NodeStanding::Known(who.role)
            }
        });
        read_until_closed(removed).await;
        assert_eq!(http1_get_again(stays, "/version").await, "200");

        // After the root was replaced, connections with certificates of the old root are closed.
        let left = connect_as(9).await;
        let other = TestAuthority::new();
        fixture.trust.swap(other.node(1, Role::Manager)).unwrap();
        read_until_closed(left).await;

        let page = fixture.get_as(&other.node(7, Role::Client), "/metrics").await.1;
        for reason in ["removed", "unknown_root"] {
            let name = format!("raft_kv_client_connections_closed_total{{reason=\"{reason}\"}}");
            assert!(metric::<f64>(&page, &name) >= 1.0, "{name} in {page}");
        }
    });
}

/// Sends one more request on a connection whose last response was read only in part. Returns the
/// status code of the new response.
async fn http1_get_again(mut stream: TlsStream<TcpStream>, path: &str) -> String {
    let mut text = Vec::new();
    let request = format!("GET {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let _ = stream.read_to_end(&mut text).await;
    let text = String::from_utf8_lossy(&text).into_owned();
    text.rsplit("HTTP/1.1 ").next().unwrap().split(' ').next().unwrap().to_owned()
}

#[test]
#[ignore = "slow"]
fn listener_survives_arbitrary_input() {
    with_fixture(async |fixture| {
        let runtime = tokio::runtime::Handle::current();
        let (addr, own) = (fixture.listener.addr(), fixture.client());

        let check = move |(preface, bytes): (u8, Vec<u8>)| {
            let head: &[u8] = match preface {
                0 => b"",
                1 => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                2 => b"POST /v3/kv/put HTTP/1.1\r\nhost: h\r\n",
                _ => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
            };
            runtime.block_on(async {
                let mut stream = connect_tls(addr, Some(&own), &[]).await.unwrap();
                // The server may close the connection while the client is still sending.
                let _ = stream.write_all(&[head, &bytes].concat()).await;
                let _ = stream.shutdown().await;
                read_until_closed(stream).await;
            });
            Ok(())
        };

        let cases =
            ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() };
        let input = (0..4u8, prop::collection::vec(any::<u8>(), 0..2000));
        let all = move || TestRunner::new(cases).run(&input, check);
        tokio::task::spawn_blocking(all).await.unwrap().unwrap();

        assert_eq!(fixture.get("/version").await.0, StatusCode::OK);
    });
}

#[test]
#[ignore = "slow"]
fn port_in_use_is_reported_before_data_is_created() {
    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = busy.local_addr().unwrap().to_string();
    let temp_dir = tempfile::tempdir().unwrap();
    let data = temp_dir.path().join("one");
    cli_on(&data, &["start", "--listen-addr", &free_address(), "--etcd-addr", &addr])
        .assert_fails(1, &[&format!("--etcd-addr {addr}"), "in use"]);
    assert!(!data.exists());
}

#[test]
#[ignore = "slow"]
fn listener_address_is_stored_changed_and_disabled() {
    let (temp_dir, one) = one_member();
    let url = one.etcd_url.clone();
    assert!(url.starts_with("https://127.0.0.1:"), "{url}");

    let own = ClientFiles::issue(&one, "tester", temp_dir.path(), &[]).credentials();
    let addr = one.etcd_addr().parse().unwrap();
    let version = async || {
        let stream = connect_tls(addr, Some(&own), &["h2"]).await.unwrap();
        http2_get(stream, "/version", &[]).await.unwrap().0
    };
    assert_eq!(block_on(version()), StatusCode::OK);

    let data_dir = one.stop();
    let args = ["start", "--watch-progress-notify-interval", "100ms"];
    let again = Member::start(&args, &data_dir).unwrap();
    assert_eq!(again.etcd_url, url);
    assert_eq!(block_on(version()), StatusCode::OK);

    // The default is 10 minutes.
    let request = r#"{"key":"YQ==","progress_notify":true}"#;
    let progress =
        block_on(async { JsonWatch::open(addr, &own, request).await.next().await.unwrap() });
    assert!(progress["result"]["events"].is_null(), "{progress}");

    again.stop();
    let args = ["start", "--advertise-etcd-addr", "kv.example:2379"];
    let moved = Member::start(&args, &data_dir).unwrap();
    assert_eq!(moved.etcd_url, "https://kv.example:2379");

    let two = moved.add_member("two", temp_dir.path());
    let response = wait_for("both members' addresses are known", || {
        let urls: BTreeSet<_> =
            two.members().iter().map(|member| text_field(member, "etcd_url")).collect();
        urls.contains(&moved.etcd_url).then_some(urls)
    });
    assert_eq!(response, [moved.etcd_url.clone(), two.etcd_url.clone()].into());

    moved.cli(&["member", "rm", "two", "--force"]).json();
    moved.stop();

    // Without an advertised address, a given one has the default again.
    let listen = url.strip_prefix("https://").unwrap();
    let again = Member::start(&["start", "--etcd-addr", listen], &data_dir).unwrap();
    assert_eq!(again.etcd_url, url);

    again.stop();
    let off = Member::start(&["start", "--etcd-addr", "off"], &data_dir).unwrap();
    assert_eq!(off.etcd_url, "");
    assert!(StdStream::connect(listen).is_err());
}

#[test]
#[ignore = "slow"]
fn removal_of_a_member_through_itself_is_answered() {
    let (temp_dir, one) = one_member();
    let own = ClientFiles::issue(&one, "tester", temp_dir.path(), &["--admin"]).credentials();
    for name in ["two", "three", "four"] {
        let member = one.add_member(name, temp_dir.path());
        let id = wait_for("the member is a voter", || {
            let member = one.members().into_iter().find(|member| member["name"] == name)?;
            (member["role"] == "voter").then(|| member["id"].as_str().unwrap().to_owned())
        });
        let id = u64::from_str_radix(&id, 16).unwrap();

        let addr = member.etcd_addr().parse().unwrap();
        let response = block_on(async {
            let mut stream = connect_tls(addr, Some(&own), &["http/1.1"]).await.unwrap();
            let body = format!("{{\"ID\":\"{id}\"}}");
            let request = format!(
                "POST /v3/cluster/member/remove HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut text = Vec::new();
            let _ = stream.read_to_end(&mut text).await;
            String::from_utf8_lossy(&text).into_owned()
        });

        assert!(response.starts_with("HTTP/1.1 200"), "{name}: {response:?}");

        let output = member.running.finish().unwrap();
        assert_ne!(output.code, Some(0));
        let mut removals =
            output.stderr.lines().filter(|line| line.contains("\"action\":\"member-rm\""));
        let line = removals.find(|line| line.contains("\"result\":"));
        let line: Value =
            serde_json::from_str(line.expect("the audit log shows the removal")).unwrap();
        let begins = |field: &str, with: &str| text_field(&line["fields"], field).starts_with(with);
        assert!(line["target"] == "audit" && begins("result", "ok"), "{line}");
        assert!(
            begins("caller", "administrator tester (") && begins("from", "127.0.0.1:"),
            "{line}"
        );
        assert!(begins("object", &format!("member {name} (")), "{line}");
    }

    one.stop();
}

#[test]
#[ignore = "slow"]
fn connections_of_a_revoked_root_receive_goaway() {
    with_fixture(async |fixture| {
        let old = fixture.client();
        let stream = fixture.connect(&old, &["h2"]).await;
        let io = TokioIo::new(stream);
        let (mut send, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
        let connection = tokio::spawn(connection);
        let response = send.send_request(request("https://raft-kv/version", &[])).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        drop(response.into_body().collect().await.unwrap());

        let new = TestAuthority::new();
        fixture.trust.swap(new.node(1, Role::Manager)).unwrap();

        // The server sends GOAWAY and closes the connection cleanly, because no request is in
        // progress.
        let ended =
            tokio::time::timeout(Duration::from_secs(5), connection).await.unwrap().unwrap();
        assert!(ended.is_ok(), "{ended:?}");

        let mut left = old;
        left.roots = vec![new.root.cert_der().to_vec()];
        let error = async {
            let stream = connect_tls(fixture.listener.addr(), Some(&left), &["http/1.1"])
                .await
                .map_err(drop)?;
            http1_get(stream, "/version", &[]).await.map_err(drop)
        };
        assert!(error.await.is_err());

        assert_eq!(fixture.get_as(&new.node(7, Role::Client), "/version").await.0, StatusCode::OK);
    });
}

/// A watch over the JSON gateway.
struct JsonWatch(BufReader<TlsStream<TcpStream>>);

impl JsonWatch {
    async fn open(addr: SocketAddr, own: &Credentials, create_request: &str) -> Self {
        let mut stream = BufReader::new(connect_tls(addr, Some(own), &["http/1.1"]).await.unwrap());
        let body = format!("{{\"create_request\":{create_request}}}");
        let head =
            format!("POST /v3/watch HTTP/1.1\r\nhost: h\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all((head + &body).as_bytes()).await.unwrap();
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            assert!(stream.read_line(&mut line).await.unwrap() > 0, "the headers are incomplete");
        }
        let mut watch = Self(stream);
        assert_eq!(watch.next().await.unwrap()["result"]["created"], true);
        watch
    }

    /// The next chunk, which has to be one document, or the error that ends the response.
    async fn next(&mut self) -> std::io::Result<Value> {
        let mut size = String::new();
        self.0.read_line(&mut size).await?;
        let size = usize::from_str_radix(size.trim_end(), 16).map_err(std::io::Error::other)?;
        let mut chunk = vec![0; size + 2];
        self.0.read_exact(&mut chunk).await?;
        assert!(chunk.ends_with(b"\r\n"));
        Ok(serde_json::from_slice(&chunk).expect("a chunk is a whole document"))
    }
}

/// Watches the key `big`.
async fn watch_big_values(fixture: &ListenerFixture) -> JsonWatch {
    JsonWatch::open(fixture.listener.addr(), &fixture.client(), r#"{"key":"Ymln"}"#).await
}

/// Common HTTP clients, such as that of OpenStack, parse each chunk of a watch as one document.
#[test]
#[ignore = "slow"]
fn each_watch_event_is_one_chunk() {
    with_fixture(async |fixture| {
        let mut watch = watch_big_values(fixture).await;
        for size in [1, 49_000, 200_000, limits::MAX_VALUE_BYTES] {
            fixture.node.client().put("big", vec![b'x'; size]).await.unwrap();
            let event = watch.next().await.unwrap();
            let value = event["result"]["events"][0]["kv"]["value"].as_str().unwrap();
            assert_eq!(value.len(), size.div_ceil(3) * 4, "in base64");
        }
    });
}

/// The connection holds a whole event of a client that does not read. It must return the memory
/// when others need it.
#[test]
#[ignore = "slow"]
fn unread_watch_is_closed_if_others_wait_for_memory() {
    const EVENTS: usize = 40;
    with_fixture(async |fixture| {
        let mut watch = watch_big_values(fixture).await;
        // More than the buffers of the connection hold.
        for _ in 0..EVENTS {
            fixture.node.client().put("big", vec![b'x'; limits::MAX_VALUE_BYTES]).await.unwrap();
        }
        drop(fixture.budget.take(RESPONSE_BUDGET_BYTES).await);
        let mut received = 0;
        while watch.next().await.is_ok() {
            received += 1;
        }
        assert!(received < EVENTS, "the connection was not closed");
    });
}
