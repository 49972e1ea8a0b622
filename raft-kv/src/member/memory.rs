//! Divides the memory of a member among its caches and budgets.

use std::fs;
use std::path::Path;

use raft_kv_engine::flush_schedule::LogRetention;

use crate::limits::{
    DEFAULT_MEMORY_BYTES, MAX_WATCH_MATCHES, MAX_WATCHERS, MEMORY_PER_LOG_ENTRY, MIN_MEMORY_BYTES,
    RECENT_CHANGES_BYTES,
};
use crate::runtime::WatchCapacity;

/// The memory that a member may use, in bytes; at least [`MIN_MEMORY_BYTES`]. It does not include
/// what the program that links it allocates, such as the cache of a controller.
///
/// The [limits](crate::limits) for requests, responses and watchers hold from [`DEFAULT_MEMORY_BYTES`] on,
/// and shrink below that. A quarter of what exceeds the minimum is for a cache of large values. Half
/// of what exceeds the default goes to the block cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory(pub u64);

impl Memory {
    /// The size of a budget that has `full` bytes with the default memory.
    pub fn budget(self, full: usize) -> usize {
        // Even the smallest member needs this for its program and its caches.
        let fixed = MIN_MEMORY_BYTES / 2;
        let spare = self.0.clamp(MIN_MEMORY_BYTES, DEFAULT_MEMORY_BYTES) - fixed;
        (full as u64 * spare / (DEFAULT_MEMORY_BYTES - fixed)) as usize
    }

    /// The size of a cache, a queue or a pool that has its `full` size from 1 GiB on.
    pub fn buffer(self, full: usize) -> usize {
        ((full as u64 * self.0.min(1 << 30)) >> 30) as usize
    }

    /// A flush makes two copies of it, so it has its `full` size only from 2 GiB on.
    pub(crate) fn write_buffer(self, full: usize) -> usize {
        Self(self.0 / 2).buffer(full)
    }

    /// The size of the state's files, whose indexes are built in memory.
    pub(crate) fn file(self, full: u64) -> u64 {
        // Smaller ones would be too many to keep open.
        const MIN_BYTES: u64 = 4 << 20;
        (self.budget(full as usize) as u64).max(MIN_BYTES)
    }

    /// Limits the length of the log, because the location of each entry is kept in memory. These
    /// locations then take less than 5 % of the memory.
    pub(crate) fn limit_log(self, wanted: LogRetention) -> LogRetention {
        wanted.keep_after_snapshot(wanted.keep_after_snapshot.min(self.0 / MEMORY_PER_LOG_ENTRY))
    }

    pub(crate) fn watch_capacity(self) -> WatchCapacity {
        WatchCapacity {
            watchers: self.budget(MAX_WATCHERS),
            matches: self.budget(MAX_WATCH_MATCHES),
            recent_bytes: self.buffer(RECENT_CHANGES_BYTES),
        }
    }

    pub(crate) fn value_cache(self) -> usize {
        (self.0.saturating_sub(MIN_MEMORY_BYTES) / 4) as usize
    }

    pub(crate) fn block_cache(self, usual: usize) -> usize {
        self.buffer(usual * 3 / 2).min(usual)
            + (self.0.saturating_sub(DEFAULT_MEMORY_BYTES) / 2) as usize
    }
}

impl Default for Memory {
    /// [`DEFAULT_MEMORY_BYTES`], or what the machine or the cgroup has if that is less.
    fn default() -> Self {
        Self(
            limits_below(Path::new("/"))
                .into_iter()
                .fold(DEFAULT_MEMORY_BYTES, u64::min)
                .max(MIN_MEMORY_BYTES),
        )
    }
}

/// The memory of the machine, and the limits of the cgroups that contain this process. A missing
/// file means no limit.
fn limits_below(root: &Path) -> Vec<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read("proc/meminfo".as_ref())
        .split_whitespace()
        .nth(1)
        .and_then(|kib| kib.parse::<u64>().ok());
    let mut limits = Vec::from_iter(machine.map(|kib| kib << 10));
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (folder, group, file) = match line.split_once(":/") {
            Some(("0:", group)) => ("sys/fs/cgroup", group, "memory.max"),
            Some((kind, group)) if kind.ends_with(":memory") => {
                ("sys/fs/cgroup/memory", group, "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let limit =
            |group| read(&Path::new(folder).join(group).join(file)).trim().parse::<u64>().ok();
        limits.extend(Path::new(group).ancestors().filter_map(limit));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::*;

    #[test]
    fn the_limit_of_an_outer_cgroup_counts() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("proc/meminfo", "MemTotal: 8 kB\n"),
            ("proc/self/cgroup", "0::/pod/member\n"),
            ("sys/fs/cgroup/pod/member/memory.max", "max\n"),
            ("sys/fs/cgroup/pod/memory.max", "5000\n"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(limits_below(root.path()), [8192, 5000]);
    }

    #[test]
    fn the_largest_request_fits_into_the_smallest_memory() {
        let least = Memory(MIN_MEMORY_BYTES);
        assert!(least.budget(MAX_OPEN_REQUEST_BYTES) >= 4 * MAX_JSON_REQUEST_BYTES);
        assert!(least.budget(MAX_WORKER_REQUEST_BYTES) >= 2 * MAX_CLIENT_MESSAGE_BYTES);
        assert!(least.buffer(MAX_WAITING_BYTES) >= 8 * MAX_REQUEST_BYTES);
        assert!(least.watch_capacity().watchers >= 8 * 2 * MAX_KEY_BYTES / WATCHER_KEY_BYTES);
    }
}
