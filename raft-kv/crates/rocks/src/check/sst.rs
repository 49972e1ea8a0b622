//! Checks RocksDB's SST files byte by byte: data, indexes, filters, properties and the footer. The
//! format is defined in RocksDB's table/format.h.
//!
//! A file is a sequence of blocks followed by a footer. Each block is followed by its compression
//! type (one byte) and a checksum of both (four bytes). A block's length is not stored in front of
//! it, so its end is found by searching for the position at which the checksum matches.
//!
//! A checksum matches by chance at one in 2^39 positions. After a mismatch, the previous block is
//! therefore checked again, because it may really have been longer.
//!
//! In format version 6, each checksum depends on the block's position in the file, and the footer
//! has a checksum too. This means that every byte is covered and that misplaced blocks are
//! detected.

use std::path::Path;

use raft_kv_consensus::check::{CheckAborted, Problem};
use raft_kv_consensus::ext::ProblemExt;

use super::paced_reader::{PacedReader, masked, word};

/// Bytes after a block: kind of compression and checksum.
const BLOCK_TRAILER_BYTES: u64 = 5;
const FOOTER_BYTES: u64 = 53;
/// The last eight bytes of each file.
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// The start of the footer's second part, since format 6.
const EXTENDED_MAGIC: [u8; 4] = [0x3e, 0x00, 0x7a, 0x00];
/// The only format that is written here, as set by `rocks`.
pub const FORMAT: u32 = 6;
/// RocksDB's number for CRC-32C, the checksum that is written here.
const CRC32C: u8 = 1;
// The kinds of compression that are written here.
const UNCOMPRESSED: u8 = 0;
const ZSTANDARD: u8 = 7;

/// Checks the file at `path`. Returns at most one problem, because nothing can be said about the
/// data after a damaged block.
pub(super) fn check(
    path: &Path,
    bytes: &mut PacedReader<'_, '_>,
) -> Result<Option<Problem>, CheckAborted> {
    let (blocks, base) = match end(path, bytes)? {
        Ok(found) => found,
        Err(problem) => return Ok(Some(problem)),
    };

    // The start of the previous block, for a second check.
    let mut previous_start = None;
    let mut start = 0;
    while start < blocks {
        match end_of(bytes, start, start, blocks, base)? {
            Some(end) => {
                previous_start = Some(start);
                start = end;
            }
            None => {
                let longer = match previous_start {
                    Some(begin) => end_of(bytes, begin, start, blocks, base)?,
                    None => None,
                };
                let Some(end) = longer else {
                    return Ok(Some(Problem::damage(
                        path,
                        start,
                        "the block that begins here is damaged",
                    )));
                };
                start = end;
            }
        }
    }
    Ok(None)
}

/// Returns the offset at which the blocks end, and the base value that is mixed into every checksum
/// of the file.
pub(super) fn end(
    path: &Path,
    bytes: &mut PacedReader<'_, '_>,
) -> Result<Result<(u64, u32), Problem>, CheckAborted> {
    let Some(blocks) = bytes.len.checked_sub(FOOTER_BYTES).filter(|blocks| *blocks > 0) else {
        return Ok(Err(Problem::damage(
            path,
            0,
            format!("it has {} bytes, too few for an SST file", bytes.len),
        )));
    };

    let base = footer(bytes.from(blocks, FOOTER_BYTES as usize)?, blocks);
    Ok(base
        .map(|base| (blocks, base))
        .map_err(|description| Problem::damage(path, blocks, description)))
}

/// Returns the value that is added to the checksum of a block at `offset`.
fn modifier(base: u32, offset: u64) -> u32 {
    base ^ (offset as u32).wrapping_add((offset >> 32) as u32)
}

/// Checks the footer, and returns the base value that is mixed into every checksum of the file.
fn footer(bytes: &[u8], offset: u64) -> Result<u32, String> {
    let magic = u64::from_le_bytes(bytes[45..53].try_into().expect("eight bytes"));
    let format = word(bytes, 41);
    let kind = bytes[0];

    if magic != MAGIC || bytes[1..5] != EXTENDED_MAGIC || kind != CRC32C || format != FORMAT {
        return Err("the footer, which begins here, is damaged".into());
    }

    let stored = word(bytes, 5);
    let base = word(bytes, 9);
    let mut covered = bytes[..FOOTER_BYTES as usize].to_vec();
    covered[5..9].fill(0);
    if masked(crc32c::crc32c(&covered)).wrapping_add(modifier(base, offset)) != stored {
        return Err("the footer, which begins here, is damaged".into());
    }
    Ok(base)
}

/// Returns the end of the block that begins at `start`, including its trailer. The end must be
/// after `after` and not after `limit`.
fn end_of(
    bytes: &mut PacedReader<'_, '_>,
    start: u64,
    after: u64,
    limit: u64,
    base: u32,
) -> Result<Option<u64>, CheckAborted> {
    let offset_modifier = modifier(base, start);
    let mut crc = !0_u32;
    let mut at = start;

    while at + BLOCK_TRAILER_BYTES <= limit {
        let piece = bytes.from(at, BLOCK_TRAILER_BYTES as usize)?;
        let steps = piece.len().min((limit - at) as usize) - (BLOCK_TRAILER_BYTES as usize - 1);
        let mut step = 0;
        while step < steps {
            let byte = piece[step];

            // Only these two bytes can be a compression type, so skip ahead to the next candidate.
            if byte != UNCOMPRESSED && byte != ZSTANDARD {
                let rest = &piece[step..steps];
                let skipped = memchr::memchr2(UNCOMPRESSED, ZSTANDARD, rest).unwrap_or(rest.len());
                crc = !crc32c::crc32c_append(!crc, &rest[..skipped]);
                step += skipped;
                continue;
            }

            // This byte may be the compression type, which is the last byte that the checksum
            // covers.
            crc = TABLE[usize::from(crc as u8 ^ byte)] ^ (crc >> 8);
            let end = at + step as u64 + BLOCK_TRAILER_BYTES;
            if masked(!crc).wrapping_add(offset_modifier) == word(piece, step + 1)
                && end > after.max(start + BLOCK_TRAILER_BYTES)
            {
                return Ok(Some(end));
            }
            step += 1;
        }
        at += steps as u64;
    }
    Ok(None)
}

/// The CRC-32C table for updating a checksum one byte at a time. This is needed because a block
/// could end at any byte in a run of zeros.
static TABLE: [u32; 256] = table();

const fn table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}
