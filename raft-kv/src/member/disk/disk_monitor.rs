//! Free disk space of a member, and when it is low.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_rocks::state::StateOptions;
use raft_kv_types::error::Rejection;

use crate::limits::{
    DISK_CHECK_INTERVAL, DISK_SHARES, LOW_DISK_CHECK_INTERVAL, MIN_KEPT_LOG_BYTES,
};
use crate::member::config::{FreeSpace, Tuning};

/// The disk of a data directory.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    pub(crate) folder: PathBuf,
    source: FreeSpace,
    reserve: u64,
    least: u64,
    /// The result of the last check.
    last: Mutex<Option<DiskStatus>>,
}

/// The result of one check, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiskStatus {
    pub(crate) free: u64,
    pub(crate) reserve: u64,
    /// What the log may take, and what the history may take.
    pub(crate) share: u64,
    /// The size of the files of the log.
    pub(crate) log_bytes: u64,
}

impl DiskStatus {
    /// Whether the alarm should be raised, given whether it is `raised` now.
    pub(crate) fn is_low(self, raised: bool) -> bool {
        // Clearing needs a quarter more than the reserve, so that the next writes do not raise the
        // alarm again.
        let enough =
            if raised { self.reserve.saturating_add(self.reserve / 4) } else { self.reserve };
        self.free < enough
    }

    /// Whether what is only kept for convenience should be given up, so that the alarm is not
    /// raised.
    pub(crate) fn is_short(self) -> bool {
        self.free < self.reserve.saturating_mul(2)
    }

    /// The options of the state for this disk, so that a compaction fits into its reserve.
    pub(crate) fn limit_state(self, wanted: StateOptions) -> StateOptions {
        wanted.with_room(self.share / 5 * 4)
    }

    /// The limits on the log for this disk.
    pub(crate) fn limit_log(self, wanted: LogRetention) -> LogRetention {
        let share = self.share.max(MIN_KEPT_LOG_BYTES);
        let flush_bytes = wanted.flush_bytes.min(usize::try_from(share / 2).unwrap_or(usize::MAX));
        wanted.flush_bytes(flush_bytes).keep_at_most_bytes(wanted.keep_at_most_bytes.min(share))
    }

    /// The pause before the next check.
    pub(crate) fn pause(self) -> Duration {
        if self.free < self.reserve.saturating_mul(4) {
            LOW_DISK_CHECK_INTERVAL
        } else {
            DISK_CHECK_INTERVAL
        }
    }
}

impl DiskMonitor {
    pub(crate) fn new(folder: &Path, tuning: &Tuning) -> Self {
        Self {
            folder: folder.to_owned(),
            source: tuning.free_space.clone(),
            reserve: tuning.disk_reserve_bytes,
            least: tuning.log_segment_bytes.saturating_mul(2),
            last: Mutex::default(),
        }
    }

    /// The result of the last check.
    pub(crate) fn last(&self) -> Option<DiskStatus> {
        *self.last.lock()
    }

    /// The free space now, in bytes, which may block. A file system that does not tell sets no limit.
    pub(crate) fn free(&self) -> u64 {
        self.measure().map_or(u64::MAX, |status| status.free)
    }

    /// Checks whether `bytes` more fit without using the reserve that the log needs. Reads the file
    /// system, so it may block.
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), Rejection> {
        // If the free space can't be read, accept the data. The writes will fail if the disk is
        // full.
        let Ok(DiskStatus { free, reserve, .. }) = self.measure() else { return Ok(()) };
        // A snapshot may use the reserve except for the part that the log needs in the meantime.
        let needed = bytes.saturating_add(reserve.min(self.least));
        if needed > free { Err(Rejection::InsufficientDiskSpace { needed, free }) } else { Ok(()) }
    }

    /// Reads the free space now, which may block.
    pub(crate) fn measure(&self) -> io::Result<DiskStatus> {
        let (free, total) = match &self.source {
            FreeSpace::Custom(free) => (free(), u64::MAX),
            FreeSpace::FileSystem => {
                let found = rustix::fs::statvfs(&self.folder)?;
                (
                    found.f_bavail.saturating_mul(found.f_frsize),
                    found.f_blocks.saturating_mul(found.f_frsize),
                )
            }
        };
        // Files come and go while they are listed.
        let log_files = std::fs::read_dir(self.folder.join("log")).into_iter().flatten();
        let status = DiskStatus {
            free,
            reserve: reserve(self.reserve, total, self.least),
            share: total / DISK_SHARES,
            log_bytes: log_files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum(),
        };
        *self.last.lock() = Some(status);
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

    fn status(free: u64) -> DiskStatus {
        DiskStatus { free, reserve: 100, ..DiskStatus::default() }
    }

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
    fn alarm_has_two_thresholds() {
        let check =
            |free, raised, expect| assert_eq!(status(free).is_low(raised), expect, "{free}");
        check(100, false, false);
        check(99, false, true);
        check(124, true, true);
        check(125, true, false);
        check(0, true, true);
        // Between the thresholds the alarm keeps its state.
        check(110, false, false);
        check(110, true, true);
    }

    #[test]
    fn checks_are_frequent_when_space_is_low() {
        assert_eq!(status(399).pause(), LOW_DISK_CHECK_INTERVAL);
        assert_eq!(status(400).pause(), DISK_CHECK_INTERVAL);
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
