//! OpenTelemetry traces of sampled requests. A trace has one span for the request, and one for each
//! stage that the request passed through on this member. Traces contain no keys or values.
//!
//! A background task sends the traces. If the collector is slow or does not respond, traces are
//! dropped rather than delaying requests. Without a [`Tracer`], requests are not inspected at all.

use std::convert::Infallible;
use std::error::Error;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, Uri};
use opentelemetry::trace::{self, SpanContext, SpanId, SpanKind, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks};
use parking_lot::Mutex;
use raft_kv::Node;
use raft_kv::serving::{LogLimit, StageRecorder};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tonic::{Code, Status};

use crate::invalid_url::InvalidUrl;

/// The maximum number of traces that wait to be sent. Further traces are dropped.
const MAX_WAITING_TRACES: usize = 1024;
/// The maximum number of traces in one message to the collector.
const MAX_BATCH_TRACES: usize = 256;
/// How long the collector can take to respond.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// No valid call has a longer path.
const MAX_PATH_BYTES: usize = 100;

/// Where a collector receives traces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceEndpoint(Uri);

impl FromStr for TraceEndpoint {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        let uri = format!("{}/v1/traces", text.trim_end_matches('/')).parse::<Uri>().ok();
        let uri = uri.filter(|uri| uri.scheme_str() == Some("http") && uri.host() != Some(""));
        uri.map(Self).ok_or_else(|| {
            InvalidUrl("expected http://HOST:PORT; https is not supported".to_owned())
        })
    }
}

/// Selects the requests to trace, and sends their traces. It uses its own queue, because the queue
/// in OpenTelemetry's SDK can drop part of a trace, and blocks during shutdown.
#[derive(Clone, Debug)]
pub struct Tracer {
    ratio: f64,
    finished: mpsc::Sender<Vec<SpanData>>,
}

impl Tracer {
    /// Starts to trace the fraction `ratio` of a member's requests. Call it within a tokio runtime.
    pub fn start(endpoint: TraceEndpoint, ratio: f64, node: &Node) -> Self {
        let resource = Resource::builder_empty().with_attributes([
            KeyValue::new("service.name", "raft-kv"),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", node.id().to_string()),
            KeyValue::new("raft_kv.member.name", node.name().to_owned()),
        ]);
        let (finished, traces) = mpsc::channel(MAX_WAITING_TRACES);
        let mut tasks = node.local().background_tasks();
        tasks.serve("traces", send_traces(endpoint, resource.build(), traces));
        tasks.detach();
        Self { ratio, finished }
    }

    /// Begins a request's trace, if the request is sampled. Only API calls are traced, not requests
    /// for monitoring pages.
    pub fn sample<B>(&self, request: &Request<B>, is_grpc: bool) -> Option<Box<RequestTrace>> {
        let parent = TraceParent::of(request.headers());
        if !parent.map_or_else(|| rand::random_bool(self.ratio), |parent| parent.sampled) {
            return None;
        }

        let path = request.uri().path();
        let is_json = request.method() == Method::POST && path.starts_with("/v3");
        if path.len() > MAX_PATH_BYTES || !(is_grpc || is_json) {
            return None;
        }

        let (name, attributes) = if is_grpc {
            let call = path.trim_start_matches('/');
            let (service, method) = call.split_once('/')?;
            (
                call.to_owned(),
                vec![("rpc.system", "grpc"), ("rpc.service", service), ("rpc.method", method)],
            )
        } else {
            (format!("POST {path}"), vec![("http.request.method", "POST"), ("url.path", path)])
        };

        let (trace_id, parent_id) =
            parent.map_or_else(|| (rand::random(), 0), |parent| (parent.trace_id, parent.span_id));
        let span = SpanData {
            span_kind: SpanKind::Server,
            parent_span_is_remote: parent.is_some(),
            attributes: attributes
                .into_iter()
                .map(|(key, text)| KeyValue::new(key, text.to_owned()))
                .collect(),
            ..new_span(name, trace_id.into(), parent_id.into())
        };

        Some(Box::new(RequestTrace {
            span,
            begin: Instant::now(),
            is_grpc,
            stages: StageRecorder::default(),
            finished: self.finished.clone(),
        }))
    }
}

/// A span within this process that begins now.
fn new_span(name: String, trace_id: TraceId, parent_span_id: SpanId) -> SpanData {
    let span_id = rand::random::<u64>().into();
    let now = SystemTime::now();
    SpanData {
        span_context: SpanContext::new(
            trace_id,
            span_id,
            TraceFlags::SAMPLED,
            false,
            TraceState::NONE,
        ),
        parent_span_id,
        parent_span_is_remote: false,
        span_kind: SpanKind::Internal,
        name: name.into(),
        start_time: now,
        end_time: now,
        attributes: Vec::new(),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: trace::Status::Unset,
        instrumentation_scope: InstrumentationScope::default(),
    }
}

