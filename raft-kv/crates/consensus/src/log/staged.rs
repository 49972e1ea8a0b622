//! Staged changes: what consensus hands to the part of the log that writes.

use std::ops::Range;

use bytes::BytesMut;

use super::format::Marker;

/// Bytes to be written to a segment.
#[derive(Debug)]
pub(super) struct Chunk {
    pub sequence: u64,
    pub length: u64,
    pub offset: u64,
    pub bytes: BytesMut,
}

/// A staged change for the [`LogWriter`](super::LogWriter).
#[derive(Debug)]
pub struct LogWrite {
    pub(super) number: u64,
    pub(super) chunks: Vec<Chunk>,
    /// The writer fills in the counter and the identity.
    pub(super) mark: Option<Marker>,
    /// Segments that are not needed any more once this write is on disk.
    pub(super) free: Range<u64>,
    // Whether those segments are removed instead of reused.
    pub(super) erase: bool,
}

impl LogWrite {
    /// The number of bytes that it writes to segments. 0 if it needs no sync.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.bytes.len()).sum()
    }

    /// Whether it removes no segments, which takes longer than a short write.
    pub fn only_appends(&self) -> bool {
        self.free.is_empty() && !self.erase
    }
}
