//! Accounts for the memory of requests in progress. A request is charged a fixed amount, plus any
//! large headers, the part of its body that has arrived, and the items in its lists. The charge
//! lasts until the response is sent and all work that holds its [`RequestPermit`] has finished. Each
//! caller has a share of the budget, so requests that one client never finishes leave enough memory
//! for other clients.
//!
//! Once half of a share is used, the caller's connections take turns, so that at least some bodies
//! are completed. The other connections are not read, which slows down their senders. This is
//! impossible within a single connection, where a body that is not read blocks all others. A body
//! therefore fails if unfinished bodies alone fill the share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use raft_kv::certificates::Identity;
use raft_kv::serving::limits::{
    MAX_ITEM_PARTS, MAX_REQUEST_ITEMS, OPEN_REQUEST_BYTES, REQUEST_ITEM_BYTES,
    REQUEST_READ_TIMEOUT, SMALL_REQUEST_BYTES,
};
use raft_kv::serving::{BudgetShare, FairBudget, FairQueue, RequestPermit, with_reservation};
use raft_kv::{NodeId, Role};
use raft_kv_grpc::json::count_values;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;

use crate::api::connection::{BodyTurn, Connection, Pause};
use crate::api::guarded_body::{Guard, GuardedBody, NextFrame};
use crate::api::list_items::ItemCounter;
use crate::api::status::text;
use crate::api::unread_response::{self, BodyPoll};
use crate::telemetry::metrics::Rpc;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The memory that a header needs besides its name and its value, in bytes.
const HEADER_BYTES: usize = 128;
/// The part of [`OPEN_REQUEST_BYTES`] that is for headers.
const USUAL_HEADERS_BYTES: usize = 3 * 1024;

/// The memory for the requests of all callers.
#[derive(Debug)]
pub struct RequestMemoryBudget {
    memory: Arc<FairBudget<NodeId>>,
    /// Counts the large bodies that are complete. They return their memory without help from their
    /// client.
    complete: Arc<FairBudget<NodeId>>,
    /// One turn for each caller.
    turns: FairQueue<NodeId>,
    /// The maximum charge for the items of one message, which ensures that the largest message
    /// still fits into a share.
    max_item_bytes: usize,
}

impl RequestMemoryBudget {
    /// Creates a budget that takes its `memory` from this share of the member's pool.
    pub fn new(memory: Arc<FairBudget<NodeId>>) -> Arc<Self> {
        Arc::new(Self {
            max_item_bytes: memory.guaranteed() / MAX_ITEM_PARTS,
            memory,
            complete: FairBudget::new(usize::MAX, 0),
            turns: FairQueue::new(Semaphore::MAX_PERMITS, 1),
        })
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> usize {
        self.memory.used()
    }
}

/// The memory of one request, which is stored in the request's extensions. Clones refer to the same
/// memory.
#[derive(Clone, Debug)]
pub struct RequestMemory(Arc<Mutex<HeldMemory>>);

#[derive(Debug)]
struct HeldMemory {
    budget: Arc<RequestMemoryBudget>,
    caller: NodeId,
    share: BudgetShare<NodeId>,
    /// The memory that its headers need beyond the usual amount.
    headers: usize,
    /// The size of the part of the body that is in memory.
    body: usize,
    /// Whether the body is a stream of messages. It never waits, because it would keep its turn.
    is_stream: bool,
    turn: Option<Arc<BodyTurn>>,
    _counted_in: Option<Arc<()>>,
    /// Dropping this wakes the waiting bodies, so it must be declared after `share`.
    _complete: Option<BudgetShare<NodeId>>,
}

impl HeldMemory {
    /// The charge for the request once `bytes` more bytes of its body have arrived.
    fn charge_with(&self, bytes: usize) -> usize {
        self.headers + OPEN_REQUEST_BYTES.max(self.body + bytes)
    }

