//! Replicas driven by hand: values in, values out, with a log in memory.

mod catch_up;
mod leases;
mod read_replicas;
mod slow_members;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_consensus::raft::memory_log::{LogImage, MemLog, MemWrite, WriteDone};
use raft_kv_consensus::raft::{LogView, PeerMessage, ReadContext};
use raft_kv_store::{Command, CommandResponse, Genesis, MemoryStore, Proposal, StateMachine};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, ClusterId, CommittedEntry, CommittedPayload, ConfChange,
    ConfProposal, ConfState, HardState, LeaseId, MemberKind, MemberRecord, NodeId, PutRequest,
    RangeRequest, RequestId, Role, RootDigest, SealedSecret, SnapshotMeta, TrustChange, Txn, TxnOp,
    TxnOpResponse,
};

use crate::apply::{Applier, ApplyWork};
use crate::disk::DiskMeasurement;
use crate::engine::{Engine, EngineIdentity, EngineInput, EngineOutput};
use crate::flush_schedule::LogRetention;
use crate::limits;
use crate::request::{LocalRequest, NodeRequest, NodeResponse, Ticket};
use crate::wire::PeerFrame;

type Responses = Vec<(Ticket, Result<NodeResponse, Error>)>;

/// One member. Its disk and its state machine respond at once, unless `unsynced` or `held` is set.
struct TestEngine {
    engine: Engine<MemLog>,
    applier: Applier<MemoryStore>,
    /// Work that the apply stage has not begun.
    held: Option<Vec<ApplyWork>>,
    /// The writes that the disk has not completed.
    unsynced: Option<Vec<EngineInput<WriteDone>>>,
}

/// Members whose frames arrive when the test delivers them.
struct TestCluster {
    now: Duration,
    members: BTreeMap<NodeId, TestEngine>,
    frames: Vec<(NodeId, NodeId, PeerFrame)>,
    answers: BTreeMap<NodeId, Responses>,
    entries: Vec<usize>,
    next_ticket: Ticket,
    /// When each member wants to be called again.
    wakes: BTreeMap<NodeId, Duration>,
}

fn put(key: &str, len: usize) -> NodeRequest {
    let request = PutRequest::new(key.to_owned(), Bytes::from(vec![7; len]));
    NodeRequest::from(Command::Put(request))
}

fn is_append(frame: &PeerFrame) -> bool {
    matches!(frame, PeerFrame::Raft(message) if message.kind() == "append")
}

impl TestCluster {
    /// A cluster of `size` voters, all with the same initial state.
    fn new(size: u64) -> Self {
        Self::with_learners(size, &[])
    }

    /// The same with additional learners of these kinds, which have the next IDs.
    fn with_learners(size: u64, kinds: &[MemberKind]) -> Self {
        let all: Vec<_> = (1..=size + kinds.len() as u64).map(NodeId).collect();
        let (voters, learners) = all.split_at(size as usize);
        let conf = ConfState { voters: voters.into(), learners: learners.into() };
        let meta = SnapshotMeta { index: all.len() as u64, term: 1, conf };
        let members = all.iter().map(|id| (*id, TestEngine::new(*id, &meta, kinds))).collect();
        let responses = all.iter().map(|id| (*id, Vec::new())).collect();
        let (frames, entries) = (Vec::new(), Vec::new());
        let (now, wakes) = (Duration::ZERO, BTreeMap::new());
        let mut cluster =
            Self { now, members, frames, answers: responses, entries, next_ticket: 1, wakes };
        cluster.until(|cluster| cluster.leader().is_some());
        cluster
    }

    fn leader(&self) -> Option<NodeId> {
        let ready = |member: &TestEngine| member.engine.leadership().ready;
        self.members.iter().find(|(_, member)| ready(member)).map(|(id, _)| *id)
    }

    fn follower(&self) -> NodeId {
        let leader = self.leader().expect("there is a leader");
        *self.members.keys().find(|id| **id != leader).unwrap()
    }

    fn process(&mut self, id: NodeId, inputs: Vec<EngineInput<WriteDone>>) {
        let mut inputs = inputs;
        loop {
            let member = self.members.get_mut(&id).unwrap();
            let effects = member.engine.process(self.now, std::mem::take(&mut inputs)).unwrap();
            match effects.wake {
                Some(wake) => self.wakes.insert(id, wake),
                None => self.wakes.remove(&id),
            };
            self.frames.extend(effects.frames.iter().map(|(to, frame)| (id, *to, frame.clone())));
            self.answers.get_mut(&id).unwrap().extend(effects.answers.clone());
            for write in &effects.writes {
                self.entries.extend(write.entries().iter().map(|entry| entry.data.len()));
            }
            inputs = member.carry_out(effects);
            if inputs.is_empty() {
                return;
            }
        }
    }

    /// Delivers all frames, and those that they cause, without advancing the time.
    fn deliver_now(&mut self) {
        self.deliver_if(|_, _| true);
    }

    /// The same, but only for the frames that `arrives` accepts.
    fn deliver_if(&mut self, mut arrives: impl FnMut(NodeId, &PeerFrame) -> bool) {
        while !self.frames.is_empty() {
            for (from, to, frame) in std::mem::take(&mut self.frames) {
                if self.members.contains_key(&to) && arrives(to, &frame) {
                    self.process(to, vec![EngineInput::Frames(vec![(from, frame)])]);
                }
            }
        }
    }

