//! Reads files sequentially, at the rate that the caller allows.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use raft_kv_consensus::check::{CheckAborted, ReadThrottle};

/// Bytes read at once.
const CHUNK_BYTES: usize = 256 * 1024;

/// Reads a file in order, with bounded memory and look-ahead.
pub(super) struct PacedReader<'a, 'b> {
    file: File,
    pub(super) len: u64,
    at: u64,
    chunk: Vec<u8>,
    pace: &'a mut ReadThrottle<'b>,
}

impl<'a, 'b> PacedReader<'a, 'b> {
    pub(super) fn open(path: &Path, pace: &'a mut ReadThrottle<'b>) -> Result<Self, CheckAborted> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        Ok(Self { file, len, at: 0, chunk: Vec::new(), pace })
    }

    /// Returns the bytes starting at `offset`: at least `least` of them, unless the file ends
    /// first.
    pub(super) fn from(&mut self, offset: u64, least: usize) -> Result<&[u8], CheckAborted> {
        let end = self.at + self.chunk.len() as u64;
        let least = (least as u64).min(self.len.saturating_sub(offset));

        if offset < self.at || offset + least > end || (offset == end && end < self.len) {
            let bytes =
                (self.len.saturating_sub(offset)).min(CHUNK_BYTES.max(least as usize) as u64);
            if !(self.pace)(bytes) {
                return Err(CheckAborted::Stopped);
            }

            self.chunk.resize(bytes as usize, 0);
            self.file.read_exact_at(&mut self.chunk, offset)?;
            self.at = offset;
        }
        Ok(&self.chunk[(offset - self.at) as usize..])
    }
}

/// Masks a CRC the way RocksDB does for a checksum that is stored next to the data it covers (see
/// its util/crc32c.h).
pub(super) fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// The little-endian number of 32 bits at `at`.
pub(super) fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}
