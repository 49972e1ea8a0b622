//! The memory budget for responses that are being sent. The whole member has one budget. Large
//! responses and batches of watch events take their part of it until the transport has sent them. A
//! client that does not read holds no more than it was given, and all clients together hold no more
//! than the budget. One caller can only use its share. If other responses wait for budget, those
//! without a reader are aborted, so that a stalled client delays others only briefly.
//!
//! To avoid deadlocks, a response never waits for more budget while it holds some.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::{MapOk, TryFutureExt};
use futures_util::stream::BoxStream;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use parking_lot::Mutex;
use raft_kv::limits::{
    DEFAULT_REQUEST_TIMEOUT, RESPONSE_CAPACITY_TIMEOUT, RESPONSE_STALL_TIMEOUT, SMALL_RESPONSE_BYTES,
};
use raft_kv::serving::{FairQueue, Turn};
use raft_kv::{Error, NodeId, NotDone};
use raft_kv_grpc::write_coalescing::LastWrite;
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::server::NamedService;

use super::status::status;

/// The unit of the budget, in bytes.
const UNIT: usize = 1024;
/// Number of bytes that are passed to the transport at once.
const SLICE: usize = 64 * 1024;

/// The budget. Clones share it.
#[derive(Clone, Debug)]
pub struct ResponseBudget {
    units: Arc<FairQueue<Option<NodeId>>>,
    /// The number of units that one response can have.
    most: usize,
    /// The caller whose share is used.
    caller: Option<NodeId>,
    stall: Duration,
    sends: Arc<Mutex<PendingSends>>,
}

/// The responses that are being sent.
#[derive(Debug, Default)]
struct PendingSends {
    next: u64,
    all: HashMap<u64, Weak<Mutex<PendingSend>>>,
}

/// A response, or a stream of responses, that is being sent.
#[derive(Debug)]
struct PendingSend {
    held: Vec<BudgetPermit>,
    /// Data that was produced and not yet passed on.
    rest: Bytes,
    /// When the transport last requested more data.
    last_poll: Instant,
    /// Whether the response was aborted because the client did not read while other responses
    /// waited.
    ended: bool,
    /// The connection, if it gets each frame of the body as a whole.
    connection: Option<Arc<Http1Connection>>,
}

