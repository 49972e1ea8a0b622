//! Unary range requests whose response is too large to hold in memory. The response is measured
//! first and then sent in parts while it is being read, so that a response of any size needs a
//! limited amount of memory.
//!
//! A gRPC message starts with its length. The range is therefore read twice at the same revision:
//! once without values to compute the length, and once to send it. If the second read does not
//! match the first, because the revision was compacted in between, the stream ends with an error
//! and never with a wrong message.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use raft_kv::kv::{RangeMeasure, RangeStream};
use raft_kv::limits::RANGE_CHUNK_BYTES;
use raft_kv::{Header, KeyValue, LocalMember, RangeRequest};
use raft_kv_grpc::codec::prefix;
use raft_kv_grpc::etcdserverpb as pb;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;

use super::convert;
use crate::api::response_budget::{self, BudgetPermit, ResponseBudget};
use crate::api::status;

/// A range whose response is too large to hold in memory. The KV service puts it into the
/// extensions of its response, and [`LargeRanges`] sends it.
#[derive(Clone)]
pub struct LargeRange {
    /// The client with the caller's permissions.
    pub client: LocalMember,
    /// The request. Its result is already in order.
    pub request: RangeRequest,
}

/// Adds support for large ranges to the KV service.
#[derive(Clone, Debug)]
pub struct LargeRanges<S> {
    inner: S,
    budget: ResponseBudget,
}

impl<S> LargeRanges<S> {
    /// Wraps a KV service that was created with
    /// [`with_large_ranges`](super::kv::KvService::with_large_ranges).
    pub fn new(inner: S, budget: ResponseBudget) -> Self {
        Self { inner, budget }
    }
}

impl<S: NamedService> NamedService for LargeRanges<S> {
    const NAME: &'static str = S::NAME;
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S> tower::Service<Request<Body>> for LargeRanges<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let response = self.inner.call(request);
        let budget = self.budget.clone();
        Box::pin(async move {
            let mut response = response.await?;
            match response.extensions_mut().remove::<LargeRange>() {
                Some(large) => Ok(Box::pin(large_response(large, budget))
                    .await
                    .unwrap_or_else(Status::into_http)),
                None => Ok(with_go_error(response)),
            }
        })
    }
}

/// Converts tonic's error for a message that is too large to the code and text of Go's gRPC, which
/// etcd clients expect.
fn with_go_error(response: Response<Body>) -> Response<Body> {
    if !response.headers().contains_key("grpc-status") {
        return response;
    }
    let status = Status::from_header_map(response.headers());
    status.and_then(|status| message_too_large(&status)).map_or(response, Status::into_http)
}

fn message_too_large(status: &Status) -> Option<Status> {
    let numbers =
        status.message().strip_prefix("Error, decoded message length too large: found ")?;
    let (found, limit) = numbers.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")?;
    let text = format!("grpc: received message larger than max ({found} vs. {limit})");
    Some(Status::resource_exhausted(text))
}

/// The encoded size of `kv` in the response if its value has `value` bytes.
fn measure(kv: &KeyValue, value: u64) -> u64 {
    let varint = |number: u64| prost::encoding::encoded_len_varint(number) as u64;
    let mut len = convert::key_value(kv.clone()).encoded_len() as u64;
    if value > 0 {
        len += 1 + varint(value) + value;
    }
    1 + varint(len) + len
}

/// Measures a large range, and starts to send it.
pub(super) async fn large_response(
    large: LargeRange,
    budget: ResponseBudget,
) -> Result<Response<Body>, Status> {
    let LargeRange { client, request } = large;
    let budget = budget.for_caller(client.node());
    let (header, measured) =
        client.range_measure(request.clone(), measure).await.map_err(status::status)?;
    let whole = head(header, &measured);
    let len = u32::try_from(whole.len() as u64 + measured.sum).map_err(|_| {
        Status::resource_exhausted("the response exceeds 4 GiB; request the range in pages")
    })?;
    let first = Bytes::from([&prefix(len)[..], &whole].concat());
    let rest = open(&client, request, header).await?;
    let frames = stream::iter([Ok(Frame::data(first))]).chain(message_parts(
        rest,
        measured.sum,
        budget.clone(),
    ));
    let body = response_budget::body(
        StreamBody::new(frames.boxed()),
        Some(budget.tracker(BudgetPermit::default())),
    );
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    Ok(response)
}

/// The encoded response without its keys.
fn head(header: Header, measured: &RangeMeasure) -> Vec<u8> {
    let head = pb::RangeResponse {
        header: convert::header(header),
        kvs: Vec::new(),
        more: measured.more,
        count: measured.count,
    };
    head.encode_to_vec()
}

/// Reads the range again, at the revision at which it was measured.
async fn open(
    client: &LocalMember,
    request: RangeRequest,
    measured: Header,
) -> Result<RangeStream, Status> {
    let revision = if request.revision > 0 { request.revision } else { measured.revision };
    let pinned = RangeRequest { revision, serializable: true, ..request };
    client.range_stream(pinned).await.map_err(status::status)
}

/// The keys as parts of the message, `left` bytes in total, followed by the trailers. Each part is
/// read once there is budget for it, and holds that budget until the next part is requested.
fn message_parts(
    range: RangeStream,
    left: u64,
    budget: ResponseBudget,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
    stream::unfold(Some((range, left, budget, BudgetPermit::default())), |state| async move {
        let (mut range, left, budget, sent) = state?;
        drop(sent);
        let held = budget.take(RANGE_CHUNK_BYTES).await;
        let chunk = match range.next().await {
            Ok(chunk) => chunk,
            Err(error) => return Some((Err(status::status(error)), None)),
        };
        let Some(chunk) = chunk else {
            if left != 0 {
                return Some((
                    Err(Status::internal("the range changed while it was being sent")),
                    None,
                ));
            }
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            return Some((Ok(Frame::trailers(trailers)), None));
        };
        let kvs = chunk.response.kvs.into_iter().map(convert::key_value).collect();
        let bytes = Bytes::from(pb::RangeResponse { kvs, ..Default::default() }.encode_to_vec());
        match left.checked_sub(bytes.len() as u64) {
            Some(left) => Some((Ok(Frame::data(bytes)), Some((range, left, budget, held)))),
            None => {
                Some((Err(Status::internal("the range changed while it was being sent")), None))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use tonic::body::Body;
    use tonic::{Code, Status};

    use super::with_go_error;

    #[test]
    fn oversized_message_gets_the_error_of_go() {
        let check = |status: Status, code: Code, text: &str| {
            let response = with_go_error(status.into_http::<Body>());
            let status = Status::from_header_map(response.headers()).expect("an error status");
            assert_eq!((status.code(), status.message()), (code, text));
        };
        let found = "Error, decoded message length too large: found 3000009 bytes, the limit is: \
                     2097152 bytes";
        let text = "grpc: received message larger than max (3000009 vs. 2097152)";
        check(Status::out_of_range(found), Code::ResourceExhausted, text);
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        check(Status::out_of_range(compacted), Code::OutOfRange, compacted);
        let response = with_go_error(http::Response::new(Body::empty()));
        assert!(response.headers().is_empty());
    }
}
