//! The simple model, and the runner that drives the log and the model side by side.

use bytes::Bytes;
use proptest::prelude::*;
use raft_kv_types::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::super::*;
use crate::files::sim_disk::SimDisk;
use crate::raft::{DurabilityProof, LogView};

pub const OPTIONS: LogOptions =
    LogOptions { segment_bytes: 4096, spare_segments: 2, cache_bytes: 1500 };
pub const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId(0xc1), node: NodeId(0xa1) };

/// How many staged writes are grouped when an operation needs all of them on disk.
const FLUSH_GROUP_SIZE: usize = 9;

/// One operation on a log. Arguments are reduced modulo their valid range, so that every
/// generated operation is legal.
#[derive(Clone, Debug)]
pub enum Op {
    /// Appends entries with the given sizes in bytes.
    Append(Vec<u16>),
    /// Replaces the last `back` entries with entries of a new term.
    Overwrite { back: u8, sizes: Vec<u16> },
    /// Starts a new term and votes in it.
    Vote(u8),
    /// Raises the commit index by this number.
    Commit(u8),
    /// Removes this many committed entries from the front of the log.
    Truncate(u8),
    /// Installs a snapshot this far after the end.
    Snapshot(u8),
    /// Writes everything staged to disk, in groups of this many writes.
    Write(u8),
    /// Preallocates the next segment.
    Prepare,
    /// Takes one step of that work.
    PrepareStep,
    /// Restarts the process. What is staged is lost.
    Reopen,
    /// Crashes the machine.
    Crash,
}

pub fn op() -> impl Strategy<Value = Op> {
    let sizes =
        || proptest::collection::vec(prop_oneof![9 => 0_u16..300, 1 => 3000_u16..6000], 1..6);
    prop_oneof![
        8 => sizes().prop_map(Op::Append),
        2 => (any::<u8>(), sizes()).prop_map(|(back, sizes)| Op::Overwrite { back, sizes }),
        2 => any::<u8>().prop_map(Op::Vote),
        2 => any::<u8>().prop_map(Op::Commit),
        3 => any::<u8>().prop_map(Op::Truncate),
        1 => any::<u8>().prop_map(Op::Snapshot),
        8 => (1_u8..5).prop_map(Op::Write),
        2 => Just(Op::Prepare),
        2 => Just(Op::PrepareStep),
        1 => Just(Op::Reopen),
        2 => Just(Op::Crash),
    ]
}

#[derive(Clone, PartialEq, Debug)]
pub struct LogModel {
    pub boundary: SnapshotMeta,
    pub entries: Vec<Entry>,
    pub hard: HardState,
}

impl LogModel {
    pub fn last(&self) -> Index {
        self.boundary.index + self.entries.len() as u64
    }
    pub fn last_term(&self) -> Term {
        self.entries.last().map_or(self.boundary.term, |entry| entry.term)
    }
    pub fn term(&self, index: Index) -> Term {
        match index - self.boundary.index {
            0 => self.boundary.term,
            at => self.entries[at as usize - 1].term,
        }
    }

    /// The fields that must survive a crash. The commit index may be lost. If the last entry's term
    /// is newer than the hard state's term, recovery adopts that term without a vote.
    fn durable_fields(&self) -> (SnapshotMeta, Vec<Entry>, Term, NodeId) {
        let (term, vote) = match self.last_term() > self.hard.term {
            true => (self.last_term(), NodeId(0)),
            false => (self.hard.term, self.hard.vote),
        };
        (self.boundary.clone(), self.entries.clone(), term, vote)
    }
}

/// Returns the content of the log as a model.
pub fn read_model<F: crate::files::Files>(log: &RaftLog<F>) -> LogModel {
    let (hard, boundary) = log.start();
    let mut entries = Vec::new();
    while log.first_index() + (entries.len() as u64) <= log.last_index() {
        let from = log.first_index() + entries.len() as u64;
        let more = log.entries(from, log.last_index() + 1, 700).expect("reads");
        assert!(!more.is_empty());
        entries.extend(more);
    }
    for (offset, entry) in entries.iter().enumerate() {
        assert_eq!(entry.index, boundary.index + 1 + offset as u64);
        assert_eq!(log.term(entry.index).expect("known"), Some(entry.term));
    }
    assert_eq!(log.term(boundary.index).expect("known"), Some(boundary.term));
    assert_eq!(log.term(log.last_index() + 1).expect("known"), None);
    LogModel { boundary, entries, hard }
}

