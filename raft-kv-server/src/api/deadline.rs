//! Time limits for calls. The response must be ready within the caller's timeout (`grpc-timeout`),
//! and the request must arrive within the member's read timeout. The processing itself is limited
//! by the client in the crate `raft-kv`. A request stream may stay open indefinitely, but each of
//! its messages must arrive completely within the read timeout.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::Either;
use http::{HeaderMap, Request, Response};
use raft_kv::serving::limits::REQUEST_READ_TIMEOUT;
use raft_kv_grpc::codec::{PREFIX_BYTES, message_len};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;

use crate::api::connection::Connection;
use crate::api::guarded_body::{Guard, GuardedBody, NextFrame};
use crate::api::request_memory::RequestMemory;

/// The session of a worker.
const SESSION: &str = "/raftkv.v1.WorkerService/Session";
/// Calls with a stream of requests.
const STREAMS: [&str; 5] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    SESSION,
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// The error for a call that exceeds its deadline, with the text that etcd uses.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Parses the caller's timeout from `grpc-timeout`: a number of at most 8 digits and its unit.
///
/// # Errors
/// The value of the header if it is invalid.
pub(crate) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, String> {
    let Some(value) = headers.get("grpc-timeout") else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes());

    let parsed = text.char_indices().last().and_then(|(end, unit)| {
        let digits = &text[..end];
        let amount = (digits.len() <= 8).then(|| digits.parse::<u32>().ok()).flatten()?;
        let amount = u64::from(amount);
        Some(match unit {
            'H' => Duration::from_secs(amount * 3600),
            'M' => Duration::from_secs(amount * 60),
            'S' => Duration::from_secs(amount),
            'm' => Duration::from_millis(amount),
            'u' => Duration::from_micros(amount),
            'n' => Duration::from_nanos(amount),
            _ => return None,
        })
    });
    parsed.map(Some).ok_or_else(|| text.into_owned())
}

/// Adds deadlines to the calls of a service.
#[derive(Clone, Debug)]
pub struct Deadlines<S> {
    inner: S,
    read: Duration,
    /// Whether any call may have a stream of requests.
    is_streaming: bool,
}

impl<S> Deadlines<S> {
    /// Wraps a service.
    pub fn new(inner: S) -> Self {
        Self { inner, read: REQUEST_READ_TIMEOUT, is_streaming: false }
    }

    /// Wraps a service whose methods are not known, so that each may have a stream of requests.
    pub fn streaming(inner: S) -> Self {
        Self { is_streaming: true, ..Self::new(inner) }
    }
}

impl<S: NamedService> NamedService for Deadlines<S> {
    const NAME: &'static str = S::NAME;
}

type Timed = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<S> tower::Service<Request<Body>> for Deadlines<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Timed>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // An invalid header means no deadline.
        let caller_timeout = timeout(request.headers()).ok().flatten();
        let has_request_stream = self.is_streaming || STREAMS.contains(&request.uri().path());
        let request = if has_request_stream {
            let memory = request.extensions().get().cloned();
            // A worker has only one session, and its long reports must not keep others from
            // connecting.
            let counts_buffer = request.uri().path() != SESSION;
            request
                .map(|body| Body::new(TimedMessages::new(body, self.read, memory, counts_buffer)))
        } else {
            request.map(|body| Body::new(TimedBody::new(body, self.read)))
        };

        let response = self.inner.call(request);
        let Some(caller_timeout) = caller_timeout else { return Either::Left(response) };
        Either::Right(Box::pin(async move {
            let result = tokio::time::timeout(caller_timeout, response).await;
            result.unwrap_or_else(|_| Ok(deadline_exceeded().into_http()))
        }))
    }
}

/// A request body that must arrive completely within a timeout. The timer starts the first time
/// that the body has to be waited for.
pub type TimedBody<B> = GuardedBody<B, ReadTimer>;

impl<B> TimedBody<B> {
    /// Limits the time for reading `inner`.
    pub fn new(inner: B, within: Duration) -> Self {
        Self(inner, ReadTimer { within, over: None })
    }
}

/// The timeout of a body or a message.
#[derive(Debug)]
pub struct ReadTimer {
    within: Duration,
    /// Most bodies are available immediately and need no timer.
    over: Option<Pin<Box<Sleep>>>,
}

impl ReadTimer {
    /// Starts the timer if it is not running, and fails when it expires.
    fn wait(&mut self, context: &mut Context) -> NextFrame {
        loop {
            ready!(
                self.over
                    .get_or_insert_with(|| Box::pin(sleep(self.within)))
                    .as_mut()
                    .poll(context)
            );
            if self.is_over() {
                return Poll::Ready(Some(Err(deadline_exceeded().into())));
            }
        }
    }

