//! The limits that a caller can run into. A request that exceeds one of them is rejected with an
//! error that names the limit. The page *Limits* in the manual lists their values.
//!
//! ```
//! let key = "services/web";
//! assert!(key.len() <= raft_kv::limits::MAX_KEY_BYTES);
//! ```

use std::time::Duration;

use crate::internal_limits;

// Keys, values and transactions

/// The longest key, in bytes.
pub const MAX_KEY_BYTES: usize = internal_limits::MAX_KEY_BYTES;
/// The largest value, in bytes.
pub const MAX_VALUE_BYTES: usize = internal_limits::MAX_VALUE_BYTES;
/// The largest request, in bytes. All keys and values of a transaction must fit into it together.
pub const MAX_REQUEST_BYTES: usize = internal_limits::MAX_REQUEST_BYTES;
/// The most comparisons in a transaction, and the most operations in each of its two branches.
/// `raft-kv etcd --max-txn-ops` raises this limit for etcd clients.
pub const MAX_TXN_OPS: usize = internal_limits::MAX_TXN_OPS;
/// The same limit for a client that runs in the member's own process. It is also the highest value
/// of `--max-txn-ops`.
pub const MAX_STORE_TXN_OPS: usize = internal_limits::MAX_STORE_TXN_OPS;
/// The deepest nesting of transactions.
pub const MAX_TXN_DEPTH: usize = internal_limits::MAX_TXN_DEPTH;
/// The most keys that the comparisons and ranges of a transaction may read, if the transaction also
/// writes. Every 4 KiB of a value count as another key.
pub const MAX_TXN_READ_KEYS: u64 = internal_limits::MAX_TXN_READ_KEYS;
/// The most data that a transaction, an undo, or a delete that returns the previous values may
/// delete or replace, in bytes. Each key counts with its value, eight times its length, and 2 KiB of
/// overhead. Other deletes have no limit.
pub const MAX_DELETE_BYTES: usize = internal_limits::MAX_DELETE_BYTES;
/// The largest response that cannot be streamed, in bytes. This applies to sorted or filtered
/// ranges, transactions, previous values, and the keys of a lease. Each key counts with 128 bytes of
/// overhead.
pub const MAX_RESPONSE_BYTES: usize = internal_limits::MAX_RESPONSE_BYTES;
/// The default timeout of a request. It is longer on a member with a longer election timeout.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = internal_limits::DEFAULT_REQUEST_TIMEOUT;

// Leases, watches and connections

/// The shortest time to live of a lease, in seconds. A shorter time is raised to this value.
pub const MIN_LEASE_TTL: i64 = internal_limits::MIN_LEASE_TTL;
/// The most leases in a cluster. The limit is lower with less than 1 GiB of memory, and one client
/// can use half of it.
pub const MAX_LEASES: usize = internal_limits::MAX_LEASES;
/// The most watches on one member. The limit is lower with less than 4 GiB of memory, and one caller
/// can use half of it.
pub const MAX_WATCHERS: usize = internal_limits::MAX_WATCHERS;
/// The most connections to one member's etcd API. The limit is lower with less than 4 GiB of memory,
/// or if the process may not open enough files. One address can use half of it.
pub const MAX_CLIENT_CONNECTIONS: usize = internal_limits::MAX_CLIENT_CONNECTIONS;

// Members, nodes and users

/// The most voters and learners in a cluster.
pub const MAX_MEMBERS: usize = internal_limits::MAX_MEMBERS;
/// The most read replicas in a cluster.
pub const MAX_REPLICAS: usize = internal_limits::MAX_REPLICAS;
/// The most members, clients and workers that can hold a certificate of the cluster.
pub const MAX_NODES: u64 = internal_limits::MAX_NODES;
/// The most CA rotations that a node can miss and still connect to the members.
pub const MAX_MISSED_ROTATIONS: usize = internal_limits::MAX_MISSED_ROTATIONS;
/// The most users.
pub const MAX_USERS: u64 = internal_limits::MAX_USERS;
/// The most roles.
pub const MAX_ROLES: u64 = internal_limits::MAX_ROLES;
/// The least memory that a member can be given, in bytes.
pub const MIN_MEMORY_BYTES: u64 = internal_limits::MIN_MEMORY_BYTES;
/// The smallest recommended volume for a member, in bytes. On a smaller volume, the reserve of free
/// space shrinks in proportion, and the cluster's own data may fill the disk.
pub const MIN_VOLUME_BYTES: u64 = internal_limits::MIN_VOLUME_BYTES;

// Rollback points

/// The most rollback points, not counting the points that rollbacks create.
pub const MAX_POINTS: usize = internal_limits::MAX_POINTS;
/// The most keys that a client who is not an administrator may change in one rollback. With
/// authentication enabled, the limit also applies to that client's deletes, transactions and undos,
/// and to the changes since the revision of a rollback point that it creates. Every 4 KiB of a value
/// count as another key.
pub const MAX_CLIENT_CHANGED_KEYS: u64 = internal_limits::MAX_CLIENT_CHANGED_KEYS;

// Tasks and state

/// The longest kind, ID or name of an object, task or service, in bytes.
pub const MAX_ORCHESTRATION_NAME_BYTES: usize = internal_limits::MAX_ORCHESTRATION_NAME_BYTES;
/// The largest spec of an object or task, in bytes.
pub const MAX_SPEC_BYTES: usize = internal_limits::MAX_SPEC_BYTES;
/// The largest status of an object, in bytes.
pub const MAX_OBJECT_STATUS_BYTES: usize = internal_limits::MAX_OBJECT_STATUS_BYTES;
/// The most labels of an object, task or worker. A label's name and value can each have 512 bytes.
pub const MAX_LABELS: usize = internal_limits::MAX_LABELS;
/// The most objects that one object or task can refer to.
pub const MAX_REFS: usize = internal_limits::MAX_REFS;
/// The most conditions in one atomic batch of changes. Each change needs one or two, and each
/// reference needs one.
pub const MAX_BATCH_COMPARES: usize = internal_limits::MAX_BATCH_COMPARES;
