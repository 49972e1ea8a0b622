//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

use std::time::Duration;

pub use raft_kv_consensus::limits::*;
pub use raft_kv_store::limits::*;

// Leases

/// Maximum number of leases. The limit is lower with less than 1 GiB of memory. A single client can
/// hold at most half of the leases. Only members can exceed the limit, for example for worker
/// sessions.
pub const MAX_LEASES: usize = 500_000;

// Ranges and watches

/// Maximum size of the events in one message to a watcher, in bytes. A single larger revision has
/// its own message.
pub const WATCH_BATCH_BYTES: usize = 1024 * 1024;

// Quota and disk space

/// How often a member checks its free disk space.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member checks its free disk space when less than 1 GiB or four reserves are free.
pub const LOW_DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A member pauses when its free disk space falls below this many bytes, or below a quarter of its
/// reserve if that is less.
pub const MAX_PAUSE_FLOOR_BYTES: u64 = 64 * 1024 * 1024;
/// Disk space must be short for this long before the cluster shrinks its history.
pub const LASTING_DISK_SHORTAGE: Duration = Duration::from_secs(10);

// Recovery and restore

/// How much the revision is increased if the clock does not yield a higher revision. This covers a
/// week of 1,500 writes per second.
pub const RECOVERY_REVISIONS: i64 = 1_000_000_000;
/// How much the term is increased if the clock does not yield a higher term. This covers 30 years
/// of one election per second.
pub const RECOVERY_TERMS: u64 = 1_000_000_000;

// Snapshots between members

/// The leader keeps extra log entries for a member that catches up from a snapshot, unless the
/// member has made no progress for this long.
pub const CATCH_UP_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A member that is behind is reported as too slow if its lag has not shrunk within this time.
pub const LAG_TREND_INTERVAL: Duration = Duration::from_secs(30);

// The Raft log and its clock

/// Maximum number of requests that are combined into one log entry.
pub const MAX_ENTRY_BATCH_REQUESTS: usize = 256;
/// Maximum number of local requests that wait for a response on one node.
pub const MAX_WAITING_REQUESTS: usize = 32 * 1024;
/// Maximum size of the local requests that wait for a response on one node, in bytes. Each request
/// is charged its size plus `WAITING_REQUEST_BYTES`. A single caller can use half of this budget,
/// after which its requests wait.
pub const MAX_WAITING_BYTES: usize = 64 * 1024 * 1024;
/// Duration of one tick of Raft's clock.
pub const TICK: Duration = Duration::from_millis(50);
/// The default and minimum time without a leader before an election.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest election timeout that can be set.
pub const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

const _: () = assert!(ELECTION_TIMEOUT.as_millis() == TICK.as_millis() * ELECTION_TICKS as u128);
