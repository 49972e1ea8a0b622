//! Writes a snapshot for `etcdutl snapshot restore`, which adds the members and the log position.
//!
//! The snapshot does not specify a storage version, because each etcd release rejects the storage
//! version of a newer release.

use std::io::{self, Write};

use prost::Message;
use raft_kv_formats::state_record::StateRecord;
use raft_kv_types::{KeyValue, Permission, PermissionKind, Revision};

use super::bbolt::{DatabaseWriter, Layout};
use super::schema::{
    ALL_BUCKETS, AUTH, AUTH_ENABLED, COMPACTIONS, KEYS, KeyValueMessage, LEASES, LeaseMessage,
    META, PermissionMessage, ROLES, RevisionKey, RoleMessage, USERS, UserMessage,
    UserOptionsMessage, WRITTEN_BY_RAFT_KV,
};

/// A snapshot that is written sequentially, without seeking.
pub struct EtcdWriter<'a> {
    database: DatabaseWriter<&'a mut dyn Write>,
    layout: Option<Layout>,
    last_change: RevisionKey,
}

impl<'a> EtcdWriter<'a> {
    /// Starts a snapshot. The layout must come from a first pass that had no output and added
    /// records of the same sizes.
    pub fn new(out: Option<(&'a mut dyn Write, Layout)>) -> io::Result<Self> {
        let layout = out.as_ref().map(|(_, layout)| *layout);
        Ok(Self {
            database: DatabaseWriter::new(out, &ALL_BUCKETS)?,
            layout,
            last_change: RevisionKey::default(),
        })
    }

    /// Adds a record. Users and roles must be ordered by name, leases by their IDs as unsigned
    /// numbers, and the changes of keys by revision.
    pub fn add(&mut self, record: StateRecord) -> io::Result<()> {
        match record {
            StateRecord::Lease { id, ttl } => self.database.put(
                LEASES,
                &id.to_be_bytes(),
                &LeaseMessage { id, ttl }.encode_to_vec(),
            ),
            StateRecord::Role { name, permissions } => {
                let role = RoleMessage {
                    name,
                    permissions: permissions.into_iter().map(permission).collect(),
                };
                self.database.put(ROLES, role.name.as_bytes(), &role.encode_to_vec())
            }
            StateRecord::User { name, password_hash, roles } => {
                let options = Some(UserOptionsMessage { no_password: password_hash.is_none() });
                let user = UserMessage {
                    name,
                    password_hash: password_hash.unwrap_or_default(),
                    roles,
                    options,
                };
                self.database.put(USERS, user.name.as_bytes(), &user.encode_to_vec())
            }
            StateRecord::Put(KeyValue {
                key,
                create_revision,
                mod_revision,
                version,
                value,
                lease,
            }) => {
                let message =
                    KeyValueMessage { key, create_revision, mod_revision, version, value, lease };
                self.add_change(mod_revision, &message)
            }
            StateRecord::Delete { key, revision } => {
                self.add_change(revision, &KeyValueMessage { key, ..KeyValueMessage::default() })
            }
        }
    }

    fn add_change(&mut self, revision: Revision, message: &KeyValueMessage) -> io::Result<()> {
        let position =
            if revision == self.last_change.revision { self.last_change.position + 1 } else { 0 };
        self.last_change = RevisionKey { revision, position, is_delete: message.version == 0 };
        self.database.put(KEYS, &self.last_change.encode(), &message.encode_to_vec())
    }

    /// Completes the snapshot. `revision` is its current revision, and all older ones are
    /// compacted.
    pub fn finish(mut self, revision: Revision, is_auth_enabled: bool) -> io::Result<Layout> {
        if self.last_change.revision < revision {
            // `etcdutl` takes the revision from the last change, so add a change to the empty key,
            // which no client can watch.
            self.add_change(revision, &KeyValueMessage::default())?;
        }

        let compacted = RevisionKey { revision, ..RevisionKey::default() };
        for name in COMPACTIONS {
            self.database.put(META, name.as_bytes(), &compacted.encode())?;
        }
        self.database.put(AUTH, AUTH_ENABLED.as_bytes(), &[is_auth_enabled.into()])?;
        self.database.put(META, WRITTEN_BY_RAFT_KV.as_bytes(), &[1])?;

        let layout = self.database.finish()?;
        if self.layout.is_some_and(|announced| announced != layout) {
            return Err(io::Error::other("the records have changed since the first pass"));
        }
        Ok(layout)
    }
}

fn permission(Permission { kind, range }: Permission) -> PermissionMessage {
    let kind = match kind {
        PermissionKind::Read => 0,
        PermissionKind::Write => 1,
        PermissionKind::ReadWrite => 2,
    };
    PermissionMessage { kind, key: range.key, end: range.end }
}
