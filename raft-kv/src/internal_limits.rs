//! The limits and timeouts that several modules of this crate or of the server share, together with
//! the limits of the inner crates. They can change in any release. The public limits are in
//! [`limits`](crate::limits).

use std::time::Duration;

pub use raft_kv_engine::limits::*;
pub use raft_kv_net::limits::*;
pub use raft_kv_orchestration::limits::*;
pub use raft_kv_rocks::limits::*;
pub use raft_kv_types::footprint::Footprint;

// Keys, values and requests

/// Timeout of a rollback. Its duration depends on the amount of changes since the point.
pub const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Longest timeout that a request may have.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

// Ranges and watches

/// Maximum number of watchers on a node. The limit is lower with less than 4 GiB of memory. One
/// caller can have half of them. Every [`WATCHER_KEY_BYTES`] of a watcher's range count as another watcher.
pub const MAX_WATCHERS: usize = 200_000;
/// Size of the part of a watcher's key and range end that counts as one more watcher, in bytes.
pub const WATCHER_KEY_BYTES: usize = 1024;
/// Replication lag at which a member closes its watches and other streams, so that their clients
/// fail over. The threshold is at least three election timeouts. The member's `max-lag` setting
/// overrides it.
pub const MAX_STREAM_LAG: Duration = Duration::from_secs(5);
/// A member that lags still serves a new stream for this long.
pub const MIN_STREAM_DURATION: Duration = Duration::from_secs(2);
/// A range read that needs at most so many keys, all of them in memory, is not passed to another
/// thread. Every [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_BRIEF_READ_KEYS: u64 = 256;
/// A range read or read-only transaction that needs more keys than this is a large read. Every
/// [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_SHORT_READ_KEYS: u64 = 16_000;
/// Size of one part of a streamed range, in bytes. A single larger key has its own part.
pub const RANGE_CHUNK_BYTES: usize = 1024 * 1024;
/// Maximum number of keys in one part of a streamed range.
pub const MAX_RANGE_CHUNK_KEYS: usize = 10_240;

// Members, nodes and certificates

/// How long a member with a cluster token listens for members of an existing cluster before it
/// helps to create one.
pub const LISTEN_BEFORE_CREATE: Duration = Duration::from_secs(5);
/// How long a join token is valid if no other time was requested.
pub const JOIN_TOKEN_VALIDITY: Duration = Duration::from_secs(24 * 3600);
/// In the long run, a node can renew its certificate at one member only once in this time.
pub const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of renewals that a node can make in quick succession.
pub const RENEWAL_BURST: u32 = 10;
/// An external signer that takes longer is killed.
pub const SIGNER_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum lag after which a member can be told to reject reads.
pub const MIN_MAX_LAG: Duration = Duration::from_millis(100);

// Users and roles

/// The shortest such time that can be set.
pub const MIN_AUTH_TOKEN_TTL: Duration = Duration::from_secs(1);
/// While authentication is enabled, a stream of watches or lease renewals is closed after this time
/// without a valid login.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

// Quota and disk space

/// Free space that a quorum of the voters must have before the cluster accepts new data, in bytes.
/// Deletes and RocksDB's compactions need it.
pub const DISK_RESERVE_BYTES: u64 = 1024 * 1024 * 1024;
/// Minimum size of a member's volume, in bytes. On a smaller volume, the reserve shrinks in
/// proportion, and the cluster's own data may fill the disk.
pub const MIN_VOLUME_BYTES: u64 = 4 * DISK_RESERVE_BYTES;

// Tasks and state

/// Maximum number of nodes with the same condition that get an alert each. If there are more, they
/// share one alert.
pub const MAX_SEPARATE_NODE_ALERTS: usize = 32;
/// With more tasks than this, `raft-kv status` and the console show the leader's last count.
pub const MAX_TASKS_COUNTED_ON_REQUEST: u64 = 10_000;
/// How often the leader checks certificates, workers and tasks for conditions that need an alert.
/// Most other conditions are checked at least once a second.
pub const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a failed task counts towards a crash loop.
pub const CRASH_LOOP_WINDOW: Duration = Duration::from_secs(120);

// Background tasks

/// A background task whose rounds have failed for this long is reported as failing.
pub const TASK_FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
/// A background task is also reported as failing if one round takes longer than this.
pub const TASK_ROUND_TIMEOUT: Duration = Duration::from_secs(120);

// The log on standard error

/// Maximum size of the log lines that wait to be written, in bytes. Further lines are dropped.
pub const LOG_QUEUE_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of the audit lines for changes that wait to be written, in bytes. Other log lines
/// cannot displace them.
pub const AUDIT_QUEUE_BYTES: usize = 16 * 1024 * 1024;
/// How long a process that exits waits for its last log lines to be written.
pub const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

// Requests in progress

/// Maximum size of a request for a certificate on the client port, in bytes.
pub const MAX_CERTIFICATE_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum number of connections that one worker can have to the client port of a member.
pub const MAX_CONNECTIONS_PER_WORKER: usize = 32;
/// Size up to which a request may overtake larger requests that are waiting, in bytes.
pub const SMALL_REQUEST_BYTES: usize = 16 * 1024;

// The etcd API

