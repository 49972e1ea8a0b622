//! Adapters for the three kinds of calls: unary, server-streaming and bidirectional. Each call
//! invokes the service in this process. A response stream is never read faster than its client
//! reads it, and never outlives the client.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;
use raft_kv::serving::limits::{MAX_JSON_REQUEST_BYTES, REQUEST_READ_TIMEOUT};
use raft_kv_grpc::{codec, json};
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstDecoder;

use super::failure;
use super::request::{FromJson, Messages, RequestHead, decode, message, whole_body};
use crate::api::RpcResult;
use crate::api::deadline::deadline_exceeded;
use crate::api::response_budget::{self, Http1Connection, SendTracker};
use crate::etcd::large_range::LargeRange;

/// How the service's request stream behaves at the end of the request body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AtBodyEnd {
    /// The request stream is closed too.
    End,
    /// The stream stays open until the client disconnects, so that its watches continue.
    Stay,
}

/// A call with one request and one response.
pub fn unary<S, Q, A, F, U>(service: &Arc<S>, call: F) -> MethodRouter
where
    S: Send + Sync + 'static,
    Q: FromJson,
    A: Serialize + Send + 'static,
    F: Fn(Arc<S>, Request<Q>) -> U + Clone + Send + Sync + 'static,
    U: Future<Output = RpcResult<A>> + Send + 'static,
{
    let service = service.clone();
    unary_route(Arc::new(move |head, body| {
        let response = call(service.clone(), head.with(decode(&body)?));
        Ok(Box::pin(async {
            let mut response = response.await?;
            if let Some(large) = response.extensions_mut().remove::<LargeRange>() {
                return large.into_json().boxed().await;
            }

            let tracker = response.extensions_mut().remove::<SendTracker>();
            let json = json::encode(response.get_ref()).map_err(unwritable)?;
            Ok(response_budget::bytes(json, tracker))
        }))
    }))
}

type JsonResponse = BoxFuture<'static, Result<Body, Status>>;
type UnaryCall = dyn Fn(RequestHead, Bytes) -> Result<JsonResponse, Status> + Send + Sync;

/// This function is deliberately not generic, so that it is compiled once rather than for every
/// call in the API.
fn unary_route(call: Arc<UnaryCall>) -> MethodRouter {
    post(move |request: axum::extract::Request| async move {
        let (parts, body) = request.into_parts();
        let result = async {
            let head = RequestHead::of(parts)?;
            let deadline = deadline(&head);
            let response =
                async { call(head, whole_body(body, REQUEST_READ_TIMEOUT).await?)?.await };
            before(deadline, response).await.unwrap_or_else(|| Err(deadline_exceeded()))
        };

        match result.await {
            Ok(body) => failure::json(StatusCode::OK, body),
            Err(status) => failure::plain(&status),
        }
    })
}

/// A call with one request and a stream of responses.
pub fn server_stream<S, Q, A, F, U, T>(service: &Arc<S>, call: F) -> MethodRouter
where
    S: Send + Sync + 'static,
    Q: FromJson,
    A: Serialize + Send + 'static,
    F: Fn(Arc<S>, Request<Q>) -> U + Clone + Send + Sync + 'static,
    U: Future<Output = RpcResult<T>> + Send + 'static,
    T: Stream<Item = Result<A, Status>> + Send + 'static,
{
    let service = service.clone();
    post(move |request: axum::extract::Request| async move {
        let (parts, body) = request.into_parts();
        let connection = parts.extensions.get().cloned();

        let request = async {
            let head = RequestHead::of(parts)?;
            let deadline = deadline(&head);
            let message = before(deadline, message(body, REQUEST_READ_TIMEOUT))
                .await
                .unwrap_or_else(|| Err(deadline_exceeded()))?;
            Ok((deadline, head.with(message)))
        };

        match request.await {
            Ok((deadline, request)) => {
                streamed(deadline, call(service, request), None, connection).await
            }
            Err(status) => failure::plain(&status),
        }
    })
}

/// A call with streams in both directions.
pub fn both_stream<S, Q, A, F, U, T>(service: &Arc<S>, at_end: AtBodyEnd, call: F) -> MethodRouter
where
    S: Send + Sync + 'static,
    Q: FromJson,
    A: Serialize + Send + 'static,
    F: Fn(Arc<S>, Request<Streaming<Q>>) -> U + Clone + Send + Sync + 'static,
    U: Future<Output = RpcResult<T>> + Send + 'static,
    T: Stream<Item = Result<A, Status>> + Send + 'static,
{
    let service = service.clone();
    post(move |request: axum::extract::Request| async move {
        let (parts, body) = request.into_parts();
        let connection = parts.extensions.get().cloned();
        let memory = parts.extensions.get().cloned();

        let head = match RequestHead::of(parts) {
            Ok(head) => head,
            Err(status) => return failure::plain(&status),
        };

        let deadline = deadline(&head);
        let mut messages = Messages::of(body, REQUEST_READ_TIMEOUT, memory);
        // If the body's first message is invalid, report that in the HTTP status. etcd sends no
        // response at all in this case.
        let first_deadline = Instant::now() + REQUEST_READ_TIMEOUT;
        let first_deadline =
            deadline.map_or(first_deadline, |deadline| deadline.min(first_deadline));
        let first = match before(Some(first_deadline), messages.next::<Q>()).await {
            None => return failure::plain(&deadline_exceeded()),
            Some(None) => None,
            Some(Some(Ok(first))) => Some(first),
            Some(Some(Err(status))) => return failure::plain(&status),
        };

        let (connected, disconnected) = oneshot::channel();
        let requests = requests(first, messages, at_end, disconnected);
        streamed(deadline, call(service, head.with(requests)), Some(connected), connection).await
    })
}

