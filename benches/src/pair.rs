//! Two members whose messages and writes complete immediately, for measuring consensus without a
//! disk and a network.

use bytes::Bytes;
use raft_kv_consensus::limits::ELECTION_TICKS;
use raft_kv_consensus::raft::{PeerMessage, RaftCore, RaftInput, RaftOptions};
use raft_kv_types::{ConfState, Index, NodeId, SnapshotMeta};

use crate::memory_log::{MemoryLog, Written};

/// The two members; the first is the leader.
pub struct Pair([RaftCore<MemoryLog>; 2]);

impl Pair {
    /// Creates two members and elects the first.
    ///
    /// # Panics
    /// If the first member is not elected.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
        let boundary = SnapshotMeta { index: 1, term: 1, conf: conf.clone() };
        let core = |id| {
            let options = RaftOptions {
                id: NodeId(id),
                seed: id,
                election_ticks: ELECTION_TICKS,
                applied: 1,
                conf: conf.clone(),
            };
            RaftCore::new(options, MemoryLog::new(boundary.clone()))
                .expect("a log in memory does not fail")
        };

        let mut pair = Self([core(1), core(2)]);
        pair.settle(vec![(0, RaftInput::Campaign)]);
        assert!(pair.0[0].leadership().ready, "the first member was not elected");
        pair
    }

    /// Processes inputs until there are none left; returns all messages that were sent.
    fn settle(&mut self, mut inputs: Vec<(usize, RaftInput<Written>)>) -> Vec<PeerMessage> {
        let mut messages = Vec::new();
        while let Some((at, input)) = inputs.pop() {
            let out = self.0[at].step(input).expect("a log in memory does not fail");
            if let Some(last) = out.committed.last() {
                inputs.push((at, RaftInput::Applied(last.index)));
            }
            inputs
                .extend(out.writes.last().map(|&number| (at, RaftInput::Durable(Written(number)))));
            for (to, message) in out.messages {
                messages.push(message.clone());
                inputs.push((
                    to.0 as usize - 1,
                    RaftInput::Messages(vec![(NodeId(at as u64 + 1), message)]),
                ));
            }
        }
        messages
    }

    /// Replicates an entry to both members; returns the messages that were sent.
    pub fn propose(&mut self, entry: Bytes) -> Vec<PeerMessage> {
        self.settle(vec![(0, RaftInput::Propose { entries: vec![entry] })])
    }

    /// The commit index.
    pub fn committed(&self) -> Index {
        self.0[0].status().commit
    }
}
