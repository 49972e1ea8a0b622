//! Unary range requests whose response is too large to hold in memory. The response is sent in
//! parts as it is read, so it needs a bounded amount of memory regardless of its size.
//!
//! A gRPC message starts with its length. The range is therefore read twice at the same revision:
//! once without values to compute the length, and once to send it. If the second read does not
//! match the first, because the revision was compacted in between, the call fails with that error.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use raft_kv::kv::{RangeChunk, RangeStream};
use raft_kv::serving::RangeMeasure;
use raft_kv::serving::limits::RANGE_CHUNK_BYTES;
use raft_kv::{Header, KeyValue, LocalMember, RangeRequest};
use raft_kv_grpc::codec::prefix;
use raft_kv_grpc::etcdserverpb as pb;
use serde::Serialize;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;

use super::convert;
use crate::api::response_budget::{self, BudgetPermit, ResponseBudget};
use crate::api::response_stream::trailers;
use crate::api::status;

/// A range whose response is too large to hold in memory. The KV service puts it into the
/// extensions of its response, where [`LargeRanges`] or the JSON gateway finds it.
#[derive(Clone)]
pub struct LargeRange {
    /// The client with the caller's permissions.
    pub client: LocalMember,
    /// The request. Its result is already in order.
    pub request: RangeRequest,
    /// The caller's share of the budget.
    pub budget: ResponseBudget,
}

impl LargeRange {
    /// Measures the range, and starts to send it as one gRPC message.
    pub(super) async fn into_grpc(self) -> Result<Response<Body>, Status> {
        let Self { client, request, budget } = self;
        let (header, measured) =
            client.measure_range(request.clone(), measure).await.map_err(status::status)?;
        let full_response = head(header, &measured);
        let len = u32::try_from(full_response.len() as u64 + measured.sum).map_err(|_| {
            Status::resource_exhausted("the response exceeds 4 GiB; request the range in pages")
        })?;

        let first = Bytes::from([&prefix(len)[..], &full_response].concat());
        let rest =
            message_parts(open(&client, request, header).await?, measured.sum, budget.clone());
        let frames = stream::iter([Ok(Frame::data(first))]).chain(rest);
        let tracker = budget.tracker(BudgetPermit::default());
        let body = response_budget::body(StreamBody::new(frames.boxed()), Some(tracker));

        let mut response = Response::new(Body::new(body));
        response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
        Ok(response)
    }

    /// Starts to send the range as one JSON object. An error leaves the object incomplete.
    pub(crate) async fn into_json(self) -> Result<axum::body::Body, Status> {
        let Self { client, request, budget } = self;
        let range = client.range_stream(request).await.map_err(status::status)?;

        let encode = |(number, (chunk, held)): (usize, (Result<RangeChunk, Status>, _))| {
            (chunk.map(|chunk| json_part(chunk, number == 0)), held)
        };
        let parts = budget.limit(chunks(range, budget.clone()).enumerate().map(encode).boxed());
        let tracker = parts.tracker();
        Ok(response_budget::body(axum::body::Body::from_stream(parts), Some(tracker)))
    }
}

/// Adds support for large ranges to the KV service.
#[derive(Clone, Debug)]
pub struct LargeRanges<S>(pub S);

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
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let response = self.0.call(request);
        Box::pin(async move {
            let mut response = response.await?;
            match response.extensions_mut().remove::<LargeRange>() {
                Some(large) => {
                    Ok(Box::pin(large.into_grpc()).await.unwrap_or_else(Status::into_http))
                }
                None => Ok(with_go_error(response)),
            }
        })
    }
}

/// Converts tonic's error for an oversized message to the code and text that Go's gRPC uses, which
/// is what etcd clients expect.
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

