//! All limits of the product, in one place and checked against each other at compile time. A
//! request that exceeds a limit gets a typed error or must wait; it never causes a crash.
//!
//! `docs/src/reference/limits.md` is generated from this file: a `//` line is a heading there.

use std::time::Duration;

// Keys, values and requests

/// Maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 32 * 1024;
/// Maximum size of a value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024 + 512 * 1024 - MAX_KEY_BYTES;
/// Maximum size of an encoded request, in bytes.
pub const MAX_REQUEST_BYTES: usize = 1024 * 1024 + 512 * 1024;
/// Maximum number of operations in each of a transaction's three lists.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum nesting depth of transactions.
pub const MAX_TXN_DEPTH: usize = 8;
/// Maximum number of keys that the conditions and ranges of one transaction may read, if the
/// transaction goes through the log. Every [`VALUE_READ_BYTES`] of a value count as another key.
///
/// All members evaluate the conditions, so changing this value changes the meaning of the log.
pub const MAX_TXN_READ_KEYS: u64 = 10_000;
/// Size of the part of a value that counts as one more key that is read, in bytes.
pub const VALUE_READ_BYTES: usize = 4 * 1024;
/// Maximum amount that one request may delete, in bytes: keys, values and [`DELETE_KEY_BYTES`] for
/// each key. A lease never holds more keys than can be deleted when it expires.
pub const MAX_DELETE_BYTES: usize = 256 * 1024 * 1024;
/// Memory that deleting a key needs besides the key and its value, in bytes: records in four tables
/// and an event.
pub const DELETE_KEY_BYTES: usize = 512;
/// Amount by which each key that a transaction has deleted reduces what its later ranges may
/// delete, in bytes. They skip these keys one by one.
pub const SKIPPED_KEY_BYTES: usize = 32;
/// Number of earlier deleted keys that cost a command as much as one key that it reads. The store
/// keeps deleted keys for a while, and a search of their range skips them one by one.
pub const SKIPPED_KEYS_PER_READ: u64 = 16;
/// Maximum number of earlier deleted keys that one transaction may skip.
pub const MAX_TXN_SKIPPED_KEYS: u64 = MAX_TXN_READ_KEYS * SKIPPED_KEYS_PER_READ;
/// Maximum number of earlier deleted keys that any other delete, or the end of a lease, may skip.
pub const MAX_DELETE_SKIPPED_KEYS: u64 = 5_000_000;
/// Maximum number of clients whose last response is kept for retries.
pub const MAX_RETRY_CLIENTS: u64 = 10_000;
/// Maximum size of a response that is kept for retries, in bytes. A request with a larger response
/// cannot have a retry ID.
pub const MAX_RETRY_RESPONSE_BYTES: usize = 2 * 1024 * 1024;
/// Default timeout of a request.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout of a rollback. Its duration depends on the amount of changes since the point.
pub const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Longest timeout that a request may have.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

// Leases

/// Longest time to live of a lease, in seconds; the same as in etcd.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;
/// Shortest time to live of a lease, in seconds. Shorter ones are raised to it.
pub const MIN_LEASE_TTL: i64 = 2;
/// Maximum number of leases that one log entry expires.
pub const MAX_LEASES_PER_EXPIRY: usize = 256;
/// Maximum number of leases. One client can have half of them. Only the members themselves can have
/// more, for example for the sessions of workers.
pub const MAX_LEASES: usize = 500_000;

// Ranges and watches

/// Size of the recent events that are cached in memory for watchers, in bytes.
pub const RECENT_CHANGES_BYTES: usize = 16 * 1024 * 1024;
/// Maximum size of the events in one message to a watcher, in bytes. A single larger revision has
/// its own message.
pub const WATCH_BATCH_BYTES: usize = 1024 * 1024;
/// Maximum number of watchers on one node. One caller can have half of them. Every
/// [`WATCHER_KEY_BYTES`] of a watcher's range count as another watcher.
pub const MAX_WATCHERS: usize = 200_000;
/// Size of the part of a watcher's key and range end that counts as one more watcher, in bytes.
pub const WATCHER_KEY_BYTES: usize = 1024;
/// Maximum number of recent changes that one poll of a watcher examines. The hub is locked during
/// the poll.
pub const MAX_POLL_SCAN: usize = 4096;
/// Maximum number of concurrent reads of history for watchers on one node. Each holds about
/// [`WATCH_BATCH_BYTES`].
pub const MAX_WATCH_READS: usize = 8;
/// Maximum number of concurrent range reads and read-only transactions in one process; further ones
/// wait.
pub const MAX_RANGE_READS: usize = 16;
/// A range read that needs at most so many keys, all of them in memory, is not passed to another
/// thread. Every [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_BRIEF_READ_KEYS: u64 = 256;
/// A range read or read-only transaction that needs more keys than this is a large read. Every
/// [`VALUE_READ_BYTES`] of a value count as another key.
pub const MAX_SHORT_READ_KEYS: u64 = 16_000;
/// Maximum number of concurrent large reads in one process, including those of the whole store for
/// checksums and measurements; further ones wait. One caller can use half of them.
pub const MAX_LARGE_READS: usize = 4;
/// Maximum size of the response to a range request, in bytes. Larger ranges must be read in pages.
pub const MAX_RANGE_BYTES: usize = 64 * 1024 * 1024;
/// Size of one part of a streamed range, in bytes. A single larger key has its own part.
pub const RANGE_CHUNK_BYTES: usize = 1024 * 1024;
/// Number of keys in the first part of a streamed range. Later parts are adjusted to the size of
/// the keys.
pub const RANGE_FIRST_KEYS: usize = 10;
/// Maximum number of keys in one part of a streamed range.
pub const MAX_RANGE_CHUNK_KEYS: usize = 10_240;
/// Maximum number of range counts that one node caches.
pub const MAX_CACHED_COUNTS: usize = 256;
/// Maximum length of the key and end of a range whose count is cached, in bytes.
pub const MAX_CACHED_RANGE_BYTES: usize = 4 * 1024;
/// Maximum number of revisions, and of changes, over which a cached count is updated to another
/// revision.
pub const MAX_COUNT_STEPS: i64 = 4096;

