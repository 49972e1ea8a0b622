//! The Watch service: many watchers on one stream, served from one set of subscriptions. For a
//! client that does not read, the service never holds more than one batch of events and a few small
//! responses.

mod fragment;
mod large_revision;
mod messages;
mod queue;
mod stream;
mod stream_budget;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use raft_kv::auth::Caller;
use raft_kv::serving::RequestPermit;
use raft_kv::serving::limits::{LOGIN_TIMEOUT, MAX_CLIENT_MESSAGE_BYTES};
use raft_kv_grpc::codec::{PREFIX_BYTES, SmallCodec};
use raft_kv_grpc::etcdserverpb::watch_server::{SERVICE_NAME, Watch};
use raft_kv_grpc::etcdserverpb::{WatchRequest, WatchResponse};
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::server::NamedService;
use tonic::{Code, Request, Status, Streaming};

use self::queue::{Framing, ResponseQueue};
use crate::api::departure::first_of;
use crate::api::response_budget::{self, BudgetPermit, BudgetedStream, ResponseBudget};
use crate::api::response_stream::trailers;
use crate::api::{CallerIdentity, EtcdApi, RpcResult, Sender, status};

/// The responses of one stream.
pub type WatchResponses = BudgetedStream<DecodedResponses>;

/// The responses of one stream as whole messages, each with its budget.
#[derive(Debug)]
pub struct DecodedResponses(ResponseQueue);

impl Stream for DecodedResponses {
    type Item = (Result<WatchResponse, Status>, BudgetPermit);

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let decode = |message: Bytes| {
            WatchResponse::decode(message.slice(PREFIX_BYTES..))
                .expect("the stream's task has encoded it")
        };
        self.0
            .poll_next_unpin(context)
            .map(|next| next.map(|(message, held)| (message.map(decode), held)))
    }
}

impl EtcdApi {
    /// Serves one watch stream for the caller `identity`, and returns its responses as whole
    /// messages.
    ///
    /// With `needs_leader`, the stream fails when this member lags behind, or has had no leader for
    /// three election timeouts. Unlike in etcd, a new stream gets the same grace period, because
    /// clients list all keys again after this error.
    ///
    /// The responses continue after the request stream has finished, until they are dropped.
    ///
    /// # Errors
    /// `Unavailable` if the member has stopped. As in etcd, an invalid token is reported in the
    /// response to each create request.
    pub fn watch_stream<S>(
        &self,
        identity: CallerIdentity,
        needs_leader: bool,
        requests: S,
    ) -> Result<WatchResponses, Status>
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
    {
        let (responses, budget) =
            self.start_watch(identity, needs_leader, requests, Framing::WholeMessages)?;
        Ok(budget.limit(DecodedResponses(responses)))
    }

    /// Starts the task that serves a stream. Returns the stream's responses, and the budget that
    /// they are charged to.
    fn start_watch(
        &self,
        identity: CallerIdentity,
        needs_leader: bool,
        requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
        framing: Framing,
    ) -> Result<(ResponseQueue, ResponseBudget), Status> {
        // Subscribe before the first permission check, so that no change is missed.
        let auth_changes = Some(self.own_client().auth_changes());
        let client = match self.client_for(&identity) {
            Err(status) if status.code() == Code::Unauthenticated => {
                self.client_as(Caller::Anonymous, identity.certificate.as_ref())
            }
            found => found?,
        };
        let budget = self.budget_for(&client);
        let set = client.watch_set().map_err(status::status)?;

        let without_login = self.without_login(identity.clone(), LOGIN_TIMEOUT);
        let departure = first_of(self.departure_if(needs_leader), without_login);

        let (out, responses) = queue::channel(framing);
        let etcd = self.clone();
        let stream = stream::StreamTask::new(
            set,
            out,
            budget.clone(),
            Box::new(move || etcd.client_for(&identity)),
        );
        let ends = stream::EndConditions { departure, auth_changes };
        RequestPermit::current().spawn(stream.run(
            Box::pin(requests),
            ends,
            self.watch_progress_interval,
        ));
        Ok((responses, budget))
    }
}

/// This implementation serves the JSON gateway. gRPC clients use [`WatchService`].
#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = WatchResponses;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> RpcResult<Self::WatchStream> {
        let needs_leader = Sender::of(&request).needs_leader();
        let identity = self.identify(&request);
        Ok(self.watch_stream(identity, needs_leader, request.into_inner())?.into_response())
    }
}

/// The Watch service for gRPC. It bypasses tonic's server, which can only send messages that are
/// entirely in memory.
#[derive(Clone, Debug)]
pub struct WatchService(pub EtcdApi);

impl WatchService {
    fn respond(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        if request.uri().path() != "/etcdserverpb.Watch/Watch" {
            return Err(Status::unimplemented("unknown method"));
        }
        if request.headers().get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Err(Status::unimplemented("compressed requests are not supported"));
        }

        let request = Request::from_http(request);
        let needs_leader = Sender::of(&request).needs_leader();
        let identity = self.0.identify(&request);
        let decoder = SmallCodec::<WatchResponse, WatchRequest>::default().decoder();
        let requests = Streaming::new_request(
            decoder,
            request.into_inner(),
            None,
            Some(MAX_CLIENT_MESSAGE_BYTES),
        );
        let (pieces, budget) =
            self.0.start_watch(identity, needs_leader, requests, Framing::Pieces)?;

        let pieces = budget.limit(pieces);
        let tracker = pieces.tracker();
        let body = response_budget::body(StreamBody::new(pieces.map(frame)), Some(tracker));
        let mut response = http::Response::new(Body::new(body));
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(response)
    }
}

/// A watch stream ends only with an error, which gRPC puts into the trailers.
fn frame(piece: Result<Bytes, Status>) -> Result<Frame<Bytes>, Status> {
    Ok(piece.map_or_else(|status| trailers(&status), Frame::data))
}

impl NamedService for WatchService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for WatchService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        ready(Ok(self.respond(request).unwrap_or_else(Status::into_http)))
    }
}
