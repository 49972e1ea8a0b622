//! The inputs and outputs of the core. These are plain values without behavior.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Error;
use raft_kv_types::{
    CommittedEntry, ConfProposal, ConfState, Index, Leadership, NodeId, RaftRole, SnapshotMeta,
    Term, wire_struct,
};

use super::PeerMessage;

/// The options and initial state of a core, apart from its log.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This member's ID; not 0.
    pub id: NodeId,
    /// The seed for election timeouts. The same seed and inputs give the same outputs.
    pub seed: u64,
    /// The election timeout in ticks; at least [`ELECTION_TICKS`](crate::limits::ELECTION_TICKS).
    pub election_ticks: usize,
    /// The last entry applied by the state machine, as its store reports after a restart.
    pub applied: Index,
    /// The configuration at `applied`. Empty for a member that waits for its first snapshot.
    pub conf: ConfState,
}

/// An event at a member.
#[derive(Debug)]
pub enum RaftInput<P> {
    /// `limits::TICK` has passed.
    Tick,
    /// Messages from peers, each with the sender that the transport has authenticated. A [snapshot
    /// message](PeerMessage::is_snapshot) may be passed in only after the snapshot's files are in
    /// place.
    Messages(Vec<(NodeId, PeerMessage)>),
    /// Proposals. Each becomes one normal entry, all in one append. They are accepted or rejected
    /// as a whole.
    Propose {
        /// Encoded proposals, each at most [`crate::limits::MAX_ENTRY_BYTES`].
        entries: Vec<Bytes>,
    },
    /// A membership change. At most one may be in progress.
    ProposeConf {
        /// The change, and the request it belongs to.
        proposal: ConfProposal,
    },
    /// Asks for the index at which a linearizable read may be answered.
    Read {
        /// Identifies this attempt. It must never be reused, not even for a retry of the same read.
        context: ReadContext,
    },
    /// The write with the proof's number, and all writes before it, are on disk.
    Durable(P),
    /// The state machine has applied everything up to here.
    Applied(Index),
    /// Announce the commit index to the followers. Ignored unless this member leads.
    AnnounceCommit,
    /// Transfer leadership. Ignored unless this member leads.
    Transfer {
        /// The new leader. If absent, the most caught-up voter that responds.
        to: Option<NodeId>,
    },
    /// Start an election now instead of after a timeout. A single-member cluster does this at
    /// startup.
    Campaign,
    /// A message to this peer was lost.
    Unreachable(NodeId),
    /// This peer's host has reported that the peer's process has exited. This is the response to
    /// [`RaftOutput::silent_leader`].
    ProcessExited(NodeId),
    /// The transfer of a snapshot's files ended.
    SnapshotSent {
        /// The peer.
        to: NodeId,
        /// Whether the peer has all of them.
        ok: bool,
    },
    /// There is a checkpoint that can be sent to followers.
    SnapshotMade(SnapshotMeta),
    /// Drop the entries up to this position, which the flushed state covers. This is ignored if the
    /// position is beyond the applied index.
    Truncate(SnapshotMeta),
    /// As `Truncate`, but the entries must also be erased from the disk.
    Erase(SnapshotMeta),
}

/// All effects of one input. The caller may carry them out in any order, but must keep `writes` in
/// order.
#[derive(Debug)]
pub struct RaftOutput<W> {
    /// Messages that may be sent at once.
    pub messages: Vec<(NodeId, PeerMessage)>,
    /// Writes for the log, in this order. Each comes back as [`RaftInput::Durable`].
    pub writes: Vec<W>,
    /// Committed entries for the state machine, in order. Raft already uses the configurations in
    /// them.
    pub committed: Vec<CommittedEntry>,
    /// Reads that may be answered once the index is applied.
    pub reads: Vec<(ReadContext, Index)>,
    /// A received snapshot was accepted. Its files must replace the state before `committed`
    /// continues.
    pub install: Option<SnapshotMeta>,
    /// Followers that need a snapshot, while no suitable one is available.
    pub want_snapshot: Vec<NodeId>,
    /// Proposals that were certainly not accepted.
    pub rejected: Vec<Bytes>,
    /// A membership change that was certainly not accepted, and the reason.
    pub rejected_conf_change: Option<RejectedConfChange>,
    /// Reads that will never be confirmed. Retry with a new context, or at another member.
    pub rejected_reads: Vec<ReadContext>,
    /// Messages that failed validation, for metrics and logs.
    pub invalid_messages: Vec<(NodeId, super::MessageRejection)>,
    /// The new leadership, if any part of it has changed.
    pub leadership: Option<Leadership>,
    /// The leader, if it has been silent for [`crate::limits::LEADER_PROBE_TICKS`]. Its process may
    /// have exited.
    pub silent_leader: Option<NodeId>,
}

impl<W> Default for RaftOutput<W> {
    fn default() -> Self {
        Self {
            messages: Vec::new(),
            writes: Vec::new(),
            committed: Vec::new(),
            reads: Vec::new(),
            install: None,
            want_snapshot: Vec::new(),
            rejected: Vec::new(),
            rejected_conf_change: None,
            rejected_reads: Vec::new(),
            invalid_messages: Vec::new(),
            leadership: None,
            silent_leader: None,
        }
    }
}

/// A membership change that was not accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedConfChange {
    /// The change.
    pub proposal: ConfProposal,
    /// The reason: [`Error::Rejected`] or [`Error::NotDone`].
    pub reason: Error,
}

/// Uniquely identifies one attempt at a linearizable read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadContext {
    /// The node that reads.
    pub node: NodeId,
    /// A random number that differs each time the node's process starts.
    pub boot: u64,
    /// Counts the attempts of that run.
    pub counter: u64,
}
wire_struct!(ReadContext { node, boot, counter });

impl ReadContext {
    pub(super) fn encoded(&self) -> Vec<u8> {
        self.to_bytes().to_vec()
    }

    pub(super) fn decoded(raw: &[u8]) -> Option<Self> {
        Self::from_bytes(Bytes::copy_from_slice(raw)).ok()
    }
}

/// A snapshot of the core's state, for operators, metrics and the leader's decisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    /// This member.
    pub id: NodeId,
    /// Its role.
    pub role: RaftRole,
    /// Its term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The highest index known to be committed.
    pub commit: Index,
    /// As leader: the commit index of one election timeout ago, or of the first tick of its term if
    /// that is more recent. Otherwise it equals `commit`.
    pub earlier_commit: Index,
    /// The highest index that has been passed to the state machine, or is only waiting for room in
    /// its queue.
    pub handed_out: Index,
    /// The highest index that the state machine has confirmed.
    pub applied: Index,
    /// The log's first entry.
    pub first_index: Index,
    /// The log's last entry, including staged ones.
    pub last_index: Index,
    /// The log's last entry known to be on disk.
    pub persisted: Index,
    /// The member to which leadership is being transferred.
    pub transfer_to: Option<NodeId>,
    /// The active configuration.
    pub conf: ConfState,
    /// The other members, if this one leads.
    pub progress: BTreeMap<NodeId, FollowerProgress>,
}

/// The leader's record of another member's progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FollowerProgress {
    /// The member has everything up to here on disk.
    pub matched: Index,
    /// Whether the member has responded within the last election timeout.
    pub recent_active: bool,
    /// How entries are being sent to it.
    pub sending: ReplicationState,
}

/// How a leader sends entries to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicationState {
    /// One append at a time, to find where the two logs diverge.
    Probe,
    /// Many appends at once.
    Replicate,
    /// Waiting for it to install a snapshot.
    Snapshot,
}
