//! A state machine in memory that applies one command at a time.

use bytes::Bytes;
use raft_kv_store::{Command, MemoryStore, Proposal, ProposalResult, StateMachine};
use raft_kv_types::codec::Wire;
use raft_kv_types::{CommittedEntry, CommittedPayload, NodeId, RequestId, RevisionEvents};

/// The member and its run that send the requests.
const MEMBER: NodeId = NodeId(1);
const BOOT: u64 = 2;

/// A state machine in memory, for fuzz targets.
pub struct TestStateMachine {
    /// The state machine.
    pub machine: StateMachine<MemoryStore>,
    requests: u64,
}

impl TestStateMachine {
    /// Creates the state machine of a new cluster.
    pub fn new() -> Self {
        let store = MemoryStore::new();
        StateMachine::create(&store, &super::genesis()).expect("the in-memory store does not fail");
        let machine = StateMachine::open(store)
            .expect("the in-memory store does not fail")
            .expect("the state was just created");
        Self { machine: machine.with_clients(MEMBER, BOOT), requests: 0 }
    }

    /// Applies a command in an entry of its own.
    pub fn apply(&mut self, command: Command) -> (ProposalResult, Vec<RevisionEvents>) {
        self.requests += 1;
        let request = RequestId { origin: MEMBER, boot: BOOT, seq: self.requests };
        let data: Bytes = vec![Proposal { request, once: None, command }].to_bytes();
        let index = self.machine.applied().index + 1;
        let entry = CommittedEntry { index, term: 2, payload: CommittedPayload::Proposals(data) };
        let mut applied = self.machine.apply(vec![entry]).expect("the in-memory store does not fail");
        assert_eq!(applied.outcomes.len(), 1, "one outcome for each proposal");
        (applied.outcomes.remove(0), applied.changes)
    }
}
