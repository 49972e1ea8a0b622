//! Entries of the Raft log and what becomes of them when they are committed.

use bytes::Bytes;

use crate::{Index, MemberKind, MemberRecord, NodeId, RequestId, Term, wire_enum, wire_struct};

/// The kind of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    /// Encoded proposals for the state machine. Empty for the first entry of a new leader.
    Normal,
    /// A membership change. `data` is for Raft, and `context` holds the [`ConfProposal`].
    Config,
}
wire_enum!(EntryKind { 0 => Normal, 1 => Config });

/// An entry of the Raft log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The position in the log. Indexes have no gaps.
    pub index: Index,
    /// The term of the leader that proposed it.
    pub term: Term,
    /// The kind of entry.
    pub kind: EntryKind,
    /// The data for the state machine, or for Raft in a membership change.
    pub data: Bytes,
    /// The [`ConfProposal`] of a membership change; otherwise empty.
    pub context: Bytes,
}
wire_struct!(Entry { index, term, kind, data, context });

impl Entry {
    /// The size that counts against limits, in bytes: the payload and a fixed overhead.
    pub fn size(&self) -> usize {
        self.data.len() + self.context.len() + 32
    }
}

/// What Raft must persist besides the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The highest known term.
    pub term: Term,
    /// The member that this member voted for in that term, or `NodeId(0)`.
    pub vote: NodeId,
    /// The highest index known to be committed. It may lag behind.
    pub commit: Index,
}
wire_struct!(HardState { term, vote, commit });

/// The membership as Raft stores it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfState {
    /// Members that vote, in ascending order.
    pub voters: Vec<NodeId>,
    /// Members that replicate the log but do not vote, in ascending order.
    pub learners: Vec<NodeId>,
    /// The previous voters while a joint configuration is active.
    pub voters_outgoing: Vec<NodeId>,
    /// Voters that become learners when the joint configuration ends.
    pub learners_next: Vec<NodeId>,
    /// Whether Raft leaves the joint configuration automatically.
    pub auto_leave: bool,
}
wire_struct!(ConfState { voters, learners, voters_outgoing, learners_next, auto_leave });

impl ConfState {
    /// Whether the voters are being changed, so that there are two sets of them.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether a member votes, in either set of voters.
    pub fn votes(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// The members that vote in either set of voters, each once.
    pub fn all_voters(&self) -> impl Iterator<Item = NodeId> {
        let leaving = self.voters_outgoing.iter().filter(|id| !self.voters.contains(id));
        self.voters.iter().chain(leaving).copied()
    }

    /// Whether the members for which `counts` is true are a majority of the voters, and in a joint
    /// configuration also of the previous voters. Without voters there is no majority: a member that has
    /// just joined knows none, and must not conclude that the others agree.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let is_majority = |ids: &[NodeId]| ids.iter().filter(|id| counts(**id)).count() > ids.len() / 2;
        is_majority(&self.voters) && (!self.is_joint() || is_majority(&self.voters_outgoing))
    }
}

/// The last entry that a snapshot covers, and the membership at that entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotMeta {
    /// The index of the entry.
    pub index: Index,
    /// The term of the entry.
    pub term: Term,
    /// The membership at that entry.
    pub conf: ConfState,
}
wire_struct!(SnapshotMeta { index, term, conf });

/// A membership change, requested by an operator or by the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConfChange {
    /// Adds a member as a learner, or changes the record of a learner.
    AddLearner(MemberRecord),
    /// Promotes a learner to a voter.
    Promote(NodeId),
    /// Removes a member permanently. Its ID is never used again.
    Remove(NodeId),
    /// Leaves a joint configuration, which completes a replacement. Only the leader proposes it.
    LeaveJoint,
    /// Adds a read replica, a spare or a witness as a learner.
    AddAs(MemberRecord, MemberKind),
    /// Exchanges a spare and a voter. It begins a joint configuration, in which every decision needs a
    /// majority of the old voters and one of the new voters. Only the leader proposes it.
    Replace {
        /// The member that gets a vote.
        spare: NodeId,
        /// The member that becomes a spare.
        voter: NodeId,
    },
}
wire_enum!(ConfChange {
    1 => AddLearner(record), 2 => Promote(id), 3 => Remove(id), 4 => LeaveJoint,
    5 => AddAs(record, kind), 6 => Replace { spare, voter },
});

impl ConfChange {
    /// Adds a member that becomes a voter, or else one of this kind.
    pub fn add(record: MemberRecord, kind: Option<MemberKind>) -> Self {
        match kind {
            Some(kind) => Self::AddAs(record, kind),
            None => Self::AddLearner(record),
        }
    }

    /// Whether it adds a read replica.
    pub fn adds_replica(&self) -> bool {
        matches!(self, Self::AddAs(_, MemberKind::Replica))
    }
}

/// The `context` of an [`EntryKind::Config`] entry. Empty if Raft leaves a joint configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfProposal {
    /// The requested change.
    pub change: ConfChange,
    /// The request that waits for the change, if any.
    pub request: Option<RequestId>,
}
wire_struct!(ConfProposal { change, request });

/// A committed entry that is to be applied to the state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedEntry {
    /// The index of the entry.
    pub index: Index,
    /// The term of the entry.
    pub term: Term,
    /// The content of the entry.
    pub payload: CommittedPayload,
}

impl CommittedEntry {
    /// About how much memory it takes, in bytes.
    pub fn size(&self) -> usize {
        match &self.payload {
            CommittedPayload::Proposals(bytes) => bytes.len() + 32,
            CommittedPayload::Config { .. } => 256,
        }
    }
}

/// The content of a committed entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommittedPayload {
    /// Encoded proposals. Empty for the first entry of a new leader.
    Proposals(Bytes),
    /// A membership change.
    Config {
        /// The change, decoded from the entry's context.
        change: ConfChange,
        /// The request that waits for the change, if any.
        request: Option<RequestId>,
        /// The membership after the change.
        after: ConfState,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_each_set_of_voters() {
        let ids = |digits: &str| Vec::from_iter(digits.bytes().map(|digit| NodeId((digit - b'0').into())));
        // Voters, outgoing voters, all voters, the members that count, and whether they are a quorum.
        for (voters, outgoing, all, counted, expect) in [
            ("1", "", "1", "1", true),
            ("12", "", "12", "1", false),
            ("123", "", "123", "13", true),
            ("123", "", "123", "19", false),
            ("1234", "", "1234", "12", false),
            ("124", "123", "1243", "12", true),
            ("124", "123", "1243", "134", true),
            ("124", "123", "1243", "14", false),
            ("124", "123", "1243", "13", false),
            ("", "", "", "123", false),
            ("", "123", "123", "123", false),
        ] {
            let (voters, voters_outgoing) = (ids(voters), ids(outgoing));
            let conf = ConfState { voters, voters_outgoing, learners: ids("9"), ..ConfState::default() };
            assert_eq!(conf.is_quorum(|id| ids(counted).contains(&id)), expect, "{counted} in {conf:?}");
            assert_eq!(Vec::from_iter(conf.all_voters()), ids(all));
        }
    }
}