    /// The same, and also calls the members at the times that they asked for.
    fn deliver(&mut self) {
        self.deliver_now();
        self.wakes.retain(|id, _| self.members.contains_key(id));
        while let Some((id, wake)) = self.wakes.pop_first() {
            self.now = self.now.max(wake);
            self.process(id, Vec::new());
            self.deliver_now();
        }
    }

    fn tick_without_delivery(&mut self) {
        self.now += limits::TICK;
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.process(id, vec![EngineInput::Tick]);
        }
    }

    fn tick(&mut self) {
        self.tick_without_delivery();
        self.deliver();
    }

    /// A tick in which entries sent to `late` are lost. It still answers heartbeats.
    fn tick_without(&mut self, late: NodeId) {
        self.tick_without_delivery();
        self.deliver_if(|to, frame| !(to == late && is_append(frame)));
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) {
        for _ in 0..400 {
            if done(self) {
                return;
            }
            self.tick();
        }
        panic!("not within 400 ticks");
    }

    fn request(&mut self, id: NodeId, requests: Vec<NodeRequest>) -> Vec<Ticket> {
        let first = self.next_ticket;
        self.next_ticket += requests.len() as Ticket;
        let deadline = self.now + Duration::from_secs(7);
        let requests = requests.into_iter().zip(first..).map(|(request, ticket)| LocalRequest {
            ticket,
            deadline,
            request,
        });
        self.process(id, vec![EngineInput::Requests(requests.collect())]);
        (first..self.next_ticket).collect()
    }

    /// The response to a request. Fails if there is more than one.
    fn response(&self, id: NodeId, ticket: Ticket) -> Option<Result<NodeResponse, Error>> {
        let mut all = self.answers[&id].iter().filter(|(other, _)| *other == ticket);
        let response = all.next().map(|(_, response)| response.clone());
        assert!(all.next().is_none(), "{ticket} is answered twice");
        response
    }

    /// Lets time pass until a request is answered.
    fn wait_for(&mut self, id: NodeId, ticket: Ticket) -> Result<NodeResponse, Error> {
        self.until(|cluster| cluster.response(id, ticket).is_some());
        self.response(id, ticket).unwrap()
    }

    /// Sends a request and waits for its response.
    fn ask(&mut self, id: NodeId, request: NodeRequest) -> Result<NodeResponse, Error> {
        let ticket = self.request(id, vec![request])[0];
        self.deliver();
        self.wait_for(id, ticket)
    }

    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.div_duration_f64(limits::TICK) as u32 {
            self.tick();
        }
    }

    /// The disk of a member completes the writes that wait, and none after them until the next
    /// call.
    fn sync_once(&mut self, id: NodeId) {
        let done = self.members.get_mut(&id).unwrap().unsynced.replace(Vec::new());
        self.process(id, done.unwrap_or_default());
    }

    /// A member applies nothing from now on.
    fn hold_apply(&mut self, id: NodeId) {
        self.members.get_mut(&id).unwrap().held = Some(Vec::new());
    }

    /// A member applies all that it has held, and continues.
    fn resume_apply(&mut self, id: NodeId) {
        let member = self.members.get_mut(&id).unwrap();
        let held = member.held.take().unwrap();
        let reports = held.into_iter().map(|work| member.apply(work)).collect();
        self.process(id, reports);
        self.deliver();
    }

    fn revision(&self, id: NodeId) -> i64 {
        self.members[&id].engine.revision
    }
}

/// A cluster of three voters, its leader and a follower.
fn three_voters() -> (TestCluster, NodeId, NodeId) {
    let cluster = TestCluster::new(3);
    let (leader, follower) = (cluster.leader().unwrap(), cluster.follower());
    (cluster, leader, follower)
}

impl TestEngine {
    fn new(id: NodeId, meta: &SnapshotMeta, kinds: &[MemberKind]) -> Self {
        let election_timeout = limits::ELECTION_TIMEOUT;
        let record = |id: NodeId| MemberRecord {
            id,
            name: format!("m{id}"),
            addr: format!("h{id}:1"),
            ..Default::default()
        };
        let genesis = Genesis {
            cluster: ClusterId(5),
            member: record(NodeId(1)),
            authority: CertificateAuthority::default(),
            node: CertifiedNode::new(NodeId(1), Role::Manager, "m1", RootDigest::default()),
            tokens: Vec::new(),
            voters: 1,
        };

        let store = MemoryStore::default();
        StateMachine::create(&store, &genesis).unwrap();
        let mut applier = Applier::open(store, id, 70 + id.0).unwrap();

        let joined = (2..=meta.index).map(|index| {
            let kind = meta.conf.learners.iter().position(|id| id.0 == index).map(|at| kinds[at]);
            let change = ConfChange::add(record(NodeId(index)), kind);
            let payload =
                CommittedPayload::Config { change, request: None, after: meta.conf.clone() };
            CommittedEntry { index, term: 1, payload }
        });
        applier.entries(joined.collect()).unwrap();

        let start = applier.start().unwrap();
        assert_eq!(start.applied, *meta);

        let hard = HardState { term: 1, vote: NodeId(0), commit: meta.index };
        let log = MemLog::new(LogImage { hard, boundary: meta.clone(), entries: Vec::new() });
        let identity = EngineIdentity {
            me: id,
            boot: 70 + id.0,
            incarnation: 0,
            seed: id.0,
            election_timeout,
        };
        Self {
            engine: Engine::new(&identity, log, start).unwrap(),
            applier,
            held: None,
            unsynced: None,
        }
    }