// Members, nodes and certificates

/// Maximum length of a member's name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// Maximum length of an address, in bytes.
pub const MAX_ADDR_BYTES: usize = 256;
/// Maximum number of join tokens.
pub const MAX_JOIN_TOKENS: usize = 1000;
/// How long a join token is valid if no other time was requested.
pub const JOIN_TOKEN_VALIDITY: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of nodes with a certificate: members, clients and workers.
pub const MAX_NODES: u64 = 100_000;
/// How far the clocks of two machines may differ. Certificates are valid from this long before they
/// are issued.
pub const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(48 * 3600);
/// How long a node may still use its previous certificate after its new one was first seen. Open
/// connections with the previous one are closed after that.
pub const REPLACED_CERTIFICATE_GRACE: Duration = Duration::from_secs(2 * 60);
/// Maximum number of expired records of nodes that one change removes.
pub const MAX_EXPIRED_NODES_PER_CHANGE: usize = 64;
/// By how much one change may advance the time at which records of nodes expire, in seconds. A
/// member whose clock is ahead for a while can't remove the records of valid certificates.
pub const MAX_EXPIRY_STEP: i64 = 24 * 3600;
/// Maximum number of verified nodes that one change records.
pub const MAX_VERIFIED_NODES_PER_CHANGE: usize = 256;
/// Maximum number of secrets that one change seals again.
pub const MAX_RESEALED_SECRETS_PER_CHANGE: usize = 256;
/// Maximum size of a sealed secret, in bytes. The signing key of a root is the largest.
pub const MAX_SEALED_BYTES: usize = 8 * 1024;
/// How long a new data key waits for members that have not stored it and are not needed for a
/// quorum, in seconds.
pub const DATA_KEY_STORE_TIMEOUT: i64 = 5;
/// Maximum length of the last error of a node, in bytes.
pub const MAX_NODE_ERROR_BYTES: usize = 512;
/// Maximum number of streams on one connection that report changes of the trusted roots.
pub const MAX_CA_WATCHES_PER_CONNECTION: usize = 4;
/// Maximum number of former clusters, in a chain of restores, whose client and worker certificates
/// are still accepted.
pub const MAX_PREDECESSORS: usize = 16;
/// Maximum number of roots that are trusted at the same time: the active one and those introduced
/// to replace it.
pub const MAX_TRUSTED_ROOTS: usize = 4;
/// Maximum number of CA rotations that a node can miss and still reach the members. They send as
/// many cross-signed certificates with their own; many TLS clients follow no longer chains.
pub const MAX_MISSED_ROTATIONS: usize = 6;
/// Maximum number of remembered keys of revoked roots.
pub const MAX_REVOKED_KEYS: usize = 64;
/// Maximum number of intermediate certificates between a node's certificate and its root.
pub const MAX_INTERMEDIATES: usize = 3;
/// Maximum size of a root or intermediate certificate, in bytes.
pub const MAX_CERTIFICATE_BYTES: usize = 16 * 1024;
/// An external signer that takes longer is killed.
pub const SIGNER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an external signer's output, in bytes.
pub const MAX_SIGNER_OUTPUT_BYTES: usize = 64 * 1024;
/// Maximum number of external signers that a member runs at the same time, half of them for one
/// node. Further requests wait.
pub const MAX_CONCURRENT_SIGNERS: usize = 4;
/// Maximum number of members, including learners and spares, but not read replicas.
pub const MAX_MEMBERS: usize = 15;
/// Maximum number of read replicas.
pub const MAX_REPLICAS: usize = 32;
/// Maximum number of members of all kinds.
pub const MAX_MEMBERS_AND_REPLICAS: usize = MAX_MEMBERS + MAX_REPLICAS;
/// Maximum number of read replicas that share one copy of the leader's entries.
pub const REPLICA_GROUP: usize = 8;
/// How long the leader waits for a voter before it commits entries with the witness instead.
pub const WITNESS_WAIT: Duration = Duration::from_millis(300);
/// Maximum number of entries whose positions a witness gets in one message.
pub const MAX_WITNESS_APPEND_ENTRIES: u64 = 1 << 16;
/// Size of a witness's log segments, and of the entries after which it flushes its state, in bytes.
pub const WITNESS_LOG_BYTES: u64 = 512 * 1024;
/// Minimum lag after which a member can be told to reject reads.
pub const MIN_MAX_LAG: Duration = Duration::from_millis(100);
/// Minimum time for which a voter is gone before a spare replaces it.
pub const MIN_REPLACE_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of labels of a member. Their names and values are limited like the member's name.
pub const MAX_MEMBER_LABELS: usize = 16;
/// Maximum length of a join token's secret, in bytes.
pub const MAX_SECRET_BYTES: usize = 256;
/// Maximum size of a certificate signing request, in bytes. A typical one has about 250 bytes.
pub const MAX_CSR_BYTES: usize = 8 * 1024;