/// Returns the encoded size of `kv` in the response, assuming that its value has `value` bytes.
/// Each field takes a one-byte tag, its length and its content.
fn measure(kv: &KeyValue, value: u64) -> u64 {
    let varint = |number: u64| prost::encoding::encoded_len_varint(number) as u64;
    let mut len = convert::key_value(kv.clone()).encoded_len() as u64;
    if value > 0 {
        len += 1 + varint(value) + value;
    }
    1 + varint(len) + len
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

/// Streams the keys as parts of the message, `left` bytes in total, followed by the trailers. Each
/// part is read once the budget has room for it, and holds that budget until the next part is
/// requested.
fn message_parts(
    range: RangeStream,
    left: u64,
    budget: ResponseBudget,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
    let start = Some((range, left, budget, BudgetPermit::default()));
    let parts = stream::unfold(start, |state| async move {
        let (mut range, left, budget, sent) = state?;
        drop(sent);
        let permit = budget.take(RANGE_CHUNK_BYTES).await;

        let changed = || Status::internal("the range changed while it was being sent");
        let status = match range.next().await {
            Ok(Some(chunk)) => {
                let kvs = chunk.response.kvs.into_iter().map(convert::key_value).collect();
                let part = pb::RangeResponse { kvs, ..Default::default() }.encode_to_vec();
                if let Some(left) = left.checked_sub(part.len() as u64) {
                    return Some((
                        vec![Frame::data(part.into())],
                        Some((range, left, budget, permit)),
                    ));
                }
                changed()
            }
            Ok(None) if left == 0 => Status::ok(""),
            Ok(None) => changed(),
            Err(error) => status::status(error),
        };
        Some((end_message(left, &status), None))
    });
    parts.flat_map(stream::iter).map(Ok)
}

/// Returns the last `left` bytes of a message, followed by the trailers with `status`.
///
/// Clients report a status only after a complete and valid message. If the range failed halfway,
/// the missing bytes are therefore filled with a field that clients do not know, and skip.
fn end_message(left: u64, status: &Status) -> Vec<Frame<Bytes>> {
    /// The tag of the length-delimited field 15, and its length as a five-byte varint. Any missing
    /// key is longer than this.
    const FIELD_HEAD_BYTES: u64 = 6;

    let mut frames = Vec::new();
    if let Some(zeros) = left.checked_sub(FIELD_HEAD_BYTES) {
        let length = (0..5).map(|at| (zeros >> (7 * at)) as u8 & 0x7f | u8::from(at < 4) << 7);
        frames.push(Frame::data(Bytes::from_iter([15 << 3 | 2].into_iter().chain(length))));

        let (zeros, part) = (zeros as usize, Bytes::from(vec![0; RANGE_CHUNK_BYTES]));
        let parts = (0..zeros).step_by(part.len());
        frames.extend(parts.map(|at| Frame::data(part.slice(..part.len().min(zeros - at)))));
    }

    frames.push(trailers(status));
    frames
}

/// Reads a range in chunks, reserving budget for each chunk before it is read.
pub(super) fn chunks(
    range: RangeStream,
    budget: ResponseBudget,
) -> impl Stream<Item = (Result<RangeChunk, Status>, BudgetPermit)> + Send {
    stream::unfold(Some((range, budget)), |state| async move {
        let (mut range, budget) = state?;
        let held = budget.take(RANGE_CHUNK_BYTES).await;
        match range.next().await.transpose()? {
            Ok(chunk) => {
                let permit = budget.shrink(held, convert::kvs_bytes(&chunk.response.kvs));
                Some(((Ok(chunk), permit), Some((range, budget))))
            }
            Err(error) => Some(((Err(status::status(error)), BudgetPermit::default()), None)),
        }
    })
}

/// Returns the piece of a JSON range response that contains the keys of `chunk`.
fn json_part(RangeChunk { header, response, last }: RangeChunk, is_first: bool) -> Bytes {
    fn append(text: &mut Vec<u8>, message: &impl Serialize) {
        serde_json::to_writer(text, message).expect("these messages have no enums");
    }

    let mut text = Vec::new();
    if is_first {
        text.extend(br#"{"header":"#);
        append(&mut text, &convert::header(header));
        text.extend(br#","kvs":["#);
    }

    for (number, kv) in response.kvs.into_iter().enumerate() {
        if number > 0 || !is_first {
            text.push(b',');
        }
        append(&mut text, &convert::key_value(kv));
    }

    if last {
        let more = if response.more { r#","more":true"# } else { "" };
        text.extend(format!(r#"]{more},"count":"{}"}}"#, response.count).bytes());
    }
    text.into()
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
            assert_eq!(status.code(), code);
            assert_eq!(status.message(), text);
        };
        let oversize_message = "Error, decoded message length too large: found 3000009 bytes, the limit is: \
                     2097152 bytes";
        let text = "grpc: received message larger than max (3000009 vs. 2097152)";
        check(Status::out_of_range(oversize_message), Code::ResourceExhausted, text);
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        check(Status::out_of_range(compacted), Code::OutOfRange, compacted);
        let response = with_go_error(http::Response::new(Body::empty()));
        assert!(response.headers().is_empty());
    }
}
