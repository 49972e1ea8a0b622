//! Converts an HTTP request to a gRPC request: its headers, its timeout and its body. The body has a
//! size limit, and is read only as fast as the service asks for messages.

use std::error::Error;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, header};
use http_body_util::{BodyExt, Limited};
use prost::Message;
use raft_kv::serving::limits::MAX_JSON_REQUEST_BYTES;
use raft_kv_grpc::json::{self, Bounds, JsonError, Splitter};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{Ascii, MetadataKey, MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Status};

use crate::api::deadline::{self, TimedBody};
use crate::api::request_memory::RequestMemory;

/// Maximum number of values in one JSON request. It limits how much memory a small request can use.
const MAX_JSON_VALUES: usize = 64 * 1024;
const REQUEST_BOUNDS: Bounds = Bounds { bytes: MAX_JSON_REQUEST_BYTES, values: MAX_JSON_VALUES };
/// The prefix that grpc-gateway removes from the names of headers with metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// A message that can be read from JSON.
pub trait FromJson: DeserializeOwned + Default + Message + 'static {}
impl<T: DeserializeOwned + Default + Message + 'static> FromJson for T {}

/// A request without its body.
pub struct RequestHead {
    metadata: MetadataMap,
    extensions: Extensions,
    /// How long the caller waits for the response.
    pub timeout: Option<Duration>,
}

impl RequestHead {
    /// Reads the headers of an HTTP request.
    pub fn of(parts: Parts) -> Result<Self, Status> {
        let wrong = |text| Status::invalid_argument(format!("invalid grpc-timeout: {text}"));
        let timeout = deadline::timeout(&parts.headers).map_err(wrong)?;
        Ok(Self { metadata: metadata(&parts.headers), extensions: parts.extensions, timeout })
    }

    /// The gRPC request with `message`.
    pub fn with<T>(self, message: T) -> Request<T> {
        Request::from_parts(self.metadata, self.extensions, message)
    }
}

/// Converts the `Authorization` header, and all headers that are marked as metadata.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(marked) => marked,
            None if name == header::AUTHORIZATION => name.as_str(),
            None => continue,
        };

        let key = MetadataKey::<Ascii>::from_bytes(name.as_bytes());
        let value = MetadataValue::<Ascii>::try_from(value.as_bytes());
        // Ignore metadata that gRPC cannot represent.
        if let (Ok(key), Ok(value)) = (key, value) {
            metadata.append(key, value);
        }
    }
    metadata
}

/// Reads a request's only message from its body, which must arrive `within` the given time.
pub async fn message<T: FromJson>(body: Body, within: Duration) -> Result<T, Status> {
    decode(&whole_body(body, within).await?)
}

/// Decodes the message in a complete body.
pub fn decode<T: FromJson>(body: &[u8]) -> Result<T, Status> {
    json::decode(body, REQUEST_BOUNDS).map_err(rejected)
}

/// Reads a complete body, which must arrive `within` the given time.
pub async fn whole_body(body: Body, within: Duration) -> Result<bytes::Bytes, Status> {
    let body = TimedBody::new(body, within);
    let body = Limited::new(body, REQUEST_BOUNDS.bytes).collect().await.map_err(|error| {
        if error.is::<http_body_util::LengthLimitError>() {
            rejected(JsonError::TooLarge)
        } else {
            status_in(&*error)
                .unwrap_or_else(|| Status::cancelled("the request body is incomplete"))
        }
    })?;
    Ok(body.to_bytes())
}

