//! Replays a log by following its chain of records from the oldest segment to the end. It never
//! writes.
//!
//! How a break in the chain is interpreted depends on where it is:
//!
//! - Before the marker, with valid records after it: the log is corrupt.
//! - Before the marker, with nothing after it: the log has lost its end.
//! - After the marker: a write was interrupted, and is ignored. Each of its sectors must be either
//!   entirely old or entirely new. Any other sector is corrupt, and may have held acknowledged
//!   records.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use raft_kv_types::codec::{Malformed, Wire};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{Entry, HardState, Index, SnapshotMeta};

use super::format::{
    BadHeader, LogIdentity, LogPosition, LogRecord, MARKER_COPY_OFFSET, MARKER_SLOT_BYTES,
    MARKER_USED_BYTES, Marker, RECORD_ALIGN, RecordKind, SEGMENT_HEADER_BYTES, SegmentStart, entry,
    take_record,
};
use super::sectors::SectorTag;
use super::segments::{MARKER, header, segment_name, segment_sequence, unsupported_version};
use super::view::{BegunSegment, EntrySlot, LogTail, detach};
use super::{LogOptions, path, sectors};
use crate::files::{File, Files};
use crate::limits::MAX_RAFT_NUMBER;

/// The result of replaying a log.
pub struct ReplayedLog {
    pub hard: HardState,
    /// The hard state in the last record of the chain.
    pub recorded: HardState,
    pub boundary: SnapshotMeta,
    /// The locations of the entries, starting at index `boundary.index + 1`.
    pub slots: VecDeque<EntrySlot>,
    /// The newest entries, for the cache.
    pub entries: VecDeque<Entry>,
    pub begun: VecDeque<BegunSegment>,
    /// The position of the next record. `None` if there was no segment.
    pub tail: Option<LogTail>,
    /// Whether the chain reaches the marker.
    pub reached: bool,
    /// The last entry in the log.
    pub end: LogPosition,
}

/// Reads the marker: the newest valid copy in its two slots.
pub fn read_marker<F: Files>(files: &F) -> Result<(F::File, Marker), StorageFailure> {
    let file = files.open(MARKER).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => {
            StorageFailure::damaged(path(files, MARKER), "it is missing")
        }
        _ => StorageFailure::io(path(files, MARKER), "opening it", &e),
    })?;
    let len = file.len().map_err(|e| StorageFailure::io(path(files, MARKER), "reading it", &e))?;

    let mut best: Option<Marker> = None;
    for offset in [0, MARKER_COPY_OFFSET, MARKER_SLOT_BYTES, MARKER_SLOT_BYTES + MARKER_COPY_OFFSET]
    {
        if offset + MARKER_USED_BYTES as u64 > len {
            continue;
        }
        let mut bytes = [0; MARKER_USED_BYTES];
        file.read_at(offset, &mut bytes)
            .map_err(|e| StorageFailure::io(path(files, MARKER), "reading it", &e))?;
        match Marker::decode(&bytes) {
            Ok(marker) if best.is_none_or(|best| best.counter < marker.counter) => {
                best = Some(marker)
            }
            Ok(_) | Err(BadHeader::Damaged) => {}
            Err(BadHeader::Other(version)) => {
                return Err(unsupported_version(files, MARKER, version));
            }
        }
    }

    match best {
        Some(marker) => Ok((file, marker)),
        None => Err(StorageFailure::damaged(path(files, MARKER), "none of its copies is valid")),
    }
}

struct SegmentContent {
    sequence: u64,
    salt: u64,
    /// Length of the file in bytes.
    length: u64,
    /// The log in the segment, without seals.
    bytes: Bytes,
    /// The tag of each sector, if its seal is valid.
    tags: Vec<Option<SectorTag>>,
}

fn read_segment<F: Files>(
    files: &F,
    sequence: u64,
    identity: LogIdentity,
) -> Result<SegmentContent, StorageFailure> {
    let name = segment_name(sequence);
    let failed = |e: std::io::Error| StorageFailure::io(path(files, &name), "reading it", &e);
    let file = files.open(&name).map_err(failed)?;
    let len = file.len().map_err(failed)?;
    let mut bytes = BytesMut::zeroed(len as usize);
    file.read_at(0, &mut bytes).map_err(failed)?;

    let header = header(files, sequence, &bytes, Some(identity))?;
    if header.length != len {
        let why = format!("it has {len} bytes, but its header says {}", header.length);
        return Err(StorageFailure::damaged(path(files, &name), why));
    }

    let (bytes, tags) = sectors::open(bytes);
    Ok(SegmentContent { sequence, salt: header.salt, length: len, bytes: bytes.freeze(), tags })
}

