//! The half of the log that belongs to the Raft thread. It holds the index and a cache of the
//! newest entries, and encodes changes for the writer.
//!
//! It never writes. Entries stay in the cache at least until they are durable. Older entries are
//! read back from their segments, and verified against their checksums.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{Entry, HardState, Index, SnapshotMeta, Term};

use super::format::{
    ENTRY_PREFIX_BYTES, LogIdentity, LogPosition, Marker, RECORD_HEADER_BYTES, RecordKind,
    SEGMENT_HEADER_BYTES, SegmentStart, entry, entry_prefix, put_record, record_size, salt,
    take_record,
};
use super::segments::segment_name;
use super::staged::{Chunk, LogWrite};
use super::writer::Durable;
use super::{LogOptions, LogShared, sectors, segments};
use crate::files::{File, Files};
use crate::raft::LogView;

/// The most bytes read from a segment at once, unless one entry is larger.
const READ_BYTES: u64 = 1024 * 1024;

/// Maximum number of segments that are open for reading.
const MAX_OPEN_READERS: usize = 32;

/// The location of an entry on disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntrySlot {
    pub term: Term,
    pub sequence: u64,
    pub offset: u32,
    /// Length of the record's payload.
    pub len: u32,
}

impl EntrySlot {
    fn end(&self) -> u64 {
        self.offset as u64 + record_size(self.len as usize) as u64
    }

    /// Returns what [`Entry::size`] would return for this entry, without reading it.
    fn entry_size(&self) -> u64 {
        (self.len as usize - ENTRY_PREFIX_BYTES + 32) as u64
    }
}

/// A segment, and the log's boundary at the time when the segment was started.
#[derive(Clone, Copy, Debug)]
pub(super) struct BegunSegment {
    pub sequence: u64,
    pub boundary: Index,
}

/// The position of the next record.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogTail {
    pub sequence: u64,
    pub offset: u64,
    /// Length of the segment's file in bytes.
    pub length: u64,
    pub salt: u64,
    /// The checksum of the last record.
    pub chain: u32,
}

/// A cached entry, and the number of the write that makes it durable.
pub(super) type CachedEntry = (u64, Entry);

/// The Raft log, as consensus uses it: see [`LogView`].
pub struct RaftLog<F: Files> {
    pub(super) shared: Arc<LogShared<F>>,
    pub(super) options: LogOptions,
    pub(super) identity: LogIdentity,
    pub(super) incarnation: u64,
    pub(super) hard: HardState,
    /// The hard state in the last record of the chain. It differs from `hard` only in the commit
    /// index.
    pub(super) recorded: HardState,
    pub(super) boundary: SnapshotMeta,
    /// The locations of the entries, starting at index `boundary.index + 1`.
    pub(super) slots: VecDeque<EntrySlot>,
    /// The newest entries. They are contiguous, and end with the last entry of the log.
    pub(super) cache: VecDeque<CachedEntry>,
    pub(super) cache_bytes: usize,
    pub(super) tail: LogTail,
    /// The oldest segment that was not released.
    pub(super) oldest: u64,
    /// The segments from `oldest` on.
    pub(super) begun: VecDeque<BegunSegment>,
    pub(super) readers: Mutex<BTreeMap<u64, Arc<SegmentReader<F::File>>>>,
}

pub(super) struct SegmentReader<T> {
    file: T,
    salt: u64,
}

impl<F: Files> std::fmt::Debug for RaftLog<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log")
            .field("hard", &self.hard)
            .field("boundary", &self.boundary)
            .field("last", &self.last())
            .field("tail", &self.tail)
            .finish()
    }
}

impl<F: Files> RaftLog<F> {
    /// The owner of the log.
    pub fn identity(&self) -> LogIdentity {
        self.identity
    }

    /// Returns the number of this incarnation. An incarnation lasts from one opening of the log to
    /// the next, and each has a higher number than all earlier ones.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Whether this is the first opening since the log was created.
    pub fn is_first_incarnation(&self) -> bool {
        // Creating the log counts as the first incarnation, because it writes the first marker.
        self.incarnation == 2
    }

    /// Bytes of entries in memory.
    pub fn cached_bytes(&self) -> usize {
        self.cache_bytes
    }

    pub(super) fn last(&self) -> LogPosition {
        let index = self.boundary.index + self.slots.len() as u64;
        LogPosition { term: self.slots.back().map_or(self.boundary.term, |slot| slot.term), index }
    }

