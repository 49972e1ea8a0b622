//! Decides which service handles a request, and reserves the request's memory before the service
//! sees it. A worker must never reach any service other than its session and its certificate.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::Either;
use http::{HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use raft_kv::serving::{ClientCertificate, LogLimit};
use raft_kv::{NodeId, Role};
use raft_kv_grpc::write_coalescing::InFlight;
use tonic::Status;
use tower::ServiceExt;

use super::connection_task::{RequestStarter, Start};
use super::context::{ClientSlots, ListenerContext};
use super::own_services::Access;
use super::small_frames::FrameMerger;
use super::socket::Protocols;
use crate::api::request_memory::{RequestMemory, ResponseBody, until_sent};
use crate::api::response_budget::Http1Connection;
use crate::api::status::text;
use crate::etcd::key_calls::KeyCall;
use crate::gateway;
use crate::orchestrator::worker::permission_denied;
use crate::telemetry::metrics::Rpc;

/// Passes the requests of one connection to their services.
pub(super) struct RequestRouter {
    pub(super) shared: Arc<ListenerContext>,
    pub(super) certificate: ClientCertificate,
    pub(super) protocols: Protocols,
    pub(super) started: RequestStarter,
    /// Each request holds a clone, so that responses that are ready together share a write.
    pub(super) in_flight: InFlight,
    pub(super) frames: FrameMerger,
    pub(super) http1: Arc<Http1Connection>,
    /// Whether the client has sent a request.
    pub(super) used: Arc<AtomicBool>,
    pub(super) slots: ClientSlots,
    /// The memory of each request holds a clone, so the reference count is the number of open
    /// requests.
    pub(super) open_requests: Arc<()>,
}

impl RequestRouter {
    /// Counts a request in the metrics and in the budget for memory, and begins to serve it.
    pub(super) fn respond(
        &self,
        mut request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<> {
        let shared = &*self.shared;

        let is_grpc = self.protocols.grpc && is_grpc(request.headers().get(header::CONTENT_TYPE));
        let target = self.target(is_grpc, request.uri().path());
        let is_counted = is_grpc && target != RequestTarget::Rejected;
        let rpc = if is_counted { shared.metrics.rpcs.begin(request.uri().path()) } else { None };
        #[cfg(feature = "otlp")]
        let trace = shared.tracer.as_ref().and_then(|tracer| tracer.sample(&request, is_grpc));
        self.frames.count_request();
        let memory = if self.slots.make_room_for(Arc::strong_count(&self.open_requests)) {
            self.take_memory(target, &request).map(|memory| memory.counted_in(&self.open_requests))
        } else {
            Err(Status::unavailable(text::TOO_MANY_REQUESTS))
        };
        self.used.store(true, Ordering::Relaxed);
        let in_flight = self.in_flight.clone();

        // The frequent calls on keys bypass tonic and its layers.
        if let (RequestTarget::Key(call), Ok(memory)) = (target, &memory) {
            let request = request.map(|body| self.frames.merge(body, memory));
            let request = memory.count_body(request, rpc.as_ref().map(Rpc::received));
            let keys = shared.keys.clone();
            let certificate = self.certificate.clone();
            let memory = memory.clone();
            return Either::Left(async move {
                let _under_way = in_flight;
                // Boxed, because the future of a request is moved several times before it runs.
                let response = Box::pin(keys.respond(call, request, &certificate));
                let response = memory.permit().scope(response);
                #[cfg(feature = "otlp")]
                if let Some(trace) = trace {
                    let Ok(response) = Box::pin(trace.follow(async { Ok(response.await) })).await;
                    return Ok(until_sent(response, rpc, Some(memory)));
                }
                Ok::<_, Infallible>(until_sent(response.await, rpc, Some(memory)))
            });
        }

        self.started.start_next(if memory.is_ok() { Start::Apart } else { Start::NowOrNever });
        request.extensions_mut().insert(self.certificate.clone());
        if request.version() < Version::HTTP_2 {
            request.extensions_mut().insert(self.http1.clone());
        }

        let at_once = |response| Either::Right(ready(Ok(response)));
        let (response, memory) = match memory {
            Err(status) => (at_once(error_response(&status, is_grpc)), None),
            Ok(memory) => {
                let request = request.map(|body| self.frames.merge(body, &memory));
                let request = memory.count(request, rpc.as_ref().map(Rpc::received));
                let response = match self.service(target) {
                    Some(service) => {
                        Either::Left(service.oneshot(request.map(axum::body::Body::new)))
                    }
                    None => at_once(rejection(is_grpc)),
                };
                (response, Some(memory))
            }
        };

        Either::Right(async move {
            let _under_way = in_flight;
            let permit = memory.as_ref().map(RequestMemory::permit).unwrap_or_default();
            let response = permit.scope(response);
            #[cfg(feature = "otlp")]
            if let Some(trace) = trace {
                let response = Box::pin(trace.follow(response)).await;
                return response.map(|response| until_sent(response, rpc, memory));
            }
            let response: Result<Response<axum::body::Body>, Infallible> = response.await;
            response.map(|response| until_sent(response, rpc, memory))
        })
    }

    fn target(&self, is_grpc: bool, path: &str) -> RequestTarget {
        let role = self.certificate.identity().role;
        let own_service = if is_grpc { self.shared.own.find(role, path) } else { None };
        match own_service {
            Some(Access::Granted(service)) => RequestTarget::Own(service),
            Some(Access::Denied) => RequestTarget::Rejected,
            None => request_target(role, is_grpc, path),
        }
    }

    /// The service for a request; `None` if it is rejected.
    fn service(&self, target: RequestTarget) -> Option<axum::Router> {
        match target {
            RequestTarget::Key(_) | RequestTarget::Grpc => Some(self.shared.grpc.clone()),
            RequestTarget::Workers => Some(self.shared.workers.clone()),
            RequestTarget::Certificates => Some(self.shared.certificates.clone()),
            RequestTarget::Own(service) => Some(self.shared.own.router(service)),
            RequestTarget::Pages => Some(self.shared.pages.clone()),
            RequestTarget::Rejected => None,
        }
    }

    /// Takes the memory for a request.
    ///
    /// Workers and streams have separate budgets, so that they cannot crowd out clients' short
    /// calls.
    fn take_memory(
        &self,
        target: RequestTarget,
        request: &Request<Incoming>,
    ) -> Result<RequestMemory, Status> {
        let shared = &*self.shared;
        let caller = self.certificate.identity();
        let path = request.uri().path();
        let take = |budget| RequestMemory::take(budget, caller)?.with_headers(request.headers());
        let take_reserved =
            |budget| RequestMemory::take_reserved(budget, caller)?.with_headers(request.headers());

        if caller.role == Role::Worker {
            // A worker must be able to renew its certificate even if sessions take all memory.
            let is_renewal = target == RequestTarget::Certificates && !stays_open(path);
            let budget = &shared.worker_requests;
            return if is_renewal { take_reserved(budget) } else { take(budget) };
        }

        match target {
            RequestTarget::Pages if is_probe(path) => take_reserved(&shared.requests),
            RequestTarget::Grpc | RequestTarget::Certificates | RequestTarget::Pages
                if stays_open(path) =>
            {
                // Clients that open a connection for each stream would otherwise use up all
                // connections of their address, and leave none for short requests.
                let is_new_connection = !self.used.load(Ordering::Relaxed);
                if is_new_connection && self.slots.memory.lock().is_running_out() {
                    return Err(too_many_streams(caller.node, path));
                }
                take(&shared.streams).map_err(|_| too_many_streams(caller.node, path))
            }
            _ => take(&shared.requests),
        }
    }
}

/// The service that a request is routed to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestTarget {
    Key(KeyCall),
    Grpc,
    Workers,
    Certificates,
    /// The service of the linking program with this number.
    Own(usize),
    Pages,
    Rejected,
}

/// Routes a request according to its caller's role. Workers may only open sessions and keep their
/// certificates current, and only workers may open sessions. All other requests from a worker are
/// rejected in the same way, whether or not the path exists.
fn request_target(role: Role, is_grpc: bool, path: &str) -> RequestTarget {
    let for_workers = path.starts_with("/raftkv.v1.WorkerService/");
    let for_certificates = is_grpc
        && matches!(
            path,
            "/raftkv.v1.CertificateService/RenewCertificate"
                | "/raftkv.v1.CertificateService/WatchTrust"
        );

    match role {
        Role::Worker | Role::Manager | Role::Client if for_certificates => {
            RequestTarget::Certificates
        }
        Role::Worker if is_grpc && path == "/raftkv.v1.WorkerService/Session" => {
            RequestTarget::Workers
        }
        Role::Worker => RequestTarget::Rejected,
        Role::Manager | Role::Client if for_workers => RequestTarget::Rejected,
        Role::Manager | Role::Client if is_grpc => {
            KeyCall::of(path).map_or(RequestTarget::Grpc, RequestTarget::Key)
        }
        Role::Manager | Role::Client => RequestTarget::Pages,
    }
}

/// Whether a page is a health probe. These must be served even if other requests have taken their
/// share, because a member that fails a probe may be restarted.
fn is_probe(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("health" | "livez" | "readyz"))
}

