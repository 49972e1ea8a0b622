//! Messages between members and their binary encoding.
//!
//! Bytes from a peer never reach the protobuf parser of raft-rs. A frame is decoded by our own
//! bounded codec, and checked by [`super::validation`] before Raft sees it.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft_kv_types::codec::{Malformed, Reader, Sink, Wire, malformed};
use raft_kv_types::{Entry, Index, NodeId, SnapshotMeta, Term};

use super::adapter::{entry_from_raft, entry_to_raft, snapshot_from_raft, snapshot_to_raft};
use crate::limits::MAX_APPEND_BYTES;

/// A message from one member to another. Its content is internal to raft.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerMessage(pub(super) Message);

/// The priority of a message on the network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MessagePriority {
    /// Heartbeats, votes and their responses. They are small, and delaying them can cause an
    /// election.
    Urgent,
    /// Entries and their acknowledgements, in order.
    Entries,
    /// The announcement of a snapshot, whose files are sent separately.
    Snapshot,
}

#[cfg(any(test, feature = "test-hooks"))]
impl PeerMessage {
    /// A leader's snapshot message.
    pub fn snapshot(from: NodeId, to: NodeId, term: Term, meta: &SnapshotMeta) -> Self {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.set_from(from.0);
        message.set_to(to.0);
        message.set_term(term);
        message.set_snapshot(snapshot_to_raft(meta));
        Self(message)
    }
}

impl PeerMessage {
    /// The receiver.
    pub fn to(&self) -> NodeId {
        NodeId(self.0.get_to())
    }

    /// The sender that the message names. Do not trust it; only the transport can authenticate a
    /// sender.
    pub fn from(&self) -> NodeId {
        NodeId(self.0.get_from())
    }

    /// The sender's term. In a pre-vote, the term that it would campaign for.
    pub fn term(&self) -> Term {
        self.0.get_term()
    }

    /// Whether it announces a snapshot. Such a message is passed to Raft only after the snapshot's
    /// files are in place.
    pub fn is_snapshot(&self) -> bool {
        self.0.get_msg_type() == MessageType::MsgSnapshot
    }

    /// The snapshot that it announces.
    pub fn snapshot_meta(&self) -> Option<SnapshotMeta> {
        self.is_snapshot().then(|| snapshot_from_raft(self.0.get_snapshot()))
    }

    /// The priority on the network.
    pub fn priority(&self) -> MessagePriority {
        match self.0.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgAppendResponse => MessagePriority::Entries,
            MessageType::MsgSnapshot => MessagePriority::Snapshot,
            _ => MessagePriority::Urgent,
        }
    }

    /// Whether this is a heartbeat or a heartbeat response. Such a message can safely be dropped.
    pub fn is_heartbeat(&self) -> bool {
        matches!(
            self.0.get_msg_type(),
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
        )
    }

    /// Whether it grants the receiver the sender's vote in the message's term.
    pub fn grants_vote(&self) -> bool {
        self.0.get_msg_type() == MessageType::MsgRequestVoteResponse && !self.0.get_reject()
    }

    /// Returns the state that the sender claims to have on disk: a term, and the last index
    /// acknowledged in it (0 for a vote). `None` if the message does not depend on the disk.
    pub fn promise(&self) -> Option<(Term, Index)> {
        match self.0.get_msg_type() {
            MessageType::MsgAppendResponse if !self.0.get_reject() => {
                Some((self.0.get_term(), self.0.get_index()))
            }
            MessageType::MsgRequestVoteResponse if !self.0.get_reject() => {
                Some((self.0.get_term(), 0))
            }
            _ => None,
        }
    }

    /// The number of entries in it.
    pub fn entry_count(&self) -> usize {
        self.0.get_entries().len()
    }

    /// The size of each entry's data, in bytes.
    pub fn entry_sizes(&self) -> impl Iterator<Item = usize> {
        self.0.get_entries().iter().map(|entry| entry.data.len())
    }

    /// Keeps only the first `count` entries. To Raft, this looks as if a second message with the
    /// other entries had been lost.
    pub fn truncate_entries(&mut self, count: usize) {
        self.0.mut_entries().truncate(count);
    }

    /// The kind of the message, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self.0.get_msg_type() {
            MessageType::MsgAppend => "append",
            MessageType::MsgAppendResponse => "append_response",
            MessageType::MsgRequestVote => "vote",
            MessageType::MsgRequestVoteResponse => "vote_response",
            MessageType::MsgRequestPreVote => "pre_vote",
            MessageType::MsgRequestPreVoteResponse => "pre_vote_response",
            MessageType::MsgHeartbeat => "heartbeat",
            MessageType::MsgHeartbeatResponse => "heartbeat_response",
            MessageType::MsgSnapshot => "snapshot",
            MessageType::MsgTimeoutNow => "timeout_now",
            _ => "local",
        }
    }
}