/// Extracts the reason why this member stopped reading a body. Returns `None` if it was the client
/// that stopped sending.
fn status_in(error: &(dyn Error + 'static)) -> Option<Status> {
    let status = error.downcast_ref::<Status>().cloned();
    status.or_else(|| status_in(error.source()?))
}

/// The error that etcd returns for an invalid body.
fn rejected(why: JsonError) -> Status {
    match why {
        JsonError::TooLarge => Status::invalid_argument("etcdserver: request is too large"),
        JsonError::Invalid(text) => Status::invalid_argument(text),
        other => Status::invalid_argument(format!("{other:?}")),
    }
}

/// The consecutive messages in a request body, read on demand. There is no time limit between two
/// messages, but a message that has started must arrive in time.
pub struct Messages {
    body: Body,
    splitter: Splitter,
    is_finished: bool,
    within: Duration,
    memory: Option<RequestMemory>,
}

impl Messages {
    /// Creates the reader for an unread body. Once a message has started, it must arrive `within`
    /// the given time. Messages that have been read are no longer charged to `memory`.
    pub fn of(body: Body, within: Duration, memory: Option<RequestMemory>) -> Self {
        Self { body, splitter: Splitter::new(REQUEST_BOUNDS), is_finished: false, within, memory }
    }

    /// The next message, or `None` at the end.
    pub async fn next<T: FromJson>(&mut self) -> Option<Result<T, Status>> {
        let object = self.next_object().await?;
        let message =
            object.and_then(|object| json::decode(&object, REQUEST_BOUNDS).map_err(rejected));
        self.is_finished = message.is_err();
        Some(message)
    }

    async fn next_object(&mut self) -> Option<Result<Bytes, Status>> {
        let mut message_deadline = None;

        while !self.is_finished {
            if let Some(object) = self.splitter.next_object().transpose() {
                return Some(object.map_err(rejected));
            }
            if let Some(memory) = &self.memory {
                memory.keep(self.splitter.waiting());
            }

            if let Err(status) = self.read_frame(&mut message_deadline).await {
                self.is_finished = true;
                return Some(Err(status));
            }
        }
        None
    }

    /// Passes the next frame of the body to the splitter. Sets `message_deadline` the first time
    /// that it has to wait in the middle of a message.
    async fn read_frame(&mut self, message_deadline: &mut Option<Instant>) -> Result<(), Status> {
        let frame = if self.splitter.is_between() {
            self.body.frame().await
        } else {
            let end = *message_deadline.get_or_insert_with(|| Instant::now() + self.within);
            match timeout_at(end, self.body.frame()).await {
                // `timeout_at` returns a frame that is ready even after the deadline.
                Ok(frame) if Instant::now() < end => frame,
                _ => return Err(deadline::deadline_exceeded()),
            }
        };

        match frame {
            Some(Ok(frame)) => {
                if let Some(piece) = frame.data_ref() {
                    self.splitter.push(piece);
                }
                Ok(())
            }
            Some(Err(error)) => match status_in(&error) {
                Some(status) => Err(status),
                None => self.end_body(),
            },
            None => self.end_body(),
        }
    }

    /// Notes that the client has stopped sending. This is an error only in the middle of a message.
    fn end_body(&mut self) -> Result<(), Status> {
        self.is_finished = true;
        if self.splitter.is_between() {
            Ok(())
        } else {
            Err(rejected(JsonError::Invalid("unexpected EOF".to_owned())))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{StreamExt, stream};
    use raft_kv::certificates::Identity;
    use raft_kv::{ClusterId, NodeId, Role};
    use raft_kv_grpc::etcdserverpb::RangeRequest;
    use tonic::Code;

    use super::*;
    use crate::api::request_memory::RequestMemoryBudget;
    use raft_kv::serving::FairBudget;

    const SOON: Duration = Duration::from_millis(30);

    /// A body that begins with this text and never ends.
    fn stalled(begin: &'static str) -> Body {
        let begin = stream::iter([Ok::<_, Infallible>(Bytes::from_static(begin.as_bytes()))]);
        Body::from_stream(begin.chain(stream::pending()))
    }

    async fn in_time<W: Future>(work: W) -> W::Output {
        tokio::time::timeout(Duration::from_secs(20), work).await.expect("it has a timeout")
    }

    #[tokio::test]
    async fn stalled_request_body_times_out() {
        for begin in ["", "{", r#"{"key":"aw=="}"#] {
            let rejected =
                in_time(message::<RangeRequest>(stalled(begin), SOON)).await.unwrap_err();
            let expect = (Code::DeadlineExceeded, "context deadline exceeded");
            assert_eq!((rejected.code(), rejected.message()), expect, "{begin}");
        }
        let mut messages = Messages::of(stalled(r#"{"key":"aw=="}{"key":"#), SOON, None);
        let first = in_time(messages.next::<RangeRequest>()).await.unwrap().unwrap();
        assert_eq!(first.key, "k");
        assert!(in_time(messages.next::<RangeRequest>()).await.unwrap().is_err(), "it had started");
        assert!(in_time(messages.next::<RangeRequest>()).await.is_none());
    }

    #[tokio::test]
    async fn a_body_without_room_fails_with_its_own_status() {
        let caller = Identity { cluster: ClusterId(1), node: NodeId(1), role: Role::Client };
        let memory =
            RequestMemory::take(&RequestMemoryBudget::new(FairBudget::new(64 * 1024, 0)), caller)
                .unwrap();
        let body =
            memory.count(http::Request::new(Body::from(" ".repeat(64 * 1024))), None).into_body();
        assert_eq!(
            message::<RangeRequest>(Body::new(body), SOON).await.unwrap_err().code(),
            Code::Unavailable
        );
    }

    #[tokio::test]
    async fn pause_between_messages_is_unlimited() {
        let mut messages = Messages::of(stalled(r#"{"key":"aw=="}"#), SOON, None);
        in_time(messages.next::<RangeRequest>()).await.unwrap().unwrap();
        let waits = tokio::time::timeout(4 * SOON, messages.next::<RangeRequest>()).await;
        assert!(waits.is_err(), "there is no timeout between messages");
    }
}
