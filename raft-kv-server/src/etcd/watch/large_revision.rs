//! Sends a revision that is too large to hold in memory, such as a rollback's.
//!
//! The stream must send nothing else until the revision is complete, because etcd's Go client
//! reassembles one response at a time and drops whatever arrives between its fragments. A watcher
//! that did not request fragments must receive the revision in a single message, because its client
//! resumes after the revision of the last event that it saw.

use bytes::{Bytes, BytesMut};
use prost::Message;
use raft_kv::serving::limits::MAX_JSON_WATCH_MESSAGE_BYTES;
use raft_kv::serving::{LogLimit, RevisionPart, WatchSet};
use raft_kv::{Error, Event, Header, Rejection, Revision};
use raft_kv_grpc::codec;
use raft_kv_grpc::etcdserverpb::WatchResponse;
use tonic::Status;

use super::queue::{Framing, ResponseSink, StreamEnd};
use super::{fragment, messages};
use crate::api::response_budget::{BudgetPermit, ResponseBudget};
use crate::etcd::convert;

/// Maximum size of one revision for an etcd watch without fragments, in bytes. A larger revision
/// cancels the watch as compacted.
const MAX_WATCH_MESSAGE_BYTES: usize = 256 * 1024 * 1024;

/// Why a watcher did not receive the whole revision.
pub(super) enum NotSent {
    /// The watcher must be cancelled. A new watcher can start at this revision at the earliest.
    Compacted(Revision),
    /// The whole stream must be closed.
    Stream(StreamEnd),
}

impl From<StreamEnd> for NotSent {
    fn from(end: StreamEnd) -> Self {
        Self::Stream(end)
    }
}

impl From<Error> for NotSent {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(Rejection::Compacted { compacted, .. }) => Self::Compacted(compacted),
            other => Self::Stream(other.into()),
        }
    }
}

/// A large revision that is about to be sent to the watcher `id`.
pub(super) struct LargeRevision<'a> {
    pub(super) set: &'a WatchSet,
    pub(super) out: &'a ResponseSink,
    pub(super) budget: &'a ResponseBudget,
    pub(super) id: i64,
    pub(super) revision: Revision,
}

impl LargeRevision<'_> {
    /// Sends the revision as the fragments of one response.
    pub(super) async fn send_fragments(&self) -> Result<(), NotSent> {
        let head = self.head();
        let mut next = Some(0);
        while let Some(number) = next {
            let (part, held) = self.read_on_demand(number).await?;
            next = part.next;
            if part.events.is_empty() && next.is_some() {
                continue;
            }

            let response =
                WatchResponse { events: only_events(part.events).events, ..head.clone() };
            for mut fragment in fragment::parts(response, fragment::WHOLE_BELOW) {
                fragment.fragment |= next.is_some();
                self.out.send(fragment, held.clone()).await?;
            }
        }
        Ok(())
    }

    /// Sends the revision as a single message. A gRPC message starts with its length, so the events
    /// are read twice: once to measure them, and once to send them.
    pub(super) async fn send_message(&self) -> Result<(), NotSent> {
        let event_bytes = self.measure().await?;

        // In protobuf, concatenated messages decode as one message that has the events of all of
        // them.
        let head = self.head().encode_to_vec();
        let len = u32::try_from(head.len() + event_bytes).expect("it is within the limit");
        let beginning = Bytes::from([&codec::prefix(len)[..], &head].concat());

        let sent = match self.out.framing {
            Framing::Pieces => self.send_pieces(beginning, event_bytes).await,
            Framing::WholeMessages => self.send_whole(&beginning, event_bytes).await,
        };
        match sent {
            // Part of the message has been sent, so a cancellation cannot follow it.
            Err(NotSent::Compacted(_)) => Err(compacted_while_sent()),
            other => other,
        }
    }

    /// Returns the encoded size of all events, or an error if they do not fit into one message.
    async fn measure(&self) -> Result<usize, NotSent> {
        static TOO_LARGE: LogLimit = LogLimit::new();
        let limit = match self.out.framing {
            Framing::Pieces => MAX_WATCH_MESSAGE_BYTES,
            Framing::WholeMessages => MAX_JSON_WATCH_MESSAGE_BYTES,
        };

        let mut bytes = 0;
        let mut next = Some(0);
        while let Some(number) = next
            && bytes <= limit
        {
            let part = self.read(number).await?;
            next = part.next;
            bytes += only_events(part.events).encoded_len();
        }
        if bytes <= limit {
            return Ok(bytes);
        }

        if let Some(omitted) = TOO_LARGE.admit() {
            tracing::warn!(
                revision = self.revision,
                limit,
                omitted,
                "a watch was cancelled as compacted, because a revision is too large for one \
                 message; its client must list the keys again, or request fragments"
            );
        }
        Err(NotSent::Compacted(self.revision + 1))
    }

    async fn send_pieces(&self, beginning: Bytes, mut left: usize) -> Result<(), NotSent> {
        self.out.send_encoded(beginning, BudgetPermit::default()).await?;

        let mut next = Some(0);
        while left > 0 {
            let (part, held) = self.read_on_demand(next.ok_or_else(compacted_while_sent)?).await?;
            next = part.next;
            let piece = only_events(part.events).encode_to_vec();
            left = left.checked_sub(piece.len()).ok_or_else(compacted_while_sent)?;
            if !piece.is_empty() {
                self.out.send_encoded(piece.into(), held).await?;
            }
        }
        Ok(())
    }

    async fn send_whole(&self, beginning: &[u8], event_bytes: usize) -> Result<(), NotSent> {
        let len = beginning.len() + event_bytes;
        let permit = self.budget.take(len).await;
        let mut message = BytesMut::with_capacity(len);
        message.extend_from_slice(beginning);

        let mut next = Some(0);
        while let Some(number) = next {
            let part = self.read(number).await?;
            next = part.next;
            only_events(part.events).encode(&mut message).expect("the buffer can grow");
        }
        if message.len() != len {
            return Err(compacted_while_sent());
        }
        Ok(self.out.send_encoded(message.freeze(), permit).await?)
    }

    /// Returns the response without its events. Clients treat an empty last fragment as a progress
    /// notification, so the header must not name a later revision.
    fn head(&self) -> WatchResponse {
        messages::watch_response(Header { revision: self.revision, ..self.set.header() }, self.id)
    }

    async fn read(&self, number: u32) -> Result<RevisionPart, Error> {
        self.set.read_part(self.id, self.revision, number).await
    }

    /// Reads a part once the client has consumed the previous one and the budget has room for it.
    async fn read_on_demand(&self, number: u32) -> Result<(RevisionPart, BudgetPermit), NotSent> {
        self.out.wait_for_demand().await?;
        let size = |part: &RevisionPart| messages::event_bytes(&part.events);
        Ok(self.budget.fetch(size, || self.read(number)).await?)
    }
}

fn only_events(events: Vec<Event>) -> WatchResponse {
    WatchResponse {
        events: events.into_iter().map(convert::event).collect(),
        ..WatchResponse::default()
    }
}

/// The error for a compaction that removed events, or their previous values, after they were
/// measured. Clients react to it by resuming their watches where they left off.
fn compacted_while_sent() -> NotSent {
    NotSent::Stream(
        Status::unavailable("a revision was compacted while it was being sent; watch again").into(),
    )
}
