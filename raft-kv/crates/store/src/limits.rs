//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

use raft_kv_types::footprint::Footprint;
pub use raft_kv_types::limits::*;

// Keys, values and requests

/// Maximum nesting depth of transactions.
pub const MAX_TXN_DEPTH: usize = 8;
/// Maximum number of ranges in a transaction.
///
/// The search for keys takes time even if there are none, because keys that were deleted lately are
/// skipped one by one.
pub const MAX_TXN_RANGES: usize = 3 * MAX_TXN_OPS;
/// Maximum number of keys that the conditions and ranges of one transaction may read, if the
/// transaction goes through the log. Every [`VALUE_READ_BYTES`] of a value count as another key.
///
/// All members evaluate the conditions, so changing this value changes the meaning of the log.
pub const MAX_TXN_READ_KEYS: u64 = 10_000;
/// Amount of value data that is charged as one additional key in the limits on reads, in bytes.
pub const VALUE_READ_BYTES: usize = 4 * 1024;
/// Maximum amount of data that a transaction, an undo, or a delete that returns previous values may
/// delete or replace, in bytes. Each deleted key counts with its value, [`CHANGE_KEY_COPIES`] times
/// its length, and [`CHANGE_OVERHEAD_BYTES`]. All of this data is held in memory at once. Other
/// deletes have no limit.
pub const MAX_DELETE_BYTES: usize = 32 * 1024 * 1024;
/// Number of earlier deleted keys that cost a command as much as one key that it reads. The store
/// keeps deleted keys for a while, and a search of their range skips them one by one.
pub const SKIPPED_KEYS_PER_READ: u64 = 16;
/// Maximum number of earlier deleted keys that one transaction may skip, or any request of a user
/// that is not an administrator.
pub const MAX_TXN_SKIPPED_KEYS: u64 = MAX_TXN_READ_KEYS * SKIPPED_KEYS_PER_READ;
/// Maximum number of keys that a client without administrator rights may change in one rollback.
/// With authentication enabled, the limit also applies to the client's deletes, transactions and
/// undos, and to the changes since the revision of a rollback point that it creates. Every
/// [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_CLIENT_CHANGED_KEYS: u64 = 10_000;
/// Maximum number of fences.
pub const MAX_FENCES: usize = 1_000;
/// Maximum number of clients whose last response is kept for retries.
pub const MAX_RETRY_CLIENTS: u64 = 10_000;
/// Maximum size of a response that is kept for retries, in bytes. A write with a retry ID is rejected
/// if its response is larger. Puts and single-key deletes that return no value take two bits each.
pub const MAX_RETRY_RESPONSE_BYTES: usize = 8 * 1024;

// Leases

/// Longest time to live of a lease, in seconds; the same as in etcd.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;
/// Shortest time to live of a lease, in seconds. A shorter TTL is raised to this value.
pub const MIN_LEASE_TTL: i64 = 2;
/// Maximum size to which a user that is not an administrator can grow a lease, in bytes. Each key
/// counts with its value, [`CHANGE_KEY_COPIES`] times its length, and [`CHANGE_OVERHEAD_BYTES`].
pub const MAX_CLIENT_LEASE_BYTES: usize = 32 * 1024 * 1024;
/// Maximum total size of the leases that one log entry expires, in bytes. A large lease, which
/// ends in several steps, does not count.
pub const MAX_EXPIRY_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of leases that one log entry expires.
pub const MAX_LEASES_PER_EXPIRY: usize = 256;

// Ranges and watches

/// Size of the recent events that are cached in memory for watchers, in bytes. It is smaller with
/// less than 1 GiB of memory.
pub const RECENT_CHANGES_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of recent changes that one poll of a watcher examines. The hub is locked during
/// the poll.
pub const MAX_POLL_SCAN: usize = 4096;
/// Maximum number of range counts that one node caches.
pub const MAX_CACHED_COUNTS: usize = 256;

// Members, nodes and certificates

/// Maximum number of join tokens.
pub const MAX_JOIN_TOKENS: usize = 1000;
/// Maximum number of nodes with a certificate: members, clients and workers.
pub const MAX_NODES: u64 = 100_000;
/// Maximum number of verified nodes that one change records.
pub const MAX_VERIFIED_NODES_PER_CHANGE: usize = 256;
/// Maximum number of secrets that one change seals again.
pub const MAX_RESEALED_SECRETS_PER_CHANGE: usize = 256;
/// Time after which a new data key is replaced if no quorum has stored it, in seconds.
pub const DATA_KEY_LOST_TIMEOUT: u64 = 15;
/// Maximum length of the last error of a node, in bytes.
pub const MAX_NODE_ERROR_BYTES: usize = 512;
/// Maximum number of former clusters, in a chain of restores, whose client and worker certificates
/// are still accepted.
pub const MAX_PREDECESSORS: usize = 16;
/// Maximum length of a join token's secret, in bytes.
pub const MAX_SECRET_BYTES: usize = 256;

// Users and roles

