//! In a planned handover, the leader tells its successor how much time each lease has left.
//! Otherwise, every rolling restart would renew all leases.
//!
//! The leader sends the times after it has stepped down, so they reflect every renewal that it has
//! confirmed. They are valid only in the next term, because an intermediate leader may have
//! confirmed further renewals. Without them, leases get their full time.

use raft_kv_types::{Index, LeaseId, NodeId, Term, wire_struct};

use crate::limits;

pub(crate) const LEASES_PER_FRAME: usize = 8192;

/// The remaining times of some leases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseTimes {
    /// The term in which the sender was the leader.
    pub term: Term,
    /// The sender's last applied entry. A later entry may have granted a new lease with the same
    /// ID.
    pub applied: Index,
    /// Each lease with its time in milliseconds.
    pub remaining: Vec<(LeaseId, u64)>,
}
wire_struct!(LeaseTimes { term, applied, remaining });

#[derive(Debug, Default)]
pub(crate) struct LeaseHandover {
    /// As leader: the member to which a planned handover is in progress.
    pub(crate) successor: Option<NodeId>,
    /// As successor: the times that wait until this member leads and knows all leases.
    pub(crate) received: Vec<LeaseTimes>,
}

impl LeaseHandover {
    pub(crate) fn receive(&mut self, times: LeaseTimes) {
        if self.received.len() * LEASES_PER_FRAME < 2 * limits::MAX_LEASES {
            self.received.push(times);
        }
    }
}
