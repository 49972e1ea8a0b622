//! The binary encoding of segments, records and the marker. The byte layouts are documented in
//! `docs/src/internals/disk-format.md`.
//!
//! Decoding never panics, whatever the disk returns. A record with a wrong checksum, salt or length
//! is always rejected.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft_kv_types::codec::{Malformed, Reader, Wire, malformed};
use raft_kv_types::{
    ClusterId, Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta, Term, wire_struct,
};

/// The version of the whole format. Other versions are rejected.
pub const VERSION: u32 = 2;
/// The size of a segment's header, which precedes its first record.
pub const SEGMENT_HEADER_BYTES: usize = 64;
/// The size of a record's header, which precedes its payload.
pub const RECORD_HEADER_BYTES: usize = 32;
/// Records are padded to a multiple of this many bytes.
pub const RECORD_ALIGN: usize = 8;
/// Length of the marker's file: two slots, each in its own page.
pub const MARKER_BYTES: u64 = 8192;
/// The distance between the marker's slots.
pub const MARKER_SLOT_BYTES: u64 = 4096;
/// The offset of the marker's second copy within its slot. The two copies are in different sectors.
pub const MARKER_COPY_OFFSET: u64 = 2048;
/// The size of one encoded copy of the marker.
pub const MARKER_USED_BYTES: usize = 112;

const SEGMENT_MAGIC: &[u8; 8] = b"RKVSEGMT";
const MARKER_MAGIC: &[u8; 8] = b"RKVMARKR";

/// The owner of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The member.
    pub node: NodeId,
}

/// A position in the order of all entries ever acknowledged. Compared by term, then by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct LogPosition {
    /// The entry's term.
    pub term: Term,
    /// The entry's index.
    pub index: Index,
}

/// A segment's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    pub identity: LogIdentity,
    pub sequence: u64,
    pub salt: u64,
    pub length: u64,
}

/// Why a segment header or a marker slot was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BadHeader {
    /// The magic number or the checksum is wrong.
    Damaged,
    /// The format has another version.
    Other(u32),
}

/// Returns the salt for the checksums in a segment. Segment files are reused, and each use has a
/// different salt, so that stale records in a file fail their checksums.
pub fn salt(identity: LogIdentity, sequence: u64, incarnation: u64) -> u64 {
    let mut state = 0_u64;
    for word in [identity.cluster.0, identity.node.0, sequence, incarnation] {
        // This is one step of SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
        state = (state ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        state ^= state >> 31;
    }
    state
}

impl SegmentHeader {
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(SEGMENT_HEADER_BYTES);
        out.put_slice(SEGMENT_MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(0);
        out.put_u64_le(self.identity.cluster.0);
        out.put_u64_le(self.identity.node.0);
        out.put_u64_le(self.sequence);
        out.put_u64_le(self.salt);
        out.put_u64_le(self.length);
        out.put_u32_le(0);

        let checksum = crc32c::crc32c(&out);
        out.put_u32_le(checksum);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, BadHeader> {
        let mut input = checked(bytes, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC)?;

        // Skip the reserved field after the version.
        input.advance(4);
        Ok(Self {
            identity: LogIdentity {
                cluster: ClusterId(input.get_u64_le()),
                node: NodeId(input.get_u64_le()),
            },
            sequence: input.get_u64_le(),
            salt: input.get_u64_le(),
            length: input.get_u64_le(),
        })
    }
}

/// Checks the magic number, the version, and the checksum in the last four bytes. Returns the bytes
/// in between.
fn checked<'a>(bytes: &'a [u8], len: usize, magic: &[u8; 8]) -> Result<&'a [u8], BadHeader> {
    let Some(bytes) = bytes.get(..len) else { return Err(BadHeader::Damaged) };
    let (body, mut checksum) = bytes.split_at(len - 4);
    if !body.starts_with(magic) || crc32c::crc32c(body) != checksum.get_u32_le() {
        return Err(BadHeader::Damaged);
    }

    let mut rest = &body[magic.len()..];
    match rest.get_u32_le() {
        VERSION => Ok(rest),
        other => Err(BadHeader::Other(other)),
    }
}

/// The marker records what this member had acknowledged when the marker was written. It is stored
/// apart from the log, so it reveals if the end of the log has been lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Marker {
    /// The number of times that the marker has been written. Its parity selects the slot.
    pub counter: u64,
    pub identity: LogIdentity,
    pub term: Term,
    pub vote: NodeId,
    /// The last acknowledged entry, or the log's boundary if the log is empty.
    pub acked: LogPosition,
    /// The segment in which the last acknowledged record ends.
    pub sequence: u64,
    /// The position in that segment at which the record ends, not counting the sectors' seals.
    pub offset: u64,
    /// The checksum of that record.
    pub chain: u32,
}

