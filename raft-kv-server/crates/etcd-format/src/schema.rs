//! etcd's buckets and records, as defined in its package server/storage/schema. Numbers in keys
//! are big-endian.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use raft_kv_formats::state_record::MAX_RAISED_REVISION;
use raft_kv_types::{PermissionKind, Revision};

pub const KEYS: &str = "key";
pub const META: &str = "meta";
pub const LEASES: &str = "lease";
pub const MEMBERS: &str = "members";
pub const AUTH: &str = "auth";
pub const USERS: &str = "authUsers";
pub const ROLES: &str = "authRoles";
pub const ALL_BUCKETS: [&str; 10] =
    [KEYS, META, LEASES, MEMBERS, AUTH, USERS, ROLES, "alarm", "cluster", "members_removed"];

/// The keys in [`META`] for the last finished compaction and the last scheduled compaction.
pub const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
/// The key in [`META`] of the last entry of the log that the database contains.
pub const APPLIED_INDEX: &str = "consistent_index";
/// A key in [`META`] that etcd ignores and keeps.
pub const WRITTEN_BY_RAFT_KV: &str = "writtenByRaftKv";
/// A key in [`AUTH`].
pub const AUTH_ENABLED: &str = "authEnabled";

/// The kinds of permissions, indexed by their protobuf numbers.
pub const PERMISSION_KINDS: [PermissionKind; 3] =
    [PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite];

/// A key in [`KEYS`].
#[derive(Clone, Copy, Default)]
pub struct RevisionKey {
    pub revision: Revision,
    /// The position among the changes of the revision.
    pub position: u64,
    pub is_delete: bool,
}

impl RevisionKey {
    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_i64(self.revision);
        out.put_u8(b'_');
        out.put_u64(self.position);
        out.extend(self.is_delete.then_some(b't'));
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, mark) = bytes.split_at_checked(17)?;
        let revision = fields.get_i64();
        let separator = fields.get_u8();
        let position = fields.get_u64();

        let is_delete = mark == b"t";
        let is_valid = separator == b'_'
            && (is_delete || mark.is_empty())
            && (0..=MAX_RAISED_REVISION).contains(&revision);
        is_valid.then_some(Self { revision, position, is_delete })
    }
}

#[derive(Message)]
pub struct KeyValueMessage {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

#[derive(Message)]
pub struct LeaseMessage {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

#[derive(Message)]
pub struct UserMessage {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub password_hash: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub options: Option<UserOptionsMessage>,
}

#[derive(Message)]
pub struct UserOptionsMessage {
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

#[derive(Message)]
pub struct RoleMessage {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<PermissionMessage>,
}

#[derive(Message)]
pub struct PermissionMessage {
    #[prost(uint32, tag = "1")]
    pub kind: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
}
