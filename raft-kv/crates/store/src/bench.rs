//! A state machine in memory, for the tests of this crate and of those above it.
#![allow(missing_docs, clippy::new_without_default)]

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::{from_seconds, from_seconds_or_max as until};
use raft_kv_types::*;

use crate::{
    ApplyOutput, Command, CommandResponse, Genesis, MemoryStore, Proposal, StateMachine, StateStore,
    StateView, read,
};

pub const VOTER: NodeId = NodeId(7);

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn genesis() -> Genesis {
    Genesis {
        cluster: ClusterId(99),
        member: MemberRecord { id: VOTER, name: "one".into(), addr: "one:1".into(), ..Default::default() },
        authority: authority(1),
        node: CertifiedNode {
            expires: until(1000),
            ..CertifiedNode::new(VOTER, Role::Manager, "one", RootDigest([1; 32]))
        },
        tokens: vec![("t1".into(), token(Role::Manager))],
        voters: 1,
    }
}

/// A root identified by a number.
pub fn authority(number: u8) -> CertificateAuthority {
    CertificateAuthority {
        digest: RootDigest([number; 32]),
        signer: KeyDigest([number; 32]),
        root: bytes("cert"),
        key: Some(SealedSecret(bytes("key"))),
        cross: Some(bytes("cross")),
        ..CertificateAuthority::default()
    }
}

/// A join token for `role` that never expires.
pub fn token(role: Role) -> TokenRecord {
    let (label, secret) = (String::new(), SealedSecret(bytes("s")));
    let (issued_for, created) = (IssuedFor::Anyone, from_seconds(1));
    TokenRecord { role, issued_for, secret, label, created, expires: None, uses: None }
}

/// The run of the member whose clients send the commands.
pub const BOOT: u64 = 1;

/// An in-memory state machine to which tests apply commands one by one.
pub struct Bench {
    pub machine: StateMachine<MemoryStore>,
    pub term: Term,
}

impl Bench {
    pub fn new() -> Self {
        let Self { machine, term } = Self::without_clients();
        Self { machine: machine.with_clients(VOTER, BOOT), term }
    }

    /// A member whose clients do not send the commands, so it does not read ranges in transactions.
    pub fn without_clients() -> Self {
        let store = MemoryStore::new();
        StateMachine::create(&store, &genesis()).unwrap();
        Self { machine: StateMachine::open(store).unwrap().unwrap(), term: 1 }
    }

    pub fn proposals(&self, commands: &[(Option<IdempotencyKey>, Command)]) -> CommittedPayload {
        let proposals: Vec<Proposal> = commands
            .iter()
            .enumerate()
            .map(|(at, (once, command))| Proposal {
                request: RequestId { origin: VOTER, boot: BOOT, seq: at as u64 },
                once: *once,
                command: command.clone(),
            })
            .collect();
        CommittedPayload::Proposals(proposals.to_bytes())
    }

    /// Applies several entries in one batch. Each entry has a list of commands.
    pub fn entries(&mut self, entries: &[Vec<(Option<IdempotencyKey>, Command)>]) -> ApplyOutput {
        let first = self.machine.applied().index + 1;
        let entries = entries.iter().enumerate().map(|(at, commands)| CommittedEntry {
            index: first + at as u64,
            term: self.term,
            payload: self.proposals(commands),
        });
        self.machine.apply(entries.collect()).unwrap()
    }

    pub fn payload(&mut self, payload: CommittedPayload) -> ApplyOutput {
        let index = self.machine.applied().index + 1;
        self.machine.apply(vec![CommittedEntry { index, term: self.term, payload }]).unwrap()
    }

    pub fn run(&mut self, command: Command) -> ApplyOutput {
        self.entries(&[vec![(None, command)]])
    }

    pub fn ask(&mut self, command: Command) -> Result<CommandResponse, Rejection> {
        self.run(command).outcomes.remove(0).result
    }

    pub fn once(&mut self, client: u64, seq: u64, command: Command) -> Result<CommandResponse, Rejection> {
        self.entries(&[vec![(Some(IdempotencyKey { client, seq }), command)]]).outcomes.remove(0).result
    }

    pub fn put(&mut self, key: &str, value: &str) -> Result<CommandResponse, Rejection> {
        self.ask(put(key, value))
    }

    pub fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R {
        self.machine.store().view(read)
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Rejection> {
        self.view(|view| read::range(view, request)).unwrap().map(|(_, response)| response)
    }

    pub fn get(&self, key: &str, revision: Revision) -> Option<KeyValue> {
        let request = RangeRequest { range: KeyRange::key(bytes(key)), revision, ..Default::default() };
        self.range(&request).unwrap().kvs.pop()
    }

    pub fn history(&self, from: Revision) -> Result<Vec<RevisionEvents>, Rejection> {
        let read = self.view(|view| read::history(view, (from, 0), i64::MAX - 1, usize::MAX)).unwrap();
        read.map(|(changes, _)| changes)
    }

    pub fn hash(&self) -> u64 {
        self.view(read::hash).unwrap()
    }

    /// Restarts the state machine from its store.
    pub fn reopen(&mut self) {
        let store = self.machine.store().clone();
        self.machine = StateMachine::open(store).unwrap().unwrap().with_clients(VOTER, BOOT);
    }

    pub fn collect_all(&mut self) {
        while self.machine.collect().unwrap() {}
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::Put(PutRequest { key: bytes(key), value: bytes(value), ..Default::default() })
}

pub fn put_leased(key: &str, lease: LeaseId) -> Command {
    Command::Put(PutRequest { key: bytes(key), lease, ..Default::default() })
}

pub fn delete(range: KeyRange) -> Command {
    Command::Delete(DeleteRequest { range, prev_kv: true })
}
