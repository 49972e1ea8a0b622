//! Measures a member's disk, and adapts the sizes of the log and the state to it.

use std::io;
use std::path::{Path, PathBuf};

use raft_kv_consensus::log::LogOptions;
use raft_kv_engine::disk::DiskMeasurement;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_types::error::Rejection;
use tokio::sync::watch;

use crate::limits::{DISK_SHARES, MIN_KEPT_LOG_BYTES};
use crate::member::config::{FreeSpace, Tuning};

/// The size of a log segment on the smallest disks, in bytes. The largest entry fits into one
/// segment.
const MIN_SEGMENT_BYTES: u64 = 2 << 20;
/// The bytes that a compaction may write on the smallest disks: a quarter of their reserve.
const MIN_COMPACTION_BYTES: u64 = 8 << 20;

/// The disk of a data directory.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    pub(crate) dir: PathBuf,
    source: FreeSpace,
    reserve: u64,
    least: u64,
    /// The result of the last check.
    last: watch::Sender<Option<DiskStatus>>,
}

/// The result of one check, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiskStatus {
    pub(crate) free: u64,
    pub(crate) reserve: u64,
    /// The space that the log and the history may each take.
    pub(crate) share: u64,
    /// The size of the files of the log.
    pub(crate) log_bytes: u64,
}

impl DiskStatus {
    /// The options of the state for this disk. A compaction may write a fortieth of the disk, which
    /// on a small disk is a quarter of the reserve.
    pub(crate) fn limit_state(self, wanted: StateOptions) -> StateOptions {
        wanted.with_compaction_bytes((self.share / 5).max(MIN_COMPACTION_BYTES))
    }

    /// The options of the log for this disk. A segment is allocated all at once and several are kept
    /// for reuse, so each must be a small part of the reserve.
    pub(crate) fn limit_segments(self, wanted: LogOptions) -> LogOptions {
        let largest = 1 << (self.reserve / 16).max(MIN_SEGMENT_BYTES).ilog2();
        LogOptions { segment_bytes: wanted.segment_bytes.min(largest), ..wanted }
    }

    /// The limits on the log for this disk.
    pub(crate) fn limit_log(self, wanted: LogRetention) -> LogRetention {
        let share = self.share.max(MIN_KEPT_LOG_BYTES);
        let flush_bytes = wanted.flush_bytes.min(usize::try_from(share / 2).unwrap_or(usize::MAX));
        wanted.flush_bytes(flush_bytes).keep_at_most_bytes(wanted.keep_at_most_bytes.min(share))
    }
}

impl DiskMonitor {
    pub(crate) fn new(dir: &Path, tuning: &Tuning) -> Self {
        Self {
            dir: dir.to_owned(),
            source: tuning.free_space.clone(),
            reserve: tuning.disk_reserve_bytes,
            least: tuning.log_segment_bytes.saturating_mul(2),
            last: watch::Sender::new(None),
        }
    }

    /// The result of the last check.
    pub(crate) fn last(&self) -> Option<DiskStatus> {
        *self.last.borrow()
    }

    /// Returns a receiver that is notified of each check.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<DiskStatus>> {
        self.last.subscribe()
    }

    /// Measures the disk together with what `state` is about to write to it. This may block.
    pub(crate) fn measure_for(&self, state: &StateDb) -> io::Result<DiskMeasurement> {
        let by_table = state.compaction_space().map_err(io::Error::other)?;
        let compaction_bytes = by_table.iter().map(|table| table.bytes).max().unwrap_or(0);
        let compaction_backlog = by_table.iter().map(|table| table.backlog).max().unwrap_or(0);

        // Read the unflushed bytes first, so that a concurrent flush is counted twice rather than
        // not at all.
        let unflushed = state.unflushed_bytes();
        let DiskStatus { free, reserve, share, .. } = self.measure()?;

        let available = free.saturating_sub(unflushed);
        Ok(DiskMeasurement {
            available,
            reserve,
            compaction_bytes,
            compaction_backlog,
            history_share: share,
        })
    }

    /// Checks whether `bytes` more fit without using the reserve that the log needs. Reads the file
    /// system, so it may block.
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), Rejection> {
        // If the free space can't be read, accept the data. The writes will fail if the disk is
        // full.
        let Ok(DiskStatus { free, reserve, .. }) = self.measure() else { return Ok(()) };

        // A snapshot may use the reserve except for the part that the log needs in the meantime.
        let needed = bytes.saturating_add((reserve / 4).min(self.least));
        if needed > free { Err(Rejection::InsufficientDiskSpace { needed, free }) } else { Ok(()) }
    }

    /// Reads the free space now, which may block.
    pub(crate) fn measure(&self) -> io::Result<DiskStatus> {
        let (free, total) = match &self.source {
            FreeSpace::Custom(free) => (free(), u64::MAX),
            FreeSpace::FileSystem => {
                let stats = rustix::fs::statvfs(&self.dir)?;
                (
                    stats.f_bavail.saturating_mul(stats.f_frsize),
                    stats.f_blocks.saturating_mul(stats.f_frsize),
                )
            }
        };

        // Files come and go while they are listed.
        let log_files = std::fs::read_dir(self.dir.join("log")).into_iter().flatten();
        let status = DiskStatus {
            free,
            reserve: reserve(self.reserve, total, self.least),
            share: total / DISK_SHARES,
            log_bytes: log_files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum(),
        };

        self.last.send_replace(Some(status));
        Ok(status)
    }
}

/// The reserve for a disk of `total` bytes.
fn reserve(wanted: u64, total: u64, least: u64) -> u64 {
    wanted.min(total / 10).max(least)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn reserve_depends_on_the_disk_size() {
        let check =
            |wanted, total, least, expect| assert_eq!(reserve(wanted, total, least), expect);
        check(256, 10_000, 32, 256);
        check(256, 1_000, 32, 100);
        check(256, 100, 32, 32);
        check(256, u64::MAX, 32, 256);
    }

    #[test]
    fn free_space_comes_from_the_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskMonitor::new(dir.path(), &Tuning::default());
        assert_eq!(disk.last(), None);
        let status = disk.measure().unwrap();
        assert_eq!(disk.last(), Some(status));
        assert!(status.reserve >= disk.least);
        let missing = DiskMonitor::new(&dir.path().join("none"), &Tuning::default());
        assert_eq!(missing.measure().unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn snapshots_that_fill_the_disk_are_rejected() {
        let disk = |free: u64| {
            let free_space = FreeSpace::Custom(Arc::new(move || free));
            let tuning = Tuning { free_space, log_segment_bytes: 100, ..Tuning::default() };
            DiskMonitor::new(Path::new("."), &tuning)
        };
        assert_eq!(disk(1200).check_space(1000), Ok(()));
        assert_eq!(
            disk(1199).check_space(1000),
            Err(Rejection::InsufficientDiskSpace { needed: 1200, free: 1199 })
        );
        assert!(disk(u64::MAX - 1).check_space(u64::MAX).is_err());
    }
}
