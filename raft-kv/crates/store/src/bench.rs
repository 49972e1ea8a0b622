//! An in-memory state machine, for the tests of this crate and of the crates that depend on it.
#![allow(missing_docs, clippy::new_without_default)]

use bytes::Bytes;
use raft_kv_types::error::Rejection;
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::time::{from_seconds, from_seconds_or_max as until};
use raft_kv_types::*;

use crate::{
    ApplyOutput, Command, CommandResponse, DiskLimit, EntryData, Genesis, MemoryStore, Proposal,
    StateMachine, StateStore, StateView, read,
};

pub const VOTER: NodeId = NodeId(7);

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn genesis() -> Genesis {
    Genesis {
        cluster: ClusterId(99),
        member: MemberRecord {
            id: VOTER,
            name: "one".into(),
            addr: "one:1".into(),
            ..Default::default()
        },
        authority: authority(1),
        node: CertifiedNode {
            expires: until(1000),
            ..certified(VOTER, Role::Manager, "one", RootDigest([1; 32]))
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
    let label = String::new();
    let secret = SealedSecret(bytes("s"));
    let issued_for = IssuedFor::Anyone;
    let created = from_seconds(1);
    TokenRecord { role, issued_for, secret, label, created, expires: None, uses: None }
}

/// The boot ID of the member whose clients send the commands.
pub const BOOT: u64 = 1;

/// An in-memory state machine to which tests apply commands one by one.
pub struct Bench {
    pub machine: StateMachine<MemoryStore>,
    pub term: Term,
    /// The limit in the next entries.
    pub disk_limit: DiskLimit,
}

impl Bench {
    pub fn new() -> Self {
        let bench = Self::without_clients();
        Self { machine: bench.machine.with_clients(VOTER, BOOT), ..bench }
    }

    /// A member whose clients do not send the commands, so it does not read ranges in transactions.
    pub fn without_clients() -> Self {
        let store = MemoryStore::new();
        StateMachine::create(&store, &genesis()).unwrap();
        Self::with_machine(StateMachine::open(store).unwrap().unwrap(), 1)
    }

    pub fn with_machine(machine: StateMachine<MemoryStore>, term: Term) -> Self {
        Self { machine, term, disk_limit: DiskLimit::default() }
    }

    /// The payload of the next entry.
    pub fn proposals(&self, commands: &[impl Into<Proposal> + Clone]) -> CommittedPayload {
        payload(commands, self.machine.applied().index + 1)
    }

    /// Applies several entries in one batch. Each entry has a list of commands.
    pub fn entries(&mut self, entries: &[Vec<impl Into<Proposal> + Clone>]) -> ApplyOutput {
        let first = self.machine.applied().index + 1;
        // The changes of a removed member are rejected.
        let conf = self.machine.applied().conf;
        let member = match conf.voters.first() {
            Some(first) if !conf.votes(VOTER) => *first,
            _ => VOTER,
        };
        let entries = (first..).zip(entries).map(|(index, commands)| CommittedEntry {
            index,
            term: self.term,
            payload: payload_of(member, commands, index, self.disk_limit),
        });
        self.machine.apply(entries.collect()).unwrap()
    }

    pub fn payload(&mut self, payload: CommittedPayload) -> ApplyOutput {
        let index = self.machine.applied().index + 1;
        self.machine.apply(vec![CommittedEntry { index, term: self.term, payload }]).unwrap()
    }

    /// Applies one entry with this command. If the command starts a job, the job keeps running.
    pub fn apply(&mut self, command: impl Into<Proposal>) -> ApplyOutput {
        self.entries(&[vec![command.into()]])
    }

    /// Applies a command, including all steps of the job that it starts, if any.
    pub fn run(&mut self, command: impl Into<Proposal>) -> ApplyOutput {
        let mut output = self.apply(command);
        if output.outcomes[0].result == Ok(CommandResponse::JobStarted) {
            output.outcomes.clear();
            output.append(self.finish_job());
        }
        output
    }

    /// Applies the remaining steps of the running job. The only outcome is the job's own.
    pub fn finish_job(&mut self) -> ApplyOutput {
        let mut output = ApplyOutput::default();
        while self.machine.job().is_some() {
            output.append(self.apply(Command::ContinueJob));
            output.outcomes.remove(0);
        }
        output
    }

    pub fn ask(&mut self, command: impl Into<Proposal>) -> Result<CommandResponse, Rejection> {
        self.run(command).outcomes.remove(0).result
    }

    pub fn ask_with_key(
        &mut self,
        client: u64,
        seq: u64,
        command: impl Into<Proposal>,
    ) -> Result<CommandResponse, Rejection> {
        self.ask(with_key(IdempotencyKey { client, seq }, command))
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
        let request = RangeRequest::key(bytes(key)).at_revision(revision);
        self.range(&request).unwrap().kvs.pop()
    }

    pub fn history(&self, from: Revision) -> Result<Vec<RevisionEvents>, Rejection> {
        let read = self
            .view(|view| {
                read::history(view, read::HistoryPosition::start_of(from), i64::MAX - 1, usize::MAX)
            })
            .unwrap();
        read.map(|page| page.changes)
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

/// The payload of the entry `index`, with requests of [`VOTER`]. Its time is ten times its index.
pub fn payload(commands: &[impl Into<Proposal> + Clone], index: Index) -> CommittedPayload {
    payload_of(VOTER, commands, index, DiskLimit::default())
}

fn payload_of(
    member: NodeId,
    commands: &[impl Into<Proposal> + Clone],
    index: Index,
    disk_limit: DiskLimit,
) -> CommittedPayload {
    let request = |seq| RequestId { member, boot: BOOT, seq };
    let proposals = (0..)
        .zip(commands)
        .map(|(seq, command)| Proposal { request: request(seq), ..command.clone().into() });
    CommittedPayload::Proposals(
        EntryData { proposals: proposals.collect(), time: 10 * index as i64, disk_limit }
            .to_bytes(),
    )
}

fn with_origin(command: impl Into<Proposal>, change: impl FnOnce(&mut crate::Origin)) -> Proposal {
    let mut proposal = command.into();
    change(&mut proposal.origin);
    proposal
}

pub fn with_key(key: IdempotencyKey, command: impl Into<Proposal>) -> Proposal {
    with_origin(command, |origin| origin.idempotency_key = Some(key))
}

pub fn from_node(node: NodeId, command: impl Into<Proposal>) -> Proposal {
    with_origin(command, |origin| origin.node = Some(node))
}

pub fn by_caller(caller: Caller, command: impl Into<Proposal>) -> Proposal {
    with_origin(command, |origin| origin.caller = caller)
}

pub fn annotated(annotation: Annotation, command: impl Into<Proposal>) -> Proposal {
    with_origin(command, |origin| origin.annotation = Some(Box::new(annotation)))
}

/// The record of a node whose certificate [`verified`] names by its root.
pub fn certified(
    id: NodeId,
    role: Role,
    name: impl Into<String>,
    root: RootDigest,
) -> CertifiedNode {
    CertifiedNode { serial: serial(root), ..CertifiedNode::new(id, role, name, root) }
}

fn serial(root: RootDigest) -> Bytes {
    Bytes::copy_from_slice(&root.0[..1])
}

/// Records that listeners have verified certificates of these nodes and roots.
pub fn verified(nodes: Vec<(NodeId, RootDigest)>) -> TrustChange {
    TrustChange::VerifiedCertificates {
        nodes: nodes.into_iter().map(|(id, root)| (id, serial(root))).collect(),
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::Put(PutRequest::new(bytes(key), bytes(value)))
}

pub fn put_leased(key: &str, lease: LeaseId) -> Command {
    Command::Put(PutRequest { key: bytes(key), lease, ..Default::default() })
}

pub fn delete(range: KeyRange) -> Command {
    Command::Delete(DeleteRequest { range, prev_kv: true })
}
