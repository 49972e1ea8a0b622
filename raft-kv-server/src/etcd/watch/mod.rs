//! The Watch service: many watchers on one stream, served from one set of subscriptions. For a
//! client that does not read, the service never holds more than one batch of events and a few small
//! responses.

mod fragment;
mod messages;
mod stream;
mod stream_budget;

#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::task::{Context, Poll};

use raft_kv::auth::Caller;
use raft_kv_grpc::etcdserverpb::WatchRequest;
use raft_kv_grpc::etcdserverpb::watch_server::Watch;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tonic::{Code, Request, Status, Streaming};

use crate::api::response_budget::BudgetedStream;
use crate::api::{CallerIdentity, EtcdApi, RpcResult, Sender, status};

/// Number of responses that a stream buffers before it waits for the client.
const QUEUED_RESPONSES: usize = 1;

/// The responses of one stream.
pub type WatchResponses = BudgetedStream<ResponseQueue>;

/// The queue of responses. It signals when the transport requests a response and the queue is
/// empty.
#[derive(Debug)]
pub struct ResponseQueue {
    responses: mpsc::Receiver<stream::Queued>,
    demand: watch::Sender<bool>,
}

impl ResponseQueue {
    fn new(responses: mpsc::Receiver<stream::Queued>) -> (Self, watch::Receiver<bool>) {
        let (demand, receiver) = watch::channel(false);
        (Self { responses, demand }, receiver)
    }

    #[cfg(test)]
    fn queued(&self) -> usize {
        self.responses.len()
    }
}

impl Stream for ResponseQueue {
    type Item = stream::Queued;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<stream::Queued>> {
        let polled = self.responses.poll_recv(context);
        let demand = polled.is_pending();
        self.demand.send_if_modified(|receiver| std::mem::replace(receiver, demand) != demand);
        polled
    }
}

impl EtcdApi {
    /// Serves one stream of requests for the caller `identity`, over any transport. With
    /// `needs_leader`, the stream ends when this member lags, or has had no leader for three election
    /// timeouts. Unlike in etcd, this also holds for a new stream, because clients list all keys
    /// again after this error. The end of the requests does not end the responses: they end when
    /// they are dropped.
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
        let (out, responses) = mpsc::channel(QUEUED_RESPONSES);
        let etcd = self.clone();
        let (responses, demand) = ResponseQueue::new(responses);
        let out = stream::ResponseSink { responses: out, demand };
        let stream =
            stream::StreamTask::new(set, out, budget.clone(), Box::new(move || etcd.client_for(&identity)));
        let ends = stream::EndConditions { departure: self.departure_if(needs_leader), auth_changes };
        tokio::spawn(stream.run(Box::pin(requests), ends, self.watch_progress_interval));
        Ok(budget.limit(responses))
    }
}

#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = WatchResponses;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> RpcResult<Self::WatchStream> {
        let needs_leader = Sender::of(&request).needs_leader();
        let identity = self.identify(&request);
        Ok(self.watch_stream(identity, needs_leader, request.into_inner())?.into_response())
    }
}
