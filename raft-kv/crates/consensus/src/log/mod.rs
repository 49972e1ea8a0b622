//! The durable Raft log, which stores this member's entries and votes and proves that they are on
//! disk.
//!
//! The log has two halves. [`RaftLog`] belongs to the Raft thread. It keeps an index and the newest
//! entries in memory, and encodes changes as [`LogWrite`]s. [`LogWriter`] can run on the same
//! thread or on another one. It performs these writes, and returns a [`Durable`] once they are
//! synced. Apart from the files, the halves share only the number of the last durable write.
//!
//! A `Durable` is never created for data that a crash could lose. A log that has lost acknowledged
//! data is never opened as if it were complete. Nothing is written after a write or sync has
//! failed. The *Disk format* page of the documentation explains the design.
//!
//! §3.8 of the thesis specifies what must be on disk, and when.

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
use raft_kv_types::ext::StorageFailureExt;
pub use staged::LogWrite;
pub use verify::{LogSummary, verify};
pub use view::RaftLog;
pub use writer::{Durable, LogWriter};

use crate::files::Files;
use crate::limits;

/// Number of emptied segment files of the Raft log that are kept for reuse. One flush of the state
/// frees about as many.
const LOG_SPARE_SEGMENTS: usize = 16;

/// The sizes of the log's files and cache. Tests and the simulator use small values.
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
            spare_segments: LOG_SPARE_SEGMENTS,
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
    /// The number of write batches. A batch needs one sync for each segment that it touches.
    pub batches: u64,
    /// The number of writes in these batches.
    pub writes: u64,
    /// The number of segments that were prepared for use. Their syncs are not counted above.
    pub prepared: u64,
}

/// The state that the log and its writer share: the files, and the number of the last durable
/// write. That number tells the log which entries it may evict from memory.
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
