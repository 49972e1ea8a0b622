//! The memory of requests in progress. A request counts with a fixed amount, and with the part of
//! its body that has arrived, until its response is sent. Each caller has a share of the budget, so
//! that requests which one client does not finish leave enough memory for the others.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use raft_kv::certificates::Identity;
use raft_kv::limits::OPEN_REQUEST_BYTES;
use raft_kv::serving::{BudgetShare, FairBudget};
use raft_kv::{Error, NodeId, NotDone, Role};
use tonic::Status;

use crate::api::guarded_body::{Guard, GuardedBody, NextFrame};
use crate::api::status::status;
use crate::api::unread_response;
use crate::telemetry::metrics::Rpc;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The memory of one request. It is in the extensions of the request. Clones belong to the same
/// one.
#[derive(Clone, Debug)]
pub struct RequestMemory(Arc<Mutex<HeldMemory>>);

#[derive(Debug)]
struct HeldMemory {
    share: BudgetShare<NodeId>,
    /// The size of the part of the body that is in memory.
    body: usize,
}

fn exhausted() -> Status {
    status(Error::NotDone(NotDone::limit_reached("requests in progress at this member")))
}

impl RequestMemory {
    /// Takes the memory for a new request of `caller`.
    ///
    /// # Errors
    /// `ResourceExhausted` if the caller has used up its share.
    pub fn take(budget: &Arc<FairBudget<NodeId>>, caller: Identity) -> Result<Self, Status> {
        let share = budget.try_take(caller.node, OPEN_REQUEST_BYTES, caller.role == Role::Manager);
        let share = share.ok_or_else(exhausted)?;
        Ok(Self(Arc::new(Mutex::new(HeldMemory { share, body: 0 }))))
    }

    /// The same request, whose body is counted as it arrives. `received` also gets its bytes.
    pub fn count<B>(&self, mut request: Request<B>, received: Option<Counter>) -> Request<CountedBody<B>> {
        request.extensions_mut().insert(self.clone());
        self.count_body(request, received)
    }

    /// Like [`count`](Self::count), but the service can't [release](Self::keep) a part of the memory.
    pub fn count_body<B>(&self, request: Request<B>, received: Option<Counter>) -> Request<CountedBody<B>> {
        request.map(|inner| GuardedBody(inner, BodyCounter { memory: self.clone(), received }))
    }

    fn arrived(&self, bytes: usize) -> Result<(), Status> {
        let mut held = self.0.lock();
        held.body += bytes;
        let needed = held.body.max(OPEN_REQUEST_BYTES);
        if held.share.resize(needed) { Ok(()) } else { Err(exhausted()) }
    }

    /// Only `bytes` bytes of the body are still in memory. The others belonged to messages of a
    /// stream that were processed.
    pub fn keep(&self, bytes: usize) {
        let mut held = self.0.lock();
        held.body = held.body.min(bytes);
        let needed = held.body.max(OPEN_REQUEST_BYTES);
        held.share.resize(needed);
    }
}

/// A request body whose data is counted. It fails if the caller has used up its share.
pub type CountedBody<B> = GuardedBody<B, BodyCounter>;

/// The guard of a [`CountedBody`].
#[derive(Debug)]
pub struct BodyCounter {
    memory: RequestMemory,
    received: Option<Counter>,
}

impl Guard for BodyCounter {
    fn poll(&mut self, context: &mut Context, read: impl FnOnce(&mut Context) -> NextFrame) -> NextFrame {
        let next = read(context);
        if let Poll::Ready(Some(Ok(frame))) = &next {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            if let Some(received) = &self.received {
                received.inc_by(bytes as u64);
            }
            self.memory.arrived(bytes)?;
        }
        next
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
        ResponseBody { rpc, _memory: memory, ..body }
    })
}

/// The body of a response until it is sent.
#[derive(Debug)]
pub struct ResponseBody {
    content: ResponseContent,
    rpc: Option<Rpc>,
    _memory: Option<RequestMemory>,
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
        Self { content, rpc: None, _memory: None }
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
                unread_response::note_poll(false);
                ready!(Pin::new(body).poll_frame(context))
            }
        };
        unread_response::note_poll(true);
        if let (Some(Ok(frame)), Some(rpc)) = (&frame, &mut this.rpc) {
            rpc.sent(frame);
        }
        Poll::Ready(frame)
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
    use http_body_util::{BodyExt, Full};
    use raft_kv::ClusterId;
    use tonic::Code;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn caller(node: u64) -> Identity {
        Identity { cluster: ClusterId(1), node: NodeId(node), role: Role::Client }
    }

    /// The body of a new request, and what its service needs to respond.
    fn request(
        budget: &Arc<FairBudget<NodeId>>,
        node: u64,
        bytes: usize,
    ) -> Result<(RequestMemory, CountedBody<Full<Bytes>>), Status> {
        let memory = RequestMemory::take(budget, caller(node))?;
        let request = memory.count(Request::new(Full::new(vec![0; bytes].into())), None);
        Ok((memory, request.into_body()))
    }

    #[tokio::test]
    async fn bodies_of_one_caller_leave_memory_for_others() {
        let budget = FairBudget::new(64 * MIB, 0);
        let mut unfinished = Vec::new();
        for bytes in [10, 10, 10, 4, 2].map(|mib| mib * MIB) {
            let (memory, mut body) = request(&budget, 1, bytes).unwrap();
            match body.frame().await.unwrap() {
                Ok(_) => unfinished.push((memory, body)),
                Err(error) => {
                    let status = error.downcast::<Status>().expect("a status");
                    assert_eq!((status.code(), bytes), (Code::ResourceExhausted, 4 * MIB));
                }
            }
        }
        assert_eq!((unfinished.len(), budget.used()), (4, 32 * MIB), "half of the budget");
        assert_eq!(request(&budget, 1, 0).map(drop).unwrap_err().code(), Code::ResourceExhausted);
        let (memory, body) = request(&budget, 2, 2 * MIB).unwrap();
        assert_eq!(body.collect().await.unwrap().to_bytes().len(), 2 * MIB);
        assert_eq!(budget.used(), 34 * MIB, "the body counts until the response is sent");
        let response = until_sent(Response::new(Body::from("done")), None, Some(memory));
        assert_eq!(budget.used(), 34 * MIB);
        assert_eq!(http_body::Body::size_hint(response.body()).exact(), Some(4));
        drop((response, unfinished));
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn open_requests_of_one_caller_are_limited() {
        let budget = FairBudget::new(100 * OPEN_REQUEST_BYTES, 0);
        let open: Vec<_> = std::iter::from_fn(|| RequestMemory::take(&budget, caller(1)).ok()).collect();
        assert_eq!(open.len(), 50);
        assert!(RequestMemory::take(&budget, caller(2)).is_ok());
    }

    #[tokio::test]
    async fn processed_messages_of_a_stream_do_not_count() {
        let budget = FairBudget::new(64 * MIB, 0);
        let (memory, mut body) = request(&budget, 1, 2 * MIB).unwrap();
        body.frame().await.unwrap().unwrap();
        memory.keep(MIB);
        assert_eq!(budget.used(), MIB);
        memory.keep(0);
        assert_eq!(budget.used(), OPEN_REQUEST_BYTES);
    }
}
