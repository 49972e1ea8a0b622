//! The RPCs of the client listener, under the names of etcd's metrics.
//!
//! All methods are known at startup, so a request needs only one lookup, and clients cannot create
//! labels. As in etcd, calls to unknown methods are not counted.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use prost::Message;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};
use raft_kv::monitoring::Histogram;

use super::values::Durations;

/// The names of the gRPC codes, by number, as in etcd's metrics.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: usize = 0;
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct MethodLabels {
    grpc_type: &'static str,
    grpc_service: String,
    grpc_method: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct HandledLabels {
    #[prometheus(flatten)]
    method: MethodLabels,
    grpc_code: &'static str,
}

/// The metrics, as they are served.
#[derive(Clone, Debug, Default)]
struct Families {
    started: Family<MethodLabels, Counter>,
    handled: Family<HandledLabels, Counter>,
    handling: Family<MethodLabels, Durations>,
    received: Counter,
    sent: Counter,
}

/// One method and its metrics. The metrics for its results are created on first use.
#[derive(Debug)]
struct Method {
    labels: MethodLabels,
    started: Counter,
    handled: [OnceLock<Counter>; CODES.len()],
    handling: OnceLock<Durations>,
    families: Families,
}

impl Method {
    fn new(labels: MethodLabels, families: &Families) -> Self {
        let started = families.started.get_or_create_owned(&labels);
        let handled = std::array::from_fn(|_| OnceLock::new());
        let handling = OnceLock::new();
        let method = Self { labels, started, handled, handling, families: families.clone() };

        // Dashboards subtract the completed RPCs from the started RPCs, so both counters must exist
        // from the start.
        method.handled(OK);
        method
    }

    /// The counter of the RPCs that ended with this code.
    fn handled(&self, code: usize) -> &Counter {
        self.handled[code].get_or_init(|| {
            let labels = HandledLabels { method: self.labels.clone(), grpc_code: CODES[code] };
            self.families.handled.get_or_create_owned(&labels)
        })
    }

    fn completed(&self, code: usize, took: Duration) {
        self.handled(if code < CODES.len() { code } else { UNKNOWN }).inc();
        let handling =
            self.handling.get_or_init(|| self.families.handling.get_or_create_owned(&self.labels));
        handling.0.record(took);
    }
}

/// Counts RPCs by method.
#[derive(Debug)]
pub struct RpcMetrics {
    /// All methods by their paths.
    methods: HashMap<String, Arc<Method>>,
}

impl RpcMetrics {
    /// Adds the metrics of all methods to `registry`.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let families = Families::default();
        let help = "Number of started RPCs by service and method";
        registry.register("grpc_server_started", help, families.started.clone());
        let help = "Number of completed RPCs by service, method and code";
        registry.register("grpc_server_handled", help, families.handled.clone());
        let help = "Latency of RPCs, until the response is complete";
        registry.register("grpc_server_handling_seconds", help, families.handling.clone());
        let help = "Bytes received from gRPC clients";
        registry.register(
            "etcd_network_client_grpc_received_bytes",
            help,
            families.received.clone(),
        );
        let help = "Bytes sent to gRPC clients";
        registry.register("etcd_network_client_grpc_sent_bytes", help, families.sent.clone());

        let add = |labels: MethodLabels| {
            let path = format!("/{}/{}", labels.grpc_service, labels.grpc_method);
            (path, Arc::new(Method::new(labels, &families)))
        };
        Self { methods: all_methods().into_iter().map(add).collect() }
    }

    /// Counts an RPC as started. Returns `None` if there is no method with this path.
    pub fn begin(&self, path: &str) -> Option<Rpc> {
        let method = self.methods.get(path)?.clone();
        method.started.inc();
        Some(Rpc { method, begun: Instant::now(), done: false })
    }

    /// The durations of all RPCs without a stream, as the buckets of a [`Histogram`].
    pub fn unary_durations(&self) -> Vec<(f64, u64)> {
        let mut all = Histogram::default().buckets();
        let unary = self.methods.values().filter(|method| method.labels.grpc_type == "unary");
        for durations in unary.filter_map(|method| method.handling.get()) {
            all.iter_mut()
                .zip(durations.0.buckets())
                .for_each(|((_, sum), (_, count))| *sum += count);
        }
        all.into()
    }
}