    /// Takes the memory for `bytes` more bytes of the body, if the request may have it now.
    fn try_grow(&mut self, bytes: usize) -> bool {
        let charge = self.charge_with(bytes);
        let fits = if self.is_stream {
            self.share.resize(charge)
        } else if self.needs_turn(bytes) {
            self.share.resize_within_half(charge)
        } else {
            // Leave an eighth of the free memory for new requests.
            self.share.resize_within(charge, |free| free - free / 8)
        };

        if fits {
            self.body += bytes;
        }
        fits
    }

    /// Whether the body needs a turn before it can grow by `bytes` beyond half of the share.
    fn needs_turn(&self, bytes: usize) -> bool {
        self.turn.is_none() && self.charge_with(bytes) > SMALL_REQUEST_BYTES
    }
}

fn exhausted() -> Status {
    Status::unavailable(text::TOO_MANY_REQUESTS)
}

impl RequestMemory {
    /// Takes the memory for a new request of `caller`.
    ///
    /// # Errors
    /// `Unavailable` if the caller has used up its share.
    pub fn take(budget: &Arc<RequestMemoryBudget>, caller: Identity) -> Result<Self, Status> {
        Self::take_as(budget, caller.node, caller.role == Role::Manager)
    }

    /// Like [`take`](Self::take), but can also use the part of the budget that is reserved.
    ///
    /// # Errors
    /// The same as for [`take`](Self::take).
    pub fn take_reserved(
        budget: &Arc<RequestMemoryBudget>,
        caller: Identity,
    ) -> Result<Self, Status> {
        Self::take_as(budget, caller.node, true)
    }

    fn take_as(
        budget: &Arc<RequestMemoryBudget>,
        caller: NodeId,
        is_privileged: bool,
    ) -> Result<Self, Status> {
        let share = budget.memory.try_take_as(caller, OPEN_REQUEST_BYTES, is_privileged);
        let share = share.ok_or_else(exhausted)?;
        Ok(Self(Arc::new(Mutex::new(HeldMemory {
            budget: budget.clone(),
            caller,
            share,
            headers: 0,
            body: 0,
            is_stream: false,
            turn: None,
            _counted_in: None,
            _complete: None,
        }))))
    }

    /// Returns a permit that keeps this memory.
    pub fn permit(&self) -> RequestPermit {
        RequestPermit::new(self.0.clone())
    }

    /// Keeps a clone of `counter` for as long as this memory is held.
    #[must_use]
    pub fn counted_in(self, counter: &Arc<()>) -> Self {
        self.0.lock()._counted_in = Some(counter.clone());
        self
    }

    /// Also takes the memory for a response of this many `bytes`, which does not go through the
    /// response budget.
    ///
    /// # Errors
    /// The same as for [`take`](Self::take).
    pub fn add_response(&self, bytes: usize) -> Result<(), Status> {
        let share = &mut self.0.lock().share;
        if share.resize(share.amount() + bytes) { Ok(()) } else { Err(exhausted()) }
    }

    /// Also takes the memory for its headers.
    ///
    /// # Errors
    /// The same as for [`take`](Self::take).
    pub fn with_headers(self, headers: &HeaderMap) -> Result<Self, Status> {
        let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let bytes = sizes.sum::<usize>() + headers.len() * HEADER_BYTES;

        if let Some(excess) = bytes.checked_sub(USUAL_HEADERS_BYTES) {
            let mut held = self.0.lock();
            held.headers = excess;
            if !held.share.resize(OPEN_REQUEST_BYTES + excess) {
                return Err(exhausted());
            }
        }
        Ok(self)
    }

    /// The same request, whose body is counted as it arrives. `received` also gets its bytes.
    pub fn count<B>(
        &self,
        mut request: Request<B>,
        received: Option<Counter>,
    ) -> Request<CountedBody<B>> {
        request.extensions_mut().insert(self.clone());
        self.count_body(request, received)
    }