/// Turns the body's messages into a request stream for the service. The stream ends when the client
/// disconnects, regardless of the body's state.
fn requests<Q: FromJson>(
    first: Option<Q>,
    messages: Messages,
    at_end: AtBodyEnd,
    disconnected: oneshot::Receiver<Infallible>,
) -> Streaming<Q> {
    let frames = stream::unfold(
        (first, messages, Some(disconnected)),
        move |(first, mut messages, disconnected)| async move {
            let mut disconnected = disconnected?;
            let next = match first {
                Some(first) => Some(first),
                None => tokio::select! {
                    biased;
                    _ = &mut disconnected => return None,
                    // As in etcd, an invalid message closes the stream. The messages before it have
                    // already been processed.
                    next = messages.next::<Q>() => next.and_then(Result::ok),
                },
            };

            if let Some(message) = next {
                let frame = Ok::<_, Infallible>(Frame::data(codec::encode(&message)));
                return Some((frame, (None, messages, Some(disconnected))));
            }

            if at_end == AtBodyEnd::Stay {
                let _ = disconnected.await;
            }
            None
        },
    );

    let limit = Some(MAX_JSON_REQUEST_BYTES);
    Streaming::new_request(ProstDecoder::<Q>::default(), StreamBody::new(frames), None, limit)
}

/// Sends one response per line, as fast as the client reads them. Over HTTP/1.1, each line is one
/// chunk. As in etcd, the HTTP status depends on the first response, so the headers are sent
/// together with it.
async fn streamed<A, T>(
    deadline: Option<Instant>,
    call: impl Future<Output = RpcResult<T>>,
    connected: Option<oneshot::Sender<Infallible>>,
    connection: Option<Arc<Http1Connection>>,
) -> Response
where
    A: Serialize + Send + 'static,
    T: Stream<Item = Result<A, Status>> + Send + 'static,
{
    let failed = |status: &Status| {
        failure::json(failure::http_status(status.code()), Body::from(failure::in_stream(status)))
    };

    let (mut responses, tracker) = match before(deadline, call).await {
        Some(Ok(mut response)) => {
            let tracker = response.extensions_mut().remove::<SendTracker>();
            let tracker = match (tracker, connection) {
                (Some(tracker), Some(connection)) => Some(tracker.with_whole_frames(connection)),
                (tracker, _) => tracker,
            };
            (
                Lines {
                    responses: Some(Box::pin(response.into_inner())),
                    deadline,
                    _connected: connected,
                },
                tracker,
            )
        }
        Some(Err(status)) => return failed(&status),
        None => return failed(&deadline_exceeded()),
    };

    match responses.next().await {
        None => failure::json(StatusCode::OK, Body::empty()),
        Some(Err(status)) => failed(&status),
        Some(Ok(first)) => {
            let rest = stream::unfold(responses, |mut responses| async move {
                let line = responses
                    .next()
                    .await?
                    .unwrap_or_else(|status| failure::in_stream(&status).into());
                Some((line, responses))
            });
            let lines = stream::once(async { first }).chain(rest).map(Ok::<_, Infallible>);
            failure::json(StatusCode::OK, response_budget::body(Body::from_stream(lines), tracker))
        }
    }
}

struct Lines<T> {
    /// `None` after the last response.
    responses: Option<Pin<Box<T>>>,
    deadline: Option<Instant>,
    /// Dropped together with the response body, which closes the request stream.
    _connected: Option<oneshot::Sender<Infallible>>,
}

impl<A: Serialize, T: Stream<Item = Result<A, Status>>> Lines<T> {
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        let responses = self.responses.as_mut()?;
        let next = before(self.deadline, responses.next())
            .await
            .unwrap_or_else(|| Some(Err(deadline_exceeded())));
        let line = next.map(|response| response.and_then(|response| line(&response)));

        if !matches!(line, Some(Ok(_))) {
            self.responses = None;
        }
        line
    }
}

#[derive(Serialize)]
struct Line<'a, A> {
    result: &'a A,
}

fn line<A: Serialize>(response: &A) -> Result<Bytes, Status> {
    let mut line = serde_json::to_vec(&Line { result: response }).map_err(unwritable)?;
    line.push(b'\n');
    Ok(line.into())
}

fn unwritable(error: serde_json::Error) -> Status {
    Status::internal(format!("failed to encode the response as JSON: {error}"))
}

fn deadline(head: &RequestHead) -> Option<Instant> {
    head.timeout.and_then(|timeout| Instant::now().checked_add(timeout))
}

/// Returns the result of `work`, or `None` if the deadline passes first.
async fn before<W: Future>(deadline: Option<Instant>, work: W) -> Option<W::Output> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}