    /// Restarts the member with what is on its disk.
    fn restart(&mut self) {
        self.restart_with(self.engine.core.log().image.clone());
    }

    fn restart_with(&mut self, disk: LogImage) {
        let me = self.engine.me;
        let identity = EngineIdentity {
            me,
            boot: self.engine.boot + 100,
            incarnation: 0,
            seed: me.0,
            election_timeout: self.engine.election_timeout,
        };
        let log = MemLog::new(disk);
        self.applier = Applier::open(self.applier.store().clone(), me, identity.boot).unwrap();
        self.engine = Engine::new(&identity, log, self.applier.start().unwrap()).unwrap();
    }

    fn carry_out(&mut self, effects: EngineOutput<MemWrite>) -> Vec<EngineInput<WriteDone>> {
        let mut inputs: Vec<_> = effects
            .writes
            .iter()
            .map(|write| EngineInput::Durable(WriteDone(write.number)))
            .collect();
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.append(&mut inputs);
        }
        if let Some(held) = &mut self.held {
            held.extend(effects.apply);
        } else {
            inputs.extend(effects.apply.into_iter().map(|work| self.apply(work)));
        }
        if effects.flush {
            inputs.push(EngineInput::Flushed(self.applier.applied()));
        }
        inputs
    }

    fn apply(&mut self, work: ApplyWork) -> EngineInput<WriteDone> {
        match work {
            ApplyWork::Entries(entries) => {
                EngineInput::Applied(Box::new(self.applier.entries(entries).unwrap().0))
            }
            ApplyWork::Install(_) => panic!("no snapshots here"),
        }
    }
}

#[test]
fn requests_at_every_member_are_answered() {
    let mut cluster = TestCluster::new(3);
    for id in [1, 2, 3].map(NodeId) {
        let before = cluster.revision(id);
        let tickets = cluster.request(id, vec![put("k", 10), NodeRequest::Barrier]);
        cluster.deliver();
        cluster
            .until(|cluster| tickets.iter().all(|ticket| cluster.response(id, *ticket).is_some()));
        let Some(Ok(NodeResponse::Applied { revision, answer: CommandResponse::Put(_), .. })) =
            cluster.response(id, tickets[0])
        else {
            panic!("{:?}", cluster.response(id, tickets[0]));
        };
        assert_eq!(revision, before + 1);
        assert_eq!(cluster.response(id, tickets[1]), Some(Ok(NodeResponse::MayRead)));
        cluster.tick();
        cluster.tick();
    }
}

/// Only the member with the client reads the ranges in a transaction, so their size must not reject
/// it.
#[test]
fn a_transaction_is_executed_even_if_its_response_is_too_large() {
    let mut cluster = TestCluster::new(3);
    let follower = cluster.follower();
    let txn = |reads: usize| {
        let read = RangeRequest::key("k");
        let mut success = vec![TxnOp::Range(read); reads];
        success.push(TxnOp::put("a", ""));
        let command = Command::Txn(Txn { success, ..Txn::default() });
        NodeRequest::from(command)
    };
    let responses =
        [put("k", 1024 * 1024), txn(1), txn(100)].map(|request| cluster.ask(follower, request));
    let Ok(NodeResponse::Applied { answer: CommandResponse::Txn(small), .. }) = &responses[1]
    else {
        panic!("{:?}", responses[1]);
    };
    assert!(matches!(&small.responses[0], TxnOpResponse::Range(found) if found.count == 1));
    assert_eq!(responses[2], Err(Error::Unknown(Unknown::ResponseTooLarge)));
    cluster.until(|cluster| cluster.members.keys().all(|id| cluster.revision(*id) == 4));
}

#[test]
fn requests_are_batched_into_entries_of_limited_size() {
    let check = |sizes: Vec<usize>, expect: usize| {
        for from_leader in [true, false] {
            let mut cluster = TestCluster::new(3);
            let id = if from_leader { cluster.leader().unwrap() } else { cluster.follower() };
            cluster.entries.clear();
            let count = sizes.len();
            let requests =
                sizes.iter().enumerate().map(|(at, size)| put(&format!("k{at}"), *size)).collect();
            let tickets = cluster.request(id, requests);
            cluster.deliver();
            cluster.until(|cluster| {
                tickets.iter().all(|ticket| cluster.response(id, *ticket).is_some())
            });
            let ok = tickets
                .iter()
                .filter(|ticket| matches!(cluster.response(id, **ticket), Some(Ok(_))))
                .count();
            assert_eq!(ok, count);
            assert_eq!(
                cluster.entries.len(),
                3 * expect,
                "{count} requests, from the leader {from_leader}"
            );
            assert!(cluster.entries.iter().all(|len| *len <= limits::MAX_ENTRY_BYTES));
            assert_eq!(cluster.revision(id), 1 + count as i64);
        }
    };

    check(vec![10], 1);
    check(vec![10; limits::MAX_ENTRY_BATCH_REQUESTS], 1);
    check(vec![10; limits::MAX_ENTRY_BATCH_REQUESTS + 1], 2);
    check(vec![40 * 1024; 2], 2);
    check(vec![10, 1024 * 1024, 10], 3);
}