// Users and roles

/// Maximum length of a user or role name, in bytes.
pub const MAX_AUTH_NAME_BYTES: usize = 256;
/// Maximum number of users.
pub const MAX_USERS: u64 = 10_000;
/// Maximum number of roles.
pub const MAX_ROLES: u64 = 10_000;
/// Maximum number of roles of one user.
pub const MAX_USER_ROLES: usize = 256;
/// Maximum number of permissions of one role.
pub const MAX_ROLE_PERMISSIONS: usize = 1024;
/// Maximum bcrypt cost of a stored password hash. It limits the time of one password check.
pub const MAX_BCRYPT_COST: u32 = 16;
/// Maximum length of a password, in bytes; bcrypt ignores the rest.
pub const MAX_PASSWORD_BYTES: usize = 72;
/// Length of the key that signs tokens, in bytes.
pub const TOKEN_KEY_BYTES: usize = 32;
/// Maximum length of a token, in bytes.
pub const MAX_TOKEN_BYTES: usize = 1024;
/// How long a token is valid.
pub const TOKEN_VALIDITY: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of concurrent password checks; further ones wait. However many logins one caller
/// sends, those of another one wait for a single check.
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

/// The default quota of a new cluster for live keys and values, in bytes.
pub const DEFAULT_QUOTA_BYTES: u64 = 8 * 1024 * 1024 * 1024;
/// Free space that a member reserves on its disk, in bytes. The log, the part of the state that is
/// still in memory, and deletions need it while disk space is low.
pub const DISK_RESERVE_BYTES: u64 = 1024 * 1024 * 1024;
/// How often a member checks its free disk space.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member checks its free disk space when it is close to the reserve.
pub const LOW_DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The low-disk alarm of a member is deactivated if the leader has not heard from the member for
/// this long.
pub const DISK_ALARM_TIMEOUT: Duration = Duration::from_secs(10);

// Rollback points and compaction

/// Maximum number of old versions that one compaction step removes between two batches of entries.
pub const COMPACT_STEP_KEYS: usize = 1000;
/// Maximum number of rollback points, not counting those created by rollbacks. Computing a
/// difference opens one scan for each.
pub const MAX_POINTS: usize = 512;
/// Clients that are not administrators cannot create rollback points if this many were created on
/// request. The others remain for administrators and schedules.
pub const MAX_CLIENT_POINTS: usize = 256;
/// Maximum number of keys that changed since a rollback point, for a rollback by a client that is not
/// an administrator. Every [`VALUE_READ_BYTES`] of their values count as another key.
pub const MAX_CLIENT_ROLLBACK_KEYS: u64 = 10_000;
/// Number of rollback points created by the rollbacks of one author that are kept.
pub const MAX_UNDO_POINTS: usize = 16;
/// Number of rollback points created by rollbacks that are kept for all authors together.
pub const MAX_ALL_UNDO_POINTS: usize = 64;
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
/// Latest creation or expiry time of a rollback point, in milliseconds since 1970: the year 2500.
pub const MAX_POINT_TIME: i64 = 16_725_225_600_000;
/// Number of keys that one step of a rollback processes in one write to the store.
///
/// All members must use the same steps to write the same records, so changing this value changes
/// the meaning of the log.
pub const ROLLBACK_STEP_KEYS: usize = 1024;
/// Size of the keys and values that one step of a rollback processes, in bytes. A single larger key
/// has its own step. Changing this value also changes the meaning of the log.
pub const ROLLBACK_STEP_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of keys and folders in one page of the tree of keys.
pub const MAX_TREE_ENTRIES: usize = 100;
/// Maximum number of keys that are counted for a folder in the tree of keys.
pub const MAX_COUNTED_FOLDER_KEYS: u64 = 1000;
/// Maximum number of change feeds.
pub const MAX_FEEDS: usize = 64;
/// Maximum number of prefixes, users and certificates with limits of their own.
pub const MAX_TENANTS: usize = 1024;
/// Maximum length of such a prefix, in bytes.
pub const MAX_TENANT_PREFIX_BYTES: usize = 1024;
/// One log entry counts as many keys of a new prefix as this number of steps of a rollback process.
pub const TENANT_COUNT_STEPS: usize = 4;
/// Maximum length of the prefix of a change feed, in bytes.
pub const MAX_FEED_PREFIX_BYTES: usize = 1024;
/// Number of revisions by which a change feed may lag before compaction ignores it, unless the feed has
/// another limit.
pub const DEFAULT_FEED_MAX_LAG: i64 = 1_000_000;
/// Maximum length of the reason for a change, in bytes.
pub const MAX_REASON_BYTES: usize = 256;
/// Maximum number of changes that one page of the history or of a difference examines.
pub const MAX_DIFF_STEPS: u64 = 10_000;
/// Maximum size of the keys and values in one page of the history or of a difference, in bytes. A single
/// larger key has its own page.
pub const MAX_DIFF_PAGE_BYTES: usize = 1024 * 1024;