impl Marker {
    /// The offset of the slot for this counter.
    pub fn slot(counter: u64) -> u64 {
        (counter % 2) * MARKER_SLOT_BYTES
    }

    /// Returns the content of a slot, which is two copies of the marker. With only one copy, a
    /// single damaged sector would make the older slot count, and a damaged end of the log could
    /// then be mistaken for a write that a crash has interrupted.
    pub fn two_copies(&self) -> BytesMut {
        let one = self.encode();
        let mut out = BytesMut::with_capacity(MARKER_COPY_OFFSET as usize + one.len());
        out.put_slice(&one);
        out.put_bytes(0, MARKER_COPY_OFFSET as usize - one.len());
        out.put_slice(&one);
        out
    }

    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(MARKER_USED_BYTES);
        out.put_slice(MARKER_MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.chain);

        for word in [
            self.counter,
            self.identity.cluster.0,
            self.identity.node.0,
            self.term,
            self.vote.0,
            self.acked.term,
            self.acked.index,
            self.sequence,
            self.offset,
        ] {
            out.put_u64_le(word);
        }

        out.put_bytes(0, MARKER_USED_BYTES - 4 - out.len());
        let checksum = crc32c::crc32c(&out);
        out.put_u32_le(checksum);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, BadHeader> {
        let mut input = checked(bytes, MARKER_USED_BYTES, MARKER_MAGIC)?;
        let chain = input.get_u32_le();
        Ok(Self {
            counter: input.get_u64_le(),
            identity: LogIdentity {
                cluster: ClusterId(input.get_u64_le()),
                node: NodeId(input.get_u64_le()),
            },
            term: input.get_u64_le(),
            vote: NodeId(input.get_u64_le()),
            acked: LogPosition { term: input.get_u64_le(), index: input.get_u64_le() },
            sequence: input.get_u64_le(),
            offset: input.get_u64_le(),
            chain,
        })
    }
}

/// The kind of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// The first record of each segment. It contains a [`SegmentStart`].
    Start = 1,
    /// An entry. It replaces all entries from its index on.
    Entry = 2,
    /// A [`HardState`].
    Hard = 3,
    /// A truncation: entries up to an index are dropped. Holds a [`SnapshotMeta`].
    Truncate = 4,
    /// A snapshot replaces all entries. Holds a [`HardState`] and a [`SnapshotMeta`].
    Snapshot = 5,
    /// The log was opened. Holds the number of the incarnation.
    Opened = 6,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Start,
            2 => Self::Entry,
            3 => Self::Hard,
            4 => Self::Truncate,
            5 => Self::Snapshot,
            6 => Self::Opened,
            _ => return None,
        })
    }
}

/// The state of the log at the start of a segment. Repeating it there allows earlier segments to be
/// removed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SegmentStart {
    pub hard: HardState,
    pub boundary: SnapshotMeta,
    pub last_term: Term,
    pub last_index: Index,
}
wire_struct!(SegmentStart { hard, boundary, last_term, last_index });

/// A record with a valid checksum. The reader still has to check that it follows the previous
/// record.
#[derive(Clone, Debug)]
pub struct LogRecord {
    pub kind: RecordKind,
    pub term: Term,
    pub index: Index,
    pub payload: Bytes,
    pub checksum: u32,
    /// The checksum of the previous record.
    pub previous: u32,
}

impl LogRecord {
    /// Returns the encoded size of the record in bytes, including padding.
    pub fn size(&self) -> usize {
        record_size(self.payload.len())
    }
}

/// Returns the encoded size of a record whose payload has this length.
pub fn record_size(payload: usize) -> usize {
    (RECORD_HEADER_BYTES + payload).next_multiple_of(RECORD_ALIGN)
}

/// Appends a record. Returns its checksum.
pub fn put_record(
    out: &mut BytesMut,
    salt: u64,
    previous: u32,
    kind: RecordKind,
    (term, index): (Term, Index),
    payload: &[&[u8]],
) -> u32 {
    let len: usize = payload.iter().map(|part| part.len()).sum();
    let start = out.len();
    out.reserve(record_size(len));

    // The first field is a placeholder for the checksum, which covers everything after it.
    out.put_u32_le(0);
    out.put_u32_le(previous);
    out.put_u32_le(u32::try_from(len).expect("records are bounded far below 4 GiB"));
    out.put_u8(kind as u8);
    out.put_bytes(0, 3);
    out.put_u64_le(term);
    out.put_u64_le(index);

    for part in payload {
        out.put_slice(part);
    }
    out.put_bytes(0, record_size(len) - (out.len() - start));

    let checksum = checksum(salt, &out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    checksum
}

fn checksum(salt: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&salt.to_le_bytes()), bytes)
}