#[test]
fn a_forged_or_oversized_request_has_no_effect() {
    let (mut cluster, leader, follower) = three_voters();
    let term = cluster.members[&leader].engine.leadership().term;
    let before = cluster.revision(leader);

    let request = RequestId { member: follower, boot: 70 + follower.0, seq: 1 << 40 };
    let expire = Command::LeaseExpire { ids: vec![1], term };
    let huge = PutRequest::new("k", Bytes::from(vec![0; limits::MAX_REQUEST_BYTES]));
    let other = RequestId { member: leader, ..request };
    let proposal = |request, command: Command| Proposal { request, ..command.into() };
    let remove_stranger =
        |request| ConfProposal { change: ConfChange::Remove(NodeId(99)), request };
    let context = ReadContext { node: leader, boot: 70 + leader.0, counter: 1 };
    let frames = vec![
        PeerFrame::Forward { term, proposals: vec![proposal(request, expire)] },
        PeerFrame::Forward { term, proposals: vec![proposal(request, Command::Put(huge))] },
        PeerFrame::Forward { term, proposals: vec![proposal(other, Command::Noop)] },
        PeerFrame::Forward { term: term + 1, proposals: vec![proposal(request, Command::Noop)] },
        PeerFrame::ForwardConf { term, proposal: remove_stranger(Some(request)) },
        PeerFrame::ForwardConf { term, proposal: remove_stranger(None) },
        PeerFrame::Declined {
            requests: vec![request, other],
            why: Error::Unknown(Unknown::Deadline),
        },
        PeerFrame::ReadConfirmed { context, index: Some(u64::MAX) },
        PeerFrame::ReadConfirmed { context, index: None },
        PeerFrame::LeaseReply { request: other, result: Err(Error::NotDone(NotDone::NotLeader)) },
        PeerFrame::LeaseCall { request: other, id: -1, renew: true },
        PeerFrame::Transfer { to: Some(NodeId(99)) },
    ];

    for frame in frames {
        let inputs = vec![EngineInput::Frames(vec![(follower, frame.clone()), (leader, frame)])];
        cluster.process(leader, inputs);
        cluster.deliver();
    }

    cluster.tick();
    assert_eq!(cluster.revision(leader), before);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.ask(follower, put("k", 1)).unwrap();
}

#[test]
fn a_clean_shutdown_of_the_leader_answers_every_request() {
    let (mut cluster, leader, follower) = three_voters();
    let tickets = cluster.request(leader, vec![put("a", 1), put("b", 1), NodeRequest::Barrier]);
    cluster.process(leader, vec![EngineInput::Stop]);

    let late = cluster.request(leader, vec![put("c", 1)])[0];
    assert_eq!(cluster.response(leader, late), Some(Err(Error::NotDone(NotDone::ShuttingDown))));

    let other = cluster.request(follower, vec![put("d", 1)])[0];
    cluster.deliver();
    cluster.until(|cluster| {
        cluster.response(follower, other).is_some()
            && cluster.leader().is_some_and(|now| now != leader)
    });

    assert!(cluster.response(follower, other).unwrap().is_ok());
    for ticket in tickets {
        assert!(
            matches!(cluster.response(leader, ticket), Some(Ok(_))),
            "{:?}",
            cluster.response(leader, ticket)
        );
    }
}

/// Holds back a follower's forwarded write for longer than the retry timeout, then delivers it.
/// Returns by how many revisions the store advanced.
fn revisions_from_a_delayed_frame() -> i64 {
    let (mut cluster, leader, follower) = three_voters();
    let before = cluster.revision(leader);
    let ticket = cluster.request(follower, vec![put("k", 1)])[0];
    let late = std::mem::take(&mut cluster.frames);
    assert!(matches!(late[..], [(_, _, PeerFrame::Forward { .. })]), "{late:?}");
    let began = cluster.now;
    cluster.wait_for(follower, ticket).unwrap();
    assert!(cluster.now - began < Duration::from_secs(2), "long before its deadline");
    cluster.frames.extend(late);
    cluster.deliver();
    for _ in 0..20 {
        cluster.tick();
    }
    assert_eq!(cluster.leader(), Some(leader));
    cluster.revision(leader) - before
}

#[test]
fn a_lost_request_is_retried_and_done_once() {
    assert_eq!(revisions_from_a_delayed_frame(), 1);
}

/// A request at a follower, then ten at the leader, without advancing the time. Returns whether the
/// follower's request was answered, and the number of append messages that the leader sent to the
/// follower for the ten.
fn commit_announcement() -> (bool, usize) {
    let (mut cluster, leader, follower) = three_voters();
    cluster.deliver();
    let ticket = cluster.request(follower, vec![put("k", 1)])[0];
    cluster.deliver_now();
    let answered = cluster.response(follower, ticket).is_some();

    let mut appends = 0;
    for round in 0..10 {
        let ticket = cluster.request(leader, vec![put("k", round)])[0];
        cluster.deliver_if(|to, frame| {
            appends += usize::from(to == follower && is_append(frame));
            true
        });
        assert!(cluster.response(leader, ticket).is_some());
    }

    let behind = |cluster: &TestCluster| cluster.revision(leader) - cluster.revision(follower);
    assert_eq!(behind(&cluster), 1, "the next entries carry the commit index");
    cluster.deliver();
    assert_eq!(
        behind(&cluster),
        0,
        "without further entries, the leader announces the commit a moment later"
    );
    (answered, appends)
}

