//! Traces of requests, as an OpenTelemetry collector receives them.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::Full;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::trace::v1::{Span, Status};
use prost::Message;
use raft_kv::certificates::credentials_of;
use raft_kv::cluster::RaftRole;
use raft_kv::{Config, Leadership, Node, Role, Tuning};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::{PutRequest, RangeRequest};
use raft_kv_server::api::EtcdApi;
use raft_kv_server::listener::ClientListener;
use raft_kv_server::telemetry::traces::Tracer;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::network::connections::{PresentedCertificate, accept_any_server, grpc_channel, send};
use crate::process::{LIMIT, free_address};

const KEY: &str = "a-secret-key";
const VALUE: &str = "a-secret-value";

fn attribute(key: &'static str, value: impl Into<opentelemetry::Value>) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(value.into().into()), ..KeyValue::default() }
}

/// A collector. Returns its URL, and the traces that it receives.
async fn collector() -> (String, UnboundedReceiver<Vec<Span>>) {
    let (sender, traces) = unbounded_channel();
    let receive = move |headers: HeaderMap, body: Bytes| {
        let sender = sender.clone();
        async move {
            assert_eq!(headers["content-type"], "application/x-protobuf");
            let message = ExportTraceServiceRequest::decode(body).unwrap();
            let [resource] = &message.resource_spans[..] else { panic!("{message:?}") };
            let attributes = &resource.resource.as_ref().unwrap().attributes;
            assert!(attributes.contains(&attribute("service.name", "raft-kv")), "{attributes:?}");
            let [scope] = &resource.scope_spans[..] else { panic!("{resource:?}") };
            for trace in scope.spans.chunk_by(|one, next| one.trace_id == next.trace_id) {
                // The test may have ended.
                let _ = sender.send(trace.to_vec());
            }
        }
    };

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new().route("/v1/traces", axum::routing::post(receive));
    tokio::spawn(async move { axum::serve(listener, router).await });
    (url, traces)
}

async fn next_trace(traces: &mut UnboundedReceiver<Vec<Span>>) -> Vec<Span> {
    timeout(LIMIT, traces.recv()).await.expect("a trace arrives").unwrap()
}

fn config(dir: &Path, name: &str) -> Config {
    let tuning = Tuning::default().log_segment_bytes(1024 * 1024);
    Config::new(dir.join(name), name, free_address().parse().unwrap()).tuning(tuning)
}

/// Serves the clients of `node`, and traces this share of their requests.
fn listen(node: &Node, trace_endpoint: &str, trace_ratio: f64) -> ClientListener {
    let tracer = Tracer::start(trace_endpoint.parse().unwrap(), trace_ratio, node);
    let etcd = EtcdApi::new(node.local(), node.cluster(), node.id()).with_tracer(Some(tracer));
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    ClientListener::builder(node).socket(socket).api(etcd).open().unwrap()
}

fn certificate(node: &Node) -> PresentedCertificate {
    PresentedCertificate::from(&credentials_of(node.data_dir()).unwrap().0)
}

async fn client(node: &Node, addr: SocketAddr) -> KvClient<Channel> {
    KvClient::new(grpc_channel(addr, accept_any_server(Some(&certificate(node)))).await)
}

fn put() -> PutRequest {
    PutRequest { key: KEY.into(), value: VALUE.into(), ..PutRequest::default() }
}

