//! The members that do not become voters automatically: read replicas, and learners as in etcd.

use std::collections::BTreeMap;

use crate::{NodeId, wire_enum};

/// The kind of a member that is not promoted to a voter when it has caught up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberKind {
    /// A read replica. It has all data and serves clients, but never votes.
    Replica,
    /// A learner as in etcd: it becomes a voter only on request.
    Learner,
}
wire_enum!(MemberKind { 1 => Replica, 2 => Learner });

/// The kind of each member. Ordinary voters have no entry.
pub type MemberKinds = BTreeMap<NodeId, MemberKind>;
