//! The wrong behavior of those mutations that need code of their own. No shipped build calls it.

use raft_kv_consensus::raft::{LogView, ReadContext};
use raft_kv_store::{Command, CommandResponse, Proposal};
use raft_kv_types::PutResponse;

use crate::replica::{Replica, ReplicaOutput};
use crate::request::NodeResponse;
use crate::wire::PeerFrame;

impl<L: LogView> Replica<L> {
    pub(crate) fn answer_before_quorum(&mut self, proposal: &Proposal, out: &mut ReplicaOutput<L::Write>) {
        if matches!(proposal.command, Command::Put(_))
            && let Some(ticket) = self.pending.finish(&proposal.request)
        {
            let answer = CommandResponse::Put(PutResponse::default());
            let response =
                NodeResponse::Applied { revision: self.revision + 1, term: self.leadership.term, answer };
            out.answers.push((ticket, Ok(response)));
        }
    }

    pub(crate) fn confirm_without_quorum(&mut self, context: ReadContext, out: &mut ReplicaOutput<L::Write>) {
        let index = self.applied.index;
        for (from, context) in self.reads.confirm(self.me, context, index) {
            out.frames.push((from, PeerFrame::ReadConfirmed { context, index: Some(index) }));
        }
    }
}
