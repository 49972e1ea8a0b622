//! Feeds arbitrary input, including any message from a peer, to one member's Raft core, with the
//! real log on a simulated disk. All choices are read from the input.
//!
//! The target checks that no message stops the member, that everything it acknowledges is on its
//! disk, that it votes only once per term even across crashes, and that its term
//! survives a crash. If no write was in progress, its vote and its entries must survive too.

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
const LOG_OPTIONS: log::LogOptions =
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
    fn of(log: &RaftLog<SimDisk>) -> Self {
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
    unsynced_steps: VecDeque<(Vec<LogWrite>, LogState)>,
    on_disk: LogState,
    /// For each term, the highest index that has reached the disk.
    durable_index_by_term: BTreeMap<Term, Index>,
    votes: BTreeMap<Term, NodeId>,
    /// The committed entries, each with the configuration that follows it. The first element is the
    /// position at which the state starts.
    committed: Vec<SnapshotMeta>,
    /// The position of the last applied entry in `committed`.
    applied_position: usize,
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
        let (log, writer) =
            RaftLog::create(disk.clone(), LOG_OPTIONS, IDENTITY, boundary.clone(), hard)
                .expect("the disk is healthy");
        let on_disk = LogState::of(&log);
        let core = RaftCore::new(options(&boundary), log).expect("a new log fits its state");

        Ok(Self {
            disk,
            core,
            writer,
            unsynced_steps: VecDeque::new(),
            durable_index_by_term: BTreeMap::from([(on_disk.hard.term, on_disk.last())]),
            on_disk,
            votes: BTreeMap::new(),
            committed: vec![boundary.clone()],
            applied_position: 0,
            flushed: boundary,
            reads: 0,
        })
    }

    fn step(&mut self, input: RaftInput<Durable>) {
        let out = self.core.step(input).expect("the disk is healthy");
        self.handle_output(out);
    }

    fn handle_output(&mut self, out: RaftOutput<LogWrite>) {
        for (to, message) in &out.messages {
            self.check_ack_is_durable(*to, message);
        }

        if !out.writes.is_empty() {
            self.unsynced_steps.push_back((out.writes, LogState::of(self.core.log())));
        }

        if let Some(meta) = out.install {
            // The files of a snapshot are in place before its message is processed.
            self.committed = vec![meta.clone()];
            self.applied_position = 0;
            self.flushed = meta;
        }

        for entry in out.committed {
            let before = self.committed.last().expect("the list is never empty");
            assert_eq!(entry.index, before.index + 1, "committed entries come without gaps");
            let conf = match entry.payload {
                CommittedPayload::Config { after, .. } => after,
                CommittedPayload::Proposals(_) => before.conf.clone(),
            };
            self.committed.push(SnapshotMeta { index: entry.index, term: entry.term, conf });
        }
    }

    /// Checks that a message acknowledges only what is on the disk.
    fn check_ack_is_durable(&mut self, to: NodeId, message: &PeerMessage) {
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

        let durable_index = self.durable_index_by_term.get(&term).copied().unwrap_or(0);
        assert!(
            index <= durable_index,
            "entry {index} acknowledged in term {term}, the disk has {durable_index}"
        );
    }

    /// Writes the data of the first `count` steps to the disk.
    fn sync(&mut self, count: usize) {
        let mut writes = Vec::new();
        for (step_writes, log_state) in self.unsynced_steps.drain(..count) {
            writes.extend(step_writes);
            let durable_index = self.durable_index_by_term.entry(log_state.hard.term).or_default();
            *durable_index = log_state.last().max(*durable_index);
            self.on_disk = log_state;
        }

        if !writes.is_empty() {
            let proof = self.writer.write_all(writes).expect("the disk is healthy");
            self.step(RaftInput::Durable(proof));
        }
    }

    fn crash(&mut self, is_power_cut: bool) {
        self.disk = if is_power_cut { self.disk.crash() } else { self.disk.restart() };
        let state = self.flushed.clone();
        let opened = RaftLog::open(self.disk.clone(), LOG_OPTIONS, IDENTITY, Some(state.clone()));
        let Ok(OpenedLog::Ready { log, writer, restarted }) = opened else {
            panic!("a healthy disk lost what was on it: {opened:?}, state {state:?}")
        };

        let log_state = LogState::of(&log);
        assert!(
            log_state.hard.term >= self.on_disk.hard.term,
            "{log_state:?} after {:?}",
            self.on_disk
        );
        if self.unsynced_steps.is_empty() && !restarted {
            let same_term = log_state.hard.term == self.on_disk.hard.term;
            assert!(!same_term || log_state.hard.vote == self.on_disk.hard.vote, "a vote was lost");
            assert_eq!(log_state.first, self.on_disk.first);
            assert_eq!(&log_state.terms, &self.on_disk.terms);
        }

        self.unsynced_steps.clear();
        let durable_index = self.durable_index_by_term.entry(log_state.hard.term).or_default();
        *durable_index = log_state.last().max(*durable_index);
        self.on_disk = log_state;
        self.writer = writer;

        self.core = RaftCore::new(options(&state), log).expect("log and state fit after a crash");
        self.committed = vec![state];
        self.applied_position = 0;
    }

    fn random_step(&mut self, u: &mut Unstructured) -> Result<()> {
        match u.int_in_range(0..=31)? {
            // One message at a time, so that the content of the disk is known after each step.
            0..=14 => {
                let message = message(u, &self.core)?;
                self.step(RaftInput::Messages(vec![message]));
            }
            15 => (0..u.int_in_range(1..=40)?).for_each(|_| self.step(RaftInput::Tick)),
            16..=18 => self.sync(u.int_in_range(0..=self.unsynced_steps.len())?),
            19 | 20 => {
                self.applied_position =
                    u.int_in_range(self.applied_position..=self.committed.len() - 1)?;
                self.step(RaftInput::Applied(self.committed[self.applied_position].index));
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
            28 => self.step(RaftInput::SnapshotMade(self.committed[self.applied_position].clone())),
            29 => {
                self.flushed = self.committed[self.applied_position].clone();
                let meta = self.flushed.clone();
                let erase = u.arbitrary()?;
                self.step(if erase { RaftInput::Erase(meta) } else { RaftInput::Truncate(meta) });
            }
            30 => self.flushed = self.committed[self.applied_position].clone(),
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

/// Returns a number near `center`, or occasionally an extreme value.
fn near(u: &mut Unstructured, center: u64) -> Result<u64> {
    Ok(match u.arbitrary::<u8>()? {
        0 => u.arbitrary()?,
        1 => u64::MAX,
        2 => 1 << 60,
        3 => 0,
        byte => match byte % 8 {
            0 => center.saturating_sub(2),
            1 => center.saturating_sub(1),
            2 => center.saturating_add(1),
            3 => center.saturating_add(2),
            _ => center,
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
    let centers = [status.last_index, status.commit, status.applied, status.first_index];

    let leader = status.leader.filter(|leader| *leader != SELF).unwrap_or(NodeId(2));
    let sender = if u.ratio(3, 4)? { leader } else { peer(u)? };
    let from = if u.ratio(1, 64)? { near(u, sender.0)? } else { sender.0 };
    let to = if u.ratio(1, 64)? { near(u, 1)? } else { 1 };

    let term_offset = u64::from(kind == PRE_VOTE_RESPONSE);
    let term = near(u, status.term.saturating_add(term_offset))?;
    let has_log_position = matches!(kind, APPEND | APPEND_RESPONSE | VOTE | PRE_VOTE);
    let (mut index, mut log_term) = (0, 0);
    if has_log_position || u.ratio(1, 64)? {
        let center = *u.choose(&centers)?;
        index = near(u, center)?;
        let stored_term = core.log().term(index).ok().flatten();
        log_term = near(u, stored_term.unwrap_or(status.term))?;
    }

    let (mut commit, mut commit_term) = (0, 0);
    if u.ratio(3, 4)? {
        let center = *u.choose(&centers)?;
        commit = near(u, center)?;
        if matches!(kind, VOTE | PRE_VOTE) {
            commit_term = near(u, core.log().term(commit).ok().flatten().unwrap_or(0))?;
        }
    }
    let hint = if kind == APPEND_RESPONSE { near(u, index)? } else { 0 };

    // The fields follow in the order of the wire format.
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
