//! The memory budget for responses that are being sent. It consists of two shares of the member's
//! memory pool, which the member port also uses. Responses and batches of watch events hold their
//! part until the transport has sent them. A caller can use only its own share, and a connection
//! only half of that. Small responses have a separate share, so they never wait for large
//! responses.
//!
//! While other responses are waiting for budget, responses that nobody reads are aborted. This
//! drops their whole body, which returns their budget wherever it is held.
//!
//! To avoid deadlocks, a response never waits for more budget while it holds some.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{MapOk, TryFutureExt};
use futures_util::{Stream, StreamExt};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use parking_lot::{Mutex, MutexGuard};
use raft_kv::serving::limits::{
    RESPONSE_STALL_TIMEOUT, SMALL_RESPONSE_BYTES, UNCOUNTED_RESPONSE_BYTES,
};
use raft_kv::serving::{FairBudget, FairQueue, ResponseQueue, Turn};
use raft_kv::{Error, NodeId, NotDone};
use raft_kv_grpc::write_coalescing::LastWrite;
use tokio::sync::{Notify, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;

use super::connection::Connection;
use super::response_stream::{EncodedBody, ResponseStream};
use super::status::{status, with_shortened_text};

/// Number of bytes that are passed to the transport at once.
const SLICE_BYTES: usize = 64 * 1024;
/// How many times within the stall timeout the responses are checked for stalls, while any other
/// response is waiting.
const STALL_CHECKS: u32 = 20;

/// The budget. Clones share it.
#[derive(Clone, Debug)]
pub struct ResponseBudget {
    shared: Arc<Shared>,
    /// The caller and the connection whose shares are used.
    caller: Option<NodeId>,
    connection: Option<u64>,
    /// The number of permits that the call holds or waits for.
    claims: Arc<AtomicUsize>,
    stall: Duration,
}

#[derive(Debug)]
struct Shared {
    small: Lane,
    large: Lane,
    /// The responses that stay in memory while they wait for budget, in bytes.
    waiting: Arc<FairBudget<Option<NodeId>>>,
    sends: Mutex<PendingSends>,
}

/// The budget for responses of similar sizes, in bytes. A response that is larger than a caller's
/// share takes all of that share.
#[derive(Debug)]
struct Lane {
    callers: Arc<ResponseQueue>,
    connections: FairQueue<Option<u64>>,
}

impl Lane {
    fn new(callers: Arc<ResponseQueue>) -> Self {
        let connections = FairQueue::new(Semaphore::MAX_PERMITS, callers.per_caller() / 2);
        Self { callers, connections }
    }

    /// Completes when a response is waiting for this lane. It may belong to the member port.
    async fn contended(&self) {
        tokio::select! {
            () = self.callers.contended() => {}
            () = self.connections.contended() => {}
        }
    }
}

/// The responses that are being sent.
#[derive(Debug, Default)]
struct PendingSends {
    next: u64,
    all: HashMap<u64, Weak<Mutex<PendingSend>>>,
}

/// A response, or a stream of responses, that is being sent.
#[derive(Debug, Default)]
struct PendingSend {
    /// `None` while it is polled, and after it was aborted.
    body: Option<axum::body::Body>,
    held: Vec<BudgetPermit>,
    claims: Arc<AtomicUsize>,
    /// Data that was produced and not yet passed on.
    rest: Bytes,
    /// Since when the transport has not requested more data; `None` while it waits for some.
    unread_since: Option<Instant>,
    /// The connection, if it gets each frame of the body as a whole.
    connection: Option<Arc<Http1Connection>>,
}

impl PendingSend {
    /// Whether it uses the budget, and its client has not read for `stall`, as far as the transport
    /// shows.
    fn is_stalled(&self, stall: Duration) -> bool {
        let last_write = self.connection.as_ref().map(|connection| *connection.last_write.lock());
        (!self.held.is_empty() || self.claims.load(Ordering::Relaxed) > 0)
            && self.unread_since.is_some_and(|since| since.elapsed() >= stall)
            && last_write.is_none_or(|at| at.elapsed() >= stall)
    }
}

/// An HTTP/1.1 connection, which sends one response at a time. The listener adds it to the
/// extensions of each request.
///
/// Many clients of the JSON gateway parse each chunk of a streamed response as one document. The
/// HTTP library sends a frame of the body as one chunk, so the body must not divide its frames. The
/// connection then holds a whole document, and only its end frees the memory.
#[derive(Debug)]
pub struct Http1Connection {
    last_write: LastWrite,
    aborted: Notify,
}

impl Http1Connection {
    /// Describes the connection whose last write is in `last_write`.
    pub fn new(last_write: LastWrite) -> Self {
        Self { last_write, aborted: Notify::new() }
    }

    /// Completes when the connection has to be closed, because its client does not read a response
    /// while others wait for budget.
    pub async fn aborted(&self) {
        self.aborted.notified().await;
    }
}

/// A part of the budget. It is returned when the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct BudgetPermit(Option<Arc<Held>>);

#[derive(Debug)]
struct Held {
    bytes: usize,
    /// Of the connection and of the caller.
    turns: [Turn; 2],
    _claim: Claim,
}

/// Counts in [`ResponseBudget::claims`] while it exists.
#[derive(Debug)]
struct Claim(Arc<AtomicUsize>);

impl Claim {
    fn permit(self, bytes: usize, turns: [Turn; 2]) -> BudgetPermit {
        BudgetPermit(Some(Arc::new(Held { bytes, turns, _claim: self })))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ResponseBudget {
    /// Creates a budget that takes the memory for `small` and `large` responses from these queues.
    pub fn new(small: Arc<ResponseQueue>, large: Arc<ResponseQueue>) -> Self {
        let shared = Arc::new(Shared {
            waiting: FairBudget::new(large.guaranteed() / 4, 0),
            small: Lane::new(small),
            large: Lane::new(large),
            sends: Mutex::default(),
        });
        Self {
            shared,
            caller: None,
            connection: None,
            claims: Arc::default(),
            stall: RESPONSE_STALL_TIMEOUT,
        }
    }

    /// Creates a budget outside of any pool. It has this many `bytes`, of which one caller can use
    /// `share` bytes. Small responses have a quarter of that in addition.
    fn shared(bytes: usize, share: usize) -> Self {
        let queue = |parts| Arc::new(FairQueue::new(bytes / parts, share / parts));
        Self::new(queue(4), queue(1))
    }

    /// Creates a budget outside of any pool, with this many bytes, all of which one caller can use.
    pub fn of(bytes: usize) -> Self {
        Self::shared(bytes, bytes)
    }

    /// The same budget, for the responses to the current call of `caller`.
    #[must_use]
    pub fn for_caller(&self, caller: Option<NodeId>) -> Self {
        Self {
            caller,
            connection: Some(Connection::current().id),
            claims: Arc::default(),
            ..self.clone()
        }
    }

    /// Sets how long a client may stop reading before its response can be aborted.
    #[must_use]
    pub fn with_stall(mut self, stall: Duration) -> Self {
        self.stall = stall;
        self
    }

    /// The free part of the budget for large responses, in bytes.
    pub fn free(&self) -> usize {
        self.shared.large.callers.free()
    }

    /// The budget for a response, with the bytes that it takes of its connection's share and of its
    /// caller's.
    fn lane(&self, bytes: usize) -> Option<(&Lane, [usize; 2])> {
        let lane =
            if bytes <= SMALL_RESPONSE_BYTES { &self.shared.small } else { &self.shared.large };
        (bytes > UNCOUNTED_RESPONSE_BYTES)
            .then(|| (lane, [self.connection.map_or(0, |_| bytes), bytes]))
    }

    fn claim(&self) -> Claim {
        self.claims.fetch_add(1, Ordering::Relaxed);
        Claim(self.claims.clone())
    }

    fn try_take(&self, bytes: usize) -> Option<BudgetPermit> {
        let Some((lane, [of_connection, of_caller])) = self.lane(bytes) else {
            return Some(BudgetPermit::default());
        };
        let of_connection = lane.connections.try_turn(self.connection, of_connection)?;
        let of_caller = lane.callers.try_turn(self.caller, of_caller)?;
        Some(self.claim().permit(bytes, [of_connection, of_caller]))
    }

    /// Waits for budget for this many bytes, without a time limit and in order of arrival.
    pub async fn take(&self, bytes: usize) -> BudgetPermit {
        let Some((lane, [of_connection, of_caller])) = self.lane(bytes) else {
            return BudgetPermit::default();
        };

        // Claim the budget first, because a waiting response is granted its budget even if nobody
        // polls it.
        let claim = self.claim();
        let of_connection = lane.connections.turn(self.connection, of_connection).await;
        let of_caller = lane.callers.turn(self.caller, of_caller).await;
        claim.permit(bytes, [of_connection, of_caller])
    }

    /// Like [`take`](Self::take), for one response that is not built yet.
    pub async fn reserve(self, bytes: usize) -> Reservation {
        Reservation { permit: self.take(bytes).await, budget: self }
    }

    /// A response that keeps its part of the budget until it is sent.
    pub fn respond<T>(&self, message: T, permit: BudgetPermit) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        if permit.is_some() {
            response.extensions_mut().insert(self.tracker(permit));
        }
        response
    }

    /// Aborts the responses that have not been read for too long, whenever other responses wait for
    /// the budget. This never completes, and must run in a background task.
    pub async fn abort_unread_responses(self) {
        loop {
            tokio::select! {
                () = self.shared.small.contended() => {}
                () = self.shared.large.contended() => {}
            }
            self.abort_stalled();
            tokio::time::sleep(self.stall / STALL_CHECKS).await;
        }
    }

    fn abort_stalled(&self) {
        let all = Vec::from_iter(self.shared.sends.lock().all.values().filter_map(Weak::upgrade));
        for send in all {
            let mut send = send.lock();
            if send.is_stalled(self.stall) {
                let aborted = std::mem::take(&mut *send);
                drop(send);
                if let Some(connection) = &aborted.connection {
                    connection.aborted.notify_one();
                }
            }
        }
    }

    /// The tracker for a complete response that holds `held`. It is passed to the body that sends
    /// the response.
    pub fn tracker(&self, held: BudgetPermit) -> SendTracker {
        SendTracker { whole: true, ..self.parts(vec![held]) }
    }

    fn parts(&self, held: Vec<BudgetPermit>) -> SendTracker {
        let send = PendingSend { held, claims: self.claims.clone(), ..PendingSend::default() };
        SendTracker { whole: false, budget: self.clone(), send: Arc::new(Mutex::new(send)) }
    }

    /// Turns a stream of responses with their budget into a stream of responses. They must take it
    /// from this value or its clones.
    pub fn limit<S>(&self, responses: S) -> BudgetedStream<S> {
        BudgetedStream { inner: responses, sent: self.parts(Vec::new()) }
    }

    /// Like [`limit`](Self::limit), but returns the response of a gRPC call.
    pub fn respond_with<T: prost::Message + 'static>(
        &self,
        responses: impl Stream<Item = (Result<T, tonic::Status>, BudgetPermit)> + Send + 'static,
    ) -> tonic::Response<ResponseStream<T>> {
        let responses = self.limit(responses.boxed());
        let tracker = responses.tracker();

        let mut response = ResponseStream::response(responses.boxed());
        response.extensions_mut().insert(tracker);
        response
    }

    /// Sends a repeatable request with `send_request`, and reserves budget for the number of bytes
    /// that `size` finds in the response. If there is no budget, the response is dropped during the
    /// wait and requested again.
    ///
    /// # Errors
    /// Any error from `send_request`.
    pub async fn fetch<A, F>(
        &self,
        size: impl Fn(&A) -> usize,
        send_request: impl Fn() -> F,
    ) -> Result<(A, BudgetPermit), Error>
    where
        F: Future<Output = Result<A, Error>>,
    {
        let response = send_request().await?;
        self.hold(response, size, send_request).await
    }

    /// Like [`fetch`](Self::fetch), for the first `response` of `send_request`.
    ///
    /// # Errors
    /// The same as for [`fetch`](Self::fetch).
    pub async fn hold<A, F>(
        &self,
        mut response: A,
        size: impl Fn(&A) -> usize,
        send_request: impl Fn() -> F,
    ) -> Result<(A, BudgetPermit), Error>
    where
        F: Future<Output = Result<A, Error>>,
    {
        let mut permit = BudgetPermit::default();
        loop {
            let bytes = size(&response);
            if let Some(permit) = self.try_resize(permit, bytes) {
                return Ok((response, permit));
            }

            drop(response);
            // Take extra budget, because the response may grow in the meantime.
            permit = self
                .take(if bytes > SMALL_RESPONSE_BYTES {
                    bytes + bytes / 4
                } else {
                    SMALL_RESPONSE_BYTES
                })
                .await;
            response = send_request().await?;
        }
    }

    /// Reserves budget for a response that cannot be requested again.
    ///
    /// # Errors
    /// [`NotDone::Busy`] if too many such responses wait, and there is none within `timeout`.
    pub async fn take_soon(&self, bytes: usize, timeout: Duration) -> Result<BudgetPermit, Error> {
        if let Some(_waiting) = self.shared.waiting.try_take(self.caller, bytes) {
            return Ok(self.take(bytes).await);
        }
        let result = tokio::time::timeout(timeout, self.take(bytes)).await;
        result.map_err(|_| Error::NotDone(NotDone::Busy))
    }

    /// Keeps as much of the held budget as `bytes` need, and releases the rest.
    pub fn shrink(&self, held: BudgetPermit, bytes: usize) -> BudgetPermit {
        if bytes <= UNCOUNTED_RESPONSE_BYTES {
            return BudgetPermit::default();
        }
        let Some(mut held) = held.0.and_then(Arc::into_inner) else {
            return BudgetPermit::default();
        };
        held.bytes = held.bytes.min(bytes);
        for turn in &mut held.turns {
            turn.keep(bytes);
        }
        BudgetPermit(Some(Arc::new(held)))
    }

    /// Exchanges the held budget for a budget of `bytes`. Returns `None` instead of waiting for more.
    pub fn try_resize(&self, held: BudgetPermit, bytes: usize) -> Option<BudgetPermit> {
        if held.0.as_ref().is_some_and(|held| bytes <= held.bytes) {
            return Some(self.shrink(held, bytes));
        }
        drop(held);
        self.try_take(bytes)
    }
}

/// The budget for a response that is being built.
#[derive(Debug)]
pub struct Reservation {
    budget: ResponseBudget,
    permit: BudgetPermit,
}

impl Reservation {
    /// The response, which keeps as much of the budget as it needs.
    pub fn respond<T: prost::Message>(self, message: T) -> tonic::Response<T> {
        let permit = self.budget.shrink(self.permit, message.encoded_len());
        self.budget.respond(message, permit)
    }
}

impl BudgetPermit {
    /// Whether it holds any budget.
    pub fn is_some(&self) -> bool {
        self.0.is_some()
    }
}

/// Tracks the budget of a response that is being sent. It travels in the extensions of the response
/// to the body that sends it.
#[derive(Clone, Debug)]
pub struct SendTracker {
    /// Whether the budget is held until everything is sent. Otherwise the budget of each part is
    /// returned when the next part is requested.
    whole: bool,
    budget: ResponseBudget,
    send: Arc<Mutex<PendingSend>>,
}

impl SendTracker {
    /// Passes each frame of the body to the connection as a whole, so that it becomes one chunk.
    #[must_use]
    pub fn with_whole_frames(self, connection: Arc<Http1Connection>) -> Self {
        self.send.lock().connection = Some(connection);
        self
    }
}

/// A stream of responses that keeps their budget until they are sent.
#[derive(Debug)]
pub struct BudgetedStream<S> {
    inner: S,
    sent: SendTracker,
}

impl<S> BudgetedStream<S> {
    /// The underlying stream.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// The tracker for the body that sends the responses.
    pub fn tracker(&self) -> SendTracker {
        self.sent.clone()
    }

    /// The response of a call with this stream. It passes the tracker to the body.
    pub fn into_response(self) -> tonic::Response<Self> {
        let tracker = self.tracker();
        let mut response = tonic::Response::new(self);
        response.extensions_mut().insert(tracker);
        response
    }
}

impl<T, S: Stream<Item = (T, BudgetPermit)> + Unpin> Stream for BudgetedStream<S> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        // Without such a body, the request for the next response shows that the last one was sent.
        if Arc::strong_count(&self.sent.send) == 1 {
            self.sent.send.lock().held.clear();
        }
        Pin::new(&mut self.inner).poll_next(context).map(|next| {
            let (response, held) = next?;
            if held.is_some() {
                self.sent.send.lock().held.push(held);
            }
            Some(response)
        })
    }
}