    /// Whether the timeout has expired. It restarts if this member itself has held the connection
    /// back in the meantime.
    fn is_over(&mut self) -> bool {
        let was_paused = || Connection::current().was_paused_within(self.within);
        self.over.take_if(|over| over.is_elapsed() && was_paused());
        self.over.as_ref().is_some_and(|over| over.is_elapsed())
    }
}

impl Guard for ReadTimer {
    fn poll(
        &mut self,
        context: &mut Context,
        read: impl FnOnce(&mut Context) -> NextFrame,
    ) -> NextFrame {
        match read(context) {
            Poll::Pending => self.wait(context),
            // A body that arrives byte by byte also fails after the timeout.
            Poll::Ready(Some(Ok(_))) if self.is_over() => {
                Poll::Ready(Some(Err(deadline_exceeded().into())))
            }
            next => next,
        }
    }
}

/// The unfinished gRPC message at the end of a stream of bytes.
#[derive(Debug, Default)]
struct UnfinishedMessage {
    prefix: [u8; PREFIX_BYTES],
    /// The number of bytes that have arrived, including the prefix.
    arrived: usize,
    /// The number of bytes that are missing once the prefix is complete.
    missing: usize,
    /// The size of the longest message or frame so far.
    longest: usize,
}

impl UnfinishedMessage {
    /// Consumes the next bytes of the stream, and returns whether they complete a message.
    fn advance(&mut self, mut bytes: &[u8]) -> bool {
        self.longest = self.longest.max(bytes.len());
        let mut completes = false;
        while !bytes.is_empty() {
            let len = if self.arrived < PREFIX_BYTES {
                let len = bytes.len().min(PREFIX_BYTES - self.arrived);
                self.prefix[self.arrived..][..len].copy_from_slice(&bytes[..len]);
                if self.arrived + len == PREFIX_BYTES {
                    self.missing = message_len(self.prefix);
                }
                len
            } else {
                let len = bytes.len().min(self.missing);
                self.missing -= len;
                len
            };

            self.arrived += len;
            bytes = &bytes[len..];
            if self.arrived >= PREFIX_BYTES && self.missing == 0 {
                *self = Self { longest: self.longest.max(self.arrived), ..Self::default() };
                completes = true;
            }
        }
        completes
    }
}

/// The guard of a request stream. Each message must arrive completely within a timeout. There is no
/// time limit between two messages.
#[derive(Debug)]
struct MessageTimer {
    timer: ReadTimer,
    unfinished: UnfinishedMessage,
    memory: Option<RequestMemory>,
    /// Whether the longest message or frame still counts after it was processed. tonic keeps a buffer
    /// of this size until the stream ends.
    counts_buffer: bool,
}

type TimedMessages<B> = GuardedBody<B, MessageTimer>;

impl<B> TimedMessages<B> {
    fn new(inner: B, within: Duration, memory: Option<RequestMemory>, counts_buffer: bool) -> Self {
        let timer = ReadTimer { within, over: None };
        let unfinished = UnfinishedMessage::default();
        Self(inner, MessageTimer { timer, unfinished, memory, counts_buffer })
    }
}

impl Guard for MessageTimer {
    fn poll(
        &mut self,
        context: &mut Context,
        read: impl FnOnce(&mut Context) -> NextFrame,
    ) -> NextFrame {
        // The service requests more data after it has processed all complete messages.
        if let Some(memory) = &self.memory {
            let buffer = if self.counts_buffer { self.unfinished.longest } else { 0 };
            memory.keep(buffer.max(self.unfinished.arrived));
        }

        let next = read(context);
        if let Poll::Ready(Some(Ok(frame))) = &next
            && frame.data_ref().is_some_and(|data| self.unfinished.advance(data))
        {
            self.timer.over = None;
        }

        if next.is_pending() && self.unfinished.arrived > 0 {
            self.timer.wait(context)
        } else {
            next
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::{BodyExt, StreamBody};
    use prost::Message;
    use raft_kv::certificates::Identity;
    use raft_kv::serving::limits::OPEN_REQUEST_BYTES;
    use raft_kv::{ClusterId, NodeId, Role};
    use raft_kv_grpc::etcdserverpb::PutRequest;
    use raft_kv_grpc::etcdserverpb::kv_server::KvServer;
    use raft_kv_grpc::v3lockpb::LockRequest;
    use raft_kv_grpc::v3lockpb::lock_client::LockClient;
    use tonic::Code;
    use tower::{Service, ServiceExt};

    use super::*;
    use crate::api::request_memory::RequestMemoryBudget;
    use crate::etcd::kv::KvService;
    use crate::etcd::kv::tests::TestCluster;
    use raft_kv::serving::FairBudget;

    #[tokio::test]
    async fn request_ends_at_the_deadline_of_the_client() {
        let one = TestCluster::start().await;
        let mut client = LockClient::new(
            crate::listener::routes::grpc(one.etcd.clone()).prepare().into_axum_router(),
        );
        let lock = || LockRequest { name: "l".into(), lease: 0 };
        client.lock(lock()).await.unwrap();
        // The second call waits for the lock that the first one holds.
        let mut waits = tonic::Request::new(lock());
        waits.metadata_mut().insert("grpc-timeout", "30m".parse().unwrap());
        let result = tokio::time::timeout(Duration::from_secs(20), client.lock(waits)).await;
        let status = result.expect("the member ends the call").unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert_eq!(status.message(), "context deadline exceeded");
    }

    /// Part of a message, followed by nothing or by single bytes.
    #[tokio::test]
    async fn stalled_request_body_times_out() {
        let one = TestCluster::start().await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        let message = put.encode_to_vec();
        let part =
            Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), &message[..2]].concat());

