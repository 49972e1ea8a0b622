//! What members do for a witness: the leader reduces its entries and holds them back in the
//! [gate](crate::witness_gate). The witness accepts no others, and no other member accepts reduced
//! ones.
//!
//! This departs from Raft, in which every voter stores every entry; the thesis only mentions
//! witnesses (§11.7.2). It is safe because:
//! - the proof that a leader has all committed entries (paper, §5.4) compares only indexes and
//!   terms, which the witness has;
//! - the witness never leads, and all other members accept entries only with their content;
//! - there is at most one witness, so every quorum includes a member with the content.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, PeerMessage, WitnessAppend};
use raft_kv_store::witness::reduce_entry;
use raft_kv_types::NodeId;

use crate::engine::{Engine, EngineOutput};
use crate::wire::PeerFrame;

impl<L: LogView> Engine<L> {
    pub(crate) fn is_witness(&self) -> bool {
        self.core.witness() == Some(self.me)
    }

    /// The other voters that can lead.
    pub(crate) fn possible_successors(&self) -> impl Iterator<Item = NodeId> {
        self.applied
            .conf
            .voters
            .iter()
            .copied()
            .filter(|id| *id != self.me && Some(*id) != self.core.witness())
    }

    /// Returns a message if it can be sent as it is. Holds back an append for the witness.
    pub(crate) fn pass_gate(&mut self, now: Duration, message: PeerMessage) -> Option<PeerMessage> {
        let to = message.to();
        if message.is_append() && self.core.witness() == Some(to) {
            self.witness_gate.hold(now, WitnessAppend::of(message, reduce_entry));
            return None;
        }
        // A member that is not in the state yet may turn out to be a witness. Raft sends the
        // entries again.
        let is_known = || self.members.iter().any(|member| member.record.id == to);
        (message.entry_count() == 0 || is_known()).then_some(message)
    }

    /// Sends the witness what it may have. While commits do not need it, that happens only once in
    /// a tick.
    pub(crate) fn feed_witness(
        &mut self,
        now: Duration,
        is_tick: bool,
        out: &mut EngineOutput<L::Write>,
    ) {
        let Some(witness) = self.core.witness().filter(|_| self.leads()) else { return };
        let is_urgent = !self.witness_gate.is_empty()
            && self.witness_gate.is_needed(self.possible_successors().count());
        if !is_tick && !is_urgent {
            return;
        }
        let others: Vec<_> =
            self.possible_successors().map(|id| (id, self.core.matched(id))).collect();
        let mut stored = self.core.persisted();
        if self.core.is_leaving() {
            stored = stored.min(others.iter().map(|(_, matched)| *matched).max().unwrap_or(0));
        }
        let released = self.witness_gate.release(now, stored, &others);
        out.frames
            .extend(released.into_iter().map(|append| (witness, PeerFrame::Positions(append))));
        if is_tick {
            self.witness_gate.tick();
        }
    }

    /// The Raft message in a frame, unless it has the wrong kind of entries for this member. A
    /// member without a state does not know its kind yet, and has been sent no entries.
    pub(crate) fn raft_message(&self, frame: PeerFrame) -> Option<PeerMessage> {
        match frame {
            PeerFrame::Raft(message) if message.entry_count() == 0 || !self.is_witness() => {
                Some(message)
            }
            PeerFrame::Positions(append) if self.is_witness() || self.members.is_empty() => {
                append.expand()
            }
            _ => None,
        }
    }
}
