//! All limits of raft-kv. A request that exceeds a limit is either rejected with a typed error or
//! made to wait. Each inner crate defines the limits that it enforces, and checks at compile time
//! that they are consistent.
//!
//! ```
//! let key = "services/web";
//! assert!(key.len() <= raft_kv::limits::MAX_KEY_BYTES);
//! ```
//!
//! `rustdoc` does not show the values of durations. The page *Limits* in the manual lists the value
//! of every constant.

use std::time::Duration;

pub use raft_kv_engine::limits::*;
pub use raft_kv_formats::limits::*;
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
/// Maximum number of concurrent reads of history for watchers on one node. Each holds about
/// [`WATCH_BATCH_BYTES`].
pub const MAX_WATCH_READS: usize = 8;
/// A search of the history notes at most this many revisions for a watcher, divided by the number
/// of the node's watchers. It continues when they are delivered.
pub const MAX_WATCH_MATCHES: usize = 4 * 1024 * 1024;
/// Maximum number of concurrent range reads and read-only transactions in one process; further ones
/// wait.
pub const MAX_RANGE_READS: usize = 16;
/// A range read that needs at most so many keys, all of them in memory, is not passed to another
/// thread. Every [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_BRIEF_READ_KEYS: u64 = 256;
/// A range read or read-only transaction that needs more keys than this is a large read. Every
/// [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_SHORT_READ_KEYS: u64 = 16_000;
/// Maximum number of concurrent large reads in one process, including scans of the whole store for
/// checksums and measurements. Further reads wait. One caller can use half of them.
pub const MAX_LARGE_READS: usize = 4;
/// Size of one part of a streamed range, in bytes. A single larger key has its own part.
pub const RANGE_CHUNK_BYTES: usize = 1024 * 1024;
/// Number of keys in the first part of a streamed range. Later parts are adjusted to the size of
/// the keys.
pub const RANGE_FIRST_KEYS: usize = 10;
/// Maximum number of keys in one part of a streamed range.
pub const MAX_RANGE_CHUNK_KEYS: usize = 10_240;

// Members, nodes and certificates

/// How long a member with a cluster token listens for members of an existing cluster before it
/// helps to create one.
pub const LISTEN_BEFORE_CREATE: Duration = Duration::from_secs(5);
/// How long a join token is valid if no other time was requested.
pub const JOIN_TOKEN_VALIDITY: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of streams on which one member reports changes of the trusted roots to one node.
pub const MAX_CA_WATCHES_PER_NODE: usize = 16;
/// In the long run, a node can renew its certificate at one member only once in this time.
pub const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of renewals that a node can make in quick succession.
pub const RENEWAL_BURST: u32 = 10;
/// An external signer that takes longer is killed.
pub const SIGNER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an external signer's output, in bytes.
pub const MAX_SIGNER_OUTPUT_BYTES: usize = 64 * 1024;
/// Maximum number of external signers that a member runs at the same time, half of them for one
/// node. Further requests wait.
pub const MAX_CONCURRENT_SIGNERS: usize = 4;
/// Minimum lag after which a member can be told to reject reads.
pub const MIN_MAX_LAG: Duration = Duration::from_millis(100);

// Users and roles

/// Maximum bcrypt cost of a stored password hash. It limits the time of one password check.
pub const MAX_BCRYPT_COST: u32 = 16;
/// Maximum length of a password, in bytes; bcrypt ignores the rest.
pub const MAX_PASSWORD_BYTES: usize = 72;
/// Length of the key that signs tokens, in bytes.
pub const TOKEN_KEY_BYTES: usize = 32;
/// Maximum length of a token, in bytes.
pub const MAX_TOKEN_BYTES: usize = 1024;
/// The default for how long the token of a login stays valid without being used.
pub const AUTH_TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);
/// The shortest such time that can be set.
pub const MIN_AUTH_TOKEN_TTL: Duration = Duration::from_secs(1);
/// Maximum number of tokens per user whose last use a member remembers, in addition to the tokens
/// of open streams. For any other token, the TTL counts from the login.
pub const MAX_TOKENS_PER_USER: usize = 10_000;
/// While authentication is enabled, a stream of watches or lease renewals is closed after this time
/// without a valid login.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent password checks; further logins wait. No matter how many logins one
/// caller sends, another caller waits for only one of them.
pub const MAX_PASSWORD_CHECKS: usize = 2;
/// Maximum length of a field in the audit log, in bytes. The rest of a longer one is omitted.
pub const MAX_AUDIT_FIELD_BYTES: usize = 512;
/// Maximum number of recent wrong passwords for one user from one client; further attempts of this
/// client must wait. A client is a certificate at an address (for IPv6, in one /64 network).
pub const MAX_WRONG_PASSWORDS_PER_CLIENT: u32 = 10;
/// After each such interval, one wrong password of a client is forgotten.
pub const WRONG_PASSWORD_DECAY_PER_CLIENT: Duration = Duration::from_secs(3);
/// Maximum number of recent wrong passwords from all clients. Beyond it, clients with recent wrong
/// passwords must wait.
pub const MAX_WRONG_PASSWORDS: u32 = 200;
/// After each such interval, one of the wrong passwords from all clients is forgotten.
pub const WRONG_PASSWORD_DECAY: Duration = Duration::from_millis(100);