/// Whether a gRPC or JSON call lasts for as long as its client likes.
///
/// The descriptors cannot tell: `Lock` and `Campaign` have a single response, while `Snapshot` is a
/// stream that ends. A test checks that every streaming method has been classified.
fn stays_open(path: &str) -> bool {
    const METHODS: [&str; 11] = [
        "Watch",
        "WatchObjects",
        "WatchTasks",
        "WatchNodes",
        "WatchTrust",
        "LeaseKeepAlive",
        "KeepAlive",
        "Observe",
        "Lock",
        "Campaign",
        "ServerReflectionInfo",
    ];
    let method = path.rsplit('/').next().unwrap_or_default();
    METHODS.iter().any(|open| open.eq_ignore_ascii_case(method))
}

/// Logs that a stream was refused, and returns the error for its caller.
fn too_many_streams(caller: NodeId, path: &str) -> Status {
    const TOO_MANY_STREAMS: &str = "too many open streams for the memory of this member; close some, put \
                       several watches on one stream, or raise the setting `memory`";
    static REFUSED: LogLimit = LogLimit::new();

    if let Some(omitted) = REFUSED.admit() {
        tracing::warn!(%caller, path, omitted, "{TOO_MANY_STREAMS}");
    }
    Status::unavailable(TOO_MANY_STREAMS)
}

