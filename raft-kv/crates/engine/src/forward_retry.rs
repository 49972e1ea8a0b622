//! What a member remembers to retry requests that were lost on the way to the leader.
//! `close_requests` describes the protocol.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_types::{Index, NodeId, RequestId, Term};

/// The requests to close: the term, the sender's incarnation, and the highest request number.
pub(crate) type CloseRange = (Term, u64, u64);

/// The state of closing requests.
#[derive(Debug, Default)]
pub(crate) struct ForwardRetry {
    /// When this member last asked the leader.
    pub(crate) last_sent: Option<Duration>,
    /// The range that the leader closed last. Once this index is applied, so is every request in
    /// the range that the leader had proposed.
    pub(crate) confirmed: Option<(CloseRange, Index)>,
    /// As leader: the highest closed request number for each incarnation of a member.
    pub(crate) closed: BTreeMap<(NodeId, u64), u64>,
    /// As leader: the members to answer once the requests of this call are proposed.
    pub(crate) requesters: Vec<(NodeId, CloseRange)>,
}

impl ForwardRetry {
    /// Forgets all closed ranges after a change of term, because the new leader accepts no requests
    /// from the previous term.
    pub fn leader_changed(&mut self) {
        self.last_sent = None;
        self.closed.clear();
        self.requesters.clear();
    }

    /// Whether the request arrived after its sender had given up on it.
    pub fn is_closed(&self, request: &RequestId) -> bool {
        let closed = self.closed.get(&(request.member, request.boot));
        closed.is_some_and(|up_to| request.seq <= *up_to)
    }
}
