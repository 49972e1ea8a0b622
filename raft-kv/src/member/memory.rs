//! A member's memory limit, and the settings of its caches and budgets that follow from it. The
//! division itself is in `memory_shares`.

use std::fs;
use std::path::Path;

use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_net::PoolSizes;
use raft_kv_rocks::state::StateOptions;

use super::memory_shares::MemoryShare;
use crate::internal_limits::{
    DEFAULT_MEMORY_BYTES, MAX_HANDSHAKES, MAX_LEASES, MAX_WAITING_BYTES, MAX_WATCHERS,
    MIN_MEMORY_BYTES, WATCHER_KEY_BYTES,
};
use crate::threads::WatchCapacity;

/// A search of the history notes at most this many revisions for a watcher, divided by the number
/// of the node's watchers. It continues when they are delivered.
const MAX_WATCH_MATCHES: usize = 4 * 1024 * 1024;
/// While a member catches up from a snapshot, the leader's log keeps at most one entry for every so
/// many bytes of the leader's memory.
const MEMORY_PER_LOG_ENTRY: u64 = 512;
/// The memory for the timer of one lease, in bytes.
const LEASE_BYTES: usize = 64;
/// The memory that each turn for a handshake stands for, in bytes. A slow handshake continues
/// without its turn, and joins and enrollments have limits of their own. For each turn, about 16
/// such connections of 24 KiB can therefore exist on the two ports.
const HANDSHAKE_TURN_BYTES: usize = 16 * 24 * 1024;
/// A flush makes two copies of the write buffer.
const WRITE_BUFFER_COPIES: usize = 3;
/// The number of reads without a reservation that are expected to be at their largest at once.
const CONCURRENT_READS: usize = 4;

/// The memory that a member may use, in bytes; at least [`MIN_MEMORY_BYTES`]. It does not include
/// what the program that links it allocates, such as the cache of a controller.
///
/// The memory is divided into [shares](MemoryShare). With less than [`DEFAULT_MEMORY_BYTES`], a
/// member serves fewer connections, watches and concurrent requests, but it accepts requests of the
/// same size. Memory beyond the default mostly goes to the caches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory(pub u64);

impl Memory {
    /// Returns the size of one share of this memory, in bytes.
    pub fn share(self, share: MemoryShare) -> usize {
        share.bytes_of(self.0) as usize
    }

    pub(crate) fn pool_sizes(self) -> PoolSizes {
        let handshakes = self.share(MemoryShare::Handshakes) / HANDSHAKE_TURN_BYTES;
        PoolSizes {
            connections: self.share(MemoryShare::Connections),
            windows: self.share(MemoryShare::ReceiveWindows),
            requests: self.share(MemoryShare::Requests),
            streams: self.share(MemoryShare::Streams),
            worker_requests: self.share(MemoryShare::WorkerRequests),
            response_building: self.share(MemoryShare::ResponseBuilding),
            large_responses: self.share(MemoryShare::LargeResponses),
            small_responses: self.share(MemoryShare::SmallResponses),
            worker_updates: self.share(MemoryShare::WorkerUpdates),
            spare: self.share(MemoryShare::Spare),
            handshakes: handshakes.min(MAX_HANDSHAKES),
        }
    }

    pub(crate) fn state_options(self) -> StateOptions {
        let usual = StateOptions::default();
        // A compaction builds the index of its output file in memory. With long keys, the index can
        // be as large as the file.
        let file_bytes = self.share(MemoryShare::Compactions) / usual.background_jobs as usize;

        StateOptions {
            block_cache_bytes: self.share(MemoryShare::BlockCache),
            value_cache_bytes: self.share(MemoryShare::ValueCache),
            write_buffer_bytes: self.share(MemoryShare::WriteBuffer) / WRITE_BUFFER_COPIES,
            file_bytes: file_bytes as u64,
            ..usual
        }
    }