// Quota and disk space

/// Free space that a quorum of the voters must have before the cluster accepts new data, in bytes.
/// Deletes and RocksDB's compactions need it.
pub const DISK_RESERVE_BYTES: u64 = 1024 * 1024 * 1024;
/// Minimum size of a member's volume, in bytes. On a smaller volume, the reserve shrinks in
/// proportion, and the cluster's own data may fill the disk.
pub const MIN_VOLUME_BYTES: u64 = 4 * DISK_RESERVE_BYTES;
/// While a member catches up from a snapshot, the leader's log keeps at most one entry for every so
/// many bytes of the leader's memory.
pub const MEMORY_PER_LOG_ENTRY: u64 = 512;

// Tasks and state

/// Maximum number of nodes with the same condition that get an alert each. If there are more, they
/// share one alert.
pub const MAX_SEPARATE_NODE_ALERTS: usize = 32;
/// With more tasks than this, `raft-kv status` and the console show the leader's last count.
pub const MAX_TASKS_COUNTED_ON_REQUEST: u64 = 10_000;
/// How often the leader checks certificates, workers and tasks for conditions that need an alert.
/// Most other conditions are checked at least once a second.
pub const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the leader exchanges alerts with the other members, even if none has changed.
pub const ALERT_EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// A member forgets the alerts that it has received from a leader if no leader has confirmed them
/// for this long.
pub const RECEIVED_ALERT_LIFETIME: Duration = Duration::from_secs(20);
/// Number of failed tasks of one slot within [`CRASH_LOOP_WINDOW`] that make a crash loop.
pub const CRASH_LOOP_FAILURES: usize = 3;
/// How long a failed task counts towards a crash loop.
pub const CRASH_LOOP_WINDOW: Duration = Duration::from_secs(120);
/// A member that is this many entries behind is reported as lagging.
pub const MEMBER_LAG_ENTRIES: u64 = 10_000;
/// Shortest and longest interval between two heartbeats of a worker.
pub const WORKER_HEARTBEAT_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(300));
/// Shortest and longest time after which an unreachable worker is down, and after which the tasks
/// of a worker that is down are given up.
pub const WORKER_TIMEOUTS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(365 * 24 * 3600));

// Background tasks

/// A background task whose rounds have failed for this long is reported as failing.
pub const TASK_FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
/// A background task is also reported as failing if one round takes longer than this.
pub const TASK_ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum length of the reported error of a background task, in bytes.
pub const MAX_TASK_ERROR_BYTES: usize = 512;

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
/// For how long a connection for enrollment on the client port can wait with its request.
pub const ENROLLMENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections that one worker can have to the client port of a member.
pub const MAX_CONNECTIONS_PER_WORKER: usize = 32;
/// Size up to which a request may overtake larger requests that are waiting, in bytes.
pub const SMALL_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum size of the larger writes that one node replicates at a time, in bytes. One caller can
/// use half of it.
pub const MAX_LARGE_WRITE_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of copies of the whole state, for backups and snapshots, that one node sends to
/// clients at the same time. One caller can have half of them.
pub const MAX_STATE_COPIES: usize = 4;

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
/// Maximum number of client connections that wait to be accepted. The system may have a lower limit
/// (`net.core.somaxconn`).
pub const MAX_UNACCEPTED_CLIENTS: i32 = 4096;
/// If connections run out, clients that have sent no request for this long since they connected are
/// disconnected.
pub const UNUSED_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// A TLS handshake of the etcd API that takes longer than this can continue, but no longer counts
/// as being served.
pub const CLIENT_HANDSHAKE_TURN: Duration = Duration::from_millis(100);
/// Timeout of a TLS handshake of the etcd API, without the time that it waits for its turn.
pub const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of HTTP/2 streams on one connection. Each watch stream is one of them.
pub const MAX_CLIENT_STREAMS: u32 = 16 * 1024;
/// Maximum size of a request's headers, in bytes.
pub const MAX_CLIENT_HEADER_BYTES: u32 = 64 * 1024;
/// Timeout for receiving the headers of an HTTP/1.1 request, from their first byte. Idle
/// connections stay open.
pub const CLIENT_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections for probes and metrics without a certificate. If there are more,
/// the oldest is closed.
pub const MAX_PROBE_CONNECTIONS: usize = 128;
/// Timeout of a connection for probes and metrics, which serves a single request.
pub const PROBE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a gRPC message that is decoded, in bytes. A message between
/// [`MAX_REQUEST_BYTES`] and this size is rejected with the same error as in etcd.
pub const MAX_CLIENT_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + 512 * 1024;
/// Maximum size of a JSON request to the gateway, in bytes: a request of the maximum size in base64
/// with its envelope.
pub const MAX_JSON_REQUEST_BYTES: usize = MAX_REQUEST_BYTES / 3 * 4 + 512 * 1024;
/// Maximum number of values in one JSON request. It limits how much memory a small request can use.
pub const MAX_JSON_VALUES: usize = 64 * 1024;
/// Maximum number of items in all lists of one gRPC request, such as operations, changes and labels.
pub const MAX_REQUEST_ITEMS: usize = 32 * 1024;
/// Memory that each of them needs besides its content, in bytes.
pub const REQUEST_ITEM_BYTES: usize = 512;
/// Dividing the memory for requests by this number gives the most that a request is charged for its
/// items. This lets the largest request fit into a single caller's share.
pub const MAX_ITEM_PARTS: usize = 6;
/// Capacity that a page of tasks, objects or history takes before it is read, in bytes.
pub const RESERVED_PAGE_BYTES: usize = 2 * 1024 * 1024;
/// Memory that is reserved for the response to a change of tasks or objects, in bytes.
pub const RESERVED_CHANGE_BYTES: usize = 1024 * 1024;
/// How long a large response that cannot be requested again waits for capacity before it is
/// dropped, if such responses already wait for a quarter of it.
pub const RESPONSE_CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long such a response waits if its memory was reserved before the write.
pub const RESERVED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Shortest and longest interval of progress notifications to idle watches.
pub const WATCH_PROGRESS_INTERVALS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(365 * 24 * 3600));
/// Maximum size of one revision for an etcd watch without fragments, in bytes. A larger revision
/// cancels the watch as compacted.
pub const MAX_WATCH_MESSAGE_BYTES: usize = 256 * 1024 * 1024;
/// Maximum size of one revision for a watch through the JSON gateway, measured as protobuf, in
/// bytes. The gateway holds each whole response in memory.
pub const MAX_JSON_WATCH_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
/// A watch stream does not keep history in memory if its client has not read from it for this long.
pub const WATCH_STALL_TIMEOUT: Duration = Duration::from_millis(100);