pub struct Runner {
    pub disk: SimDisk,
    pub log: RaftLog<SimDisk>,
    pub writer: LogWriter<SimDisk>,
    pub model: LogModel,
    pub state: SnapshotMeta,
    pub staged: Vec<LogWrite>,
    write_number: u64,
    // All states since the last durable one, record by record: a crash may leave any of them. The
    // first is durable.
    possible_states: Vec<(u64, LogModel)>,
    pub crashes: u64,
}

/// Makes about one entry in seven a configuration change.
fn is_config(size: u16) -> bool {
    size % 7 == 3
}

/// The error describes how the log differs from the model.
pub type Check = Result<(), String>;

pub fn disk(seed: u64) -> SimDisk {
    SimDisk::new(ChaCha8Rng::seed_from_u64(seed))
}

pub fn boundary(index: Index, term: Term) -> SnapshotMeta {
    let conf = ConfState { voters: vec![NodeId(0xa1)], ..ConfState::default() };
    SnapshotMeta { index, term, conf }
}

impl Runner {
    pub fn new(disk: SimDisk) -> Result<Self, raft_kv_types::error::StorageFailure> {
        let state = boundary(1, 1);
        let hard = HardState { term: 1, vote: NodeId(0), commit: 1 };
        let (log, writer) = RaftLog::create(disk.clone(), OPTIONS, IDENTITY, state.clone(), hard)?;
        let model = LogModel { boundary: state.clone(), entries: Vec::new(), hard };
        let possible_states = vec![(0, model.clone())];
        Ok(Self {
            disk,
            log,
            writer,
            model,
            state,
            staged: Vec::new(),
            write_number: 0,
            possible_states,
            crashes: 0,
        })
    }

    fn record_possible_state(&mut self) {
        self.possible_states.push((self.write_number, self.model.clone()));
    }

    fn append_to_model(&mut self, from: Index, term: Term, sizes: &[u16]) -> Vec<Entry> {
        let entries: Vec<Entry> = sizes
            .iter()
            .enumerate()
            .map(|(offset, size)| Entry {
                index: from + offset as u64,
                term,
                kind: if is_config(*size) { EntryKind::Config } else { EntryKind::Normal },
                data: Bytes::from(vec![(from + offset as u64) as u8 ^ term as u8; *size as usize]),
                context: Bytes::from(vec![9; if is_config(*size) { 11 } else { 0 }]),
            })
            .collect();
        for entry in &entries {
            self.model.entries.truncate((entry.index - self.model.boundary.index - 1) as usize);
            self.model.entries.push(entry.clone());
            self.record_possible_state();
        }
        entries
    }

    /// Runs `op`. Errors of the disk are returned as they are, a broken property as a text.
    pub fn run(&mut self, op: &Op) -> Result<Check, raft_kv_types::error::StorageFailure> {
        self.write_number += 1;
        let number = self.write_number;
        match op {
            Op::Append(sizes) => {
                let entries =
                    self.append_to_model(self.model.last() + 1, self.model.hard.term, sizes);
                let write = self.log.stage(number, None, &entries);
                self.staged.push(write);
            }
            Op::Overwrite { back, sizes } => {
                let room =
                    self.model.last() - self.model.hard.commit.max(self.model.boundary.index);
                let from = self.model.last() + 1 - *back as u64 % (room + 1);
                let term = self.model.hard.term + 1;
                let entries = self.append_to_model(from, term, sizes);
                let commit = self.model.hard.commit;
                self.model.hard = HardState { term, vote: NodeId(0), commit };
                self.record_possible_state();
                let write = self.log.stage(number, Some(self.model.hard), &entries);
                self.staged.push(write);
            }
            Op::Vote(node) => {
                self.model.hard.term += 1;
                self.model.hard.vote = NodeId(*node as u64);
                self.record_possible_state();
                let write = self.log.stage(number, Some(self.model.hard), &[]);
                assert!(write.bytes() > 0);
                self.staged.push(write);
            }
            Op::Commit(by) => {
                let room = self.model.last() - self.model.hard.commit;
                let by = *by as u64 % (room + 1);
                self.model.hard.commit += by;
                self.record_possible_state();
                let write = self.log.stage(number, Some(self.model.hard), &[]);
                assert_eq!(write.bytes() > 0, by > 0, "what is known already needs no sync");
                self.staged.push(write);
            }
            Op::Truncate(by) => {
                // Only durable and committed entries are applied, flushed and truncated.
                self.write(FLUSH_GROUP_SIZE)?;
                let room = self.model.hard.commit.saturating_sub(self.model.boundary.index);
                let index = self.model.boundary.index + *by as u64 % (room + 1);
                let meta = boundary(index, self.model.term(index));
                if index > self.state.index {
                    self.state = meta.clone();
                }
                self.write_number += 1;
                if index > self.model.boundary.index {
                    self.model.entries.drain(..(index - self.model.boundary.index) as usize);
                    self.model.boundary = meta.clone();
                    self.record_possible_state();
                }
                let write = match by % 2 {
                    0 => self.log.stage_truncate(self.write_number, &meta),
                    _ => self.log.stage_erase(self.write_number, &meta),
                };
                self.staged.push(write);
            }
            Op::Snapshot(ahead) => {
                self.write(FLUSH_GROUP_SIZE)?;
                let index = self.model.last() + 1 + *ahead as u64 % 20;
                let term = self.model.hard.term;
                self.state = boundary(index, term);
                self.write_number += 1;
                let hard = HardState { commit: index, ..self.model.hard };
                self.model = LogModel { boundary: self.state.clone(), entries: Vec::new(), hard };
                self.record_possible_state();
                let write = self.log.stage_snapshot(self.write_number, hard, &self.state);
                self.staged.push(write);
            }
            Op::Write(groups) => self.write(*groups as usize)?,
            Op::PrepareStep => self.writer.prepare_step()?,
            Op::Prepare => {
                while self.writer.wants_prepare() {
                    self.writer.prepare_step()?;
                }
            }
            Op::Reopen => {
                let disk = self.disk.restart();
                return self.recover(disk);
            }
            Op::Crash => return self.crash(),
        }

        // While the disk is off, the log cannot be read, so skip the comparison.
        Ok(if self.disk.is_off() { Ok(()) } else { self.compare() })
    }