    pub(crate) fn watch_capacity(self) -> WatchCapacity {
        let watchers = (self.share(MemoryShare::Watches) / WATCHER_KEY_BYTES).min(MAX_WATCHERS);
        WatchCapacity {
            watchers,
            matches: MAX_WATCH_MATCHES * watchers / MAX_WATCHERS,
            recent_bytes: self.share(MemoryShare::EventCache),
        }
    }

    pub(crate) fn max_leases(self) -> usize {
        (self.share(MemoryShare::Leases) / LEASE_BYTES).min(MAX_LEASES)
    }

    /// The size of the requests that may be on their way through Raft, in bytes. The rest of Raft's
    /// share is for the entries that are being applied, and for the index of the log.
    pub(crate) fn proposal_bytes(self) -> usize {
        (self.share(MemoryShare::Raft) / 3 * 2).min(MAX_WAITING_BYTES)
    }

    /// The size of the writes that may wait for a rollback or a large delete, in bytes. They count
    /// as requests, and must leave room for the requests that can continue.
    pub(crate) fn blocked_write_bytes(self) -> usize {
        self.share(MemoryShare::Requests) / 2
    }

    /// How much a request may read without reserving memory, in bytes.
    pub(crate) fn unreserved_read_bytes(self) -> usize {
        self.share(MemoryShare::Reads) / CONCURRENT_READS
    }

    /// Limits the length of the log, because the location of each entry is kept in memory. These
    /// locations then take less than 5 % of the memory.
    pub(crate) fn limit_log(self, wanted: LogRetention) -> LogRetention {
        wanted.keep_after_snapshot(wanted.keep_after_snapshot.min(self.0 / MEMORY_PER_LOG_ENTRY))
    }
}

impl Default for Memory {
    /// [`DEFAULT_MEMORY_BYTES`]. On Linux, it is the memory of the machine or the limit of the cgroup
    /// if that is less.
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
        let (dir, group, file) = match line.split_once(":/") {
            Some(("0:", group)) => ("sys/fs/cgroup", group, "memory.max"),
            Some((kind, group)) if kind.ends_with(":memory") => {
                ("sys/fs/cgroup/memory", group, "memory.limit_in_bytes")
            }
            _ => continue,
        };

        let limit = |group| read(&Path::new(dir).join(group).join(file)).trim().parse::<u64>().ok();
        limits.extend(Path::new(group).ancestors().filter_map(limit));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal_limits::*;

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
    fn the_default_memory_reaches_the_documented_limits() {
        let memory = Memory(DEFAULT_MEMORY_BYTES);
        let pool = memory.pool_sizes();

        assert!(pool.connections + pool.spare >= MAX_CLIENT_CONNECTIONS * CLIENT_CONNECTION_BYTES);
        assert_eq!(pool.handshakes, MAX_HANDSHAKES);
        assert_eq!(memory.watch_capacity().watchers, MAX_WATCHERS);
        assert_eq!(memory.max_leases(), MAX_LEASES);
        assert_eq!(memory.unreserved_read_bytes(), MAX_RANGE_BYTES);
        assert_eq!(memory.share(MemoryShare::EventCache), RECENT_CHANGES_BYTES);
        assert_eq!(memory.share(MemoryShare::LogCache), LOG_CACHE_BYTES);
    }

    #[test]
    fn the_largest_request_fits_into_the_smallest_memory() {
        let least = Memory(MIN_MEMORY_BYTES);
        let pool = least.pool_sizes();

        // Nothing can be borrowed when the other shares have taken the spare memory.
        assert!(pool.requests >= 4 * MAX_JSON_REQUEST_BYTES);
        assert!(pool.worker_requests >= 2 * MAX_CLIENT_MESSAGE_BYTES);
        assert!(pool.response_building.min(pool.large_responses) >= MAX_RESPONSE_BYTES);
        assert!(least.unreserved_read_bytes() >= MAX_REQUEST_BYTES);
        assert!(least.proposal_bytes() >= 8 * MAX_REQUEST_BYTES);
        assert!(least.watch_capacity().watchers >= 8 * 2 * MAX_KEY_BYTES / WATCHER_KEY_BYTES);
    }
}
