//! The limits that several crates enforce. A limit that only one crate enforces is defined in that
//! crate.

use std::time::Duration;

// Keys, values and requests

/// Maximum length of a key, in bytes.
pub const MAX_KEY_BYTES: usize = 8 * 1024;
/// Maximum size of a value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024 + 512 * 1024 - MAX_KEY_BYTES;
/// Maximum size of an encoded request, in bytes.
pub const MAX_REQUEST_BYTES: usize = 1024 * 1024 + 512 * 1024;
/// Maximum number of operations in each of the three lists of a client's transaction, unless
/// `raft-kv etcd` is started with `--max-txn-ops`.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum number of operations in each list of a transaction in the member's own process, and the
/// highest `--max-txn-ops`.
pub const MAX_STORE_TXN_OPS: usize = 32 * 1024;
/// Memory that changing a key takes in addition to the copies of the key and its value, in bytes.
/// It covers the records in four tables and an event.
pub const CHANGE_OVERHEAD_BYTES: usize = 2048;
/// Number of times that a key's length counts toward the size of a change. The key is copied into
/// the records and indexes of several tables, whereas its value is stored once.
pub const CHANGE_KEY_COPIES: usize = 8;

// Ranges and watches

/// Size above which the etcd API streams a range while reading it, in bytes. The threshold is lower
/// on a member with little memory.
pub const MAX_RANGE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of a response that cannot be streamed, in bytes. This applies to sorted or filtered
/// ranges, transactions, previous values, and the keys of a lease. Each key is charged an
/// additional [`READ_OVERHEAD_BYTES`].
pub const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;
/// Memory that a key in a response or an event takes in addition to the key and its value, in bytes.
pub const READ_OVERHEAD_BYTES: usize = 128;
/// Default timeout of a request. A member adds twice the amount by which its election timeout
/// exceeds the default.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

// Members, nodes and certificates

/// Maximum length of a member's name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// Maximum length of an address, in bytes.
pub const MAX_ADDR_BYTES: usize = 256;
/// How far the clocks of two machines may differ. Certificates are valid from this long before they
/// are issued.
pub const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(48 * 3600);
/// How long a member or worker may still use its previous certificate after the cluster first sees
/// its new certificate. After that, connections that use the previous certificate are closed.
pub const REPLACED_CERTIFICATE_GRACE: Duration = Duration::from_secs(2 * 60);
/// Maximum number of a client's earlier certificates that are accepted besides its newest
/// certificate. A renewal beyond this limit revokes the oldest certificate.
pub const MAX_EARLIER_CERTIFICATES: usize = 16;
/// How long a connection stays open after the root CA of its certificate is no longer trusted. This
/// gives a node that already has a newer certificate time to reconnect.
pub const DISTRUST_GRACE_PERIOD: Duration = Duration::from_millis(400);
/// Maximum number of CA rotations that a node can miss and still reach the members. Members send up
/// to this many cross-signed certificates along with their own, and many TLS clients reject longer
/// chains.
pub const MAX_MISSED_ROTATIONS: usize = 6;
/// Maximum number of intermediate certificates between a node's certificate and its root.
pub const MAX_INTERMEDIATES: usize = 3;
/// Maximum size of a root or intermediate certificate, in bytes.
pub const MAX_CERTIFICATE_BYTES: usize = 16 * 1024;
/// Maximum number of members, including learners, but not read replicas.
pub const MAX_MEMBERS: usize = 15;
/// Maximum number of read replicas.
pub const MAX_REPLICAS: usize = 32;
/// Maximum number of members of all kinds.
pub const MAX_MEMBERS_AND_REPLICAS: usize = MAX_MEMBERS + MAX_REPLICAS;

// Users and roles

/// Maximum length of a user or role name, in bytes.
pub const MAX_AUTH_NAME_BYTES: usize = 256;

// Rollback points and compaction

/// Smallest limit on the size of the history, in bytes.
pub const MIN_HISTORY_BYTES: u64 = 8 * 1024 * 1024;
/// Largest limit on the size of the history while it follows the quota, in bytes.
pub const MAX_AUTO_HISTORY_BYTES: u64 = 1024 * 1024 * 1024;

// Tasks and state

/// The key prefix of tasks and state. External clients cannot write raw keys below it.
pub const ORCHESTRATION_PREFIX: &str = "_rk/";

// The Raft log and its clock

/// Maximum size of a frame between members, in bytes.
pub const MAX_FRAME_BYTES: usize = 8 * 1024 * 1024;

const _: () = {
    assert!(MAX_KEY_BYTES + MAX_VALUE_BYTES <= MAX_REQUEST_BYTES);
    assert!(MAX_INTERMEDIATES < MAX_MISSED_ROTATIONS);
};