    /// Appends a record to `chunks`, and starts a new segment first if the current one is full. The
    /// caller must apply the record's effect to `self` only afterwards, because a new segment has
    /// to start with the state before the record.
    pub(super) fn append(
        &mut self,
        chunks: &mut Vec<Chunk>,
        kind: RecordKind,
        key: (Term, Index),
        payload: &[&[u8]],
    ) -> EntrySlot {
        let len: usize = payload.iter().map(|part| part.len()).sum();
        let size = record_size(len) as u64;
        if self.tail.offset + size > sectors::capacity(self.tail.length) {
            self.rotate(chunks, size);
        }

        let sequence = self.tail.sequence;
        let offset = self.tail.offset;
        if chunks.last().is_none_or(|chunk| chunk.sequence != sequence) {
            chunks.push(Chunk {
                sequence,
                length: self.tail.length,
                offset,
                bytes: BytesMut::new(),
            });
        }

        let chunk = chunks.last_mut().expect("just pushed");
        self.tail.chain =
            put_record(&mut chunk.bytes, self.tail.salt, self.tail.chain, kind, key, payload);
        self.tail.offset += size;
        EntrySlot { term: key.0, sequence, offset: offset as u32, len: len as u32 }
    }

    /// Starts a new segment that has room for at least one record of `size` bytes.
    fn rotate(&mut self, chunks: &mut Vec<Chunk>, size: u64) {
        let last = self.last();
        let start = SegmentStart {
            hard: self.recorded,
            boundary: self.boundary.clone(),
            last_term: last.term,
            last_index: last.index,
        };
        let payload = start.to_bytes();

        let needed = SEGMENT_HEADER_BYTES as u64 + record_size(payload.len()) as u64 + size;
        let sequence = self.tail.sequence + 1;
        self.tail = LogTail {
            sequence,
            offset: SEGMENT_HEADER_BYTES as u64,
            length: self
                .options
                .segment_bytes
                .max(sectors::file_length(needed).next_multiple_of(4096)),
            salt: salt(self.identity, sequence, self.incarnation),
            chain: self.tail.chain,
        };
        assert!(self.tail.length < u32::MAX as u64, "offsets within a segment have 32 bits");

        self.begun.push_back(BegunSegment { sequence, boundary: self.boundary.index });
        self.append(chunks, RecordKind::Start, (last.term, last.index), &[&payload]);
    }

    pub(super) fn append_hard(&mut self, chunks: &mut Vec<Chunk>) {
        let hard = self.hard;
        self.append(chunks, RecordKind::Hard, (hard.term, hard.commit), &[&hard.to_bytes()]);
        self.recorded = hard;
    }

    /// Turns `chunks` into the write with this `number`, together with the marker that would cover
    /// it.
    pub(super) fn finish(&self, number: u64, chunks: Vec<Chunk>, free: Range<u64>) -> LogWrite {
        let mark = (!chunks.is_empty()).then(|| Marker {
            counter: 0,
            identity: self.identity,
            term: self.recorded.term,
            vote: self.recorded.vote,
            acked: self.last(),
            sequence: self.tail.sequence,
            offset: self.tail.offset,
            chain: self.tail.chain,
        });
        LogWrite { number, chunks, mark, free, erase: false }
    }

    /// Adopts a new hard state, and asserts the two rules on which election safety rests.
    fn take_hard(&mut self, hard: HardState) {
        let same_term = hard.term == self.hard.term;
        assert!(hard.term >= self.hard.term, "the term never falls: {:?} to {hard:?}", self.hard);
        assert!(
            !same_term || self.hard.vote.0 == 0 || self.hard.vote == hard.vote,
            "one vote per term: {:?} to {hard:?}",
            self.hard
        );
        self.hard = hard;
    }

    fn first_cached(&self) -> Index {
        self.last().index + 1 - self.cache.len() as u64
    }

    fn forget_cache_from(&mut self, index: Index) {
        while !self.cache.is_empty() && self.last().index >= index {
            // `last` depends on the slots, so both are removed together.
            let (_, entry) = self.cache.pop_back().expect("not empty");
            self.cache_bytes -= entry.size();
            self.slots.pop_back();
        }
    }

    fn truncate_from(&mut self, index: Index) {
        self.forget_cache_from(index);
        self.slots.truncate((index - self.boundary.index - 1) as usize);
    }

    /// Evicts the oldest entries until the cache fits, but keeps every entry that is not durable
    /// yet.
    fn evict(&mut self) {
        let durable = self.shared.durable.load(Ordering::Acquire);
        while self.cache_bytes > self.options.cache_bytes {
            match self.cache.front() {
                Some((number, _)) if *number <= durable => {
                    let (_, entry) = self.cache.pop_front().expect("not empty");
                    self.cache_bytes -= entry.size();
                }
                _ => break,
            }
        }
    }

    fn slot(&self, index: Index) -> &EntrySlot {
        &self.slots[(index - self.boundary.index - 1) as usize]
    }