/// Replays the segments among the files with these `names`, and checks them against `marker`.
pub fn replay<F: Files>(
    files: &F,
    options: &LogOptions,
    marker: &Marker,
    names: &[String],
) -> Result<ReplayedLog, StorageFailure> {
    let present: Vec<u64> = names.iter().filter_map(|name| segment_sequence(name)).collect();
    let mut sequence = marker.sequence;
    // Find the oldest segment. If there is a gap, the segments before it were being released during
    // a crash, and are no longer part of the log.
    while sequence > 0 && present.contains(&(sequence - 1)) {
        sequence -= 1;
    }

    let mut state = ReplayState::new(options.cache_bytes);
    let mut reached = false;
    let mut stop = (sequence, SEGMENT_HEADER_BYTES);
    while present.contains(&sequence) {
        let segment = match read_segment(files, sequence, marker.identity) {
            Ok(segment) => segment,
            // After the marker, an unreadable segment was merely prepared, or holds nothing
            // acknowledged.
            Err(_) if reached => break,
            Err(failed) => return Err(failed),
        };

        let (at, has_passed_marker) = state.follow(files, &segment, marker, reached)?;
        reached |= has_passed_marker;
        stop = (sequence, at);

        if reached && at > SEGMENT_HEADER_BYTES {
            reject_damaged_end(files, &segment, at)?;
        }

        if at == SEGMENT_HEADER_BYTES || (sequence == marker.sequence && !reached) {
            break;
        }
        sequence += 1;
    }

    if !reached {
        reject_damage(files, marker, &present, stop)?;
    }

    let finished = state.finish(reached);
    finished.map_err(|why| StorageFailure::damaged(path(files, &segment_name(stop.0)), why))
}

/// Checks the sectors from position `at`, where the records end after the marker. An interrupted
/// write leaves only old sectors and sectors of this incarnation. If a corrupt sector comes before
/// the first old one, this fails, because that sector may have held acknowledged records.
fn reject_damaged_end<F: Files>(
    files: &F,
    segment: &SegmentContent,
    at: usize,
) -> Result<(), StorageFailure> {
    // The incarnation's tag is taken from the sector in which the last record ends, because the
    // record that names the incarnation may have been truncated.
    let first = (at - 1) / sectors::SECTOR_DATA_BYTES;
    let own = segment.tags[first];

    match segment.tags.iter().enumerate().skip(first).find(|(_, tag)| tag.is_none() || **tag != own)
    {
        Some((sector, None)) => {
            let offset = sectors::file_offset((sector * sectors::SECTOR_DATA_BYTES) as u64);
            let why = format!("the sector at offset {offset}, at the end of the log, is damaged");
            Err(StorageFailure::damaged(path(files, &segment_name(segment.sequence)), why))
        }
        _ => Ok(()),
    }
}

/// Examines a chain that ends before the marker, and fails if there are valid records after the
/// break.
fn reject_damage<F: Files>(
    files: &F,
    marker: &Marker,
    present: &[u64],
    (sequence, at): (u64, usize),
) -> Result<(), StorageFailure> {
    for later in (sequence..=marker.sequence).filter(|later| present.contains(later)) {
        let segment = read_segment(files, later, marker.identity)?;
        let end =
            if later == marker.sequence { marker.offset as usize } else { segment.bytes.len() };
        let from = if later == sequence { at } else { SEGMENT_HEADER_BYTES };

        let mut position = from;
        while position < end.min(segment.bytes.len()) {
            if take_record(&segment.bytes, position, segment.salt).is_some() {
                let [from, position] = [from, position].map(|at| sectors::file_offset(at as u64));
                let why = format!(
                    "the record at offset {from} is damaged or missing, but a later one at offset \
                     {position} is valid"
                );
                return Err(StorageFailure::damaged(path(files, &segment_name(later)), why));
            }
            position += RECORD_ALIGN;
        }
    }
    Ok(())
}

