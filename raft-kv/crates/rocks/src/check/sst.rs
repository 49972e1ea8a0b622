//! Checks the SST files of RocksDB byte by byte: data, indexes, filters, properties and the footer.
//!
//! A file is a sequence of blocks and a footer. After each block come its kind of compression (one
//! byte) and a checksum of both (four bytes). The length of a block is not stored in front of it.
//! So its end is found as the position at which the checksum matches. By chance a checksum matches
//! at one in 2^39 positions. Therefore, after each failure, the previous block is checked again: it
//! may have been longer. In this format (6), checksums depend on the position in the file, and the
//! footer has one too. So every byte is covered, and a misplaced block is detected.

use std::path::Path;

use raft_kv_consensus::check::{CheckAborted, Problem};

use super::paced_reader::{PacedReader, masked, word};

/// Bytes after a block: kind of compression and checksum.
const TRAILER: u64 = 5;
const FOOTER: u64 = 53;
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
    let mut before = None;
    let mut start = 0;
    while start < blocks {
        match end_of(bytes, start, start, blocks, base)? {
            Some(end) => {
                before = Some(start);
                start = end;
            }
            None => {
                let longer = match before {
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

/// Returns the end of the blocks, and the number that all checksums of the file include.
pub(super) fn end(
    path: &Path,
    bytes: &mut PacedReader<'_, '_>,
) -> Result<Result<(u64, u32), Problem>, CheckAborted> {
    let Some(blocks) = bytes.len.checked_sub(FOOTER).filter(|blocks| *blocks > 0) else {
        return Ok(Err(Problem::damage(
            path,
            0,
            format!("it has {} bytes, too few for an SST file", bytes.len),
        )));
    };
    let base = footer(bytes.from(blocks, FOOTER as usize)?, blocks);
    Ok(base
        .map(|base| (blocks, base))
        .map_err(|description| Problem::damage(path, blocks, description)))
}

/// The number added to checksums at `offset`.
fn modifier(base: u32, offset: u64) -> u32 {
    base ^ (offset as u32).wrapping_add((offset >> 32) as u32)
}

/// Checks the footer. Returns the number that all checksums of the file include.
fn footer(bytes: &[u8], offset: u64) -> Result<u32, String> {
    let magic = u64::from_le_bytes(bytes[45..53].try_into().expect("eight bytes"));
    let format = word(bytes, 41);
    let kind = bytes[0];
    if magic != MAGIC || bytes[1..5] != EXTENDED_MAGIC || kind != CRC32C || format != FORMAT {
        return Err("the footer, which begins here, is damaged".into());
    }
    let stored = word(bytes, 5);
    let base = word(bytes, 9);
    let mut covered = bytes[..FOOTER as usize].to_vec();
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
    let raise = modifier(base, start);
    let mut crc = !0_u32;
    let mut at = start;
    while at + TRAILER <= limit {
        let piece = bytes.from(at, TRAILER as usize)?;
        let steps = piece.len().min((limit - at) as usize) - (TRAILER as usize - 1);
        let mut step = 0;
        while step < steps {
            let byte = piece[step];
            if byte != UNCOMPRESSED && byte != ZSTANDARD {
                let rest = &piece[step..steps];
                let skipped = memchr::memchr2(UNCOMPRESSED, ZSTANDARD, rest).unwrap_or(rest.len());
                crc = !crc32c::crc32c_append(!crc, &rest[..skipped]);
                step += skipped;
                continue;
            }
            // This byte may be the kind of compression, which is the last byte that the checksum
            // covers.
            crc = TABLE[usize::from(crc as u8 ^ byte)] ^ (crc >> 8);
            let end = at + step as u64 + TRAILER;
            if masked(!crc).wrapping_add(raise) == word(piece, step + 1)
                && end > after.max(start + TRAILER)
            {
                return Ok(Some(end));
            }
            step += 1;
        }
        at += steps as u64;
    }
    Ok(None)
}

/// The CRC-32C table for single bytes, because a block can end at each byte of a run of zeros.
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