// Recovery and restore

/// The highest revision that the store can be raised to. It leaves as many revisions above it for
/// later writes.
pub const MAX_RAISED_REVISION: i64 = 1 << 62;
/// The default increase of the revision for a new epoch or a restored cluster. It covers a week of
/// 1,500 writes per second that the surviving data does not contain.
pub const RECOVERY_REVISIONS: i64 = 1_000_000_000;
/// The increase of the term for a new epoch. It covers 30 years with one election per second.
pub const RECOVERY_TERMS: u64 = 1_000_000_000;
/// Size of the log entries that a recovery applies at once, in bytes.
pub const RECOVERY_READ_BYTES: u64 = 8 * 1024 * 1024;

// Tasks and state

/// The key prefix of tasks and state. External clients cannot write raw keys below it.
pub const ORCHESTRATION_PREFIX: &str = "_rk/";
/// Maximum length of a kind, ID or name of an object, task or service, in bytes.
pub const MAX_ORCHESTRATION_NAME_BYTES: usize = 256;
/// Maximum number of labels of an object, task or node.
pub const MAX_LABELS: usize = 64;
/// Maximum length of a label's name, in bytes.
pub const MAX_LABEL_NAME_BYTES: usize = 128;
/// Maximum length of a label's value, in bytes.
pub const MAX_LABEL_VALUE_BYTES: usize = 512;
/// Maximum number of objects that one object or task refers to.
pub const MAX_REFS: usize = 64;
/// Maximum size of the spec of an object or task, in bytes.
pub const MAX_SPEC_BYTES: usize = 512 * 1024;
/// Maximum size of an object's status, in bytes.
pub const MAX_OBJECT_STATUS_BYTES: usize = 128 * 1024;
/// Maximum length of the message and of the error in a task's status, in bytes each.
pub const MAX_STATUS_TEXT_BYTES: usize = 4 * 1024;
/// Maximum size of a node's description, in bytes.
pub const MAX_DESCRIPTION_BYTES: usize = 128 * 1024;
/// Length of a generated task ID, in letters and digits.
pub const TASK_ID_LEN: usize = 25;
/// Maximum number of conditions in one batch of changes of tasks and state. Each change needs one
/// or two, and each reference one.
pub const MAX_BATCH_COMPARES: usize = 96;
/// Number of operations in each nested transaction of a batch.
pub const ORCHESTRATION_NESTED_OPS: usize = MAX_TXN_OPS - MAX_BATCH_COMPARES;
/// Maximum number of keys that one batch writes.
pub const MAX_BATCH_WRITES: usize = MAX_BATCH_COMPARES * ORCHESTRATION_NESTED_OPS;
/// Maximum number of keys of tasks and state that one transaction reads.
pub const MAX_ORCHESTRATION_READ_KEYS: usize = 64;
/// Maximum number of keys in one step of a listing.
pub const MAX_KEYS_PER_LIST_STEP: usize = 1000;
/// Minimum interval between two transactions with which a member writes the reports of its workers.
pub const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of object kinds that are counted.
pub const MAX_COUNTED_KINDS: usize = 64;
/// Maximum number of stored alerts.
pub const MAX_ALERTS: usize = 256;
/// Maximum length of an alert's subject, in bytes.
pub const MAX_SUBJECT_BYTES: usize = 256;
/// Maximum length of an alert's text, in bytes.
pub const MAX_ALERT_TEXT_BYTES: usize = 1_024;
/// Maximum number of nodes with the same condition that get an alert each. If there are more, they
/// share one alert.
pub const MAX_SEPARATE_NODE_ALERTS: usize = 32;
/// How often the leader checks for conditions that need an alert.
pub const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A member that is this many entries behind is reported as lagging.
pub const MEMBER_LAG_ENTRIES: u64 = 10_000;
/// Shortest and longest interval between two heartbeats of a worker.
pub const WORKER_HEARTBEAT_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(300));
/// Shortest and longest time after which the tasks of an unreachable node are considered lost.
pub const WORKER_ORPHAN_TIMEOUTS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(365 * 24 * 3600));
/// Maximum number of existing objects or tasks in one step of the initial listing of a watch.
pub const MAX_OBJECTS_PER_WATCH_STEP: usize = 200;
/// Pause before a watch of tasks and state that ended is started again.
pub const ORCHESTRATION_WATCH_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of attempts for a change that conflicts with concurrent changes.
pub const MAX_ORCHESTRATION_ATTEMPTS: usize = 32;
/// Maximum number of tasks whose status one transaction takes from their node.
pub const MAX_REPORTS_PER_TXN: usize = 32;
/// Maximum number of tasks of a slot that are searched for finished ones.
pub const MAX_SLOT_SCAN: usize = 256;
/// Maximum number of finished tasks of a slot that one transaction removes.
pub const MAX_TRIMMED_PER_TXN: usize = 8;
/// Maximum number of tasks of a node that are examined before the node's record is removed.
pub const MAX_NODE_TASK_SCAN: usize = 4096;