/// A body that holds budget. The transport requests more data only after the previous data was
/// sent, except for a small buffer. The body therefore passes on little data at a time: what it has
/// passed on cannot be taken back. [`Http1Connection`] describes the exception.
struct BudgetedBody {
    tracker: SendTracker,
    number: u64,
}

impl BudgetedBody {
    fn new(body: axum::body::Body, tracker: SendTracker) -> Self {
        let mut send = tracker.send.lock();
        send.body = Some(body);
        send.unread_since = Some(Instant::now());
        drop(send);

        let mut sends = tracker.budget.shared.sends.lock();
        sends.next += 1;
        let number = sends.next;
        sends.all.insert(number, Arc::downgrade(&tracker.send));
        drop(sends);
        Self { tracker, number }
    }

    /// The next slice of the data. It is copied, so that the rest can be freed independently.
    fn slice(send: &mut PendingSend) -> Frame<Bytes> {
        let slice = Bytes::copy_from_slice(&send.rest.split_to(send.rest.len().min(SLICE_BYTES)));
        if send.rest.is_empty() {
            send.rest = Bytes::new();
        }
        send.unread_since = Some(Instant::now());
        Frame::data(slice)
    }
}

impl Drop for BudgetedBody {
    fn drop(&mut self) {
        self.tracker.budget.shared.sends.lock().all.remove(&self.number);
        // The body may hold the tracker, too.
        let _unsent = std::mem::take(&mut *self.tracker.send.lock());
    }
}