/// The methods of all services, except reflection.
fn all_methods() -> Vec<MethodLabels> {
    let mut all = Vec::new();
    for descriptors in [raft_kv_grpc::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET] {
        let files = FileDescriptorSet::decode(descriptors)
            .expect("the built-in descriptors are valid")
            .file;
        for file in &files {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                all.extend(service.method.iter().map(|method| MethodLabels {
                    grpc_type: type_of(method),
                    grpc_service: name.clone(),
                    grpc_method: method.name().to_owned(),
                }));
            }
        }
    }
    all
}

fn type_of(method: &MethodDescriptorProto) -> &'static str {
    match (method.client_streaming(), method.server_streaming()) {
        (false, false) => "unary",
        (true, false) => "client_stream",
        (false, true) => "server_stream",
        (true, true) => "bidi_stream",
    }
}

/// An RPC in progress. It is counted as completed exactly once: either with its response's status,
/// or as cancelled if this value is dropped first.
#[derive(Debug)]
pub struct Rpc {
    method: Arc<Method>,
    begun: Instant,
    done: bool,
}

impl Rpc {
    /// The counter for the bytes of its request.
    pub fn received(&self) -> Counter {
        self.method.families.received.clone()
    }

    /// Counts the RPC as completed if these headers or trailers of its response contain the status.
    /// Returns whether they do.
    pub fn read_status(&mut self, headers: &HeaderMap) -> bool {
        let code =
            headers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse::<usize>().ok());
        if let Some(code) = code {
            self.complete(code);
        }
        code.is_some()
    }

    /// Counts a part of its response.
    pub fn sent(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.method.families.sent.inc_by(data.len() as u64);
        } else if let Some(trailers) = frame.trailers_ref() {
            self.read_status(trailers);
        }
    }

    fn complete(&mut self, code: usize) {
        if !std::mem::replace(&mut self.done, true) {
            self.method.completed(code, self.begun.elapsed());
        }
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        // The client disconnected before the status was sent.
        self.complete(CANCELED);
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http::Response;
    use http_body_util::BodyExt;

    use super::*;
    use crate::api::request_memory::until_sent;

    #[tokio::test]
    async fn each_rpc_is_counted_once_with_its_status() {
        let mut registry = Registry::default();
        let rpcs = RpcMetrics::new(&mut registry);
        let begin = |method: &str| rpcs.begin(&format!("/etcdserverpb.{method}")).unwrap();
        assert!(rpcs.begin("/etcdserverpb.KV/Invented").is_none());
        let count = |response| until_sent(response, Some(begin("KV/Put")), None);
        let rejected = Response::builder().header("grpc-status", "9").body(Body::empty()).unwrap();
        drop(count(rejected));
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        let frames = [
            Ok::<_, axum::Error>(Frame::data(Bytes::from("12345"))),
            Ok(Frame::trailers(trailers)),
        ];
        let body = http_body_util::StreamBody::new(futures_util::stream::iter(frames));
        let answered = count(Response::new(Body::new(body)));
        assert_eq!(answered.into_body().collect().await.unwrap().to_bytes(), "12345");
        drop(count(Response::new(Body::from("data"))));
        let _open = begin("Watch/Watch");

        let page = crate::telemetry::metrics::encode(&registry);
        let put = "grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"";
        let watch =
            "grpc_type=\"bidi_stream\",grpc_service=\"etcdserverpb.Watch\",grpc_method=\"Watch\"";
        for line in [
            format!("grpc_server_started_total{{{put}}} 3"),
            format!("grpc_server_handled_total{{{put},grpc_code=\"FailedPrecondition\"}} 1"),
            format!("grpc_server_handled_total{{{put},grpc_code=\"OK\"}} 1"),
            format!("grpc_server_handled_total{{{put},grpc_code=\"Canceled\"}} 1"),
            format!("grpc_server_handling_seconds_count{{{put}}} 3"),
            format!("grpc_server_started_total{{{watch}}} 1"),
            format!("grpc_server_handled_total{{{watch},grpc_code=\"OK\"}} 0"),
            "etcd_network_client_grpc_sent_bytes_total 5".to_owned(),
        ] {
            assert!(page.lines().any(|found| found == line), "no {line:?} in {page}");
        }
    }
}