    /// Like [`count`](Self::count), but the service can't [release](Self::keep) a part of the
    /// memory.
    pub fn count_body<B>(
        &self,
        request: Request<B>,
        received: Option<Counter>,
    ) -> Request<CountedBody<B>> {
        let lists = Lists::of(request.uri().path());
        let counter = BodyCounter { memory: self.clone(), received, lists, paused: None };
        request.map(|inner| GuardedBody(inner, counter))
    }

    /// Reserves memory for `bytes` of the body that have arrived, but that the service has not
    /// asked for yet. Returns `None` if the caller would then hold more than half of its share.
    pub(crate) fn reserve_unread(&self, bytes: usize) -> Option<BudgetShare<NodeId>> {
        let held = self.0.lock();
        held.budget.memory.try_take_within_half(held.caller, bytes)
    }

    /// The charge for this many list items, in bytes.
    fn item_bytes(&self, items: usize) -> usize {
        items.saturating_mul(REQUEST_ITEM_BYTES).min(self.0.lock().budget.max_item_bytes)
    }

    fn try_grow(&self, bytes: usize) -> bool {
        self.0.lock().try_grow(bytes)
    }

    /// Waits for the memory for `bytes` more bytes of the body. Returns `false` if there is none,
    /// and none will be released without the client's help.
    async fn grow(self, bytes: usize) -> bool {
        let (budget, caller, needs_turn) = {
            let held = self.0.lock();
            if held.is_stream {
                return false;
            }
            (held.budget.clone(), held.caller, held.needs_turn(bytes))
        };

        if needs_turn {
            let connection = Connection::current();
            let has_grown = || self.try_grow(bytes).then_some(());
            tokio::select! {
                turn = connection.join_turn(budget.turns.turn(caller, 1)) => {
                    self.0.lock().turn = Some(turn);
                }
                () = budget.complete.retry_on_release(has_grown) => return true,
            }
        }

        let outcome = budget.complete.retry_on_release(|| {
            // Check this first, because the last complete request may finish at any moment.
            let is_worth_waiting = budget.complete.used_by(caller) > 0;
            let has_grown = self.try_grow(bytes);
            (has_grown || !is_worth_waiting).then_some(has_grown)
        });
        timeout(REQUEST_READ_TIMEOUT, outcome).await.unwrap_or(false)
    }

    /// No more of the body will be read.
    fn ended(&self) {
        let mut held = self.0.lock();
        held.turn = None;
        if held.body > OPEN_REQUEST_BYTES && !held.is_stream {
            held._complete = held.budget.complete.try_take(held.caller, 1);
        }
    }

    /// Notes that only `bytes` bytes of the body are still in memory. The rest belonged to stream
    /// messages that have been processed.
    pub fn keep(&self, bytes: usize) {
        let mut held = self.0.lock();
        held.is_stream = true;
        held.body = held.body.min(bytes);
        let charge = held.charge_with(0);
        held.share.resize(charge);
    }
}

/// A request body whose data is counted. It waits or fails if the caller has used up its share.
pub type CountedBody<B> = GuardedBody<B, BodyCounter>;

/// The guard of a [`CountedBody`].
#[derive(Debug)]
pub struct BodyCounter {
    memory: RequestMemory,
    received: Option<Counter>,
    lists: Lists,
    paused: Option<Box<PausedFrame>>,
}

/// How the items in the lists of a body are counted.
#[derive(Debug)]
enum Lists {
    None,
    Grpc(Box<ItemCounter>),
    /// A JSON body, with the number of values so far. Each item consists of at least two values.
    Json(usize),
}

impl Lists {
    fn of(path: &str) -> Self {
        if path.starts_with("/v3/") || path.starts_with("/v3beta/") {
            return Self::Json(0);
        }
        ItemCounter::for_call(path).map_or(Self::None, |counter| Self::Grpc(Box::new(counter)))
    }
}

/// A part of a body that waits for memory.
struct PausedFrame {
    frame: Frame<Bytes>,
    /// The result of [`RequestMemory::grow`].
    has_grown: BoxFuture<'static, bool>,
    pause: Option<Pause>,
}

impl std::fmt::Debug for PausedFrame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PausedFrame").finish_non_exhaustive()
    }
}