// Connections between nodes

/// Maximum number of recent failed joins from one address (for IPv6, from one /64 network); further
/// attempts must wait.
pub const MAX_JOIN_FAILURES_PER_SOURCE: u32 = 10;
/// After each such interval, one failed join of an address is forgotten.
pub const JOIN_FAILURE_DECAY_PER_SOURCE: Duration = Duration::from_secs(3);
/// Maximum number of recent failed joins from all addresses. Beyond it, addresses with recent
/// failures must wait.
pub const MAX_JOIN_FAILURES: u32 = 200;
/// After each such interval, one of the failed joins from all addresses is forgotten.
pub const JOIN_FAILURE_DECAY: Duration = Duration::from_millis(100);

// Snapshots between members

/// Lowest rate limit for snapshots, in bytes per second. With a lower one, a receiver could assume
/// that the sender has failed.
pub const MIN_SNAPSHOT_RATE: u64 = 64 * 1024;
/// How long the received part of an interrupted snapshot is kept for the next attempt.
pub const PARTIAL_SNAPSHOT_RETENTION: Duration = Duration::from_secs(600);

// Data on disk

/// How often the leader compares the keys of all members.
pub const COMPARE_INTERVAL: Duration = Duration::from_secs(3600);
/// An archive or an incremental backup is written only while the clocks of its client and of a
/// member differ by at most this much. A restore rejects backups that are further in the future.
pub const MAX_BACKUP_CLOCK_SKEW: Duration = Duration::from_secs(10);
/// Rate at which a member reads its disk to detect corrupted data, in bytes per second.
pub const SCRUB_BYTES_PER_SECOND: u64 = 2 * 1024 * 1024;
/// How often a member reads all of its data to detect corruption.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

// The Raft log and its clock

/// Overhead that each waiting request is charged in addition to its content, in bytes.
pub const WAITING_REQUEST_BYTES: usize = 2 * 1024;
/// How long a write may wait for a rollback or a large delete if the memory for such writes is used
/// up.
pub const BLOCKED_WRITE_GRACE: Duration = Duration::from_secs(1);
/// Maximum size of received frames that wait for the Raft thread, in bytes.
pub const MAX_INBOX_BYTES: usize = 32 * 1024 * 1024;
/// Default memory of a member, in bytes.
pub const DEFAULT_MEMORY_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Minimum memory of a member, in bytes.
pub const MIN_MEMORY_BYTES: u64 = 256 * 1024 * 1024;

const _: () = {
    // The largest part of a streamed range is a short read, and so is the check of a transaction.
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

/// The cluster raises the alert `backup-overdue` if an archiver has made no progress for this
/// multiple of its interval (`--every`).
pub const ARCHIVER_REPORTS_UNTIL_OVERDUE: u32 = 12;

/// The shortest time without progress after which an archiver is overdue, however short its interval.
pub const MIN_ARCHIVER_OVERDUE_TIME: Duration = Duration::from_secs(30);
