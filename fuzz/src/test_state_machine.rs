//! A state machine in memory that applies one command at a time.

use raft_kv_store::{
    Command, EntryData, Genesis, MemoryStore, Proposal, ProposalResult, StateMachine,
};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, ClusterId, CommittedEntry, CommittedPayload, MemberRecord,
    NodeId, RequestId, RevisionEvents, Role, RootDigest,
};

/// The member that proposes the requests, and its boot number.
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
        Self { machine: new_machine().with_clients(MEMBER, BOOT), requests: 0 }
    }

    /// Applies a command in an entry of its own.
    pub fn apply(&mut self, command: Command) -> (ProposalResult, Vec<RevisionEvents>) {
        self.requests += 1;
        let request = RequestId { member: MEMBER, boot: BOOT, seq: self.requests };
        let data = EntryData::new(vec![Proposal { request, ..command.into() }], 1).to_bytes();
        let index = self.machine.applied().index + 1;
        let entry = CommittedEntry { index, term: 2, payload: CommittedPayload::Proposals(data) };
        let mut applied =
            self.machine.apply(vec![entry]).expect("the in-memory store does not fail");
        assert_eq!(applied.outcomes.len(), 1, "one outcome for each proposal");
        (applied.outcomes.remove(0), applied.changes)
    }
}

/// The state machine of a new cluster, at a member without clients.
pub fn new_machine() -> StateMachine<MemoryStore> {
    let store = MemoryStore::new();
    StateMachine::create(&store, &genesis()).expect("the in-memory store does not fail");
    StateMachine::open(store)
        .expect("the in-memory store does not fail")
        .expect("the state was just created")
}

/// The first state of a cluster with one member.
pub fn genesis() -> Genesis {
    Genesis {
        cluster: ClusterId(7),
        member: MemberRecord {
            id: NodeId(1),
            name: "n1".to_owned(),
            addr: "127.0.0.1:1".to_owned(),
            ..Default::default()
        },
        authority: CertificateAuthority::default(),
        node: CertifiedNode::new(NodeId(1), Role::Manager, "one", RootDigest::default()),
        tokens: vec![],
        voters: 1,
    }
}