#[test]
fn a_commit_is_announced_at_once_only_if_a_client_waits_for_it() {
    assert_eq!(commit_announcement(), (true, 10));
}

#[test]
fn a_slow_request_is_done_once() {
    let (mut cluster, leader, follower) = three_voters();
    let before = cluster.revision(leader);
    // The leader proposes the request at once. The follower applies nothing for three seconds.
    cluster.hold_apply(follower);
    let ticket = cluster.request(follower, vec![put("k", 1)])[0];
    cluster.deliver();
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(cluster.response(follower, ticket), None);
    assert_eq!(cluster.revision(leader), before + 1);
    cluster.resume_apply(follower);
    cluster.wait_for(follower, ticket).unwrap();
    for _ in 0..20 {
        cluster.tick();
    }
    assert_eq!(cluster.revision(leader), before + 1);
}

/// Cuts a member off from the others for a moment, in which it still knows a leader. Returns the
/// others, and the ticket of a request that it got then.
fn request_without_quorum(
    cluster: &mut TestCluster,
    id: NodeId,
) -> (BTreeMap<NodeId, TestEngine>, Ticket) {
    let member = cluster.members.remove(&id).unwrap();
    let others = std::mem::replace(&mut cluster.members, BTreeMap::from([(id, member)]));
    for _ in 0..=limits::ELECTION_TICKS / 2 {
        cluster.tick();
    }
    let leadership = cluster.members[&id].engine.leadership();
    assert!(leadership.leader.is_some(), "Raft notices later that the quorum is lost");
    (others, cluster.request(id, vec![put("k", 1)])[0])
}

#[test]
fn without_a_quorum_requests_are_certainly_not_done() {
    for at_leader in [true, false] {
        let mut cluster = TestCluster::new(3);
        let id = if at_leader { cluster.leader().unwrap() } else { cluster.follower() };
        let (_, ticket) = request_without_quorum(&mut cluster, id);
        assert_eq!(
            cluster.wait_for(id, ticket),
            Err(Error::NotDone(NotDone::NoLeader)),
            "at the leader: {at_leader}"
        );
    }
}

#[test]
fn waiting_requests_are_done_as_soon_as_a_quorum_responds() {
    for at_leader in [true, false] {
        let mut cluster = TestCluster::new(3);
        let id = if at_leader { cluster.leader().unwrap() } else { cluster.follower() };
        let (others, ticket) = request_without_quorum(&mut cluster, id);
        cluster.members.extend(others);
        let began = cluster.now;
        cluster.wait_for(id, ticket).unwrap();
        assert!(cluster.now - began < Duration::from_secs(1), "there is no election");
    }
}

#[test]
fn a_lost_lease_request_is_sent_again() {
    let (mut cluster, leader, follower) = three_voters();
    let id: LeaseId = 9;
    let grant = NodeRequest::from(Command::LeaseGrant { id, ttl: 100 });
    cluster.ask(leader, grant).unwrap();
    let ticket = cluster.request(follower, vec![NodeRequest::Lease { id, renew: true }])[0];
    assert!(
        matches!(cluster.frames[..], [(_, _, PeerFrame::LeaseCall { .. })]),
        "{:?}",
        cluster.frames
    );
    cluster.frames.clear();
    let lost_at = cluster.now;
    cluster.until(|cluster| cluster.response(follower, ticket).is_some());
    assert!(
        matches!(cluster.response(follower, ticket), Some(Ok(NodeResponse::Lease(status))) if status.remaining == Some(Duration::from_secs(100)))
    );
    assert!(cluster.now - lost_at < Duration::from_secs(1));
}

#[test]
fn a_transfer_moves_leadership_to_the_requested_member() {
    let (mut cluster, leader, follower) = three_voters();
    let check = |cluster: &mut TestCluster, at: NodeId, to: NodeId| {
        assert_eq!(cluster.ask(at, NodeRequest::Transfer { to: Some(to) }), Ok(NodeResponse::Done));
        cluster.until(|cluster| cluster.leader() == Some(to));
    };
    check(&mut cluster, leader, follower);
    check(&mut cluster, leader, leader);
    check(&mut cluster, leader, leader);
    let unfit = cluster.request(leader, vec![NodeRequest::Transfer { to: Some(NodeId(8)) }])[0];
    assert!(matches!(
        cluster.response(leader, unfit),
        Some(Err(Error::Rejected(Rejection::InvalidMemberChange { .. })))
    ));
    // The frame is lost and leadership does not move: the outcome is unknown.
    let at = cluster.follower();
    let lost = cluster.request(at, vec![NodeRequest::Transfer { to: Some(at) }])[0];
    cluster.frames.clear();
    assert_eq!(cluster.wait_for(at, lost), Err(Error::Unknown(Unknown::Deadline)));
}

#[test]
fn a_second_snapshot_may_arrive_before_the_first_is_installed() {
    let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
    let meta = |index| SnapshotMeta { index, term: 2, conf: conf.clone() };
    let mut member =
        TestEngine::new(NodeId(2), &SnapshotMeta { index: 2, term: 1, conf: conf.clone() }, &[]);

    let snapshot = |index| {
        let message = PeerMessage::snapshot(NodeId(1), NodeId(2), 2, &meta(index));
        EngineInput::Frames(vec![(NodeId(1), PeerFrame::Raft(message))])
    };
    let mut process = |input| member.engine.process(Duration::ZERO, vec![input]).unwrap();
    let installed = |index| {
        let applied = meta(index);
        EngineInput::Applied(Box::new(crate::apply::ApplyReport {
            applied,
            installed: true,
            ..Default::default()
        }))
    };

    for index in [100, 200] {
        let effects = process(snapshot(index));
        assert_eq!(effects.apply, vec![ApplyWork::Install(meta(index))]);
        assert!(effects.writes.is_empty(), "the log continues only after the state is installed");
    }

    for _ in [100, 200] {
        assert!(process(EngineInput::Tick).writes.is_empty());
    }
    for index in [100, 200] {
        assert_eq!(process(installed(index)).writes.len(), 1);
    }
}