impl PendingSend {
    /// When the client last read, as far as the transport shows.
    fn last_read(&self) -> Instant {
        let last_write = self.connection.as_ref().map(|connection| *connection.last_write.lock());
        last_write.map_or(self.last_poll, |last_write| last_write.max(self.last_poll))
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
pub struct BudgetPermit(Option<Arc<Turn>>);

impl ResponseBudget {
    /// Creates a budget of this many bytes, of which one caller can use `share` bytes.
    pub fn shared(bytes: usize, share: usize) -> Self {
        let whole = bytes / UNIT;
        let most = share / UNIT;
        let units = Arc::new(FairQueue::new(whole, most));
        Self { units, most, caller: None, stall: RESPONSE_STALL_TIMEOUT, sends: Arc::default() }
    }

    /// Creates a budget of this many bytes, all of which one caller can use.
    pub fn of(bytes: usize) -> Self {
        Self::shared(bytes, bytes)
    }

    /// The same budget, for responses to `caller`.
    #[must_use]
    pub fn for_caller(&self, caller: Option<NodeId>) -> Self {
        Self { caller, ..self.clone() }
    }

    /// Sets how long a client may stop reading before its response can be aborted.
    #[must_use]
    pub fn with_stall(mut self, stall: Duration) -> Self {
        self.stall = stall;
        self
    }

    /// The free part of the budget, in bytes.
    pub fn free(&self) -> usize {
        self.units.free() * UNIT
    }

    /// The number of units for a response. Small responses are not counted, and neither are the
    /// streams that carry them. A response that is larger than the caller's share takes all of it.
    fn units(&self, bytes: usize) -> usize {
        if bytes <= SMALL_RESPONSE_BYTES { 0 } else { bytes.div_ceil(UNIT).min(self.most) }
    }

    fn try_take(&self, bytes: usize) -> Option<BudgetPermit> {
        match self.units(bytes) {
            0 => Some(BudgetPermit::default()),
            units => Some(BudgetPermit(Some(Arc::new(self.units.try_turn(self.caller, units)?)))),
        }
    }

    /// Waits for budget for this many bytes, without a time limit and in order of arrival.
    pub async fn take(&self, bytes: usize) -> BudgetPermit {
        match self.units(bytes) {
            0 => BudgetPermit::default(),
            units => {
                let turn = self.units.turn(self.caller, units);
                tokio::pin!(turn);
                let mut again = tokio::time::interval(self.stall.min(RESPONSE_CAPACITY_TIMEOUT) / 4);
                loop {
                    tokio::select! {
                        biased;
                        turn = &mut turn => return BudgetPermit(Some(Arc::new(turn))),
                        // The first tick fires immediately, the others at intervals.
                        _ = again.tick() => self.end_stalled(),
                    }
                }
            }
        }
    }

    /// Aborts the responses that have not been read for too long, and takes back their budget.
    fn end_stalled(&self) {
        let all: Vec<_> = self.sends.lock().all.values().filter_map(Weak::upgrade).collect();
        for send in all {
            let mut send = send.lock();
            if !send.held.is_empty() && send.last_read().elapsed() >= self.stall {
                send.ended = true;
                send.held.clear();
                send.rest = Bytes::new();
                if let Some(connection) = &send.connection {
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
        let send = PendingSend {
            held,
            rest: Bytes::new(),
            last_poll: Instant::now(),
            ended: false,
            connection: None,
        };
        SendTracker { whole: false, budget: self.clone(), send: Arc::new(Mutex::new(send)) }
    }

    /// Turns a stream of responses with their budget into a stream of responses.
    pub fn limit<S>(&self, responses: S) -> BudgetedStream<S> {
        BudgetedStream { inner: responses, sent: self.parts(Vec::new()) }
    }

    /// Sends a repeatable request with `send_request`, and reserves budget for the number of bytes
    /// that `size` finds in the response. If there is no budget, the response is dropped during the
    /// wait and requested again.
    ///
    /// # Errors
    /// Those of `send_request`, and [`NotDone::Busy`] if there is no budget within
    /// [`DEFAULT_REQUEST_TIMEOUT`].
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
    /// As [`fetch`](Self::fetch).
    pub async fn hold<A, F>(
        &self,
        response: A,
        size: impl Fn(&A) -> usize,
        send_request: impl Fn() -> F,
    ) -> Result<(A, BudgetPermit), Error>
    where
        F: Future<Output = Result<A, Error>>,
    {
        let bytes = size(&response);
        if let Some(held) = self.try_take(bytes) {
            return Ok((response, held));
        }
        drop(response);
        let busy = || Error::NotDone(NotDone::Busy);
        let held =
            tokio::time::timeout(DEFAULT_REQUEST_TIMEOUT, self.take(bytes)).await.map_err(|_| busy())?;
        let response = send_request().await?;
        // The response may have grown in the meantime.
        if self.units(size(&response)) > self.units(bytes) {
            return Err(busy());
        }
        Ok((response, held))
    }

    /// Reserves budget for a response that cannot be requested again.
    ///
    /// # Errors
    /// [`NotDone::Busy`] if there is none within [`RESPONSE_CAPACITY_TIMEOUT`].
    pub async fn take_soon(&self, bytes: usize) -> Result<BudgetPermit, Error> {
        let taken = tokio::time::timeout(RESPONSE_CAPACITY_TIMEOUT, self.take(bytes)).await;
        taken.map_err(|_| Error::NotDone(NotDone::Busy))
    }

    /// Keeps what `bytes` need of the held budget, and returns the rest.
    pub fn shrink(&self, held: BudgetPermit, bytes: usize) -> BudgetPermit {
        let Some(mut turn) = held.0.and_then(Arc::into_inner) else { return BudgetPermit::default() };
        match self.units(bytes) {
            0 => BudgetPermit::default(),
            units => {
                turn.keep(units);
                BudgetPermit(Some(Arc::new(turn)))
            }
        }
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

/// The responses of a call, each with its budget.
pub type BudgetedResponses<T> = BudgetedStream<BoxStream<'static, (Result<T, tonic::Status>, BudgetPermit)>>;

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
struct BudgetedBody<B> {
    inner: B,
    tracker: SendTracker,
    number: u64,
}

impl<B> BudgetedBody<B> {
    fn new(inner: B, tracker: SendTracker) -> Self {
        let mut sends = tracker.budget.sends.lock();
        sends.next += 1;
        let number = sends.next;
        sends.all.insert(number, Arc::downgrade(&tracker.send));
        drop(sends);
        Self { inner, tracker, number }
    }

    /// The next slice of the data. It is copied, so that the rest can be freed independently.
    fn slice(send: &mut PendingSend) -> Option<Frame<Bytes>> {
        let len = send.rest.len().min(SLICE);
        (len > 0).then(|| Frame::data(Bytes::copy_from_slice(&send.rest.split_to(len))))
    }
}

impl<B> Drop for BudgetedBody<B> {
    fn drop(&mut self) {
        self.tracker.budget.sends.lock().all.remove(&self.number);
        let mut send = self.tracker.send.lock();
        send.held.clear();
        send.rest = Bytes::new();
    }
}

impl<B> http_body::Body for BudgetedBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<axum::BoxError>,
{
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        let tracker = self.tracker.clone();
        {
            let mut send = tracker.send.lock();
            if send.ended {
                return Poll::Ready(Some(Err(status(Error::NotDone(NotDone::Busy)).into())));
            }
            send.last_poll = Instant::now();
            if let Some(slice) = Self::slice(&mut send) {
                return Poll::Ready(Some(Ok(slice)));
            }
            if !tracker.whole {
                send.held.clear();
            }
        }
        // Without the lock: the inner body adds its own budget to the same response.
        let frame = match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
            None => return Poll::Ready(None),
            Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
            Some(Ok(frame)) => frame,
        };
        Poll::Ready(Some(Ok(match frame.into_data() {
            Ok(data) if data.len() > SLICE => {
                let mut send = tracker.send.lock();
                if send.connection.is_some() {
                    Frame::data(data)
                } else {
                    send.rest = data;
                    Self::slice(&mut send).expect("it is not empty")
                }
            }
            Ok(data) => Frame::data(data),
            Err(frame) => frame,
        })))
    }

    fn is_end_stream(&self) -> bool {
        let send = self.tracker.send.lock();
        !send.ended && send.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.tracker.send.lock().rest.len() as u64;
        let inner = self.inner.size_hint();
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
        Some(tracker) => axum::body::Body::new(BudgetedBody::new(inner, tracker)),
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
    match response.extensions_mut().remove::<SendTracker>() {
        Some(tracker) => response.map(|inner| Body::new(BudgetedBody::new(inner, tracker))),
        None => response,
    }
}

#[cfg(test)]
mod tests;
