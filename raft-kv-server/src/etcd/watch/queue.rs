//! The queue between the task of a watch stream and its connection.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use raft_kv::Error;
use raft_kv_grpc::codec;
use raft_kv_grpc::etcdserverpb::WatchResponse;
use tokio::sync::{mpsc, watch};
use tokio_stream::Stream;
use tonic::Status;

use crate::api::response_budget::BudgetPermit;
use crate::api::status;

/// The number of items that a stream buffers before it waits for the client.
pub(super) const QUEUED_RESPONSES: usize = 1;

/// An encoded gRPC message or a piece of one, with its budget.
type Queued = (Result<Bytes, Status>, BudgetPermit);

/// The form of messages that the reader of a queue accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Framing {
    /// A stream of bytes, as gRPC does.
    Pieces,
    /// One whole message per item. Many clients of the JSON gateway need each response in one chunk.
    WholeMessages,
}

/// Why a stream ends.
pub(super) enum StreamEnd {
    /// The client has disconnected.
    Gone,
    /// An error that is sent to the client.
    Failed(Status),
}

impl From<Status> for StreamEnd {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<Error> for StreamEnd {
    fn from(error: Error) -> Self {
        Self::Failed(status::status(error))
    }
}

/// Creates both ends of a queue.
pub(super) fn channel(framing: Framing) -> (ResponseSink, ResponseQueue) {
    let (sender, receiver) = mpsc::channel(QUEUED_RESPONSES);
    let demand = watch::Sender::new(false);
    let sink = ResponseSink { framing, responses: sender, demand: demand.subscribe() };
    (sink, ResponseQueue { responses: receiver, demand })
}

/// The sending half of the queue, which the stream's task holds.
pub(super) struct ResponseSink {
    pub(super) framing: Framing,
    responses: mpsc::Sender<Queued>,
    demand: watch::Receiver<bool>,
}

impl ResponseSink {
    /// Waits until the connection asks for data and the queue is empty. Events are not fetched
    /// before that, because their memory could not be reclaimed from a client that does not read.
    pub(super) async fn wait_for_demand(&self) -> Result<(), StreamEnd> {
        self.demand.clone().wait_for(|demand| *demand).await.map_err(|_| StreamEnd::Gone)?;
        self.responses.reserve().await.map(drop).map_err(|_| StreamEnd::Gone)
    }

    /// Waits until the connection accepts a response, which holds the budget `held` until it is
    /// sent. This is where a client that does not read blocks its own stream.
    pub(super) async fn send(
        &self,
        response: WatchResponse,
        held: BudgetPermit,
    ) -> Result<(), StreamEnd> {
        let encoded = codec::encode(&response);
        drop(response);
        self.send_encoded(encoded, held).await
    }

    /// Like [`send`](Self::send), but for bytes that are already encoded. The [`Framing`] decides
    /// whether they may be part of a message.
    pub(super) async fn send_encoded(
        &self,
        encoded: Bytes,
        held: BudgetPermit,
    ) -> Result<(), StreamEnd> {
        self.responses.send((Ok(encoded), held)).await.map_err(|_| StreamEnd::Gone)
    }

    /// Ends the stream with an error.
    pub(super) async fn fail(&self, status: Status) {
        // The client may already have disconnected.
        let _ = self.responses.send((Err(status), BudgetPermit::default())).await;
    }

    /// Completes when the client has disconnected.
    pub(super) async fn closed(&self) {
        self.responses.closed().await;
    }
}

/// The receiving half of the queue, which the connection holds. It signals demand when it is polled
/// while empty.
#[derive(Debug)]
pub(super) struct ResponseQueue {
    responses: mpsc::Receiver<Queued>,
    demand: watch::Sender<bool>,
}

impl ResponseQueue {
    #[cfg(test)]
    pub(super) fn queued(&self) -> usize {
        self.responses.len()
    }
}

impl Stream for ResponseQueue {
    type Item = Queued;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Queued>> {
        let polled = self.responses.poll_recv(context);
        let demand = polled.is_pending();
        self.demand.send_if_modified(|receiver| std::mem::replace(receiver, demand) != demand);
        polled
    }
}
