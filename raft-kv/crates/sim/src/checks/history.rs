//! The requests of clients and their responses, with times.

use std::time::Duration;

use raft_kv_store::{Command, CommandResponse};
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    DiffPage, DiffRequest, Index, LeaseId, PointList, RangeRequest, RangeResponse, Revision,
};

/// A request of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OperationInput {
    /// A change.
    Command(Command),
    /// A read.
    Range(RangeRequest),
    /// The renewal of a lease.
    KeepAlive(LeaseId),
    /// A list of all rollback points.
    Points,
    /// A page of the differences from a rollback point.
    Diff(DiffRequest),
}

/// The outcome of an operation, as far as the client can tell from the response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OperationOutcome {
    /// There is no response, or it leaves the outcome open. The request may have been executed.
    Unknown,
    /// A change was executed, in this revision at the latest.
    Done(Revision, CommandResponse),
    /// The result of a read, with the revision of the state that was read.
    Read(Revision, RangeResponse),
    /// The rollback points and schedules in a member's state.
    Listed {
        /// The store's revision.
        revision: Revision,
        /// The applied index of the state.
        index: Index,
        /// The points and schedules.
        list: PointList,
    },
    /// A page of differences.
    Page {
        /// The applied index of the state.
        index: Index,
        /// The page.
        page: DiffPage,
    },
    /// A lease was renewed.
    Renewed,
    /// The request was rejected, so it was certainly not executed.
    Rejected(Rejection),
    /// The request was certainly not executed.
    NotDone,
}

/// A request with its response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// When the request was sent.
    pub invoked: Duration,
    /// When the response arrived.
    pub returned: Option<Duration>,
    /// The request.
    pub input: OperationInput,
    /// The outcome.
    pub outcome: OperationOutcome,
}

impl Operation {
    /// Creates a record of a request without a response.
    pub fn new(input: OperationInput, invoked: Duration) -> Self {
        Self { invoked, returned: None, input, outcome: OperationOutcome::Unknown }
    }

    /// Whether the request succeeded.
    pub fn is_ok(&self) -> bool {
        use OperationOutcome::{Done, Listed, Page, Read, Renewed};
        matches!(self.outcome, Done(..) | Read(..) | Listed { .. } | Page { .. } | Renewed)
    }

    /// Whether the response must reflect the newest state. This is true for all requests except
    /// serializable reads.
    pub fn is_linearizable(&self) -> bool {
        !matches!(&self.input, OperationInput::Range(request) if request.serializable)
    }
}
