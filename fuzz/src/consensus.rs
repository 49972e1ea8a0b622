//! The consensus of one member with arbitrary input, including any message from its peers. It uses
//! the core, the Raft log and a simulated disk. All choices are read from the input.
//!
//! No message may stop the member. Everything that it acknowledges to its peers must be on its
//! disk. It votes once per term, even if it crashes. After a crash, it still has what was on its
//! disk.

use std::collections::{BTreeMap, VecDeque};

use arbitrary::{Result, Unstructured};
use bytes::{Bytes, BytesMut};
use raft_kv_consensus::files::sim_disk::SimDisk;
use raft_kv_consensus::limits::ELECTION_TICKS;
use raft_kv_consensus::log;
use raft_kv_consensus::log::{Durable, LogIdentity, LogWrite, LogWriter, OpenedLog, RaftLog};
use raft_kv_consensus::raft::{
    LogView, PeerMessage, RaftCore, RaftInput, RaftOptions, RaftOutput, ReadContext,
};
use raft_kv_sim::stream;
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    ClusterId, CommittedPayload, ConfChange, ConfProposal, ConfState, Entry, EntryKind, HardState,
    Index, MemberRecord, NodeId, SnapshotMeta, Term,
};

use crate::choices::repeat;

/// The ID of the member. Its peers have other IDs.
const SELF: NodeId = NodeId(1);
const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId(7), node: SELF };
const SIZES: log::LogOptions =
    log::LogOptions { segment_bytes: 4096, spare_segments: 1, cache_bytes: 512 };
/// Maximum number of steps.
const MAX_STEPS: usize = 300;

/// The state of the log at one moment.
#[derive(Clone, PartialEq, Debug)]
struct LogState {
    hard: HardState,
    first: Index,
    terms: Vec<Term>,
}

impl LogState {
    fn by(log: &RaftLog<SimDisk>) -> Self {
        let first = log.first_index();
        let term =
            |index| log.term(index).expect("the disk is healthy").expect("the entry is in the log");
        Self { hard: log.start().0, first, terms: (first..=log.last_index()).map(term).collect() }
    }

    fn last(&self) -> Index {
        self.first + self.terms.len() as u64 - 1
    }
}

struct TestMember {
    disk: SimDisk,
    core: RaftCore<RaftLog<SimDisk>>,
    writer: LogWriter<SimDisk>,
    /// The writes of each step that are not on the disk yet, with the state of the log after it.
    waiting: VecDeque<(Vec<LogWrite>, LogState)>,
    on_disk: LogState,
    /// The last entry that has been on the disk in each term.
    reached: BTreeMap<Term, Index>,
    votes: BTreeMap<Term, NodeId>,
    /// The committed entries, with the configuration after each. The first one is the start of the
    /// state.
    handed: Vec<SnapshotMeta>,
    applied: usize,
    /// The part of the state that survives a crash.
    flushed: SnapshotMeta,
    reads: u64,
}

impl TestMember {
    fn new(u: &mut Unstructured) -> Result<Self> {
        let conf = random_conf(u)?;
        let blank = conf == ConfState::default();
        let start = if blank { 0 } else { u.int_in_range(1..=4)? };
        let boundary = SnapshotMeta { index: start, term: start.min(1), conf };
        let disk = SimDisk::new(stream(u.arbitrary::<u8>()?.into(), "disk"));
        let hard = HardState { term: boundary.term, vote: NodeId(0), commit: start };
        let (log, writer) = RaftLog::create(disk.clone(), SIZES, IDENTITY, boundary.clone(), hard)
            .expect("a healthy disk takes a log");
        let on_disk = LogState::by(&log);
        let core = RaftCore::new(options(&boundary), log).expect("a new log fits its state");
        Ok(Self {
            disk,
            core,
            writer,
            waiting: VecDeque::new(),
            reached: BTreeMap::from([(on_disk.hard.term, on_disk.last())]),
            on_disk,
            votes: BTreeMap::new(),
            handed: vec![boundary.clone()],
            applied: 0,
            flushed: boundary,
            reads: 0,
        })
    }