/// Memory that a connection to the etcd API is charged, in bytes. It covers the buffers of TLS and
/// HTTP.
pub const CLIENT_CONNECTION_BYTES: usize = 48 * 1024;
/// Maximum number of client connections to one node's etcd API. It is lower with less than 4 GiB of
/// memory, or if the process may not open enough files. One address can use half of them, and so can
/// all workers together.
pub const MAX_CLIENT_CONNECTIONS: usize = 16 * 1024;
/// Number of files that client connections leave to the store and the rest of the node.
pub const RESERVED_FILES: usize = 2048;
/// Timeout of a TLS handshake of the etcd API, without the time that it waits for its turn.
pub const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of HTTP/2 streams on one connection. Each watch stream is one of them.
pub const MAX_CLIENT_STREAMS: u32 = 16 * 1024;
/// Maximum size of a request's headers, in bytes.
pub const MAX_CLIENT_HEADER_BYTES: u32 = 64 * 1024;
/// Maximum number of connections for probes and metrics without a certificate. If there are more,
/// the oldest is closed.
pub const MAX_PROBE_CONNECTIONS: usize = 128;
/// Maximum size of a gRPC message that is decoded, in bytes. A message between
/// [`MAX_REQUEST_BYTES`] and this size is rejected with the same error as in etcd.
pub const MAX_CLIENT_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + 512 * 1024;
/// Maximum size of a JSON request to the gateway, in bytes: a request of the maximum size in base64
/// with its envelope.
pub const MAX_JSON_REQUEST_BYTES: usize = MAX_REQUEST_BYTES / 3 * 4 + 512 * 1024;
/// Maximum number of items in all lists of one gRPC request, such as operations, changes and labels.
pub const MAX_REQUEST_ITEMS: usize = 32 * 1024;
/// Memory that each of them needs besides its content, in bytes.
pub const REQUEST_ITEM_BYTES: usize = 512;
/// Dividing the memory for requests by this number gives the most that a request is charged for its
/// items. This lets the largest request fit into a single caller's share.
pub const MAX_ITEM_PARTS: usize = 6;
/// Capacity that a page of tasks, objects or history takes before it is read, in bytes.
pub const RESERVED_PAGE_BYTES: usize = 2 * 1024 * 1024;
/// Shortest and longest interval of progress notifications to idle watches.
pub const WATCH_PROGRESS_INTERVALS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(365 * 24 * 3600));
/// Maximum size of one revision for a watch through the JSON gateway, measured as protobuf, in
/// bytes. The gateway holds each whole response in memory.
pub const MAX_JSON_WATCH_MESSAGE_BYTES: usize = 16 * 1024 * 1024;

// Snapshots between members

/// Lowest rate limit for snapshots, in bytes per second. With a lower one, a receiver could assume
/// that the sender has failed.
pub const MIN_SNAPSHOT_RATE: u64 = 64 * 1024;
/// How long the received part of an interrupted snapshot is kept for the next attempt.
pub const PARTIAL_SNAPSHOT_RETENTION: Duration = Duration::from_secs(600);

// Data on disk

/// Rate at which a member reads its disk to detect corrupted data, in bytes per second.
pub const SCRUB_BYTES_PER_SECOND: u64 = 2 * 1024 * 1024;

// The Raft log and its clock

/// Overhead that each waiting request is charged in addition to its content, in bytes.
pub const WAITING_REQUEST_BYTES: usize = 2 * 1024;
/// Default memory of a member, in bytes.
pub const DEFAULT_MEMORY_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Minimum memory of a member, in bytes.
pub const MIN_MEMORY_BYTES: u64 = 256 * 1024 * 1024;

const _: () = {
    // Both the largest part of a streamed range and a transaction's check count as short reads.
    assert!(MAX_TXN_READ_KEYS + 1000 < MAX_SHORT_READ_KEYS);
    assert!(
        (MAX_RANGE_CHUNK_KEYS + (RANGE_CHUNK_BYTES + MAX_VALUE_BYTES) / VALUE_READ_BYTES) as u64
            <= MAX_SHORT_READ_KEYS
    );
    // Two callers that use all they can leave at least an eighth of a budget to the next one. That
    // is enough for the largest request.
    assert!(MAX_REQUEST_BYTES + WAITING_REQUEST_BYTES <= MAX_WAITING_BYTES / 8);
    assert!(MAX_WAITING_REQUESTS * WAITING_REQUEST_BYTES <= MAX_WAITING_BYTES);
    assert!(SMALL_RESPONSE_BYTES < WATCH_BATCH_BYTES);
    // A response that waits behind responses to stalled clients gets its turn in time.
    assert!(RESPONSE_STALL_TIMEOUT.as_millis() < DEFAULT_REQUEST_TIMEOUT.as_millis());
    // Deletes leave half of the reserve for a merge.
    assert!(MAX_MERGE_BYTES <= DISK_RESERVE_BYTES / 2);
    // A received snapshot and the copy for a backup can be open besides the database in use.
    assert!(3 * MAX_DATABASE_FILES as usize + MAX_PROBE_CONNECTIONS <= RESERVED_FILES);
};

/// The shortest time without progress after which an archiver is overdue, however short its interval.
pub const MIN_ARCHIVER_OVERDUE_TIME: Duration = Duration::from_secs(30);

/// Memory that is reserved for the response to a change of tasks or objects, in bytes.
pub const RESERVED_CHANGE_BYTES: usize = 1024 * 1024;
