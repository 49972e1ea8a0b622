//! A change to the log that has been encoded, but not yet written. The Raft thread passes it to the
//! writer.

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
    /// Whether these segments must be removed instead of recycled.
    pub(super) erase: bool,
}

impl LogWrite {
    /// The number of bytes that it writes to segments. 0 if it needs no sync.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.bytes.len()).sum()
    }

    /// Whether this write releases no segments. Releasing them takes much longer than a small
    /// append.
    pub fn only_appends(&self) -> bool {
        self.free.is_empty() && !self.erase
    }
}