    fn reader(&self, slot: &EntrySlot) -> Result<Arc<SegmentReader<F::File>>, StorageFailure> {
        let mut readers = self.readers.lock();
        if let Some(reader) = readers.get(&slot.sequence) {
            return Ok(Arc::clone(reader));
        }

        let name = segment_name(slot.sequence);
        let failed = |action: &str, e: &std::io::Error| self.shared.failed(&name, action, e);
        let file = self.shared.files.open(&name).map_err(|e| failed("opening it", &e))?;
        let mut header = [0; SEGMENT_HEADER_BYTES];
        file.read_at(0, &mut header).map_err(|e| failed("reading it", &e))?;
        let header =
            segments::header(&self.shared.files, slot.sequence, &header, Some(self.identity))?;
        let reader = Arc::new(SegmentReader { file, salt: header.salt });
        // A lagging follower may read through thousands of segments before any of them is released.
        if readers.len() >= MAX_OPEN_READERS {
            readers.pop_first();
        }
        readers.insert(slot.sequence, Arc::clone(&reader));
        Ok(reader)
    }

    /// Reads a prefix of the entries `from..to` with a single read from one segment.
    fn read_run(&self, from: Index, to: Index, out: &mut Vec<Entry>) -> Result<(), StorageFailure> {
        let first = *self.slot(from);
        let mut next = from + 1;
        while next < to
            && self.slot(next).sequence == first.sequence
            && self.slot(next).end() - first.offset as u64 <= READ_BYTES
        {
            next += 1;
        }

        let reader = self.reader(&first)?;
        let name = segment_name(first.sequence);
        let len = (self.slot(next - 1).end() - first.offset as u64) as usize;
        let bytes = sectors::read(&reader.file, first.offset as u64, len)
            .map_err(|e| self.shared.failed(&name, "reading it", &e))?
            .freeze();

        for index in from..next {
            let slot = self.slot(index);
            let record = take_record(&bytes, (slot.offset - first.offset) as usize, reader.salt)
                .filter(|record| {
                    (record.kind, record.term, record.index)
                        == (RecordKind::Entry, slot.term, index)
                })
                .and_then(|record| entry(&record).ok());
            let Some(entry) = record else {
                let at = sectors::file_offset(slot.offset as u64);
                let why = format!("entry {index} at offset {at} is damaged");
                return Err(StorageFailure::damaged(self.shared.path(&name), why));
            };
            out.push(entry);
        }
        Ok(())
    }
}

impl<F: Files> LogView for RaftLog<F> {
    type Write = LogWrite;
    type Proof = Durable;

    fn first_within(&self, bytes: u64) -> Index {
        let mut left = bytes;
        let fits = |slot: &&EntrySlot| {
            let fits = left.checked_sub(slot.entry_size());
            left = fits.unwrap_or(0);
            fits.is_some()
        };
        self.last().index + 1 - self.slots.iter().rev().take_while(fits).count() as u64
    }

    fn start(&self) -> (HardState, SnapshotMeta) {
        (self.hard, self.boundary.clone())
    }

    fn first_index(&self) -> Index {
        self.boundary.index + 1
    }

    fn last_index(&self) -> Index {
        self.last().index
    }

    fn term(&self, index: Index) -> Result<Option<Term>, StorageFailure> {
        if index == self.boundary.index {
            return Ok(Some(self.boundary.term));
        }
        if index < self.boundary.index || index > self.last().index {
            return Ok(None);
        }
        Ok(Some(self.slot(index).term))
    }