/// Activates a new data key and retires the previous one. `pass` lets time pass.
fn replace_data_key(cluster: &mut TestCluster, pass: impl Fn(&mut TestCluster)) {
    let sealed = |key| SealedSecret([&SealedSecret::head(key)[..], b"a token key"].concat().into());
    let stored = |node| TrustChange::KeyStored { id: 2, node: NodeId(node) };
    let changes = [
        TrustChange::KeyNext { id: 2, now: 1 },
        stored(1),
        stored(2),
        TrustChange::KeyActivate { id: 2, token_key: sealed(2) },
        TrustChange::KeySettle { id: 2 },
    ];
    let leader = cluster.leader().unwrap();

    for change in changes {
        let is_truncated = |member: &TestEngine| member.engine.core.log().first_index() > 4;
        assert!(
            !cluster.members.values().any(is_truncated),
            "earlier entries are kept for followers"
        );
        let request = NodeRequest::from(Command::Trust(change));
        let ticket = cluster.request(leader, vec![request])[0];
        for _ in 0..20 {
            pass(cluster);
        }
        assert!(matches!(cluster.response(leader, ticket), Some(Ok(NodeResponse::Applied { .. }))));
    }
}

#[test]
fn a_follower_does_not_replace_the_data_key() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.leader().unwrap();
    let follower = *cluster.members.keys().find(|id| **id != leader).unwrap();
    for change in
        [TrustChange::KeyNext { id: 2, now: 1 }, TrustChange::KeyStored { id: 2, node: leader }]
    {
        let result = cluster.ask(follower, NodeRequest::from(Command::Trust(change)));
        assert!(matches!(result, Err(Error::Rejected(_))), "{result:?}");
    }
}

#[test]
fn the_log_erases_data_sealed_with_a_retired_key() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.leader().unwrap();
    replace_data_key(&mut cluster, TestCluster::tick);
    let settled = cluster.members[&leader].applier.applied().index;
    cluster.request(leader, vec![put("k", 1)]);
    let forgot = |member: &TestEngine| member.engine.core.log().first_index() > settled;
    cluster.until(|cluster| cluster.members.values().all(forgot));
}

#[test]
fn the_log_erases_such_data_even_if_the_member_restarts_first() {
    let mut cluster = TestCluster::new(1);
    let id = cluster.leader().unwrap();
    // The disk does not finish a flush before the restart.
    cluster.members.get_mut(&id).unwrap().engine.flushes.running =
        Some(crate::flush_schedule::Flush::Plain);
    replace_data_key(&mut cluster, TestCluster::tick);
    let settled = cluster.members[&id].applier.applied().index;
    assert!(cluster.members[&id].engine.core.log().first_index() <= settled);
    cluster.members.get_mut(&id).unwrap().restart();
    cluster.until(|cluster| cluster.members[&id].engine.core.log().first_index() > settled);
    assert!(!cluster.members[&id].engine.must_erase());
}

#[test]
fn the_log_erases_such_data_even_after_a_slow_follower() {
    let (mut cluster, leader, late) = three_voters();
    replace_data_key(&mut cluster, |cluster| cluster.tick_without(late));
    let settled = cluster.members[&leader].applier.applied().index;
    assert!(
        cluster.members[&leader].engine.core.log().first_index() <= settled,
        "a follower still needs it"
    );
    let forgot = |member: &TestEngine| member.engine.core.log().first_index() >= settled;
    cluster.until(|cluster| cluster.members.values().all(forgot));
}

#[test]
fn the_log_erases_such_data_even_if_a_snapshot_was_interrupted() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.leader().unwrap();
    let member = cluster.members.get_mut(&leader).unwrap();
    member
        .engine
        .snapshots
        .checkpoint_made(Duration::from_secs(3600), member.applier.applied().index);
    member.engine.snapshots.keep_until = Duration::MAX;
    replace_data_key(&mut cluster, TestCluster::tick);
    let settled = cluster.members[&leader].applier.applied().index;
    let forgot = |member: &TestEngine| member.engine.core.log().first_index() >= settled;
    cluster.until(|cluster| cluster.members.values().all(forgot));
}

#[test]
fn the_state_is_flushed_once_when_its_memory_is_short() {
    let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
    let meta = SnapshotMeta { index: 2, term: 1, conf };
    let mut member = TestEngine::new(NodeId(2), &meta, &[]);
    let mut flushes = |input| member.engine.process(Duration::ZERO, vec![input]).unwrap().flush;
    let applied = |flush_due| {
        let report =
            crate::apply::ApplyReport { applied: meta.clone(), flush_due, ..Default::default() };
        EngineInput::Applied(Box::new(report))
    };
    assert!(!flushes(applied(false)) && !flushes(EngineInput::Tick));
    assert!(!flushes(applied(true)) && flushes(EngineInput::Tick));
    // Until that flush ends, reports may concern the same writes.
    assert!(!flushes(applied(true)) && !flushes(EngineInput::Flushed(meta.clone())));
    assert!(!flushes(EngineInput::Tick));
    assert!(!flushes(applied(true)) && flushes(EngineInput::Tick));
}