/// The client's span that a request belongs to, from the header `traceparent` (W3C Trace Context).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TraceParent {
    trace_id: u128,
    span_id: u64,
    sampled: bool,
}

impl TraceParent {
    /// Parses the header, and returns `None` if it is missing or invalid. OpenTelemetry's own
    /// parser is not used, because it accepts short fields and signs.
    fn of(headers: &HeaderMap) -> Option<Self> {
        let mut fields = headers.get("traceparent")?.to_str().ok()?.split('-');
        let mut number = |digits: usize| {
            let field = fields.next()?;
            let is_hex =
                field.len() == digits && field.bytes().all(|byte| byte.is_ascii_hexdigit());
            is_hex.then(|| u128::from_str_radix(field, 16).ok()).flatten()
        };

        let version = number(2)?;
        let trace_id = number(32)?;
        let span_id = number(16)?;
        let flags = number(2)?;

        let is_valid = version != 0xff && trace_id != 0 && span_id != 0;
        is_valid.then_some(Self { trace_id, span_id: span_id as u64, sampled: flags & 1 == 1 })
    }
}

/// The trace of a request. It is sent when this value is dropped.
#[derive(Debug)]
pub struct RequestTrace {
    /// The span of the whole request.
    span: SpanData,
    begin: Instant,
    is_grpc: bool,
    stages: StageRecorder,
    finished: mpsc::Sender<Vec<SpanData>>,
}

impl RequestTrace {
    /// Waits for the response. The trace ends when the response begins. If the client gives up
    /// earlier, the trace has no status.
    pub async fn follow<B>(
        mut self: Box<Self>,
        response: impl Future<Output = Result<Response<B>, Infallible>>,
    ) -> Result<Response<B>, Infallible> {
        let stages = self.stages.clone();
        let response = stages.record(response).await?;

        let (status, has_failed) = if self.is_grpc {
            let code = Status::from_header_map(response.headers())
                .map_or(Code::Ok, |status| status.code());
            (KeyValue::new("rpc.grpc.status_code", code as i64), is_failure(code))
        } else {
            let code = response.status();
            (
                KeyValue::new("http.response.status_code", i64::from(code.as_u16())),
                code.is_server_error(),
            )
        };

        self.span.attributes.push(status);
        if has_failed {
            self.span.status = trace::Status::error("");
        }
        Ok(response)
    }
}

/// Whether OpenTelemetry counts this code as a failure of the server.
fn is_failure(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss)
}

impl Drop for RequestTrace {
    fn drop(&mut self) {
        static DROPPED: LogLimit = LogLimit::new();
        let time_of = |at: Instant| self.span.start_time + at.saturating_duration_since(self.begin);
        let context = &self.span.span_context;

        let mut spans = vec![SpanData { end_time: time_of(Instant::now()), ..self.span.clone() }];
        spans.extend(self.stages.stages().into_iter().map(|stage| SpanData {
            start_time: time_of(stage.begin),
            end_time: time_of(stage.end),
            ..new_span(stage.name.to_owned(), context.trace_id(), context.span_id())
        }));

        if let Err(TrySendError::Full(_)) = self.finished.try_send(spans)
            && let Some(omitted) = DROPPED.admit()
        {
            tracing::warn!(omitted, "dropped the trace of a request: the collector is too slow");
        }
    }
}

/// The exporter's HTTP client. It remembers the cause of a failure, which the exporter would report
/// only as a network error.
#[derive(Clone, Debug)]
struct CollectorClient {
    http: reqwest::Client,
    /// Why the last request got no response, if it got none.
    last_failure: Arc<Mutex<Option<String>>>,
}

impl CollectorClient {
    fn new() -> Self {
        // Configure no roots, so that the machine needs no CA certificates.
        let http =
            reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(SEND_TIMEOUT).build();
        let http = http.expect("a client without TLS needs nothing from the machine");
        Self { http, last_failure: Arc::default() }
    }
}

#[tonic::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.http.send_bytes(request).await;
        // Only the innermost error says why a connection has failed.
        let error = response.as_ref().err().map(|error| &**error as &dyn Error);
        let cause = std::iter::successors(error, |error| (*error).source()).last();
        *self.last_failure.lock() = cause.map(ToString::to_string);
        response
    }
}