    fn step(&mut self, input: RaftInput<Durable>) {
        let out = self.core.step(input).expect("the disk is healthy");
        self.take(out);
    }

    fn take(&mut self, out: RaftOutput<LogWrite>) {
        for (to, message) in &out.messages {
            self.check_promise(*to, message);
        }
        if !out.writes.is_empty() {
            self.waiting.push_back((out.writes, LogState::by(self.core.log())));
        }
        if let Some(meta) = out.install {
            // The files of a snapshot are in place before its message is processed.
            (self.handed, self.applied, self.flushed) = (vec![meta.clone()], 0, meta);
        }
        for entry in out.committed {
            let before = self.handed.last().expect("the list is never empty");
            assert_eq!(entry.index, before.index + 1, "committed entries come without gaps");
            let conf = match entry.payload {
                CommittedPayload::Config { after, .. } => after,
                CommittedPayload::Proposals(_) => before.conf.clone(),
            };
            self.handed.push(SnapshotMeta { index: entry.index, term: entry.term, conf });
        }
    }

    /// Checks that a message acknowledges only what is on the disk.
    fn check_promise(&mut self, to: NodeId, message: &PeerMessage) {
        let Some((term, index)) = message.promise() else { return };
        let hard = self.on_disk.hard;
        assert!(
            hard.term >= term,
            "acknowledged in term {term}, but the disk has term {}",
            hard.term
        );
        if message.grants_vote() {
            assert_eq!(*self.votes.entry(term).or_insert(to), to, "two votes in term {term}");
            assert!(hard.term > term || hard.vote == to, "a vote that is not on disk: {hard:?}");
        }
        let reached = self.reached.get(&term).copied().unwrap_or(0);
        assert!(
            index <= reached,
            "entry {index} acknowledged in term {term}, the disk has {reached}"
        );
    }

    /// Writes the data of the first `count` steps to the disk.
    fn sync(&mut self, count: usize) {
        let mut writes = Vec::new();
        for (wrote, log_state) in self.waiting.drain(..count) {
            writes.extend(wrote);
            let reached = self.reached.entry(log_state.hard.term).or_default();
            *reached = log_state.last().max(*reached);
            self.on_disk = log_state;
        }
        if !writes.is_empty() {
            let proof = self.writer.write_all(writes).expect("the disk is healthy");
            self.step(RaftInput::Durable(proof));
        }
    }

    fn crash(&mut self, power: bool) {
        self.disk = if power { self.disk.crash() } else { self.disk.restart() };
        let state = self.flushed.clone();
        let opened = RaftLog::open(self.disk.clone(), SIZES, IDENTITY, Some(state.clone()));
        let Ok(OpenedLog::Ready { log, writer, restarted }) = opened else {
            panic!("a healthy disk lost what was on it: {opened:?}, state {state:?}")
        };
        let log_state = LogState::by(&log);
        assert!(
            log_state.hard.term >= self.on_disk.hard.term,
            "{log_state:?} after {:?}",
            self.on_disk
        );
        if self.waiting.is_empty() && !restarted {
            let same_term = log_state.hard.term == self.on_disk.hard.term;
            assert!(!same_term || log_state.hard.vote == self.on_disk.hard.vote, "a vote was lost");
            assert_eq!(
                (log_state.first, &log_state.terms),
                (self.on_disk.first, &self.on_disk.terms)
            );
        }
        self.waiting.clear();
        let reached = self.reached.entry(log_state.hard.term).or_default();
        *reached = log_state.last().max(*reached);
        (self.on_disk, self.writer) = (log_state, writer);
        self.core = RaftCore::new(options(&state), log).expect("log and state fit after a crash");
        (self.handed, self.applied) = (vec![state], 0);
    }