impl BodyCounter {
    /// The memory that the next part of the body needs once it is decoded, in bytes.
    fn size_of(&mut self, data: &[u8]) -> Result<usize, Status> {
        let item_bytes = match &mut self.lists {
            Lists::None => 0,
            Lists::Grpc(counter) => match counter.advance(data) {
                items @ ..=MAX_REQUEST_ITEMS => self.memory.item_bytes(items),
                _ => return Err(Status::invalid_argument(text::TOO_LARGE)),
            },
            Lists::Json(values) => {
                let before = self.memory.item_bytes(*values / 2);
                *values += count_values(data);
                self.memory.item_bytes(*values / 2) - before
            }
        };
        Ok(data.len() + item_bytes)
    }

    /// Returns the frame as soon as there is memory for it, and holds it back until then.
    fn resume(&mut self, context: &mut Context, mut paused: Box<PausedFrame>) -> NextFrame {
        match paused.has_grown.poll_unpin(context) {
            Poll::Ready(true) => Poll::Ready(Some(Ok(paused.frame))),
            Poll::Ready(false) => {
                self.memory.ended();
                Poll::Ready(Some(Err(exhausted().into())))
            }
            Poll::Pending => {
                paused.pause.get_or_insert_with(|| Connection::current().pause());
                self.paused = Some(paused);
                Poll::Pending
            }
        }
    }
}

impl Guard for BodyCounter {
    fn poll(
        &mut self,
        context: &mut Context,
        read: impl FnOnce(&mut Context) -> NextFrame,
    ) -> NextFrame {
        if let Some(paused) = self.paused.take() {
            return self.resume(context, paused);
        }

        match ready!(read(context)) {
            Some(Ok(frame)) if frame.is_data() => {
                let data = frame.data_ref().expect("it is data");
                if let Some(received) = &self.received {
                    received.inc_by(data.len() as u64);
                }
                let bytes = self.size_of(data).inspect_err(|_| self.memory.ended())?;
                if self.memory.try_grow(bytes) {
                    return Poll::Ready(Some(Ok(frame)));
                }

                let has_grown = self.memory.clone().grow(bytes).boxed();
                self.resume(context, Box::new(PausedFrame { frame, has_grown, pause: None }))
            }
            end => {
                self.memory.ended();
                Poll::Ready(end)
            }
        }
    }

    fn held_bytes(&self) -> usize {
        self.paused.as_ref().and_then(|paused| paused.frame.data_ref()).map_or(0, Bytes::len)
    }
}

/// Keeps the memory of a request, and counts its RPC, until the response is sent.
pub fn until_sent(
    response: Response<impl Into<ResponseBody>>,
    mut rpc: Option<Rpc>,
    memory: Option<RequestMemory>,
) -> Response<ResponseBody> {
    let has_status = rpc.as_mut().is_some_and(|rpc| rpc.read_status(response.headers()));
    response.map(|body| {
        let body = body.into();
        if has_status || (rpc.is_none() && http_body::Body::is_end_stream(&body)) {
            return body;
        }
        let permit = memory.as_ref().map(RequestMemory::permit).unwrap_or_default();
        ResponseBody { rpc, permit, ..body }
    })
}

/// The body of a response until it is sent.
#[derive(Debug)]
pub struct ResponseBody {
    content: ResponseContent,
    rpc: Option<Rpc>,
    permit: RequestPermit,
}

#[derive(Debug)]
enum ResponseContent {
    /// A gRPC message, which the status `OK` follows.
    Message(Bytes),
    Ok,
    Other(Body),
}

impl ResponseBody {
    fn new(content: ResponseContent) -> Self {
        Self { content, rpc: None, permit: RequestPermit::default() }
    }

    /// The body of a successful call with one response. `message` includes the prefix.
    pub fn message(message: Bytes) -> Self {
        Self::new(ResponseContent::Message(message))
    }
}