    fn entries(
        &self,
        from: Index,
        to: Index,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageFailure> {
        assert!(
            self.first_index() <= from && from < to && to <= self.last().index + 1,
            "entries {from}..{to} of a log from {} to {}",
            self.first_index(),
            self.last().index
        );

        let mut end = from;
        let mut bytes = 0;
        while end < to && (end == from || bytes + self.slot(end).entry_size() <= max_bytes) {
            bytes += self.slot(end).entry_size();
            end += 1;
        }

        // Older entries come from the disk, and the rest from the cache.
        let mut out = Vec::with_capacity((end - from) as usize);
        let cached = self.first_cached();
        while from + (out.len() as u64) < end.min(cached) {
            self.read_run(from + out.len() as u64, end.min(cached), &mut out)?;
        }

        if end > cached {
            let from = (from.max(cached) - cached) as usize;
            out.extend(
                self.cache.range(from..(end - cached) as usize).map(|(_, entry)| entry.clone()),
            );
        }
        Ok(out)
    }

    fn stage(&mut self, number: u64, hard: Option<HardState>, entries: &[Entry]) -> LogWrite {
        let mut chunks = Vec::new();
        for entry in entries {
            let last = self.last();
            assert!(
                entry.index > self.boundary.index
                    && entry.index <= last.index + 1
                    && entry.term > 0,
                "entry {} does not fit a log from {} to {}",
                entry.index,
                self.first_index(),
                last.index
            );

            let slot = self.append(
                &mut chunks,
                RecordKind::Entry,
                (entry.term, entry.index),
                &[&entry_prefix(entry), &entry.context, &entry.data],
            );
            debug_assert_eq!(record_size(slot.len as usize) % 8, RECORD_HEADER_BYTES % 8);

            self.truncate_from(entry.index);
            self.slots.push_back(slot);
            self.cache_bytes += entry.size();
            self.cache.push_back((number, entry.clone()));
        }

        if let Some(hard) = hard {
            self.take_hard(hard);
        }
        // The hard state follows the entries, so that a commit index is never on disk without the
        // entries that it commits.
        if self.hard != self.recorded {
            self.append_hard(&mut chunks);
        }

        self.evict();
        self.finish(number, chunks, 0..0)
    }

    /// The state must hold the snapshot durably before this is written.
    fn stage_snapshot(&mut self, number: u64, hard: HardState, meta: &SnapshotMeta) -> LogWrite {
        assert!(meta.index >= self.boundary.index, "a snapshot never ends before the boundary");
        let mut chunks = Vec::new();
        self.append(
            &mut chunks,
            RecordKind::Snapshot,
            (meta.term, meta.index),
            &[&hard.to_bytes(), &meta.to_bytes()],
        );

        self.take_hard(hard);
        self.recorded = hard;
        self.boundary = meta.clone();
        self.slots.clear();
        self.cache.clear();
        self.cache_bytes = 0;

        let free = self.release();
        // An earlier erasure may have left old entries in these files, so they must not be
        // recycled.
        LogWrite { erase: true, ..self.finish(number, chunks, free) }
    }

    /// The state must hold everything up to `meta` durably before this is written. An index at or
    /// below the boundary changes nothing.
    fn stage_truncate(&mut self, number: u64, meta: &SnapshotMeta) -> LogWrite {
        if meta.index <= self.boundary.index {
            return self.finish(number, Vec::new(), 0..0);
        }
        let mut chunks = Vec::new();
        self.truncate(&mut chunks, meta);
        let free = self.release();
        self.finish(number, chunks, free)
    }

    fn erased_to(&self) -> Index {
        self.begun.front().map_or(0, |segment| segment.boundary)
    }

    fn stage_erase(&mut self, number: u64, meta: &SnapshotMeta) -> LogWrite {
        let mut chunks = Vec::new();
        if meta.index > self.boundary.index {
            self.truncate(&mut chunks, meta);
        }
        // The rotation follows the truncation, so that the new segment starts with the new
        // boundary.
        self.rotate(&mut chunks, 0);
        let free = self.release();
        LogWrite { erase: true, ..self.finish(number, chunks, free) }
    }
}

impl<F: Files> RaftLog<F> {
    fn truncate(&mut self, chunks: &mut Vec<Chunk>, meta: &SnapshotMeta) {
        assert!(meta.index <= self.last().index, "a truncation must be within the log");
        assert_eq!(
            self.slot(meta.index).term,
            meta.term,
            "a truncation at an entry of another term"
        );

        self.append(chunks, RecordKind::Truncate, (meta.term, meta.index), &[&meta.to_bytes()]);
        let cached = self.first_cached();
        if meta.index >= cached {
            for (_, entry) in self.cache.drain(..(meta.index + 1 - cached) as usize) {
                self.cache_bytes -= entry.size();
            }
        }

        self.slots.drain(..(meta.index - self.boundary.index) as usize);
        self.boundary = meta.clone();
    }

    /// The oldest segment that is still needed.
    pub(super) fn needed(&self) -> u64 {
        self.slots.front().map_or(self.tail.sequence, |slot| slot.sequence)
    }

    /// Forgets the segments that are no longer needed, and returns their sequence numbers.
    fn release(&mut self) -> Range<u64> {
        let free = self.oldest..self.needed();
        self.oldest = free.end;
        self.begun.retain(|segment| segment.sequence >= free.end);
        self.readers.lock().retain(|sequence, _| *sequence >= free.end);

        // The log can be far longer than usual while a member catches up from a snapshot.
        if self.slots.capacity() > 4 * self.slots.len() {
            self.slots.shrink_to(2 * self.slots.len());
        }
        free
    }

    /// Fills the cache with the entries that were replayed when the log was opened.
    pub(super) fn keep(&mut self, entries: impl Iterator<Item = Entry>) {
        for entry in entries {
            self.cache_bytes += entry.size();
            self.cache.push_back((0, entry));
        }
        self.evict();
    }
}

/// Copies the entry's bytes, so that a small entry does not keep a whole segment in memory.
pub(super) fn detach(entry: Entry) -> Entry {
    let own = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    Entry { data: own(&entry.data), context: own(&entry.context), ..entry }
}