/// A commit index is not synced. After a power cut of all members, they would wait for former
/// voters.
#[test]
fn the_state_is_flushed_when_the_members_change() {
    let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
    let meta = SnapshotMeta { index: 2, term: 1, conf };
    let mut member = TestEngine::new(NodeId(2), &meta, &[]);
    let members = Some(member.engine.members().to_vec());
    let report = crate::apply::ApplyReport { applied: meta, members, ..Default::default() };
    let mut flushes = |inputs| member.engine.process(Duration::ZERO, inputs).unwrap().flush;
    assert!(!flushes(vec![EngineInput::Tick]));
    assert!(flushes(vec![EngineInput::Applied(Box::new(report)), EngineInput::Tick]));
}

/// The member missed a change of the voters, and the only other voter that it knows is gone.
#[test]
fn a_restarted_member_learns_the_voters_from_any_response() {
    let (mut cluster, leader, follower) = three_voters();
    let late = NodeId(6 - leader.0 - follower.0);
    let engine = &mut cluster.members.get_mut(&late).unwrap().engine;

    let old = ConfState { voters: vec![late, NodeId(9)], ..ConfState::default() };
    let incarnation = raft_kv_types::Incarnation { number: 2, boot: 1 };
    engine.directory_check =
        crate::stale_directory_check::StaleDirectoryCheck::new(late, incarnation, &old);
    engine.applied = SnapshotMeta { index: 1, term: 1, conf: old };
    cluster.members.remove(&leader);

    cluster.process(
        follower,
        vec![EngineInput::Frames(vec![(
            late,
            PeerFrame::AnnounceIncarnation { incarnation, end: None },
        )])],
    );
    cluster.deliver_if(|_, frame| matches!(frame, PeerFrame::IncarnationReply { .. }));

    let check = &mut cluster.members.get_mut(&late).unwrap().engine.directory_check;
    check.settle(cluster.now + Duration::from_secs(2), late, &ConfState::default());
    assert!(!check.is_passive());
}

/// A rotation has left a voter behind. It still responds, but without the removed one it would
/// never be accepted again.
#[test]
fn a_removal_must_leave_a_majority_with_accepted_certificates() {
    let (mut cluster, leader, follower) = three_voters();
    let stranded = NodeId(6 - leader.0 - follower.0);
    cluster.run_for(limits::TICK * 3);
    cluster.members.get_mut(&leader).unwrap().engine.stranded.ids = vec![stranded];
    let rejected = cluster.ask(leader, NodeRequest::Conf(ConfChange::Remove(follower)));
    assert!(
        matches!(rejected, Err(Error::Rejected(Rejection::MemberRequired { .. }))),
        "{rejected:?}"
    );
    cluster.ask(leader, NodeRequest::Conf(ConfChange::Remove(stranded))).unwrap();
}

/// The measurement of a disk with this many bytes available.
fn measured<P>(available: u64, reserve: u64) -> EngineInput<P> {
    EngineInput::DiskMeasured(Some(DiskMeasurement { available, reserve }))
}

#[test]
fn a_full_disk_ends_what_the_log_keeps_for_absent_members() {
    let mut cluster = TestCluster::new(1);
    let only = NodeId(1);
    cluster.ask(only, put("k", 1)).unwrap();
    cluster.members.get_mut(&only).unwrap().engine.flushes.request();
    cluster.tick();
    let first = |cluster: &TestCluster| cluster.members[&only].engine.core.log().first_index();
    let before = first(&cluster);
    cluster.process(only, vec![measured(90, 100)]);
    assert!(first(&cluster) > before);
}

#[test]
fn the_log_is_kept_only_for_responding_followers_and_within_limits() {
    let (mut cluster, leader, late) = three_voters();
    let log_retention = LogRetention {
        flush_bytes: 1,
        keep_for_followers: 5,
        keep_at_most: 60,
        ..LogRetention::default()
    };
    cluster.members.get_mut(&leader).unwrap().engine.flushes.retention = log_retention;

    let write = |cluster: &mut TestCluster, count: usize, len: usize| {
        for _ in 0..count {
            cluster.request(leader, vec![put("k", len)]);
            cluster.tick_without(late);
        }
        // Lets the flush cover what was written last.
        for _ in 0..3 {
            cluster.tick_without(late);
        }
    };
    let kept = |cluster: &TestCluster| {
        let (member, log) = (&cluster.members[&leader], cluster.members[&leader].engine.core.log());
        (log.first_index(), member.applier.applied().index + 1 - log.first_index())
    };

    let has = cluster.members[&late].engine.core.log().last_index();
    write(&mut cluster, 30, 1);
    assert!(
        kept(&cluster).0 <= has + 1,
        "the follower is behind and responds: {:?} {has}",
        kept(&cluster)
    );
    write(&mut cluster, 60, 1);
    assert!(
        (60..64).contains(&kept(&cluster).1),
        "the follower is too far behind: {:?}",
        kept(&cluster)
    );

    // The limit in bytes applies to large entries.
    cluster.members.get_mut(&leader).unwrap().engine.flushes.retention.keep_at_most_bytes = 100_000;
    write(&mut cluster, 30, 10_000);
    assert!((8..=10).contains(&kept(&cluster).1), "ten entries fit: {:?}", kept(&cluster));

    // The follower is gone: entries are kept only for followers that lag slightly.
    cluster.members.get_mut(&leader).unwrap().engine.flushes.retention = log_retention;
    cluster.members.remove(&late);
    // After tens of seconds the follower does not count any more.
    for _ in 0..300 {
        cluster.tick();
    }
    write(&mut cluster, 30, 1);
    assert!((5..9).contains(&kept(&cluster).1), "no follower needs more: {:?}", kept(&cluster));

    // Their size follows the quota, but is at least 8 MiB.
    cluster.members.get_mut(&leader).unwrap().engine.flushes.retention.keep_for_followers = 50;
    cluster.request(leader, vec![Command::Quota { bytes: Some(2_000_000) }.into()]);
    write(&mut cluster, 12, 1_000_000);
    assert!((8..=10).contains(&kept(&cluster).1), "eight entries fit: {:?}", kept(&cluster));
}