/// Returns the record at `at`, if there is a complete and valid one.
pub fn take_record(bytes: &Bytes, at: usize, salt: u64) -> Option<LogRecord> {
    let mut header = bytes.get(at..at.checked_add(RECORD_HEADER_BYTES)?)?;
    let stored = header.get_u32_le();
    let previous = header.get_u32_le();
    let len = header.get_u32_le() as usize;
    let kind = RecordKind::from_byte(header.get_u8())?;
    header.advance(3);
    let term = header.get_u64_le();
    let index = header.get_u64_le();

    let end = at.checked_add(record_size(len))?;
    let record_bytes = bytes.get(at..end)?;
    if checksum(salt, &record_bytes[4..]) != stored {
        return None;
    }

    let payload = bytes.slice(at + RECORD_HEADER_BYTES..at + RECORD_HEADER_BYTES + len);
    Some(LogRecord { kind, term, index, payload, checksum: stored, previous })
}

/// The size of the prefix of an entry's payload, which contains the entry's kind and the length of
/// its context.
pub const ENTRY_PREFIX_BYTES: usize = 5;

/// Encodes the prefix of an entry's payload. The entry's context and data follow it.
pub fn entry_prefix(entry: &Entry) -> [u8; ENTRY_PREFIX_BYTES] {
    let len = u32::try_from(entry.context.len())
        .expect("entries are bounded far below 4 GiB")
        .to_le_bytes();
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::Config => 1,
    };
    [kind, len[0], len[1], len[2], len[3]]
}

/// Returns the entry in a record of [`RecordKind::Entry`]. It shares the record's bytes.
pub fn entry(record: &LogRecord) -> Result<Entry, Malformed> {
    let mut input = Reader::new(record.payload.clone());
    let kind = EntryKind::decode(&mut input)?;
    let context = Bytes::decode(&mut input)?;
    let rest = input.remaining();
    let data = input.take(rest, "an entry is cut short")?;

    if record.index == 0 || record.term == 0 {
        return malformed("an entry has index or term 0");
    }
    Ok(Entry { index: record.index, term: record.term, kind, data, context })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity() -> LogIdentity {
        LogIdentity { cluster: ClusterId(7), node: NodeId(9) }
    }

    #[test]
    fn headers_and_markers_are_decoded_and_every_flipped_bit_is_detected() {
        let header = SegmentHeader { identity: identity(), sequence: 3, salt: 4, length: 5 };
        let marker = Marker {
            counter: 1,
            identity: identity(),
            term: 2,
            vote: NodeId(3),
            acked: LogPosition { term: 4, index: 5 },
            sequence: 6,
            offset: 7,
            chain: 8,
        };

        assert_eq!(header.encode().len(), SEGMENT_HEADER_BYTES);
        assert_eq!(marker.encode().len(), MARKER_USED_BYTES);
        assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        assert_eq!(Marker::decode(&marker.encode()), Ok(marker));

        for bit in 0..MARKER_USED_BYTES * 8 {
            let mut bytes = marker.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Marker::decode(&bytes), Err(BadHeader::Damaged));
        }

        for bit in 0..SEGMENT_HEADER_BYTES * 8 {
            let mut bytes = header.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&bytes), Err(BadHeader::Damaged));
        }
    }

    #[test]
    fn another_version_is_reported() {
        let mut bytes =
            SegmentHeader { identity: identity(), sequence: 3, salt: 4, length: 5 }.encode();
        bytes[8] = 3;
        let checksum = crc32c::crc32c(&bytes[..60]).to_le_bytes();
        bytes[60..].copy_from_slice(&checksum);
        assert_eq!(SegmentHeader::decode(&bytes), Err(BadHeader::Other(3)));
    }

    proptest! {
        #[test]
        fn records_are_decoded_and_invalid_bytes_never_panic(
            payload in proptest::collection::vec(any::<u8>(), 0..200),
            garbage in proptest::collection::vec(any::<u8>(), 0..300),
            at in 0_usize..400,
            bit in any::<proptest::sample::Index>(),
        ) {
            let mut out = BytesMut::new();
            let checksum = put_record(&mut out, 5, 6, RecordKind::Entry, (7, 8), &[&payload]);
            prop_assert_eq!(out.len(), record_size(payload.len()));
            let original = out.clone().freeze();
            let record = take_record(&original, 0, 5).expect("parses");
            prop_assert_eq!((record.term, record.index, record.previous, record.checksum), (7, 8, 6, checksum));
            prop_assert_eq!(&record.payload[..], &payload[..]);
            prop_assert!(take_record(&original, 0, 4).is_none(), "another salt");
            let bit = bit.index(out.len() * 8);
            out[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(take_record(&out.freeze(), 0, 5).is_none(), "a flipped bit");
            prop_assert!(take_record(&Bytes::from(garbage), at, 5).is_none());
            let _ = entry(&record);
        }
    }
}
