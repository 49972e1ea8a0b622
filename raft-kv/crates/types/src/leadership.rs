//! The role of a member in Raft, and the leader that it knows.

use crate::{NodeId, Term};

/// The role of a member in the Raft cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftRole {
    /// Accepts proposals.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Asks whether it would get votes (pre-vote).
    PreCandidate,
    /// Follows without a vote: a learner, or not a member of the cluster.
    Learner,
}

/// The leadership, as this member knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The current term.
    pub term: Term,
    /// This member's role.
    pub role: RaftRole,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// This member leads and has handed out the first entry of its term as committed. Only now does
    /// `committed` contain everything that earlier leaders have promised.
    pub ready: bool,
}