/// Rejects terms and indexes that are so high that incrementing them could overflow. The bound is
/// higher than the bound for messages from peers, because this member may have counted up from a
/// number that it accepted.
fn check_numbers(numbers: &[u64]) -> Result<(), &'static str> {
    let are_plausible = numbers.iter().all(|number| *number <= 2 * MAX_RAFT_NUMBER);
    if are_plausible { Ok(()) } else { Err("an impossibly high term or index") }
}

/// The log as it is rebuilt, record by record.
struct ReplayState {
    started: bool,
    hard: HardState,
    boundary: SnapshotMeta,
    /// The index of the first slot. Any entries between the boundary and this index are in segments
    /// that have been released.
    first: Index,
    /// The last entry according to the records so far.
    last: LogPosition,
    slots: VecDeque<EntrySlot>,
    entries: VecDeque<Entry>,
    entries_bytes: usize,
    cache_bytes: usize,
    begun: VecDeque<BegunSegment>,
    /// The checksum of the last record.
    chain: u32,
    tail: Option<LogTail>,
}

impl ReplayState {
    fn new(cache_bytes: usize) -> Self {
        Self {
            started: false,
            hard: HardState::default(),
            boundary: SnapshotMeta::default(),
            first: 1,
            last: LogPosition::default(),
            slots: VecDeque::new(),
            entries: VecDeque::new(),
            entries_bytes: 0,
            cache_bytes,
            begun: VecDeque::new(),
            chain: 0,
            tail: None,
        }
    }

    /// Follows the chain through one segment. `reached` says whether an earlier segment contained
    /// the marker's position. Returns the position at which the chain ends, and whether this
    /// segment contains it.
    fn follow<F: Files>(
        &mut self,
        files: &F,
        segment: &SegmentContent,
        marker: &Marker,
        reached: bool,
    ) -> Result<(usize, bool), StorageFailure> {
        let mut at = SEGMENT_HEADER_BYTES;
        let mut has_passed_marker = false;
        while let Some(record) = take_record(&segment.bytes, at, segment.salt) {
            let is_first = at == SEGMENT_HEADER_BYTES;
            if self.started && record.previous != self.chain {
                break;
            }
            if let Err(why) = self.apply(&record, segment.sequence, at, is_first) {
                // The checksums are valid but the content is not, so another program must have
                // written it.
                let why =
                    format!("the record at offset {}: {why}", sectors::file_offset(at as u64));
                return Err(StorageFailure::damaged(
                    path(files, &segment_name(segment.sequence)),
                    why,
                ));
            }

            at += record.size();
            self.chain = record.checksum;
            self.tail = Some(LogTail {
                sequence: segment.sequence,
                offset: at as u64,
                length: segment.length,
                salt: segment.salt,
                chain: self.chain,
            });

            let is_at_marker = segment.sequence == marker.sequence && at as u64 >= marker.offset;
            if is_at_marker && !reached && !has_passed_marker {
                has_passed_marker = true;
                if (at as u64, self.chain) != (marker.offset, marker.chain) {
                    let at = sectors::file_offset(at as u64);
                    let why = format!(
                        "the chain of records at offset {at} differs from the acknowledged one"
                    );
                    return Err(StorageFailure::damaged(
                        path(files, &segment_name(segment.sequence)),
                        why,
                    ));
                }
            }
        }
        Ok((at, has_passed_marker))
    }

    fn apply(
        &mut self,
        record: &LogRecord,
        sequence: u64,
        at: usize,
        is_first: bool,
    ) -> Result<(), &'static str> {
        let bad = |malformed: Malformed| malformed.what;
        let payload = record.payload.clone();
        if is_first != (record.kind == RecordKind::Start) {
            return Err("a start record must be the first record of a segment, and only that");
        }