    fn random_step(&mut self, u: &mut Unstructured) -> Result<()> {
        match u.int_in_range(0..=31)? {
            // One message at a time, so that the content of the disk is known after each step.
            0..=14 => {
                let message = message(u, &self.core)?;
                self.step(RaftInput::Messages(vec![message]));
            }
            15 => (0..u.int_in_range(1..=40)?).for_each(|_| self.step(RaftInput::Tick)),
            16..=18 => self.sync(u.int_in_range(0..=self.waiting.len())?),
            19 | 20 => {
                self.applied = u.int_in_range(self.applied..=self.handed.len() - 1)?;
                self.step(RaftInput::Applied(self.handed[self.applied].index));
            }
            21 => self.step(RaftInput::Propose { entries: vec![Bytes::from_static(b"mine")] }),
            22 => {
                let proposal = ConfProposal { change: change(u)?, request: None };
                self.step(RaftInput::ProposeConf { proposal });
            }
            23 => {
                self.reads += 1;
                self.step(RaftInput::Read {
                    context: ReadContext { node: SELF, boot: 1, counter: self.reads },
                });
            }
            24 => self.step(RaftInput::Transfer { to: u.arbitrary::<bool>()?.then_some(peer(u)?) }),
            25 => self.step(RaftInput::Campaign),
            26 => self.step(RaftInput::Unreachable(peer(u)?)),
            27 => self.step(RaftInput::SnapshotSent { to: peer(u)?, ok: u.arbitrary()? }),
            28 => self.step(RaftInput::SnapshotMade(self.handed[self.applied].clone())),
            29 => {
                self.flushed = self.handed[self.applied].clone();
                let meta = self.flushed.clone();
                let forget = u.arbitrary()?;
                self.step(if forget { RaftInput::Erase(meta) } else { RaftInput::Truncate(meta) });
            }
            30 => self.flushed = self.handed[self.applied].clone(),
            _ => self.crash(u.arbitrary()?),
        }
        Ok(())
    }
}

fn options(state: &SnapshotMeta) -> RaftOptions {
    RaftOptions {
        id: SELF,
        seed: 1,
        election_ticks: ELECTION_TICKS,
        applied: state.index,
        conf: state.conf.clone(),
    }
}

fn peer(u: &mut Unstructured) -> Result<NodeId> {
    Ok(NodeId(u.int_in_range(2..=5)?))
}

fn random_conf(u: &mut Unstructured) -> Result<ConfState> {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let voters = |of: &[u64]| ConfState { voters: ids(of), ..ConfState::default() };
    Ok(match u.int_in_range(0..=6)? {
        0 | 1 => voters(&[1, 2, 3]),
        2 => voters(&[1]),
        3 => ConfState { learners: ids(&[4]), ..voters(&[1]) },
        4 => ConfState { learners: ids(&[1]), ..voters(&[2, 3]) },
        _ => ConfState::default(),
    })
}

fn change(u: &mut Unstructured) -> Result<ConfChange> {
    let id = NodeId(u.int_in_range(0..=5)?);
    Ok(match u.int_in_range(0..=4)? {
        0 => ConfChange::AddLearner(MemberRecord { id, ..MemberRecord::default() }),
        1 => ConfChange::Promote(id),
        _ => ConfChange::Remove(id),
    })
}

/// A number near `centre`, or an extreme one.
fn near(u: &mut Unstructured, centre: u64) -> Result<u64> {
    Ok(match u.arbitrary::<u8>()? {
        0 => u.arbitrary()?,
        1 => u64::MAX,
        2 => 1 << 60,
        3 => 0,
        byte => match byte % 8 {
            0 => centre.saturating_sub(2),
            1 => centre.saturating_sub(1),
            2 => centre.saturating_add(1),
            3 => centre.saturating_add(2),
            _ => centre,
        },
    })
}

/// The kinds of messages, as encoded in frames.
const APPEND: u8 = 1;
const APPEND_RESPONSE: u8 = 2;
const VOTE: u8 = 3;
const PRE_VOTE: u8 = 5;
const PRE_VOTE_RESPONSE: u8 = 6;
const SNAPSHOT: u8 = 9;