/// The response to a request that can't be served now.
fn error_response(status: &Status, is_grpc: bool) -> Response<axum::body::Body> {
    if is_grpc { status.clone().into_http() } else { gateway::failure::plain(status) }
}

fn rejection(is_grpc: bool) -> Response<axum::body::Body> {
    if is_grpc {
        return permission_denied().into_http();
    }
    let mut response = Response::new(axum::body::Body::empty());
    *response.status_mut() = StatusCode::FORBIDDEN;
    response
}

fn is_grpc(content_type: Option<&HeaderValue>) -> bool {
    content_type.is_some_and(|found| found.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_selects_the_router() {
        for (given, expect) in [
            (Some("application/grpc"), true),
            (Some("application/grpc+proto"), true),
            (Some("application/json"), false),
            (Some(""), false),
            (None, false),
        ] {
            let value = given.map(HeaderValue::from_static);
            assert_eq!(is_grpc(value.as_ref()), expect, "{given:?}");
        }
    }

    #[test]
    fn only_workers_can_open_sessions() {
        let session = "/raftkv.v1.WorkerService/Session";
        for (role, is_grpc, path, expect) in [
            (Role::Worker, true, session, RequestTarget::Workers),
            (Role::Worker, false, session, RequestTarget::Rejected),
            (Role::Worker, true, "/raftkv.v1.WorkerService/Other", RequestTarget::Rejected),
            (Role::Worker, true, "/etcdserverpb.KV/Range", RequestTarget::Rejected),
            (Role::Worker, true, "/grpc.health.v1.Health/Check", RequestTarget::Rejected),
            (Role::Worker, false, "/v3/kv/range", RequestTarget::Rejected),
            (Role::Worker, false, "/metrics", RequestTarget::Rejected),
            (Role::Client, true, session, RequestTarget::Rejected),
            (Role::Manager, true, session, RequestTarget::Rejected),
            (Role::Manager, false, session, RequestTarget::Rejected),
            (Role::Client, true, "/etcdserverpb.KV/Range", RequestTarget::Key(KeyCall::Range)),
            (Role::Client, true, "/etcdserverpb.KV/RangeStream", RequestTarget::Grpc),
            (Role::Client, true, "/etcdserverpb.Lease/LeaseGrant", RequestTarget::Grpc),
            (Role::Client, false, "/v3/kv/range", RequestTarget::Pages),
        ] {
            assert_eq!(request_target(role, is_grpc, path), expect, "{role} {path}");
        }
    }

    /// A new streaming call must not take the room of the short ones.
    #[test]
    fn every_stream_stays_open_or_ends_by_itself() {
        const ENDING: [&str; 3] = ["PreviewRollback", "RangeStream", "Snapshot"];
        let files: prost_types::FileDescriptorSet =
            prost::Message::decode(raft_kv_grpc::DESCRIPTORS).unwrap();

        // Workers have a budget of their own.
        let services = files.file.iter().flat_map(|file| &file.service);
        let methods = services
            .filter(|service| service.name() != "WorkerService")
            .flat_map(|service| &service.method);
        for method in methods.filter(|method| method.server_streaming()) {
            let name = method.name();
            assert_ne!(stays_open(name), ENDING.contains(&name), "{name}");
        }
    }
}