        check_numbers(&[record.term, record.index])?;
        match record.kind {
            RecordKind::Start => {
                let start = SegmentStart::from_bytes(payload).map_err(bad)?;
                self.begun.push_back(BegunSegment { sequence, boundary: start.boundary.index });
                self.start(start)?;
            }
            RecordKind::Entry => {
                let slot = EntrySlot {
                    term: record.term,
                    sequence,
                    offset: at as u32,
                    len: u32::try_from(payload.len()).map_err(|_| "an entry is too long")?,
                };
                self.entry(detach(entry(record).map_err(bad)?), slot)?;
            }
            RecordKind::Hard => {
                self.hard = HardState::from_bytes(payload).map_err(bad)?;
                check_numbers(&[self.hard.term, self.hard.commit])?;
            }
            RecordKind::Truncate => {
                let meta = SnapshotMeta::from_bytes(payload).map_err(bad)?;
                check_numbers(&[meta.term, meta.index])?;
                if meta.index < self.boundary.index || meta.index > self.last.index {
                    return Err("a truncation is outside of the log");
                }
                self.truncate(meta);
            }
            RecordKind::Snapshot => {
                let (hard, meta) = <(HardState, SnapshotMeta)>::from_bytes(payload).map_err(bad)?;
                check_numbers(&[hard.term, hard.commit, meta.term, meta.index])?;
                self.hard = hard;
                self.last = LogPosition { term: meta.term, index: meta.index };
                self.first = meta.index + 1;
                self.boundary = meta;
                self.slots.clear();
                self.entries.clear();
                self.entries_bytes = 0;
            }
            RecordKind::Opened => {
                u64::from_bytes(payload).map_err(bad)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, start: SegmentStart) -> Result<(), &'static str> {
        let hard = &start.hard;
        let boundary = &start.boundary;
        check_numbers(&[hard.term, hard.commit, boundary.term, boundary.index])?;
        check_numbers(&[start.last_term, start.last_index])?;

        let last = LogPosition { term: start.last_term, index: start.last_index };
        if self.started {
            if (self.hard, &self.boundary, self.last) != (start.hard, &start.boundary, last) {
                return Err("a segment does not continue where the previous segment ends");
            }
            return Ok(());
        }

        if last.index < start.boundary.index {
            return Err("a segment starts with a last entry before the boundary");
        }

        self.started = true;
        self.hard = start.hard;
        self.boundary = start.boundary;
        self.last = last;
        self.first = last.index + 1;
        Ok(())
    }

    fn entry(&mut self, entry: Entry, slot: EntrySlot) -> Result<(), &'static str> {
        if entry.index <= self.boundary.index || entry.index > self.last.index + 1 {
            return Err("an entry's index does not follow the previous one");
        }
        self.last = LogPosition { term: entry.term, index: entry.index };

        // An entry replaces any earlier entries from its index on (the paper, §5.3).
        let kept = entry.index.saturating_sub(self.first) as usize;
        self.slots.truncate(kept);
        self.first = self.first.min(entry.index);
        while self.entries.back().is_some_and(|last| last.index >= entry.index) {
            self.entries_bytes -= self.entries.pop_back().expect("not empty").size();
        }

        self.slots.push_back(slot);
        self.entries_bytes += entry.size();
        self.entries.push_back(entry);

        while self.entries_bytes > self.cache_bytes {
            self.entries_bytes -= self.entries.pop_front().expect("bytes are in entries").size();
        }
        Ok(())
    }

    fn truncate(&mut self, meta: SnapshotMeta) {
        while self.first <= meta.index && !self.slots.is_empty() {
            self.slots.pop_front();
            self.first += 1;
        }

        while self.entries.front().is_some_and(|first| first.index <= meta.index) {
            self.entries_bytes -= self.entries.pop_front().expect("not empty").size();
        }
        self.boundary = meta;
    }

    fn finish(mut self, reached: bool) -> Result<ReplayedLog, &'static str> {
        let last = self
            .slots
            .back()
            .map_or(self.last, |slot| LogPosition { term: slot.term, ..self.last });

        // A gap is an error only in a complete log. Otherwise, the lost part may have contained the
        // truncation that explains it.
        let expected = self.boundary.index + 1;
        let has_gap =
            if self.slots.is_empty() { last.index >= expected } else { self.first != expected };
        if has_gap && reached && self.tail.is_some() {
            return Err("entries between the boundary and the first one are missing");
        }

        let recorded = self.hard;
        self.hard.commit =
            self.hard.commit.clamp(self.boundary.index, last.index.max(self.boundary.index));
        Ok(ReplayedLog {
            hard: self.hard,
            recorded,
            boundary: self.boundary,
            slots: self.slots,
            entries: self.entries,
            begun: self.begun,
            tail: self.tail,
            reached,
            end: last,
        })
    }
}
