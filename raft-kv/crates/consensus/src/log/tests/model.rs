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

/// One operation on a log. Numbers are taken modulo what is possible.
#[derive(Clone, Debug)]
pub enum Op {
    /// Appends entries, each of this many bytes.
    Append(Vec<u16>),
    /// Replaces the last `back` entries with entries of a new term.
    Overwrite {
        back: u8,
        sizes: Vec<u16>,
    },
    /// Starts a new term and votes in it.
    Vote(u8),
    /// Raises the commit index by this number.
    Commit(u8),
    /// Cuts this many entries.
    Truncate(u8),
    /// Installs a snapshot this far after the end.
    Snapshot(u8),
    /// Writes everything staged to disk, in groups of this many writes.
    Write(u8),
    Prepare,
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
    // What can be compared after a crash. The commit index is not promised, and the term of an
    // entry raises the member's term.
    fn promised(&self) -> (SnapshotMeta, Vec<Entry>, Term, NodeId) {
        let (term, vote) = match self.last_term() > self.hard.term {
            true => (self.last_term(), NodeId(0)),
            false => (self.hard.term, self.hard.vote),
        };
        (self.boundary.clone(), self.entries.clone(), term, vote)
    }
}

/// Returns the content of the log as a model.
pub fn view<F: crate::files::Files>(log: &RaftLog<F>) -> LogModel {
    let (hard, boundary) = log.start();
    let mut entries = Vec::new();
    while log.first_index() + (entries.len() as u64) <= log.last_index() {
        let from = log.first_index() + entries.len() as u64;
        let more = log.entries(from, log.last_index() + 1, 700).expect("reads");
        assert!(!more.is_empty());
        entries.extend(more);
    }
    for (place, entry) in entries.iter().enumerate() {
        assert_eq!(entry.index, boundary.index + 1 + place as u64);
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
    number: u64,
    // All states since the last durable one, record by record: a crash may leave any of them. The
    // first is durable.
    may: Vec<(u64, LogModel)>,
    pub crashes: u64,
}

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
        let may = vec![(0, model.clone())];
        Ok(Self { disk, log, writer, model, state, staged: Vec::new(), number: 0, may, crashes: 0 })
    }

    fn note(&mut self) {
        self.may.push((self.number, self.model.clone()));
    }

    fn entries(&mut self, from: Index, term: Term, sizes: &[u16]) -> Vec<Entry> {
        let entries: Vec<Entry> = sizes
            .iter()
            .enumerate()
            .map(|(place, size)| Entry {
                index: from + place as u64,
                term,
                kind: if size % 7 == 3 { EntryKind::Config } else { EntryKind::Normal },
                data: Bytes::from(vec![(from + place as u64) as u8 ^ term as u8; *size as usize]),
                context: Bytes::from(vec![9; if size % 7 == 3 { 11 } else { 0 }]),
            })
            .collect();
        for entry in &entries {
            self.model.entries.truncate((entry.index - self.model.boundary.index - 1) as usize);
            self.model.entries.push(entry.clone());
            self.note();
        }
        entries
    }

    /// Runs `op`. Errors of the disk are returned as they are, a broken property as a text.
    pub fn run(&mut self, op: &Op) -> Result<Check, raft_kv_types::error::StorageFailure> {
        self.number += 1;
        let number = self.number;
        match op {
            Op::Append(sizes) => {
                let entries = self.entries(self.model.last() + 1, self.model.hard.term, sizes);
                let write = self.log.stage(number, None, &entries);
                self.staged.push(write);
            }
            Op::Overwrite { back, sizes } => {
                let room =
                    self.model.last() - self.model.hard.commit.max(self.model.boundary.index);
                let from = self.model.last() + 1 - *back as u64 % (room + 1);
                let term = self.model.hard.term + 1;
                let entries = self.entries(from, term, sizes);
                let commit = self.model.hard.commit;
                self.model.hard = HardState { term, vote: NodeId(0), commit };
                self.note();
                let write = self.log.stage(number, Some(self.model.hard), &entries);
                self.staged.push(write);
            }
            Op::Vote(node) => {
                self.model.hard.term += 1;
                self.model.hard.vote = NodeId(*node as u64);
                self.note();
                let write = self.log.stage(number, Some(self.model.hard), &[]);
                assert!(write.bytes() > 0);
                self.staged.push(write);
            }
            Op::Commit(by) => {
                let room = self.model.last() - self.model.hard.commit;
                let by = *by as u64 % (room + 1);
                self.model.hard.commit += by;
                self.note();
                let write = self.log.stage(number, Some(self.model.hard), &[]);
                assert_eq!(write.bytes() > 0, by > 0, "what is known already needs no sync");
                self.staged.push(write);
            }
            Op::Truncate(by) => {
                // Only durable and committed entries are applied, flushed and truncated.
                self.write(9)?;
                let room = self.model.hard.commit.saturating_sub(self.model.boundary.index);
                let index = self.model.boundary.index + *by as u64 % (room + 1);
                let meta = boundary(index, self.model.term(index));
                if index > self.state.index {
                    self.state = meta.clone();
                }
                self.number += 1;
                if index > self.model.boundary.index {
                    self.model.entries.drain(..(index - self.model.boundary.index) as usize);
                    self.model.boundary = meta.clone();
                    self.note();
                }
                let write = match by % 2 {
                    0 => self.log.stage_truncate(self.number, &meta),
                    _ => self.log.stage_erase(self.number, &meta),
                };
                self.staged.push(write);
            }
            Op::Snapshot(ahead) => {
                self.write(9)?;
                let index = self.model.last() + 1 + *ahead as u64 % 20;
                let term = self.model.hard.term;
                self.state = boundary(index, term);
                self.number += 1;
                let hard = HardState { commit: index, ..self.model.hard };
                self.model = LogModel { boundary: self.state.clone(), entries: Vec::new(), hard };
                self.note();
                let write = self.log.stage_snapshot(self.number, hard, &self.state);
                self.staged.push(write);
            }
            Op::Write(groups) => self.write(*groups as usize)?,
            Op::Prepare => self.writer.prepare()?,
            Op::Reopen => {
                let disk = self.disk.restart();
                return self.recover(disk);
            }
            Op::Crash => return self.crash(),
        }
        // Nothing can be read without power, but staging continues.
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
            let durable = self.may.iter().rposition(|(at, _)| *at <= proof.number());
            self.may.drain(..durable.expect("the first is durable"));
        }
        Ok(())
    }

    pub fn compare(&self) -> Check {
        let seen = view(&self.log);
        if seen == self.model {
            Ok(())
        } else {
            Err(format!("log {seen:?}\nmodel {:?}", self.model))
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
        let seen = view(&log);
        let found = self.may.iter().any(|(_, may)| {
            let expected = if restarted { self.restarted(may) } else { may.clone() };
            expected.promised() == seen.promised()
        });
        if !found {
            return Ok(Err(format!("recovered {seen:?}\n{restarted} none of {:#?}", self.may)));
        }
        let known = self.model.hard.commit.max(self.state.index);
        if seen.hard.commit > known || seen.hard.commit < self.state.index {
            return Ok(Err(format!("commit {} is none of ours", seen.hard.commit)));
        }
        self.model = seen.clone();
        (self.log, self.writer) = (log, writer);
        self.number = 0;
        self.may = vec![(0, seen)];
        self.staged.clear();
        Ok(self.compare())
    }

    fn restarted(&self, may: &LogModel) -> LogModel {
        let mut hard = may.hard;
        if self.state.term > hard.term {
            (hard.term, hard.vote) = (self.state.term, NodeId(0));
        }
        LogModel { boundary: self.state.clone(), entries: Vec::new(), hard }
    }
}

pub fn entry_with(index: Index, term: Term, data: impl Into<Bytes>) -> Entry {
    Entry { index, term, kind: EntryKind::Normal, data: data.into(), context: Bytes::new() }
}