/// Checks the span of a request that began after `earliest`, and returns the names of its stages.
fn check_trace(
    trace: &[Span],
    method: &str,
    (earliest, since): (SystemTime, Instant),
) -> Vec<String> {
    let (whole, stages) = trace.split_first().unwrap();
    assert_eq!(whole.name, format!("etcdserverpb.KV/{method}"));

    let attributes = [
        attribute("rpc.system", "grpc"),
        attribute("rpc.service", "etcdserverpb.KV"),
        attribute("rpc.method", method.to_owned()),
        attribute("rpc.grpc.status_code", 0),
    ];
    assert_eq!(&whole.attributes[..], &attributes[..]);
    assert_eq!(&whole.status, &Some(Status::default()));
    assert!(!format!("{trace:?}").contains("secret"), "{trace:?}");

    let earliest = earliest.duration_since(UNIX_EPOCH).unwrap().as_nanos();
    assert!(u128::from(whole.start_time_unix_nano) >= earliest, "{trace:?}");
    let duration = whole.end_time_unix_nano - whole.start_time_unix_nano;
    assert!(u128::from(duration) <= since.elapsed().as_nanos(), "{trace:?}");

    let mut begin = whole.start_time_unix_nano;
    for stage in stages {
        assert_eq!(stage.parent_span_id, whole.span_id);
        assert!(begin <= stage.start_time_unix_nano, "{trace:?}");
        assert!(stage.start_time_unix_nano <= stage.end_time_unix_nano, "{trace:?}");
        assert!(stage.end_time_unix_nano <= whole.end_time_unix_nano, "{trace:?}");
        begin = stage.start_time_unix_nano;
    }
    stages.iter().map(|stage| stage.name.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_trace_has_the_stages_of_its_request() {
    let temp_dir = tempfile::tempdir().unwrap();
    let one = Node::start(config(temp_dir.path(), "one")).await.unwrap();
    let token = one.client().join_token(Role::Manager).await.unwrap();
    let two = Node::start(config(temp_dir.path(), "two").join(token, [one.addr()])).await.unwrap();
    let votes = |now: &Leadership| now.role == RaftRole::Follower && now.leader.is_some();
    two.leadership().wait_for(votes).await.unwrap();

    let (url, mut traces) = collector().await;
    let mut writes = Vec::new();
    for node in [&one, &two] {
        let listener = listen(node, &url, 1.0);
        let mut kv = client(node, listener.addr()).await;

        let before = (SystemTime::now(), Instant::now());
        kv.put(put()).await.unwrap();
        writes.push(check_trace(&next_trace(&mut traces).await, "Put", before));

        let before = (SystemTime::now(), Instant::now());
        kv.range(RangeRequest { key: KEY.into(), ..RangeRequest::default() }).await.unwrap();
        let stages = check_trace(&next_trace(&mut traces).await, "Range", before);
        assert_eq!(stages, ["read index", "read"]);
        listener.close().await;
    }

    // Either member can be the leader.
    writes.sort();
    assert_eq!(
        writes,
        [vec!["queue", "forward", "apply"], vec!["queue", "sync", "commit", "apply"]]
    );

    two.shutdown().await.unwrap();
    one.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_can_continue_their_own_traces() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::start(config(temp_dir.path(), "one")).await.unwrap();
    let (url, mut traces) = collector().await;
    let listener = listen(&node, &url, 0.0);
    let mut kv = client(&node, listener.addr()).await;
    kv.put(put()).await.unwrap();
    let mut request = tonic::Request::new(put());
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    request.metadata_mut().insert("traceparent", parent.parse().unwrap());
    kv.put(request).await.unwrap();
    // The first trace belongs to the second request, because the first one was not sampled.
    let trace = next_trace(&mut traces).await;
    let id = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128.to_be_bytes();
    assert!(trace.len() > 1 && trace.iter().all(|span| span.trace_id == id), "{trace:?}");
    assert_eq!(trace[0].parent_span_id, 0xb7ad_6b71_6920_3331_u64.to_be_bytes());

    let json = Request::post("/v3/kv/put")
        .header("host", "raft-kv")
        .header("traceparent", parent)
        .body(Full::from(r#"{"key": "a2V5"}"#))
        .unwrap();
    let (code, body) = send(listener.addr(), Some(&certificate(&node)), json).await.unwrap();
    assert_eq!(code, StatusCode::OK, "{body}");
    let trace = next_trace(&mut traces).await;
    assert_eq!(trace[0].name.as_str(), "POST /v3/kv/put");
    assert_eq!(&trace[0].trace_id[..], &id[..]);
    assert_eq!(trace[0].attributes.last(), Some(&attribute("http.response.status_code", 200)));
    assert_eq!(trace.last().unwrap().name, "apply");
    listener.close().await;
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_silent_collector_delays_no_request() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::start(config(temp_dir.path(), "one")).await.unwrap();
    // Clients can connect, but get no response.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let listener = listen(&node, &format!("http://{}", silent.local_addr().unwrap()), 1.0);
    let mut kv = client(&node, listener.addr()).await;
    let puts = async {
        for _ in 0..100 {
            kv.put(put()).await.unwrap();
        }
    };
    timeout(LIMIT, puts).await.unwrap();
    listener.close().await;
    node.shutdown().await.unwrap();
}