/// Maximum number of users.
pub const MAX_USERS: u64 = 10_000;
/// Maximum number of roles.
pub const MAX_ROLES: u64 = 10_000;
/// Maximum size of the keys in the permissions of one role, in bytes. Each request of its users reads
/// them.
pub const MAX_ROLE_BYTES: usize = 256 * 1024;
/// Maximum size of the permissions in all roles of one user, in bytes: their keys, and
/// [`PERMISSION_BYTES`] for each.
pub const MAX_USER_PERMISSION_BYTES: usize = 1024 * 1024;
/// Size of a permission without its keys, in bytes.
pub const PERMISSION_BYTES: usize = 64;

// Quota and disk space

/// The default quota of a new cluster for live keys and values, in bytes.
pub const DEFAULT_QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;

// Rollback points and compaction

/// Maximum number of old versions that one compaction step removes between two batches of entries.
pub const COMPACT_STEP_KEYS: usize = 1000;
/// How long a revision that alone exceeds the history's size limit is kept, so that it can still be
/// rolled back. It is compacted earlier if a voter runs short of disk space.
pub const OVERSIZED_REVISION_AGE: std::time::Duration = std::time::Duration::from_secs(3600);
/// Maximum number of rollback points, not counting those created by rollbacks. Computing a
/// difference opens one scan for each.
pub const MAX_POINTS: usize = 512;
/// Clients that are not administrators cannot create rollback points if this many were created on
/// request. The others remain for administrators and schedules.
pub const MAX_CLIENT_POINTS: usize = 256;
/// Number of rollback points created by the rollbacks of one author that are kept.
pub const MAX_UNDO_POINTS: usize = 16;
/// Number of rollback points created by rollbacks that are kept for all authors together.
pub const MAX_ALL_UNDO_POINTS: usize = 64;
/// They may always keep this many bytes.
pub const MIN_POINT_BYTES: u64 = 64 * 1024 * 1024;
/// How long a rollback point that a rollback has created is kept.
pub const UNDO_POINT_LIFETIME: std::time::Duration = std::time::Duration::from_secs(7 * 24 * 3600);
/// Maximum number of schedules for rollback points.
pub const MAX_SCHEDULES: usize = 16;
/// Maximum number of points that one schedule keeps.
pub const MAX_SCHEDULE_KEEP: u32 = 256;
/// Shortest interval of a schedule, in seconds.
pub const MIN_SCHEDULE_SECONDS: u64 = 10;
/// Longest interval of a schedule, in seconds.
pub const MAX_SCHEDULE_SECONDS: u64 = 366 * 24 * 3600;
/// Maximum length of the name of a rollback point, a schedule or an author, in bytes. The names of
/// a schedule's points are 17 bytes longer.
pub const MAX_POINT_NAME_BYTES: usize = 128;
/// Maximum length of the comment on a rollback point, in bytes.
pub const MAX_POINT_COMMENT_BYTES: usize = 1024;
/// Number of keys that one step of a rollback or a large delete processes. Each step is one log
/// entry.
///
/// All members must use the same steps to write the same records, so changing this value changes
/// the meaning of the log.
pub const APPLY_STEP_KEYS: usize = 1024;
/// Size of the keys and values that one step of a large change processes, in bytes. A single larger
/// key gets a step of its own. Changing this value also changes the meaning of the log.
pub const APPLY_STEP_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of keys that are counted for a folder in the tree of keys.
pub const MAX_COUNTED_FOLDER_KEYS: u64 = 1000;
/// Maximum length of the reason for a change, in bytes.
pub const MAX_REASON_BYTES: usize = 256;
/// Maximum number of changes that one page of the history or of a difference examines.
pub const MAX_DIFF_STEPS: u64 = 10_000;
/// Maximum size of the keys and values in one page of the history or of a difference, in bytes. A
/// single larger key has its own page.
pub const MAX_DIFF_PAGE_BYTES: usize = 1024 * 1024;

// Recovery and restore

/// The highest revision that the store can be raised to. It leaves as many revisions above it for
/// later writes.
pub const MAX_RAISED_REVISION: i64 = 1 << 62;
/// Maximum size of the recent changes of leases, nodes, users and settings that a member keeps in
/// memory for archivers, in bytes. An archiver that is further behind gets all these records
/// instead.
pub const MAX_JOURNAL_BYTES: usize = 16 * 1024 * 1024;

const _: () = {
    // Each nested transaction adds two levels, a list and an operation. The outer message adds a
    // few more.
    assert!(2 * MAX_TXN_DEPTH + 7 <= raft_kv_types::codec::MAX_DEPTH as usize);
    // A lease that is too small for steps can always expire in one batch.
    assert!(APPLY_STEP_BYTES <= MAX_EXPIRY_BYTES);
    assert!(MAX_SCHEDULE_KEEP as usize <= MAX_POINTS && MAX_DIFF_PAGE_BYTES < MAX_RESPONSE_BYTES);
    assert!(
        APPLY_STEP_BYTES > Footprint::Change.of(MAX_KEY_BYTES, 2 * MAX_VALUE_BYTES)
            && MAX_POINT_NAME_BYTES < MAX_KEY_BYTES
    );
};

/// The longest error message of an archiver that the cluster stores, in bytes.
pub const MAX_BACKUP_PROBLEM_BYTES: usize = 512;