impl http_body::Body for BudgetedBody {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        let mut send = self.tracker.send.lock();
        if !send.rest.is_empty() {
            return Poll::Ready(Some(Ok(Self::slice(&mut send))));
        }

        let Some(mut body) = send.body.take() else {
            return Poll::Ready(Some(Err(status(Error::NotDone(NotDone::Busy)).into())));
        };
        send.unread_since = None;
        if !self.tracker.whole {
            send.held.clear();
        }

        // Poll without the lock, because the inner body adds its own budget to the same response.
        let polled = MutexGuard::unlocked(&mut send, || Pin::new(&mut body).poll_frame(context));
        send.body = Some(body);
        let next = ready!(polled.map_err(axum::Error::into_inner)?);
        send.unread_since = Some(Instant::now());

        Poll::Ready(next.map(|frame| match frame.into_data() {
            Ok(data) if data.len() > SLICE_BYTES && send.connection.is_none() => {
                send.rest = data;
                Ok(Self::slice(&mut send))
            }
            Ok(data) => Ok(Frame::data(data)),
            Err(frame) => Ok(frame),
        }))
    }

    fn is_end_stream(&self) -> bool {
        let send = self.tracker.send.lock();
        send.rest.is_empty() && send.body.as_ref().is_some_and(|body| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let send = self.tracker.send.lock();
        let rest = send.rest.len() as u64;
        let inner = send.body.as_ref().map(http_body::Body::size_hint).unwrap_or_default();
        let mut hint = SizeHint::new();
        hint.set_lower(rest + inner.lower());
        if let Some(upper) = inner.upper() {
            hint.set_upper(rest + upper);
        }
        hint
    }
}

