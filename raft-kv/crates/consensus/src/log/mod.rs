//! The durable Raft log: what this member has promised, on disk, and the proof that it is there.
//!
//! [`RaftLog`] belongs to consensus. It keeps the index and the newest entries in memory, and turns
//! changes into [`LogWrite`]s. [`LogWriter`] runs beside it or on a thread of its own. It writes
//! them, and creates a [`Durable`] after the syncs. The two share only one number.
//!
//! A `Durable` is never created for something that a crash could lose. A log that has lost
//! something acknowledged is never opened as if it were complete. Nothing is written after a failed
//! write or sync. The manual's page *Disk format* gives the reasons.
//!
//! What must be on disk, and when, is in the thesis, §3.8.

mod format;
mod inspect;
mod open;
mod replay;
mod sectors;
mod segments;
mod staged;
#[cfg(test)]
mod tests;
mod verify;
mod view;
mod writer;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

pub use format::{LogIdentity, LogPosition};
pub use inspect::{LogInspection, LogOffset};
pub use open::{OpenedLog, describe_loss};
use raft_kv_types::error::StorageFailure;
pub use staged::LogWrite;
pub use verify::{LogSummary, verify};
pub use view::RaftLog;
pub use writer::{Durable, LogWriter};

use crate::files::Files;
use crate::limits;

/// Sizes that tests and the simulator reduce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogOptions {
    /// Size of a segment file in bytes, at least 4096. A record that does not fit gets a larger
    /// segment.
    pub segment_bytes: u64,
    /// Number of emptied segments kept for reuse.
    pub spare_segments: usize,
    /// Bytes of entries kept in memory. Entries that are not durable yet are always kept.
    pub cache_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: limits::LOG_SEGMENT_BYTES,
            spare_segments: limits::LOG_SPARE_SEGMENTS,
            cache_bytes: limits::LOG_CACHE_BYTES,
        }
    }
}

/// Statistics of a [`LogWriter`] since it was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogStats {
    /// Completed `fdatasync`s of segments and the marker.
    pub fsyncs: u64,
    /// Bytes written to segments and the marker.
    pub bytes: u64,
    /// Groups written. Each had one sync for each segment that it touched.
    pub batches: u64,
    /// Writes in these groups.
    pub writes: u64,
    /// Segments made ready. Their syncs are not counted above.
    pub prepared: u64,
}

/// What the log and its writer share: the files, and the number of the last durable write. The
/// number tells the log what it may drop from memory.
#[derive(Debug)]
struct LogShared<F> {
    files: F,
    durable: AtomicU64,
}

impl<F: Files> LogShared<F> {
    fn new(files: F) -> Arc<Self> {
        Arc::new(Self { files, durable: AtomicU64::new(0) })
    }

    fn path(&self, name: &str) -> String {
        path(&self.files, name)
    }

    fn failed(&self, name: &str, action: &str, error: &std::io::Error) -> StorageFailure {
        StorageFailure::io(self.path(name), action, error)
    }
}

fn path<F: Files>(files: &F, name: &str) -> String {
    format!("{}/{name}", files.describe())
}