// Requests in progress

/// Maximum size of the requests in progress on each of a node's two ports, in bytes: the part of
/// their bodies that has arrived, and at least [`OPEN_REQUEST_BYTES`] for each. One caller can use
/// half of it.
pub const MAX_OPEN_REQUEST_BYTES: usize = 512 * 1024 * 1024;
/// Maximum size of the requests in progress of all workers, in bytes. Workers do not use the budget
/// of other clients.
pub const MAX_WORKER_REQUEST_BYTES: usize = 128 * 1024 * 1024;
/// Memory that each request in progress needs besides a large body, in bytes.
pub const OPEN_REQUEST_BYTES: usize = 8 * 1024;
/// Maximum size of the data that clients may send before one of a node's two ports reads it, in
/// bytes. One caller can use half of it. Beyond it, each connection has the smallest window,
/// [`UNVERIFIED_WINDOW_BYTES`].
pub const MAX_UNREAD_BYTES: usize = 512 * 1024 * 1024;
/// Timeout for receiving a complete request, or a complete message of a request stream, from the
/// network.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of copies of the whole state, for backups and snapshots, that one node sends to
/// clients at the same time. One caller can have half of them.
pub const MAX_STATE_COPIES: usize = 4;

// The etcd API

/// Maximum number of client connections to one node's etcd API. It is lower if the process may not
/// open enough files. One address can use half of them, and so can all workers together.
pub const MAX_CLIENT_CONNECTIONS: usize = 16 * 1024;
/// Number of files that client connections leave to the store and the rest of the node.
pub const RESERVED_FILES: usize = 2048;
/// Maximum number of client connections that wait to be accepted. The system may have a lower limit
/// (`net.core.somaxconn`).
pub const MAX_UNACCEPTED_CLIENTS: i32 = 4096;
/// If connections run out, clients that have sent no request for this long since they connected are
/// disconnected.
pub const UNUSED_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of TLS handshakes of the etcd API that are served at the same time; further ones
/// wait for their turn. One address can use half of them. As many again are served for this machine,
/// and for addresses where a valid certificate was used.
pub const MAX_CLIENT_HANDSHAKES: usize = 256;
/// A TLS handshake of the etcd API that takes longer than this can continue, but no longer counts as
/// being served.
pub const CLIENT_HANDSHAKE_TURN: Duration = Duration::from_millis(100);
/// Timeout of a TLS handshake of the etcd API, without the time that it waits for its turn.
pub const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of HTTP/2 streams on one connection. Each watch stream is one of them.
pub const MAX_CLIENT_STREAMS: u32 = 16 * 1024;
/// Maximum size of a request's headers, in bytes.
pub const MAX_CLIENT_HEADER_BYTES: u32 = 64 * 1024;
/// Timeout for receiving the headers of an HTTP/1.1 request.
pub const CLIENT_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections for probes and metrics without a certificate. If there are more, the
/// oldest is closed.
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
/// Maximum size of the large responses and watch events that are being sent by one node's etcd API,
/// in bytes. One caller can use half of it.
pub const MAX_PENDING_RESPONSE_BYTES: usize = 512 * 1024 * 1024;
/// Responses up to this size do not count as large, in bytes. The maximum number of streams limits
/// their total.
pub const SMALL_RESPONSE_BYTES: usize = 4 * 1024;
/// How long a large response that cannot be requested again waits for capacity before it is
/// dropped.
pub const RESPONSE_CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);
/// While others wait for capacity, a response is aborted if its client has not read any of it for
/// this long.
pub const RESPONSE_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest and longest interval of progress notifications to idle watches.
pub const WATCH_PROGRESS_INTERVALS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(365 * 24 * 3600));
/// A watch stream does not keep history in memory if its client has not read from it for this long.
pub const WATCH_STALL_TIMEOUT: Duration = Duration::from_millis(100);

// Connections between nodes