        for drips in [false, true] {
            let first = Ok::<_, Infallible>(Frame::data(part.clone()));
            let rest = stream::unfold((), move |()| async move {
                if !drips {
                    std::future::pending::<()>().await;
                }
                sleep(Duration::from_millis(1)).await;
                Some((Ok(Frame::data(Bytes::new())), ()))
            });
            let body = StreamBody::new(Box::pin(stream::iter([first]).chain(rest)));
            let request = Request::post("/etcdserverpb.KV/Put")
                .header("content-type", "application/grpc")
                .body(Body::new(body))
                .unwrap();

            let kv = KvServer::new(KvService::new(one.etcd.clone()));
            let mut kv =
                Deadlines { is_streaming: false, inner: kv, read: Duration::from_millis(30) };
            let response = kv.ready().await.unwrap().call(request);
            let response =
                tokio::time::timeout(Duration::from_secs(20), response).await.expect("it ends");
            assert_eq!(response.unwrap().headers()["grpc-status"], "4");
        }
    }

    fn message(bytes: usize) -> Vec<u8> {
        [&[0][..], &(bytes as u32).to_be_bytes(), &vec![7; bytes]].concat()
    }

    #[test]
    fn messages_end_where_their_length_says() {
        let stream = [message(3), message(0), message(300), message(1)].concat();
        let mut unfinished = UnfinishedMessage::default();
        assert_eq!(stream.chunks(1).filter(|part| unfinished.advance(part)).count(), 4);
        for step in 2..stream.len() {
            let last = stream.chunks(step).map(|part| unfinished.advance(part)).last();
            assert_eq!(last, Some(true), "{step} bytes at a time");
            assert_eq!(unfinished.arrived, 0, "{step} bytes at a time");
        }
        assert!(unfinished.advance(&[message(3), message(9)[..7].to_vec()].concat()));
        assert_eq!(unfinished.arrived, 7);
        assert_eq!(unfinished.missing, 7);
        assert!(!unfinished.advance(&[7; 6]) && unfinished.advance(&[7]));
    }

    /// A stream may wait between two messages, but not within one.
    #[tokio::test(start_paused = true)]
    async fn unfinished_message_ends_a_stream() {
        let within = Duration::from_secs(10);
        for (end, expect) in [(0, false), (1, true), (6, true)] {
            let parts = [message(3), message(3)[..end].to_vec()].map(Bytes::from);
            let parts = stream::iter(parts).map(|part| Ok::<_, Infallible>(Frame::data(part)));
            let body = StreamBody::new(Box::pin(parts.chain(stream::pending())));
            let mut body = TimedMessages::new(body, within, None, true);
            body.frame().await.unwrap().unwrap();
            body.frame().await.unwrap().unwrap();
            let result = tokio::time::timeout(10 * within, body.frame()).await;
            assert_eq!(result.is_ok_and(|frame| frame.unwrap().is_err()), expect, "{end} bytes");
        }
    }

    #[tokio::test]
    async fn the_longest_message_of_a_stream_counts_until_the_stream_ends() {
        let long = message(100_000);
        for (counts_buffer, expect) in [(true, long.len()), (false, OPEN_REQUEST_BYTES)] {
            let budget = RequestMemoryBudget::new(FairBudget::new(1 << 20, 0));
            let caller = Identity { cluster: ClusterId(1), node: NodeId(1), role: Role::Client };
            let memory = RequestMemory::take(&budget, caller).unwrap();
            let parts = [long.clone(), long.clone(), message(3)].map(Bytes::from);
            let body = StreamBody::new(
                stream::iter(parts).map(|part| Ok::<_, Infallible>(Frame::data(part))),
            );
            let body = memory.count_body(Request::new(body), None).into_body();
            let mut body =
                TimedMessages::new(body, REQUEST_READ_TIMEOUT, Some(memory), counts_buffer);
            while body.frame().await.transpose().unwrap().is_some() {}
            assert_eq!(budget.used(), expect);
        }
    }

    #[tokio::test]
    async fn complete_request_is_unchanged() {
        let body =
            TimedBody::new(http_body_util::Full::new(Bytes::from("all")), Duration::from_secs(60));
        assert_eq!(body.collect().await.unwrap().to_bytes(), "all");
    }
}
