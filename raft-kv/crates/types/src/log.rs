//! Entries of the Raft log, before and after they are committed.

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

/// The state that Raft must persist in addition to the log.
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

/// The membership as Raft stores it. It changes by one member at a time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConfState {
    /// Members that vote, in ascending order.
    pub voters: Vec<NodeId>,
    /// Members that replicate the log but do not vote, in ascending order.
    pub learners: Vec<NodeId>,
}
wire_struct!(ConfState { voters, learners });

impl ConfState {
    /// Whether a member votes.
    pub fn votes(&self, id: NodeId) -> bool {
        self.voters.contains(&id)
    }

    /// Whether the members for which `counts` returns true form a majority of the voters. An empty
    /// set of voters has no majority: a member that has just joined knows no voters yet, and must
    /// not conclude that the others agree.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.voters.iter().filter(|id| counts(**id)).count() > self.voters.len() / 2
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
    /// Adds a member of this kind as a learner.
    AddAs(MemberRecord, MemberKind),
}
wire_enum!(ConfChange {
    1 => AddLearner(record),
    2 => Promote(id),
    3 => Remove(id),
    4 => AddAs(record, kind),
});

impl ConfChange {
    /// Returns the change that adds a member. If `kind` is `None`, the member becomes a voter once
    /// it has caught up.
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

/// The `context` of an [`EntryKind::Config`] entry.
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
    /// Returns the approximate memory that the entry uses, in bytes.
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
    fn a_quorum_is_a_majority_of_the_voters() {
        let ids = |digits: &str| {
            Vec::from_iter(digits.bytes().map(|digit| NodeId((digit - b'0').into())))
        };

        // The voters, the members that count, and whether they are a quorum.
        for (voters, counted, expect) in [
            ("1", "1", true),
            ("12", "1", false),
            ("123", "13", true),
            ("123", "19", false),
            ("1234", "12", false),
            ("", "123", false),
        ] {
            let conf = ConfState { voters: ids(voters), learners: ids("9") };
            assert_eq!(
                conf.is_quorum(|id| ids(counted).contains(&id)),
                expect,
                "{counted} in {conf:?}"
            );
        }
    }
}