/// Maximum number of connections to one node with a certificate. One address can use half of them.
pub const MAX_CONNECTIONS: usize = 8192;
/// Number of these connections that only members can use, and operators with a member's
/// certificate.
pub const RESERVED_MEMBER_CONNECTIONS: usize = 256;
/// Maximum number of connections to one node from workers. One address can use half of them.
pub const MAX_WORKER_CONNECTIONS: usize = 8192;
/// Maximum number of connections to one node from joining nodes, which have no certificate. One
/// address can use half of them.
pub const MAX_JOIN_CONNECTIONS: usize = 512;
/// Longest duration of a connection from a joining node.
pub const MAX_JOIN_CONNECTION_TIME: Duration = Duration::from_secs(30);
/// Maximum number of addresses that are remembered because a valid certificate was used there.
pub const MAX_KNOWN_SOURCES: usize = 4096;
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
/// Maximum number of clients whose failed joins, or whose wrong passwords, are remembered.
pub const MAX_FAILING_CLIENTS: usize = 4096;
/// Maximum number of TLS handshakes on one node that are served at the same time. One address can
/// use half of them. Further clients have to send their first packet again.
pub const MAX_HANDSHAKES: usize = 512;
/// Number of these handshakes that are reserved for this machine, and for addresses where a valid
/// certificate was used.
pub const RESERVED_HANDSHAKES: usize = 64;
/// Number of handshakes at which clients must prove that they receive packets at their address.
pub const MAX_UNVALIDATED_HANDSHAKES: usize = 64;
/// A handshake that takes longer than this can continue, but no longer counts as being served.
pub const HANDSHAKE_TURN: Duration = Duration::from_secs(1);
/// Timeout of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// If an endpoint has not responded after this time, the next one is tried at the same time.
pub const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of streams that a peer may open on one connection.
pub const MAX_STREAMS_PER_CONNECTION: u32 = 1024;
/// Maximum number of streams that a worker may open on one connection.
pub const MAX_WORKER_STREAMS: u32 = 16;
/// Maximum number of requests from the network that one node processes at the same time; further
/// ones wait. One caller can use half of them, and all workers together a quarter. Established
/// watches do not count, since [`MAX_WATCHERS`] limits them.
pub const MAX_CONCURRENT_REQUESTS: usize = 8192;
/// Maximum size of a request frame, in bytes: a request of the maximum size with its envelope.
pub const MAX_REQUEST_FRAME_BYTES: usize = MAX_REQUEST_BYTES + 64 * 1024;
/// Maximum size of a response frame, in bytes: a range of the maximum size with its envelope.
pub const MAX_RESPONSE_FRAME_BYTES: usize = MAX_RANGE_BYTES + MAX_REQUEST_FRAME_BYTES;
/// Maximum size of a frame from a worker or from a node that has not joined yet, in bytes.
pub const MAX_JOIN_FRAME_BYTES: usize = 32 * 1024;
/// Smallest receive window of a connection, in bytes. Workers and unauthenticated peers have it.
pub const UNVERIFIED_WINDOW_BYTES: u32 = 64 * 1024;
/// Largest receive window of an authenticated connection, in bytes, over all its streams.
pub const VERIFIED_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Receive window of one stream, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum number of authenticated connections that wait to be accepted by the node.
pub const ACCEPT_QUEUE: usize = 64;
/// A connection without any packet for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of packets that the other side acknowledges at once, without waiting for more.
///
/// Frames to a member and frames from it use separate connections, so acknowledgements are sent on
/// their own. A new connection may have ten packets in flight.
pub const PACKETS_PER_ACK: u32 = 8;
/// Interval of the keep-alive packets that the side which opened a connection sends.
pub const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// If a member has sent no packet for this long, its clients move their reads and watches to
/// another member. Writes in progress wait for [`IDLE_TIMEOUT`], because they must not be sent
/// twice.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The assumed round-trip time before one has been measured. If the first packet arrives before its
/// receiver listens, it is sent again after three times this value.
pub const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(50);
/// Pause after the first failed connection attempt to a member. It doubles up to
/// [`MAX_DIAL_PAUSE`].
pub const MIN_DIAL_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause between two connection attempts to a member.
pub const MAX_DIAL_PAUSE: Duration = Duration::from_secs(1);

// Snapshots between members

/// Size of a chunk of a snapshot file, in bytes. Each chunk has a checksum.
pub const BULK_CHUNK_BYTES: usize = 256 * 1024;
/// Size of a chunk of a snapshot file if the transfer rate is low, in bytes.
pub const MIN_BULK_CHUNK_BYTES: usize = 16 * 1024;
/// Lowest rate limit for snapshots, in bytes per second. With a lower one, a receiver could assume
/// that the sender has failed.
pub const MIN_SNAPSHOT_RATE: u64 = 64 * 1024;
/// How long the received part of an interrupted snapshot is kept for the next attempt.
pub const PARTIAL_SNAPSHOT_RETENTION: Duration = Duration::from_secs(600);
/// How long the checkpoint of an interrupted transfer, and the log after it, are kept for the next
/// attempt.
pub const CHECKPOINT_RETENTION: Duration = Duration::from_secs(60);
/// Maximum size of a snapshot frame, in bytes: a chunk with its checksum, or the header.
pub const MAX_BULK_FRAME_BYTES: usize = 1024 * 1024;
/// Maximum number of files in a snapshot.
pub const MAX_BULK_FILES: u32 = 100_000;
/// A snapshot transfer is aborted if its sender has sent nothing for this long.
pub const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

// Data on disk

/// Maximum number of files that the database of a member keeps open. This is enough for 30 GiB.
pub const MAX_DATABASE_FILES: i32 = 512;
/// Rate at which a member reads its disk to detect corrupted data, in bytes per second.
pub const SCRUB_BYTES_PER_SECOND: u64 = 16 * 1024 * 1024;
/// How often a member reads all of its data to detect corruption.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

// The Raft log and its clock

