//! The members that are no ordinary voters: read replicas, the witness, and learners.

use std::collections::BTreeMap;

use crate::{NodeId, wire_enum};

/// A member that is no ordinary voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberKind {
    /// A read replica. It has all data and serves clients, but never votes.
    Replica,
    /// A voter without keys and values. It never leads, and serves no clients. A cluster has at
    /// most one.
    Witness,
    /// A learner as in etcd: it becomes a voter only on request.
    Learner,
}
wire_enum!(MemberKind { 1 => Replica, 2 => Witness, 3 => Learner });

/// The kinds of the members. Ordinary voters are missing.
pub type MemberKinds = BTreeMap<NodeId, MemberKind>;

/// The witness, if there is one.
pub fn witness_in(kinds: &MemberKinds) -> Option<NodeId> {
    kinds.iter().find(|(_, kind)| **kind == MemberKind::Witness).map(|(id, _)| *id)
}