/// A body that holds the budget in `tracker`, if there is any.
pub fn body<B>(inner: B, tracker: Option<SendTracker>) -> axum::body::Body
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    match tracker {
        Some(tracker) => {
            axum::body::Body::new(BudgetedBody::new(axum::body::Body::new(inner), tracker))
        }
        None => axum::body::Body::new(inner),
    }
}

/// Like [`body`], for a complete response.
pub fn bytes(bytes: Bytes, tracker: Option<SendTracker>) -> axum::body::Body {
    match tracker {
        Some(tracker) => body(Full::new(bytes), Some(tracker)),
        None => axum::body::Body::from(bytes),
    }
}

/// Keeps the budget of a service's responses until they are sent.
#[derive(Clone, Debug)]
pub struct BudgetedService<S>(pub S);

impl<S: NamedService> NamedService for BudgetedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> tower::Service<Request<Body>> for BudgetedService<S>
where
    S: tower::Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(with_budget)
    }
}

fn with_budget(mut response: Response<Body>) -> Response<Body> {
    if let Some(error) = response.extensions().get::<Status>().and_then(with_shortened_text) {
        return error.into_http();
    }
    if let Some(encoded) = response.extensions_mut().remove::<EncodedBody>() {
        *response.body_mut() = Body::new(encoded.into_body());
    }
    match response.extensions_mut().remove::<SendTracker>() {
        Some(tracker) => response
            .map(|inner| Body::new(BudgetedBody::new(axum::body::Body::new(inner), tracker))),
        None => response,
    }
}

#[cfg(test)]
mod tests;