/// Maximum size of the requests that are combined into one log entry, in bytes. A single larger
/// request has its own entry.
pub const MAX_ENTRY_BATCH_BYTES: usize = 64 * 1024;
/// Maximum number of requests that are combined into one log entry.
pub const MAX_ENTRY_BATCH_REQUESTS: usize = 256;
/// Maximum size of a log entry, in bytes: a full batch and one request of the maximum size.
pub const MAX_ENTRY_BYTES: usize = MAX_REQUEST_BYTES + MAX_ENTRY_BATCH_BYTES + 64 * 1024;
/// Maximum size of the entries in one append message, in bytes as Raft counts them. A single larger
/// entry has its own message.
pub const MAX_APPEND_BYTES: u64 = 256 * 1024;
/// Maximum number of unacknowledged append messages to one follower.
pub const MAX_INFLIGHT_APPENDS: usize = 64;
/// Maximum size of proposed but uncommitted entries, in bytes. Beyond it, clients are asked to
/// wait.
pub const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum size of the committed entries that are passed to the state machine at once, in bytes.
pub const MAX_COMMITTED_BYTES: u64 = 4 * 1024 * 1024;
/// Maximum size of committed entries that wait for the state machine, in bytes. Beyond it,
/// proposals are rejected.
pub const MAX_APPLY_LAG_BYTES: usize = 32 * 1024 * 1024;
/// Number of records after which a member writes what it has applied to the store, although more
/// entries wait. Large deletes that follow one another are therefore not in memory together.
pub const APPLY_BATCH_RECORDS: usize = 20_000;
/// Maximum number of local requests that wait for a response on one node.
pub const MAX_WAITING_REQUESTS: usize = 32 * 1024;
/// Maximum size of the local requests that wait for a response on one node, in bytes. Each counts
/// with its size and [`WAITING_REQUEST_BYTES`]. One caller can use half of it.
pub const MAX_WAITING_BYTES: usize = 64 * 1024 * 1024;
/// Size that each waiting request counts with besides its content, in bytes.
pub const WAITING_REQUEST_BYTES: usize = 2 * 1024;
/// Highest accepted term or index. It is far above what a cluster reaches and far below an
/// overflow.
pub const MAX_RAFT_NUMBER: u64 = 1 << 60;
/// Maximum length of the context in a heartbeat, in bytes.
pub const MAX_PEER_CONTEXT_BYTES: usize = 64;
/// Maximum number of linearizable reads that wait for Raft's confirmation; further ones are
/// rejected.
pub const MAX_PENDING_READS: usize = 4096;
/// Maximum size of a frame between members, in bytes.
pub const MAX_FRAME_BYTES: usize = 8 * 1024 * 1024;
/// Maximum size of received frames that wait for the Raft thread, in bytes.
pub const MAX_INBOX_BYTES: usize = 32 * 1024 * 1024;
/// Maximum number of frames queued for one member.
pub const MAX_PEER_OUTBOX_FRAMES: usize = 4096;
/// Maximum size of the frames queued for one member, in bytes. Beyond it, frames are dropped and
/// Raft is notified.
pub const MAX_PEER_OUTBOX_BYTES: usize = 16 * 1024 * 1024;
/// Size of the part of the log that is cached in memory for followers, in bytes.
pub const LOG_CACHE_BYTES: usize = 16 * 1024 * 1024;
/// Size of a segment file of the Raft log, in bytes. A larger record has its own, larger file.
pub const LOG_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// Number of emptied segment files of the Raft log that are kept for reuse. One flush of the state
/// frees about as many.
pub const LOG_SPARE_SEGMENTS: usize = 4;
/// Duration of one tick of Raft's clock.
pub const TICK: Duration = Duration::from_millis(50);
/// How long a leader may delay notifying the other members of committed entries if none of their
/// clients waits for them. The next entries carry the same information.
pub const MAX_COMMIT_NOTIFICATION_DELAY: Duration = Duration::from_millis(2);
/// Number of ticks between heartbeats.
pub const HEARTBEAT_TICKS: usize = 2;
/// Minimum number of ticks without a leader before an election.
pub const ELECTION_TICKS: usize = 20;
/// The number of ticks without a leader before an election is below this value.
pub const ELECTION_TICKS_MAX: usize = 30;
/// Number of ticks without a message from the leader after which a member checks whether the
/// leader's process still exists. By then, one heartbeat is missing.
pub const LEADER_PROBE_TICKS: usize = 4;
/// Number of ticks after which a leader proposes no further requests if less than a quorum has
/// responded. Requests that wait are certainly not done.
pub const QUORUM_SILENCE_TICKS: usize = 10;