/// Whether the entries of a message, if any, follow its index.
///
/// raft-rs batches new entries into an empty append that has not been sent yet, even if a rejection
/// has meanwhile moved it back to earlier entries. The resulting message is invalid, and must be
/// treated as lost. Raft then sends the entries again.
pub(super) fn is_continuous(message: &Message) -> bool {
    let first = message.get_entries().first();
    first.is_none_or(|first| first.index == message.index + 1)
}

/// Splits an append so that each part fits into a frame, because raft-rs batches appends without
/// any limit.
pub(super) fn split(mut message: Message) -> Vec<Message> {
    if message.get_msg_type() != MessageType::MsgAppend {
        return vec![message];
    }

    let mut parts = Vec::new();
    let entries: Vec<_> = message.take_entries().into();
    let mut part = message.clone();
    let mut bytes = 0;

    for entry in entries {
        // This must match `Entry::size`.
        let size = (entry.data.len() + entry.context.len() + 32) as u64;
        if !part.get_entries().is_empty() && bytes + size > MAX_APPEND_BYTES {
            let last = &part.get_entries()[part.get_entries().len() - 1];
            let mut next = message.clone();
            next.set_index(last.get_index());
            next.set_log_term(last.get_term());
            parts.push(std::mem::replace(&mut part, next));
            bytes = 0;
        }
        bytes += size;
        part.mut_entries().push(entry);
    }

    parts.push(part);
    parts
}

/// The wire tag of each message type that members exchange. A tag must never change its meaning.
const KINDS: [(u8, MessageType); 10] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgRequestPreVote),
    (6, MessageType::MsgRequestPreVoteResponse),
    (7, MessageType::MsgHeartbeat),
    (8, MessageType::MsgHeartbeatResponse),
    (9, MessageType::MsgSnapshot),
    (10, MessageType::MsgTimeoutNow),
];

impl Wire for PeerMessage {
    fn encode(&self, out: &mut impl Sink) {
        let message = &self.0;
        let (tag, _) = KINDS
            .iter()
            .find(|(_, kind)| *kind == message.get_msg_type())
            .expect("raft returns only messages that members send each other");
        tag.encode(out);

        for number in [
            message.get_from(),
            message.get_to(),
            message.get_term(),
            message.get_index(),
            message.get_log_term(),
            message.get_commit(),
            message.get_commit_term(),
            message.get_reject_hint(),
        ] {
            number.encode(out);
        }
        message.get_reject().encode(out);
        message.context.encode(out);

        let entries = message.get_entries();
        (entries.len() as u32).encode(out);
        for entry in entries {
            entry_from_raft(entry).encode(out);
        }
        self.snapshot_meta().encode(out);
    }

    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let tag = u8::decode(input)?;
        let Some((_, kind)) = KINDS.iter().find(|(known, _)| *known == tag) else {
            return malformed("unknown kind of peer message");
        };

        let mut message = Message::default();
        message.set_msg_type(*kind);
        message.set_from(u64::decode(input)?);
        message.set_to(u64::decode(input)?);
        message.set_term(u64::decode(input)?);
        message.set_index(u64::decode(input)?);
        message.set_log_term(u64::decode(input)?);
        message.set_commit(u64::decode(input)?);
        message.set_commit_term(u64::decode(input)?);
        message.set_reject_hint(u64::decode(input)?);
        message.set_reject(bool::decode(input)?);
        message.set_context(Bytes::decode(input)?);

        let entries = Vec::<Entry>::decode(input)?;
        message.set_entries(entries.into_iter().map(entry_to_raft).collect::<Vec<_>>().into());
        match Option::<SnapshotMeta>::decode(input)? {
            Some(meta) if *kind == MessageType::MsgSnapshot => {
                message.set_snapshot(snapshot_to_raft(&meta));
            }
            None if *kind != MessageType::MsgSnapshot => {}
            _ => return malformed("a snapshot is missing or unexpected"),
        }
        Ok(Self(message))
    }
}