/// Sends finished traces until the last [`Tracer`] is dropped. Traces that finish while a message
/// is in flight are batched into the next message.
async fn send_traces(
    endpoint: TraceEndpoint,
    resource: Resource,
    mut traces: mpsc::Receiver<Vec<SpanData>>,
) {
    static FAILED: LogLimit = LogLimit::new();

    let endpoint = endpoint.0.to_string();
    let client = CollectorClient::new();
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client.clone())
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(&endpoint);
    let mut exporter = match exporter.build() {
        Ok(exporter) => exporter,
        Err(why) => {
            return tracing::warn!(%why, "traces are off; check the variables OTEL_EXPORTER_OTLP_*");
        }
    };
    exporter.set_resource(&resource);

    let mut batch = Vec::new();
    while traces.recv_many(&mut batch, MAX_BATCH_TRACES).await > 0 {
        let spans = batch.drain(..).flatten().collect();
        if let Err(error) = exporter.export(spans).await
            && let Some(omitted) = FAILED.admit()
        {
            let why = client.last_failure.lock().take().unwrap_or_else(|| error.to_string());
            tracing::warn!(%endpoint, %why, omitted, "failed to send traces to the collector");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracer(ratio: f64) -> (Tracer, mpsc::Receiver<Vec<SpanData>>) {
        let (finished, traces) = mpsc::channel(1);
        (Tracer { ratio, finished }, traces)
    }

    fn call(traceparent: &str) -> Request<()> {
        Request::post("/etcdserverpb.KV/Put").header("traceparent", traceparent).body(()).unwrap()
    }

    #[test]
    fn the_decision_of_the_client_has_priority() {
        let ids = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        let none = "00000000000000000000000000000000";
        for (ratio, traceparent, expect) in [
            (0.0, String::new(), None),
            (1.0, String::new(), Some(false)),
            (0.0, format!("00-{ids}-01"), Some(true)),
            (1.0, format!("00-{ids}-00"), None),
            (0.0, format!("01-{ids}-03-more"), Some(true)),
            // An invalid header does not count.
            (1.0, format!("ff-{ids}-01"), Some(false)),
            (1.0, format!("00-{none}-b7ad6b7169203331-01"), Some(false)),
            (0.0, format!("00-+{}-01", &ids[1..]), None),
            (0.0, format!("00-{ids}"), None),
        ] {
            let trace = tracer(ratio).0.sample(&call(&traceparent), true);
            let continued = trace.map(|trace| trace.span.parent_span_id != SpanId::INVALID);
            assert_eq!(continued, expect, "{ratio} {traceparent}");
        }
    }

    #[test]
    fn only_calls_of_the_api_are_traced() {
        let long = format!("/v3/{}", "x".repeat(MAX_PATH_BYTES));
        for (method, path, is_grpc, expect) in [
            (Method::POST, "/etcdserverpb.KV/Put", true, Some("etcdserverpb.KV/Put")),
            (Method::POST, "/v3/kv/put", false, Some("POST /v3/kv/put")),
            (Method::POST, long.as_str(), false, None),
            (Method::GET, "/v3/kv/put", false, None),
            (Method::GET, "/metrics", false, None),
        ] {
            let request = Request::builder().method(method).uri(path).body(()).unwrap();
            let trace = tracer(1.0).0.sample(&request, is_grpc);
            assert_eq!(trace.as_ref().map(|trace| &*trace.span.name), expect, "{path}");
        }
    }

    #[test]
    fn traces_are_dropped_when_too_many_wait() {
        let (tracer, mut traces) = tracer(1.0);
        for _ in 0..10 {
            drop(tracer.sample(&call(""), true).unwrap());
        }
        assert_eq!(traces.try_recv().unwrap().len(), 1);
        assert!(traces.try_recv().is_err());
    }

    #[tokio::test]
    async fn the_cause_of_a_failure_is_kept() {
        let client = CollectorClient::new();
        client
            .send_bytes(Request::post("http://127.0.0.1:1").body(Bytes::new()).unwrap())
            .await
            .unwrap_err();
        let cause = client.last_failure.lock().take().unwrap();
        assert!(cause.contains("refused"), "{cause}");
    }

    #[test]
    fn endpoints_are_checked() {
        for (given, expect) in [
            ("http://localhost:4318", Some("http://localhost:4318/v1/traces")),
            ("http://[::1]:4318/", Some("http://[::1]:4318/v1/traces")),
            ("http://collector/otlp", Some("http://collector/otlp/v1/traces")),
            ("https://localhost:4318", None),
            ("localhost:4318", None),
            ("http://:4318", None),
            ("http://", None),
            ("", None),
        ] {
            let endpoint = given.parse::<TraceEndpoint>().ok();
            assert_eq!(
                endpoint.map(|endpoint| endpoint.0.to_string()).as_deref(),
                expect,
                "{given}"
            );
        }
    }
}