const _: () = {
    // An escaped byte takes three bytes. Changing an object writes its labels and references and
    // removes the previous ones.
    assert!(
        3 * (MAX_LABEL_NAME_BYTES + MAX_LABEL_VALUE_BYTES + 5 * MAX_ORCHESTRATION_NAME_BYTES) < MAX_KEY_BYTES
    );
    assert!(MAX_REFS + 4 <= MAX_BATCH_COMPARES && 4 * MAX_LABELS + 2 * MAX_REFS + 8 <= MAX_BATCH_WRITES);
    assert!(2 * MAX_REPORTS_PER_TXN < MAX_BATCH_COMPARES && MAX_TRIMMED_PER_TXN * 2 <= MAX_BATCH_COMPARES);
    assert!(
        2 * MAX_REPORTS_PER_TXN * MAX_STATUS_TEXT_BYTES + MAX_SPEC_BYTES + MAX_OBJECT_STATUS_BYTES
            < MAX_REQUEST_BYTES
    );
    assert!(MAX_ORCHESTRATION_READ_KEYS * MAX_SPEC_BYTES <= MAX_RANGE_BYTES);
    assert!(MAX_KEY_BYTES + MAX_VALUE_BYTES <= MAX_REQUEST_BYTES);
    // The largest part of a streamed range is a short read, and so is the check of a transaction.
    assert!(MAX_TXN_READ_KEYS + 1000 < MAX_SHORT_READ_KEYS);
    assert!(
        (MAX_RANGE_CHUNK_KEYS + (RANGE_CHUNK_BYTES + MAX_VALUE_BYTES) / VALUE_READ_BYTES) as u64
            <= MAX_SHORT_READ_KEYS
    );
    assert!(MAX_ENTRY_BYTES < MAX_FRAME_BYTES);
    assert!(MAX_ENTRY_BATCH_BYTES < MAX_APPEND_BYTES as usize);
    assert!((MAX_APPEND_BYTES as usize) + MAX_ENTRY_BYTES < MAX_FRAME_BYTES);
    assert!(MAX_FRAME_BYTES < MAX_PEER_OUTBOX_BYTES);
    assert!((MAX_ENTRY_BYTES as u64) < LOG_SEGMENT_BYTES && LOG_SEGMENT_BYTES < u32::MAX as u64);
    // Each nested transaction adds two levels, a list and an operation. The outer message adds a
    // few more.
    assert!(2 * MAX_TXN_DEPTH + 7 <= crate::codec::MAX_DEPTH as usize);
    assert!(HEARTBEAT_TICKS * 5 <= ELECTION_TICKS && ELECTION_TICKS < ELECTION_TICKS_MAX);
    assert!(HEARTBEAT_TICKS < LEADER_PROBE_TICKS && LEADER_PROBE_TICKS * 3 < ELECTION_TICKS);
    assert!(HEARTBEAT_TICKS * 3 < QUORUM_SILENCE_TICKS && QUORUM_SILENCE_TICKS < ELECTION_TICKS);
    // Two callers that use all they can leave at least an eighth of a budget to the next one. That
    // is enough for the largest request.
    assert!(MAX_REQUEST_BYTES + WAITING_REQUEST_BYTES <= MAX_WAITING_BYTES / 8);
    assert!(MAX_JSON_REQUEST_BYTES <= MAX_OPEN_REQUEST_BYTES / 8);
    assert!(MAX_REQUEST_FRAME_BYTES <= MAX_OPEN_REQUEST_BYTES / 8);
    assert!(MAX_CLIENT_MESSAGE_BYTES <= MAX_WORKER_REQUEST_BYTES / 8);
    assert!(2 * MAX_KEY_BYTES / WATCHER_KEY_BYTES < MAX_WATCHERS / 8);
    assert!(MAX_WAITING_REQUESTS * WAITING_REQUEST_BYTES <= MAX_WAITING_BYTES);
    assert!(VERIFIED_WINDOW_BYTES as usize <= MAX_UNREAD_BYTES / 8);
    assert!(SMALL_RESPONSE_BYTES < WATCH_BATCH_BYTES && MAX_RANGE_BYTES < MAX_PENDING_RESPONSE_BYTES / 2);
    // A response that waits for those of stalled clients gets its turn in time.
    assert!(RESPONSE_STALL_TIMEOUT.as_millis() < DEFAULT_REQUEST_TIMEOUT.as_millis());
    assert!(MAX_SCHEDULE_KEEP as usize <= MAX_POINTS && MAX_DIFF_PAGE_BYTES < MAX_RANGE_BYTES);
    assert!(
        ROLLBACK_STEP_BYTES > MAX_KEY_BYTES + 2 * MAX_VALUE_BYTES && MAX_POINT_NAME_BYTES < MAX_KEY_BYTES
    );
    assert!(MAX_CSR_BYTES < MAX_JOIN_FRAME_BYTES);
    assert!(MAX_INTERMEDIATES < MAX_MISSED_ROTATIONS);
    assert!(MAX_JOIN_FRAME_BYTES < UNVERIFIED_WINDOW_BYTES as usize);
    assert!(STREAM_WINDOW_BYTES <= VERIFIED_WINDOW_BYTES);
    assert!(BULK_CHUNK_BYTES < MAX_BULK_FRAME_BYTES);
    assert!(KEEP_ALIVE.as_millis() * 3 < IDLE_TIMEOUT.as_millis());
    assert!(KEEP_ALIVE.as_millis() * 3 < SILENCE_TIMEOUT.as_millis() * 2);
    assert!(SILENCE_TIMEOUT.as_millis() * 2 < IDLE_TIMEOUT.as_millis());
    assert!(NEXT_ENDPOINT_DELAY.as_millis() * 5 < HANDSHAKE_TIMEOUT.as_millis());
    // A received snapshot and the copy for a backup can be open besides the database in use.
    assert!(3 * MAX_DATABASE_FILES as usize + MAX_PROBE_CONNECTIONS <= RESERVED_FILES);
    assert!(MAX_UNVALIDATED_HANDSHAKES + RESERVED_HANDSHAKES < MAX_HANDSHAKES);
    assert!(RESERVED_MEMBER_CONNECTIONS > 8 * MAX_MEMBERS + 4 * MAX_REPLICAS);
    assert!(RESERVED_MEMBER_CONNECTIONS < MAX_CONNECTIONS);
    assert!(HANDSHAKE_TURN.as_millis() < HANDSHAKE_TIMEOUT.as_millis());
};