/// Creates a message that the member would find plausible. It is encoded by hand, because only the
/// Raft core can create one.
fn message(
    u: &mut Unstructured,
    core: &RaftCore<RaftLog<SimDisk>>,
) -> Result<(NodeId, PeerMessage)> {
    let status = core.status();
    let kind = u.int_in_range(1..=10_u8)?;
    let centres = [status.last_index, status.commit, status.applied, status.first_index];
    let leader = status.leader.filter(|leader| *leader != SELF).unwrap_or(NodeId(2));
    let sender = if u.ratio(3, 4)? { leader } else { peer(u)? };
    let from = if u.ratio(1, 64)? { near(u, sender.0)? } else { sender.0 };
    let to = if u.ratio(1, 64)? { near(u, 1)? } else { 1 };
    let next = u64::from(kind == PRE_VOTE_RESPONSE);
    let term = near(u, status.term.saturating_add(next))?;
    let positions = matches!(kind, APPEND | APPEND_RESPONSE | VOTE | PRE_VOTE);
    let (mut index, mut log_term) = (0, 0);
    if positions || u.ratio(1, 64)? {
        let centre = *u.choose(&centres)?;
        index = near(u, centre)?;
        let known = core.log().term(index).ok().flatten();
        log_term = near(u, known.unwrap_or(status.term))?;
    }
    let (mut commit, mut commit_term) = (0, 0);
    if u.ratio(3, 4)? {
        let centre = *u.choose(&centres)?;
        commit = near(u, centre)?;
        if matches!(kind, VOTE | PRE_VOTE) {
            commit_term = near(u, core.log().term(commit).ok().flatten().unwrap_or(0))?;
        }
    }
    let hint = if kind == APPEND_RESPONSE { near(u, index)? } else { 0 };
    let mut bytes = BytesMut::new();
    kind.encode(&mut bytes);
    for number in [from, to, term, index, log_term, commit, commit_term, hint] {
        number.encode(&mut bytes);
    }
    (kind != APPEND && u.ratio(1, 3)?).encode(&mut bytes);
    let context =
        if u.ratio(1, 32)? { Bytes::from_static(b"CampaignTransfer") } else { Bytes::new() };
    context.encode(&mut bytes);
    let mut entries = Vec::new();
    if kind == APPEND || u.ratio(1, 64)? {
        let mut entry_term = log_term;
        for place in 1..=u.int_in_range(0..=4)? {
            if u.ratio(1, 3)? {
                entry_term = entry_term.max(term);
            }
            entries.push(entry(u, index.wrapping_add(place), entry_term)?);
        }
    }
    entries.encode(&mut bytes);
    let meta = if kind == SNAPSHOT {
        let conf = random_conf(u)?;
        Some(SnapshotMeta { index: near(u, status.last_index)?, term: near(u, status.term)?, conf })
    } else {
        None
    };
    meta.encode(&mut bytes);
    let message =
        PeerMessage::from_bytes(bytes.freeze()).expect("the message is encoded like a frame");
    Ok((sender, message))
}

fn entry(u: &mut Unstructured, index: Index, term: Term) -> Result<Entry> {
    let index = if u.ratio(1, 32)? { near(u, index)? } else { index };
    let (kind, data, context) = if u.ratio(1, 4)? {
        let context = ConfProposal { change: change(u)?, request: None }.to_bytes();
        (
            EntryKind::Config,
            Bytes::new(),
            if u.ratio(1, 16)? { Bytes::from_static(b"odd") } else { context },
        )
    } else {
        (EntryKind::Normal, Bytes::from_static(b"data"), Bytes::new())
    };
    Ok(Entry { index, term, kind, data, context })
}

/// The fuzz target.
pub fn consensus(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let Ok(mut member) = TestMember::new(u) else { return };
    repeat(u, MAX_STEPS, |u| member.random_step(u));
}
