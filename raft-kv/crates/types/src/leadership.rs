//! A member's role in Raft, and its view of who the leader is.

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

/// One member's view of the cluster's leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    /// The current term.
    pub term: Term,
    /// This member's role.
    pub role: RaftRole,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this member is the leader, and has committed the first entry of its term. Until
    /// then, it cannot know which entries earlier leaders committed (section 8 of the Raft paper).
    pub ready: bool,
}
