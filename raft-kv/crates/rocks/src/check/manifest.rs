//! Checks the files through which RocksDB finds its SST files: `CURRENT` names the manifest, and
//! the manifest lists the SST files.
//!
//! A manifest is a sequence of checksummed records in blocks of 32 KiB (see RocksDB's
//! db/log_format.h). A truncated record at the very end is normal after a power failure, and
//! means that the change never took effect. However, it could also be a record with a damaged
//! length, so it is reported too.

use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_consensus::check::{CheckAborted, Problem, ReadThrottle};
use raft_kv_consensus::ext::ProblemExt;

use super::paced_reader::{PacedReader, masked};

const BLOCK_BYTES: u64 = 32 * 1024;
/// Bytes of a record's header: checksum, length and kind.
const RECORD_HEADER_BYTES: u64 = 7;
/// The highest kind of record in a manifest: a complete record, or a part of one.
const LAST_KIND: u8 = 4;

/// Returns the manifest that the file `CURRENT` names.
pub fn current(dir: &Path) -> Result<PathBuf, Problem> {
    let file = dir.join("CURRENT");
    let text = fs::read(&file).map_err(|error| Problem::unreadable(&file, &error))?;

    let name = std::str::from_utf8(&text).ok().and_then(|text| text.strip_suffix('\n'));
    let number = name.and_then(|name| name.strip_prefix("MANIFEST-")).unwrap_or_default();
    if number.len() < 6 || !number.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(Problem::damage(&file, 0, "it does not name a manifest"));
    }

    let manifest = dir.join(format!("MANIFEST-{number}"));
    if !manifest.exists() {
        let description = format!("it names MANIFEST-{number}, which is missing");
        return Err(Problem::damage(&file, 0, description));
    }
    Ok(manifest)
}

/// Returns the first problem of the manifest at `path`.
pub fn check(path: &Path, mut pace: ReadThrottle<'_>) -> Result<Option<Problem>, CheckAborted> {
    let mut bytes = PacedReader::open(path, &mut pace)?;
    let len = bytes.len;
    let mut at = 0;
    if len == 0 {
        return Ok(Some(Problem::damage(path, 0, "it is empty")));
    }

    while at < len {
        let damaged = |description: &str| Ok(Some(Problem::damage(path, at, description)));
        let left_in_block = BLOCK_BYTES - at % BLOCK_BYTES;

        // The end of a block is padded with zeros if it has no room for a header.
        if left_in_block < RECORD_HEADER_BYTES {
            let rest = left_in_block.min(len - at) as usize;
            if bytes.from(at, rest)?[..rest].iter().any(|byte| *byte != 0) {
                return damaged("the padding of the block is not empty");
            }
            at += rest as u64;
            continue;
        }

        let header = bytes.from(at, RECORD_HEADER_BYTES as usize)?;
        if header.len() < RECORD_HEADER_BYTES as usize {
            return damaged("the record that begins here is truncated");
        }

        let stored = u32::from_le_bytes(header[..4].try_into().expect("four bytes"));
        let size = u64::from(u16::from_le_bytes([header[4], header[5]]));
        let kind = header[6];
        if kind == 0 || kind > LAST_KIND || RECORD_HEADER_BYTES + size > left_in_block {
            return damaged("the record that begins here is damaged");
        }
        if at + RECORD_HEADER_BYTES + size > len {
            return damaged("the record that begins here is truncated, or its length is damaged");
        }

        let record = &bytes.from(at, (RECORD_HEADER_BYTES + size) as usize)?
            [..(RECORD_HEADER_BYTES + size) as usize];
        if masked(crc32c::crc32c(&record[6..])) != stored {
            return damaged("the record that begins here is damaged");
        }
        at += RECORD_HEADER_BYTES + size;
    }
    Ok(None)
}
