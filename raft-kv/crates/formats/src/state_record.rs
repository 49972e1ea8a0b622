//! The records in which a state is exported to, and imported from, the formats of other stores.

use bytes::Bytes;
pub use raft_kv_store::limits::MAX_RAISED_REVISION;
use raft_kv_types::{KeyValue, LeaseId, Permission, Revision};

/// One key, lease, user or role of a state.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs)]
pub enum StateRecord {
    /// A lease, with its granted time to live in seconds.
    Lease { id: LeaseId, ttl: i64 },
    /// A role.
    Role { name: String, permissions: Vec<Permission> },
    /// A user. `password_hash` is a bcrypt hash; it is `None` if the user cannot have a password,
    /// and empty if no password is set.
    User { name: String, password_hash: Option<Vec<u8>>, roles: Vec<String> },
    /// A version of a key.
    Put(KeyValue),
    /// The deletion of a key.
    Delete { key: Bytes, revision: Revision },
}