impl From<Body> for ResponseBody {
    fn from(body: Body) -> Self {
        Self::new(ResponseContent::Other(body))
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = match &mut this.content {
            ResponseContent::Message(message) => {
                let message = std::mem::take(message);
                this.content = ResponseContent::Ok;
                Some(Ok(Frame::data(message)))
            }
            ResponseContent::Ok => {
                this.content = ResponseContent::Other(Body::empty());
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
                Some(Ok(Frame::trailers(trailers)))
            }
            ResponseContent::Other(body) => {
                unread_response::note_poll(BodyPoll::Pending);
                // A stream does its work while it is polled.
                ready!(this.permit.clone().sync_scope(|| Pin::new(body).poll_frame(context)))
            }
        };

        unread_response::note_poll(BodyPoll::Ready);
        if let (Some(Ok(frame)), Some(rpc)) = (&frame, &mut this.rpc) {
            rpc.sent(frame);
        }

        let with_permit = |data| with_reservation(data, this.permit.clone());
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(with_permit))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.content, ResponseContent::Other(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            ResponseContent::Other(body) => body.size_hint(),
            // Not exact, because a length would be sent as a header.
            _ => SizeHint::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use futures_util::{StreamExt, stream};
    use http_body_util::{BodyExt, Full};
    use raft_kv::ClusterId;
    use raft_kv::serving::limits::MAX_JSON_REQUEST_BYTES;
    use raft_kv_grpc::codec;
    use raft_kv_grpc::etcdserverpb::TxnRequest;
    use tokio::time::sleep;
    use tonic::Code;

    use super::*;
    use crate::api::deadline::TimedBody;

    const MIB: usize = 1024 * 1024;

    fn caller(node: u64) -> Identity {
        Identity { cluster: ClusterId(1), node: NodeId(node), role: Role::Client }
    }

    /// The body of a new request, and what its service needs to respond.
    fn request(
        budget: &Arc<RequestMemoryBudget>,
        node: u64,
        bytes: usize,
    ) -> Result<(RequestMemory, CountedBody<Full<Bytes>>), Status> {
        let memory = RequestMemory::take(budget, caller(node))?;
        let request = memory.count(Request::new(Full::new(vec![0; bytes].into())), None);
        Ok((memory, request.into_body()))
    }

    /// The memory that a request with this body has taken once it has arrived.
    async fn memory_of(path: &str, body: Vec<u8>) -> Result<usize, Code> {
        let budget = RequestMemoryBudget::new(FairBudget::new(16 * MIB, 2 * MIB));
        let memory = RequestMemory::take(&budget, caller(1)).unwrap();
        let request = Request::post(path).body(Full::new(Bytes::from(body))).unwrap();

        let read = memory.count(request, None).into_body().collect().await;
        read.map(|_| budget.used()).map_err(|error| Status::from_error(error).code())
    }

    #[tokio::test]
    async fn empty_items_count_with_their_decoded_size() {
        let grpc = |items| {
            let txn = TxnRequest { success: vec![Default::default(); items], ..Default::default() };
            memory_of("/etcdserverpb.KV/Txn", codec::encode(&txn).into())
        };
        assert_eq!(grpc(3).await, Ok(OPEN_REQUEST_BYTES));
        assert!(grpc(1000).await.unwrap() > 1000 * REQUEST_ITEM_BYTES);
        assert!(grpc(MAX_REQUEST_ITEMS).await.is_ok());
        assert_eq!(grpc(MAX_REQUEST_ITEMS + 1).await, Err(Code::InvalidArgument));

        let json = |items| memory_of("/v3/kv/txn", b"{},".repeat(items));
        assert!(json(1000).await.unwrap() > 1000 * REQUEST_ITEM_BYTES);
        assert!(json(MAX_JSON_REQUEST_BYTES / 3).await.is_ok());
    }

    #[test]
    fn large_headers_count_for_as_long_as_their_stream() {
        let budget = RequestMemoryBudget::new(FairBudget::new(MIB, 0));
        let headers = HeaderMap::from_iter([(GRPC_STATUS, "x".repeat(60_000).parse().unwrap())]);
        let open = || RequestMemory::take(&budget, caller(1))?.with_headers(&headers);

        let streams = std::iter::from_fn(|| open().ok()).inspect(|stream| stream.keep(0));
        assert_eq!(Vec::from_iter(streams).len(), 8);
    }

    /// Each connection sends so many bodies of 1 MiB at once, in parts. They are answered one after
    /// the other, each in a second. Returns the number that fail.
    async fn failures_in_burst(connections: usize, bodies: usize) -> usize {
        let budget = RequestMemoryBudget::new(FairBudget::new(64 * MIB, 0));
        let disk = tokio::sync::Mutex::new(());
        let serve = async || {
            let memory = RequestMemory::take(&budget, caller(1)).unwrap();
            let parts = stream::iter(0..16).then(async |_| {
                sleep(Duration::from_millis(1)).await;
                Ok::<_, Status>(Bytes::from_static(&[0; MIB / 16]))
            });
            let body = memory.count_body(Request::new(Body::from_stream(parts)), None).into_body();
            TimedBody::new(body, REQUEST_READ_TIMEOUT).collect().await?;

            assert!(budget.used() <= 32 * MIB, "a caller has half of the budget");
            for (node, bytes) in [(1, 100), (2, MIB)] {
                request(&budget, node, bytes)?
                    .1
                    .collect()
                    .now_or_never()
                    .expect("others do not wait")?;
            }
            let _disk = disk.lock().await;
            sleep(Duration::from_secs(1)).await;
            Ok::<_, axum::BoxError>(())
        };

        let connect = |_| Connection::new().serve(join_all((0..bodies).map(|_| serve())));
        let results = join_all((0..connections).map(connect)).await;
        assert_eq!(budget.used(), 0);
        let errors = results.into_iter().flatten().filter_map(Result::err);
        errors
            .inspect(|error| {
                assert_eq!(error.downcast_ref::<Status>().unwrap().code(), Code::Unavailable)
            })
            .count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_bodies_waits_unless_one_connection_exceeds_the_share() {
        assert_eq!(failures_in_burst(60, 1).await, 0);
        assert_eq!(failures_in_burst(6, 10).await, 0);
        assert!((1..40).contains(&failures_in_burst(1, 60).await));
    }

    #[tokio::test]
    async fn a_body_counts_until_its_response_is_sent() {
        let budget = RequestMemoryBudget::new(FairBudget::new(64 * MIB, 0));
        let (memory, body) = request(&budget, 1, 2 * MIB).unwrap();
        body.collect().await.unwrap();
        let response = until_sent(Response::new(Body::from("done")), None, Some(memory));
        assert_eq!(budget.used(), 2 * MIB);
        assert_eq!(http_body::Body::size_hint(response.body()).exact(), Some(4));

        let unsent = response.into_body().frame().await;
        assert_eq!(budget.used(), 2 * MIB, "the transport still has the data");
        drop(unsent);
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn open_requests_of_one_caller_are_limited() {
        let budget = RequestMemoryBudget::new(FairBudget::new(100 * OPEN_REQUEST_BYTES, 0));
        let open: Vec<_> =
            std::iter::from_fn(|| RequestMemory::take(&budget, caller(1)).ok()).collect();
        assert_eq!(open.len(), 50);
        assert!(RequestMemory::take(&budget, caller(2)).is_ok());
    }

    #[tokio::test]
    async fn processed_messages_of_a_stream_do_not_count() {
        let budget = RequestMemoryBudget::new(FairBudget::new(64 * MIB, 0));
        let (memory, mut body) = request(&budget, 1, 2 * MIB).unwrap();
        body.frame().await.unwrap().unwrap();
        memory.keep(MIB);
        assert_eq!(budget.used(), MIB);
        memory.keep(0);
        assert_eq!(budget.used(), OPEN_REQUEST_BYTES);
    }
}