#[test]
fn the_log_is_long_only_while_a_member_is_behind() {
    let (mut cluster, leader, absent) = three_voters();
    cluster.members.get_mut(&leader).unwrap().engine.flushes.retention.flush_bytes = 1;
    let kept_after_writes = |cluster: &mut TestCluster| {
        for _ in 0..80 {
            cluster.request(leader, vec![put("k", 1 << 20)]);
            cluster.tick();
        }
        let log = cluster.members[&leader].engine.core.log();
        log.last_index() - log.first_index()
    };

    assert!((60..70).contains(&kept_after_writes(&mut cluster)));
    cluster.members.remove(&absent);
    for _ in 0..300 {
        cluster.tick();
    }
    assert!(kept_after_writes(&mut cluster) >= 79);
}

/// The runtime of an idle member delays ticks, to wake up less often.
#[test]
fn ticks_that_can_be_delayed_cause_nothing() {
    let mut cluster = TestCluster::new(3);
    for _ in 0..40 {
        cluster.tick();
    }
    let follower = cluster.follower();

    let (mut delayed, mut on_time) = (0, 0);
    for _ in 0..40 {
        cluster.now += limits::TICK;
        for id in cluster.members.keys().copied().collect::<Vec<_>>() {
            let can_wait = cluster.members[&id].engine.ticks_together() > 1;
            cluster.process(id, vec![EngineInput::Tick]);
            let sent = cluster.frames.iter().any(|(from, ..)| *from == id);
            assert!(!(can_wait && sent), "a frame was due");
            *(if can_wait { &mut delayed } else { &mut on_time }) += 1;
        }
        cluster.deliver();
    }

    assert_eq!((delayed, on_time), (100, 20), "only the leader acts, at every second tick");

    // Without heartbeats, the follower checks the leader as early as ever.
    let together = |cluster: &TestCluster| cluster.members[&follower].engine.ticks_together();
    while together(&cluster) > 1 {
        cluster.process(follower, vec![EngineInput::Tick]);
    }
    assert!(!cluster.members[&follower].engine.core.is_cut_off());
    cluster.process(follower, vec![EngineInput::Tick]);
    assert!(cluster.members[&follower].engine.core.is_cut_off());

    let leader = cluster.leader().unwrap();
    cluster.request(leader, vec![put("k", 1)]);
    assert_eq!(cluster.members[&leader].engine.ticks_together(), 1, "a request can time out");
}

#[test]
fn a_leader_answers_nothing_before_a_quorum_has_responded() {
    let (mut cluster, leader, _) = three_voters();
    cluster.ask(leader, Command::LeaseGrant { id: 1, ttl: 60 }.into()).unwrap();

    for request in [put("k", 1), NodeRequest::Barrier, NodeRequest::Lease { id: 1, renew: true }] {
        let ticket = cluster.request(leader, vec![request.clone()])[0];
        cluster.tick_without_delivery();
        assert_eq!(cluster.response(leader, ticket), None, "{request:?}");
        cluster.wait_for(leader, ticket).unwrap();
    }
}

#[test]
fn a_request_that_the_former_leader_has_replicated_is_done_once() {
    let (mut cluster, leader, follower) = three_voters();
    let before = cluster.revision(follower);
    cluster.hold_apply(follower);
    let ticket = cluster.request(follower, vec![put("k", 1)])[0];
    cluster.deliver();

    let third = *cluster.members.keys().find(|id| ![leader, follower].contains(id)).unwrap();
    cluster.ask(leader, NodeRequest::Transfer { to: Some(third) }).unwrap();
    cluster.run_for(Duration::from_secs(1));
    cluster.resume_apply(follower);

    cluster.wait_for(follower, ticket).unwrap();
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.revision(follower), before + 1);
}

#[test]
fn the_log_keeps_the_entries_that_a_flush_has_missed() {
    let (mut cluster, only) = (TestCluster::new(1), NodeId(1));
    let flushed = cluster.members[&only].applier.applied();
    cluster.ask(only, put("k", 1)).unwrap();

    // A full disk keeps as little as it can.
    cluster.process(only, vec![EngineInput::Flushed(flushed.clone()), measured(90, 100)]);
    assert_eq!(cluster.members[&only].engine.core.log().first_index(), flushed.index + 1);
}
