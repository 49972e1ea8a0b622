//! Measures a member's disk. The engine's `disk` module decides on the consequences.

use std::io;
use std::path::{Path, PathBuf};

use raft_kv_engine::disk::DiskMeasurement;
use raft_kv_rocks::state::StateDb;
use raft_kv_types::error::Rejection;
use rustix::fs::StatVfs;
use tokio::sync::watch;

use crate::internal_limits::{DISK_RESERVE_BYTES, LOG_SEGMENT_BYTES, MIN_VOLUME_BYTES};
use crate::member::config::{FreeSpace, Tuning};

/// A free inode counts as this many free bytes, so that a file system that runs out of inodes is
/// treated like any other full disk.
const BYTES_PER_INODE: u64 = LOG_SEGMENT_BYTES;

/// The disk of a data directory.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    pub(crate) dir: PathBuf,
    source: FreeSpace,
    reserve: u64,
    /// The result of the last check.
    last: watch::Sender<Option<DiskStatus>>,
}

/// The result of one check, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiskStatus {
    pub(crate) free: u64,
    pub(crate) reserve: u64,
    /// The size of the files of the log.
    pub(crate) log_bytes: u64,
}

impl DiskMonitor {
    pub(crate) fn new(dir: &Path, tuning: &Tuning) -> Self {
        Self {
            dir: dir.to_owned(),
            source: tuning.free_space.clone(),
            reserve: tuning.disk_reserve_bytes,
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
        // Read the unflushed bytes first, so that a concurrent flush is counted twice rather than
        // not at all.
        let unflushed = state.unflushed_bytes();
        let DiskStatus { free, reserve, .. } = self.measure()?;
        Ok(DiskMeasurement { available: free.saturating_sub(unflushed), reserve })
    }

    /// Logs a warning if the volume is too small for the guarantees about disk space.
    pub(crate) fn warn_of_small_volume(&self) {
        // A background task reports a disk that cannot be measured.
        let Ok(DiskStatus { reserve, .. }) = self.measure() else { return };
        if reserve < self.reserve.min(DISK_RESERVE_BYTES) {
            tracing::warn!(
                reserve,
                "this volume is smaller than {} GiB, so the cluster's own data may fill it and stop \
                 this member; use a larger volume in production",
                MIN_VOLUME_BYTES >> 30
            );
        }
    }

    /// Checks whether a snapshot of `bytes` fits. Reads the file system, so it may block.
    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), Rejection> {
        // If the free space can't be read, accept the data. The writes will fail if the disk is
        // full.
        let Ok(DiskStatus { free, reserve, .. }) = self.measure() else { return Ok(()) };

        // A snapshot may use most of the reserve, because it frees the space of the old state.
        let needed = bytes.saturating_add(reserve / 8);
        if needed > free { Err(Rejection::InsufficientDiskSpace { needed, free }) } else { Ok(()) }
    }

    /// Reads the free space now, which may block.
    pub(crate) fn measure(&self) -> io::Result<DiskStatus> {
        let (free, total) = match &self.source {
            FreeSpace::Custom(free) => (free(), u64::MAX),
            FreeSpace::FileSystem => free_and_total(&rustix::fs::statvfs(&self.dir)?),
        };

        // Files come and go while they are listed.
        let log_files = std::fs::read_dir(self.dir.join("log")).into_iter().flatten();
        let status = DiskStatus {
            free,
            reserve: reserve(self.reserve, total),
            log_bytes: log_files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum(),
        };

        self.last.send_replace(Some(status));
        Ok(status)
    }
}

/// The free space and the size of a file system, in bytes.
fn free_and_total(stats: &StatVfs) -> (u64, u64) {
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);

    // File systems that create inodes on demand report that they have none.
    let by_inodes =
        if stats.f_files == 0 { u64::MAX } else { stats.f_favail.saturating_mul(BYTES_PER_INODE) };
    (bytes(stats.f_bavail).min(by_inodes), bytes(stats.f_blocks))
}

/// The reserve on a file system of `total` bytes.
fn reserve(wanted: u64, total: u64) -> u64 {
    // A file system's own structures take a few percent of its volume.
    let is_large_enough = total >= MIN_VOLUME_BYTES / 8 * 7;
    let share = total / (MIN_VOLUME_BYTES / DISK_RESERVE_BYTES);
    wanted.min(if is_large_enough { share.max(DISK_RESERVE_BYTES) } else { share })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn the_reserve_shrinks_only_below_the_minimum_volume() {
        let in_mebibytes = |total: u64| reserve(DISK_RESERVE_BYTES, total << 20) >> 20;
        assert_eq!([1 << 20, 4096, 3900, 320].map(in_mebibytes), [1024, 1024, 1024, 80]);
    }

    #[test]
    fn a_lack_of_inodes_counts_as_a_lack_of_space() {
        let free = |f_files, f_favail| {
            let real = rustix::fs::statvfs(".").unwrap();
            free_and_total(&StatVfs { f_bavail: 1 << 30, f_frsize: 1, f_files, f_favail, ..real }).0
        };
        assert_eq!(free(1000, 1000), 1 << 30);
        assert_eq!(free(1000, 2), 2 * BYTES_PER_INODE);
        assert_eq!(free(0, 0), 1 << 30);
    }

    #[test]
    fn free_space_comes_from_the_file_system() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskMonitor::new(dir.path(), &Tuning::default());
        assert_eq!(disk.last(), None);
        let status = disk.measure().unwrap();
        assert_eq!(disk.last(), Some(status));
        assert!(status.free > 0 && status.reserve > 0);
        let missing = DiskMonitor::new(&dir.path().join("none"), &Tuning::default());
        assert_eq!(missing.measure().unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn snapshots_that_fill_the_disk_are_rejected() {
        let disk = |free: u64| {
            let free_space = FreeSpace::Custom(Arc::new(move || free));
            let tuning = Tuning { free_space, disk_reserve_bytes: 1600, ..Tuning::default() };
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
