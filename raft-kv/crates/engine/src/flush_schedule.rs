//! Decides when the state is flushed: after enough bytes or time, after a change that must survive
//! a crash, and to erase data that is sealed with a retired key.

use std::time::Duration;

use raft_kv_types::{Index, SnapshotMeta, setters};

/// The interval between two attempts to erase data sealed with a retired key.
const ERASE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// When the state is flushed, and how many log entries are kept after that. The defaults suit
/// production. Smaller values make a test reach flushes and snapshots sooner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRetention {
    /// Bytes of unflushed log entries that trigger a flush.
    pub flush_bytes: usize,
    /// The longest time before unflushed entries are flushed.
    pub flush_after: Duration,
    /// Log entries kept behind the flushed state, for followers that lag slightly. The quota limits
    /// their size.
    pub keep_for_followers: Index,
    /// The most entries kept for a follower that is far behind but responds.
    pub keep_at_most: Index,
    /// The most bytes of entries kept for such a follower.
    pub keep_at_most_bytes: u64,
    /// The most entries kept for a follower that is catching up from a snapshot. This replaces the
    /// two limits above. Each entry takes 24 bytes of memory.
    pub keep_after_snapshot: Index,
}

setters!(LogRetention {
    flush_bytes: usize,
    flush_after: Duration,
    keep_for_followers: Index,
    keep_at_most: Index,
    keep_at_most_bytes: u64,
    keep_after_snapshot: Index,
});

impl Default for LogRetention {
    fn default() -> Self {
        Self {
            flush_bytes: 64 * 1024 * 1024,
            flush_after: Duration::from_secs(60),
            keep_for_followers: 5_000,
            keep_at_most: 200_000,
            keep_at_most_bytes: 2 * 1024 * 1024 * 1024,
            keep_after_snapshot: 8_000_000,
        }
    }
}

/// Tracks the changes applied since the last flush, and the flush in progress.
#[derive(Debug, Default)]
pub(crate) struct FlushSchedule {
    pub(crate) retention: LogRetention,
    /// The quota of the applied state.
    pub(crate) quota: Option<u64>,
    /// The last entry that a flush has covered since the process started.
    pub(crate) flushed: SnapshotMeta,
    unflushed_bytes: usize,
    last_flush: Duration,
    pub(crate) running: Option<Flush>,
    /// Since the last flush began, something was applied that must be flushed at the next tick.
    is_requested: bool,
    /// Whether the write buffer is nearly full. A flush is then running, or is about to start.
    pub(crate) is_overdue: bool,
}

/// One flush of the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flush {
    Plain,
    /// A flush that also erases data sealed with a retired key from the state's files.
    Rewrite,
}

impl FlushSchedule {
    /// Counts applied entries. A shortage of memory requests a flush, unless a running flush may
    /// already relieve it.
    pub(crate) fn applied(&mut self, bytes: usize, is_memory_short: bool) {
        self.unflushed_bytes += bytes;
        self.is_requested |= is_memory_short && self.running.is_none();
    }

    /// Requests a flush as soon as no other flush is running.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Whether a job should wait for a flush. It must not wait for a rewrite, which may in turn be
    /// waiting for a slow reader.
    pub(crate) fn holds_back_jobs(&self) -> bool {
        self.is_overdue && self.running != Some(Flush::Rewrite)
    }

    /// Starts a flush if it is time for one.
    pub(crate) fn start_if_due(&mut self, now: Duration, must_erase: bool) -> Option<Flush> {
        let since = now.saturating_sub(self.last_flush);
        let is_due = self.unflushed_bytes >= self.retention.flush_bytes
            || (since >= self.retention.flush_after && self.unflushed_bytes > 0);
        // The last attempt left some data behind, or this member restarted before it was complete.
        let is_erase_due = must_erase && since >= ERASE_RETRY_INTERVAL;
        if self.running.is_some() || !(is_due || self.is_requested || is_erase_due) {
            return None;
        }

        self.is_requested = false;
        self.running = Some(if must_erase { Flush::Rewrite } else { Flush::Plain });
        self.running
    }

    /// Ends the running flush, and returns it.
    pub(crate) fn finish(&mut self, now: Duration) -> Option<Flush> {
        self.unflushed_bytes = 0;
        self.is_overdue = false;
        self.last_flush = now;
        self.running.take()
    }
}
