//! An in-memory Raft log for tests.
#![allow(missing_docs)]

use std::cell::Cell;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{Entry, HardState, Index, SnapshotMeta, Term};

use crate::raft::{DurabilityProof, LogView};

/// The content of a log, either on the simulated disk or as reads see it.
#[derive(Clone, Default, Debug)]
pub struct LogImage {
    pub hard: HardState,
    pub boundary: SnapshotMeta,
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
enum MemWriteKind {
    Stage(Option<HardState>, Vec<Entry>),
    Snapshot(HardState, SnapshotMeta),
    Truncate(SnapshotMeta),
}

/// A staged write.
#[derive(Clone, Debug)]
pub struct MemWrite {
    pub number: u64,
    kind: MemWriteKind,
}

impl MemWrite {
    pub fn entries(&self) -> &[Entry] {
        match &self.kind {
            MemWriteKind::Stage(_, entries) => entries,
            _ => &[],
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct WriteDone(pub u64);

impl DurabilityProof for WriteDone {
    fn number(&self) -> u64 {
        self.0
    }
}

impl LogImage {
    pub fn last(&self) -> Index {
        self.boundary.index + self.entries.len() as u64
    }

    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.boundary.index {
            return Some(self.boundary.term);
        }
        let at = index.checked_sub(self.boundary.index + 1)?;
        self.entries.get(at as usize).map(|entry| entry.term)
    }

    pub fn apply(&mut self, write: &MemWrite) {
        match &write.kind {
            MemWriteKind::Stage(hard, entries) => {
                self.hard = hard.unwrap_or(self.hard);
                if let Some(first) = entries.first() {
                    assert!(first.index > self.boundary.index && first.index <= self.last() + 1);
                    self.entries.truncate((first.index - self.boundary.index - 1) as usize);
                    self.entries.extend_from_slice(entries);
                }
            }
            MemWriteKind::Snapshot(hard, meta) => {
                *self = Self { hard: *hard, boundary: meta.clone(), entries: Vec::new() };
            }
            MemWriteKind::Truncate(meta) => {
                assert_eq!(
                    self.term(meta.index),
                    Some(meta.term),
                    "truncation at another entry's term"
                );
                self.entries.drain(..(meta.index - self.boundary.index) as usize);
                self.boundary = meta.clone();
            }
        }
    }
}

/// The log that a core reads.
#[derive(Debug)]
pub struct MemLog {
    pub image: LogImage,
    next: u64,
    /// The number of reads until all further reads fail.
    pub reads_left: Cell<u64>,
    /// The most bytes of entries that one read has returned.
    pub largest_read: Cell<usize>,
}

impl MemLog {
    pub fn new(image: LogImage) -> Self {
        Self { image, next: 1, reads_left: Cell::new(u64::MAX), largest_read: Cell::new(0) }
    }

    fn write(&mut self, number: u64, kind: MemWriteKind) -> MemWrite {
        assert_eq!(number, self.next, "write numbers go up by one");
        self.next += 1;
        let write = MemWrite { number, kind };
        self.image.apply(&write);
        write
    }

    fn read(&self) -> Result<(), StorageFailure> {
        match self.reads_left.get().checked_sub(1) {
            Some(left) => {
                self.reads_left.set(left);
                Ok(())
            }
            None => Err(StorageFailure::damaged("raft log", "planned failure")),
        }
    }
}

impl LogView for MemLog {
    type Write = MemWrite;
    type Proof = WriteDone;

    fn first_within(&self, bytes: u64) -> Index {
        let mut left = bytes;
        let fits = |entry: &&Entry| {
            let fits = left.checked_sub(entry.size() as u64);
            left = fits.unwrap_or(0);
            fits.is_some()
        };
        self.last_index() + 1 - self.image.entries.iter().rev().take_while(fits).count() as u64
    }

    fn start(&self) -> (HardState, SnapshotMeta) {
        (self.image.hard, self.image.boundary.clone())
    }

    fn first_index(&self) -> Index {
        self.image.boundary.index + 1
    }

    fn last_index(&self) -> Index {
        self.image.last()
    }

    fn term(&self, index: Index) -> Result<Option<Term>, StorageFailure> {
        self.read()?;
        Ok(self.image.term(index))
    }

    fn entries(
        &self,
        from: Index,
        to: Index,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageFailure> {
        self.read()?;
        assert!(from >= self.first_index() && from <= to && to <= self.last_index() + 1);

        let mut bytes = 0;
        let at = |index: Index| (index - self.first_index()) as usize;
        let all = self.image.entries[at(from)..at(to)].iter();
        let fits = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += entry.size() as u64;
            first || bytes <= max_bytes
        };

        let entries: Vec<Entry> = all.take_while(fits).cloned().collect();
        self.largest_read.set(self.largest_read.get().max(entries.iter().map(Entry::size).sum()));
        Ok(entries)
    }

    fn stage(&mut self, number: u64, hard: Option<HardState>, entries: &[Entry]) -> MemWrite {
        self.write(number, MemWriteKind::Stage(hard, entries.to_vec()))
    }

    fn stage_snapshot(&mut self, number: u64, hard: HardState, meta: &SnapshotMeta) -> MemWrite {
        self.write(number, MemWriteKind::Snapshot(hard, meta.clone()))
    }

    fn stage_truncate(&mut self, number: u64, meta: &SnapshotMeta) -> MemWrite {
        self.write(number, MemWriteKind::Truncate(meta.clone()))
    }
}
