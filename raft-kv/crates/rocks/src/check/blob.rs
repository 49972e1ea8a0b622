//! Checks RocksDB's blob files byte by byte. The format is defined in RocksDB's
//! db/blob/blob_log_format.h.
//!
//! A file consists of a header, records and a footer. The header has no checksum, but it is
//! identical in all of our files. Each record starts with the lengths of its key and value, a
//! checksum of those lengths, and a checksum of the content. The footer contains the number of
//! records.

use std::path::Path;

use raft_kv_consensus::check::{CheckAborted, Problem};
use raft_kv_consensus::ext::ProblemExt;

use super::paced_reader::{PacedReader, masked, word};

const HEADER_BYTES: u64 = 30;
const RECORD_HEADER_BYTES: u64 = 32;
const FOOTER_BYTES: u64 = 32;
/// The size of a blob file without its records, in bytes.
pub(crate) const BLOB_FRAME_BYTES: u64 = HEADER_BYTES + FOOTER_BYTES;
/// The start of the header and of the footer.
const MAGIC: u32 = 0x0024_8f37;
const VERSION: u32 = 1;
/// RocksDB's ID for the table `Values`. Tables are numbered from 1 in the order of their creation.
const VALUES_TABLE: u32 = 10;

/// Returns at most one problem, because nothing can be said about the data after a damaged record.
pub(super) fn check(
    path: &Path,
    bytes: &mut PacedReader<'_, '_>,
) -> Result<Option<Problem>, CheckAborted> {
    let (end, records) = match footer(path, bytes)? {
        Ok(found) => found,
        Err(problem) => return Ok(Some(problem)),
    };

    // The remaining bytes are zero, which means that there is neither compression nor expiry.
    let mut header = [MAGIC, VERSION, VALUES_TABLE].map(u32::to_le_bytes).concat();
    header.resize(HEADER_BYTES as usize, 0);
    if !bytes.from(0, header.len())?.starts_with(&header) {
        return Ok(Some(Problem::damage(path, 0, "the header is damaged")));
    }

    let (mut start, mut found) = (HEADER_BYTES, 0);
    while start < end {
        let Some(next) = end_of_record(bytes, start, end)? else {
            return Ok(Some(Problem::damage(path, start, "the value that begins here is damaged")));
        };
        start = next;
        found += 1;
    }
    let miscounted = || format!("it has {found} values, but was written with {records}");
    Ok((found != records).then(|| Problem::damage(path, end, miscounted())))
}

/// Returns the end of the records, and their number.
pub(super) fn footer(
    path: &Path,
    bytes: &mut PacedReader<'_, '_>,
) -> Result<Result<(u64, u64), Problem>, CheckAborted> {
    if bytes.len < HEADER_BYTES + FOOTER_BYTES {
        let description = format!("it has {} bytes, too few for a blob file", bytes.len);
        return Ok(Err(Problem::damage(path, 0, description)));
    }

    let end = bytes.len - FOOTER_BYTES;
    let footer = bytes.from(end, FOOTER_BYTES as usize)?;
    if word(footer, 0) != MAGIC || masked(crc32c::crc32c(&footer[..28])) != word(footer, 28) {
        return Ok(Err(Problem::damage(path, end, "the footer, which begins here, is damaged")));
    }
    Ok(Ok((end, long(footer, 4))))
}

/// Returns the end of the record at `start`, if it is intact and ends by `limit`.
fn end_of_record(
    bytes: &mut PacedReader<'_, '_>,
    start: u64,
    limit: u64,
) -> Result<Option<u64>, CheckAborted> {
    // The footer follows, so these bytes exist.
    let header = bytes.from(start, RECORD_HEADER_BYTES as usize)?;
    let mut at = start + RECORD_HEADER_BYTES;
    let end = at.saturating_add(long(header, 0)).saturating_add(long(header, 8));
    if masked(crc32c::crc32c(&header[..24])) != word(header, 24) || end > limit {
        return Ok(None);
    }

    let (stored, mut crc) = (word(header, 28), 0);
    while at < end {
        let piece = bytes.from(at, 1)?;
        let len = piece.len().min((end - at) as usize);
        crc = crc32c::crc32c_append(crc, &piece[..len]);
        at += len as u64;
    }
    Ok((masked(crc) == stored).then_some(end))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