    /// Runs operations on a healthy disk. After each, the log must equal the model.
    #[track_caller]
    pub fn run_all(&mut self, ops: impl IntoIterator<Item = Op>) {
        for op in ops {
            self.run(&op).expect("a healthy disk").expect("the same as the model");
        }
    }

    fn write(&mut self, group: usize) -> Result<(), raft_kv_types::error::StorageFailure> {
        while !self.staged.is_empty() {
            let rest = self.staged.split_off(group.min(self.staged.len()));
            let number = self.staged.last().expect("not empty").number;
            let proof = self.writer.write_all(std::mem::replace(&mut self.staged, rest))?;
            assert_eq!(proof.number(), number);
            let durable = self.possible_states.iter().rposition(|(at, _)| *at <= proof.number());
            self.possible_states.drain(..durable.expect("the first is durable"));
        }
        Ok(())
    }

    pub fn compare(&self) -> Check {
        let actual = read_model(&self.log);
        if actual == self.model {
            Ok(())
        } else {
            Err(format!("log {actual:?}\nmodel {:?}", self.model))
        }
    }

    pub fn crash(&mut self) -> Result<Check, raft_kv_types::error::StorageFailure> {
        self.crashes += 1;
        let disk = self.disk.crash();
        self.recover(disk)
    }

    fn recover(&mut self, disk: SimDisk) -> Result<Check, raft_kv_types::error::StorageFailure> {
        self.disk = disk.clone();
        let opened = RaftLog::open(disk.clone(), OPTIONS, IDENTITY, Some(self.state.clone()))?;
        let (log, writer, restarted) = match opened {
            OpenedLog::Ready { log, writer, restarted } => (log, writer, restarted),
            OpenedLog::Incomplete { marker, end } => {
                return Ok(Err(format!("incomplete: {marker:?} {end:?}")));
            }
        };

        let actual = read_model(&log);
        let is_expected_state = self.possible_states.iter().any(|(_, state)| {
            let expected =
                if restarted { self.with_entries_discarded(state) } else { state.clone() };
            expected.durable_fields() == actual.durable_fields()
        });
        if !is_expected_state {
            return Ok(Err(format!(
                "recovered {actual:?}\n{restarted} none of {:#?}",
                self.possible_states
            )));
        }

        let known_commit = self.model.hard.commit.max(self.state.index);
        if actual.hard.commit > known_commit || actual.hard.commit < self.state.index {
            return Ok(Err(format!("commit {} is out of range", actual.hard.commit)));
        }

        self.model = actual.clone();
        self.log = log;
        self.writer = writer;
        self.write_number = 0;
        self.possible_states = vec![(0, actual)];
        self.staged.clear();
        Ok(self.compare())
    }

    fn with_entries_discarded(&self, state: &LogModel) -> LogModel {
        let mut hard = state.hard;
        if self.state.term > hard.term {
            hard.term = self.state.term;
            hard.vote = NodeId(0);
        }
        LogModel { boundary: self.state.clone(), entries: Vec::new(), hard }
    }
}

pub fn entry_with(index: Index, term: Term, data: impl Into<Bytes>) -> Entry {
    Entry { index, term, kind: EntryKind::Normal, data: data.into(), context: Bytes::new() }
}
