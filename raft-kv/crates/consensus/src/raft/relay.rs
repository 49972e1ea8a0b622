//! Appends that reach a member through another one, which adds the entries from its own log.
//!
//! Two logs with the same term at an index have the same entries up to that index. So a member that has
//! the last entry of an append can rebuild exactly the message that the leader would have sent.

use raft::eraftpb::{Message, MessageType};
use raft::{GetEntriesContext, RaftLog, Storage};
use raft_kv_types::{Index, NodeId, Term, wire_struct};

use super::PeerMessage;
use crate::limits::MAX_APPEND_BYTES;
use crate::mutation;

/// A leader's append without its entries.
#[derive(Clone, PartialEq, Debug)]
pub struct RelayOrder {
    append: PeerMessage,
    /// The index and the term of the last entry. If there is none, those of the entry before the append.
    last_index: Index,
    last_term: Term,
}
wire_struct!(RelayOrder { append, last_index, last_term });

impl RelayOrder {
    /// The order to relay `message`; `None` if that is no append.
    pub fn of(message: &PeerMessage) -> Option<Self> {
        let PeerMessage(full) = message;
        let last = full.get_entries().last().map(|entry| (entry.get_index(), entry.get_term()));
        let (last_index, last_term) = last.unwrap_or((full.get_index(), full.get_log_term()));
        let append = Message {
            msg_type: MessageType::MsgAppend,
            from: full.from,
            to: full.to,
            term: full.term,
            index: full.index,
            log_term: full.log_term,
            commit: full.commit,
            ..Message::default()
        };
        message.is_append().then_some(Self { append: PeerMessage(append), last_index, last_term })
    }

    /// The leader, as the order claims.
    pub fn leader(&self) -> NodeId {
        self.append.from()
    }

    /// The last entry that the relaying member needs.
    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// The append with its entries; `None` if `log` does not have them.
    pub(super) fn fill<S: Storage>(self, log: &RaftLog<S>) -> Option<PeerMessage> {
        let Self { mut append, last_index, last_term } = self;
        let before = append.0.get_index();
        if !append.is_append() || before > last_index || last_index > log.last_index() {
            return None;
        }
        let matches = log.match_term(last_index, last_term) || mutation!(RelayOtherEntries);
        if !matches || before + 1 < log.first_index() {
            return None;
        }
        // Sizes are estimated in more than one way, so the leader's append may be a little larger.
        let entries =
            log.slice(before + 1, last_index + 1, 2 * MAX_APPEND_BYTES, GetEntriesContext::empty(false));
        append.0.set_entries(entries.ok()?.into());
        Some(append)
    }
}
