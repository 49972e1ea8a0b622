//! Reads a snapshot of etcd, or the database in its data directory.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use prost::Message;
use raft_kv_formats::state_record::{MAX_RAISED_REVISION, StateRecord};
use raft_kv_types::{KeyRange, KeyValue, Permission, PermissionKind, Revision};

use super::bbolt::{Cursor, Database, Pair, SHA256_BYTES, damaged, read_failed, sha256};
use super::schema::{
    APPLIED_INDEX, AUTH, AUTH_ENABLED, COMPACTIONS, KEYS, KeyValueMessage, LEASES, LeaseMessage,
    MEMBERS, META, PERMISSION_KINDS, PermissionMessage, ROLES, RevisionKey, RoleMessage, USERS,
    UserMessage, WRITTEN_BY_RAFT_KV,
};
use raft_kv_formats::backup::FormatError;

/// The length of a database is a multiple of this. etcd uses the remainder to tell whether a
/// checksum follows.
const SECTOR_BYTES: u64 = 512;
/// The maximum encoded size of a user or a role, in bytes. Their lists take much more memory once
/// they are decoded.
const MAX_AUTH_RECORD_BYTES: usize = 4 * 1024 * 1024;

/// An open snapshot or database. Its methods fail with [`FormatError`] if it is damaged or can't be
/// read.
pub struct EtcdReader<R> {
    database: Database<R>,
    has_checksum: bool,
}

impl<R: Read + Seek> EtcdReader<R> {
    /// Verifies the checksum, if the file has one.
    pub fn open(mut file: R) -> Result<Self, FormatError> {
        let file_bytes = file.seek(SeekFrom::End(0)).map_err(read_failed(0))?;
        let remainder = file_bytes % SECTOR_BYTES;
        let len = file_bytes - remainder;
        let has_checksum = remainder == SHA256_BYTES as u64;

        if has_checksum {
            let digest = sha256(&mut file, len).map_err(read_failed(0))?;
            let mut stored = [0; SHA256_BYTES];
            file.read_exact(&mut stored).map_err(read_failed(len))?;
            if digest.as_ref() != stored {
                return Err(damaged(len, "the checksum does not match the content"));
            }
        } else if remainder != 0 {
            return Err(damaged(
                file_bytes,
                "the file is truncated, or something was appended to it",
            ));
        }

        Ok(Self { database: Database::open(file, len)?, has_checksum })
    }

    /// Whether the file has a checksum. Without one, damage within a key or a value is not
    /// detected.
    pub fn has_checksum(&self) -> bool {
        self.has_checksum
    }

    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&mut self) -> Result<bool, FormatError> {
        let decode = |value: &[u8]| matches!(value, [0 | 1]).then(|| value == [1]);
        Ok(self.setting(AUTH, AUTH_ENABLED, decode)?.unwrap_or_default())
    }

    /// Whether the data comes from raft-kv, so that its reserved keys are tasks and state.
    pub fn is_from_raft_kv(&mut self) -> Result<bool, FormatError> {
        Ok(self.setting(META, WRITTEN_BY_RAFT_KV, |_| Some(()))?.is_some())
    }

    /// The last entry of etcd's log that the database contains.
    pub fn applied_index(&mut self) -> Result<u64, FormatError> {
        let decode = |value: &[u8]| value.try_into().ok().map(u64::from_be_bytes);
        Ok(self.setting(META, APPLIED_INDEX, decode)?.unwrap_or_default())
    }

    /// The records of the members, in JSON.
    pub fn members(&mut self) -> Result<Vec<Bytes>, FormatError> {
        let mut members = Vec::new();
        let mut cursor = self.bucket(MEMBERS)?;
        while let Some(pair) = self.database.next(&mut cursor)? {
            members.push(pair.value);
        }
        Ok(members)
    }

    /// Returns the SHA-256 of the records.
    ///
    /// If `is_exact` is false, it covers only the changes since the last compaction. These are the
    /// same on all members that have applied the same entries, whereas each member removes older
    /// changes at its own pace.
    pub fn digest(&mut self, is_exact: bool) -> Result<Bytes, FormatError> {
        let [_, scheduled] = COMPACTIONS;
        let compacted =
            self.setting(META, scheduled, RevisionKey::decode)?.map_or(0, |key| key.revision);

        let mut digest = Context::new(&SHA256);
        for bucket in if is_exact { &[KEYS, LEASES, ROLES, USERS, AUTH][..] } else { &[KEYS] } {
            let mut cursor = self.bucket(bucket)?;
            while let Some(Pair { key, value, .. }) = self.database.next(&mut cursor)? {
                if is_exact || RevisionKey::decode(&key).is_some_and(|key| key.revision > compacted)
                {
                    digest.update(&key);
                    digest.update(&value);
                }
            }
        }

        Ok(Bytes::copy_from_slice(digest.finish().as_ref()))
    }

    /// Passes all records to `take`: leases, roles, users, and then the changes of keys, the oldest
    /// first. Returns the current revision, or the first error of `take`.
    pub fn read_all<E>(
        &mut self,
        mut take: impl FnMut(StateRecord) -> Result<(), E>,
    ) -> Result<Result<Revision, E>, FormatError> {
        let mut revision = 1;
        // A compaction removes the latest revisions if they only deleted keys, so the current
        // revision may appear only here.
        for name in COMPACTIONS {
            let compaction = self.setting(META, name, RevisionKey::decode)?;
            revision = revision.max(compaction.unwrap_or_default().revision);
        }

        for bucket in [LEASES, ROLES, USERS, KEYS] {
            let mut cursor = self.bucket(bucket)?;
            while let Some(pair) = self.database.next(&mut cursor)? {
                let record = match bucket {
                    LEASES => lease(&pair),
                    ROLES | USERS if pair.value.len() > MAX_AUTH_RECORD_BYTES => None,
                    ROLES => role(&pair),
                    USERS => user(&pair),
                    _ => {
                        let key =
                            RevisionKey::decode(&pair.key).ok_or_else(|| invalid(bucket, &pair))?;
                        revision = revision.max(key.revision);
                        // An empty record only raises the revision. `etcdutl snapshot restore
                        // --bump-revision` writes such records.
                        if pair.value.is_empty() {
                            continue;
                        }
                        change(key, &pair.value)
                    }
                };
                if let Err(error) = take(record.ok_or_else(|| invalid(bucket, &pair))?) {
                    return Ok(Err(error));
                }
            }
        }

        Ok(Ok(revision))
    }

    fn bucket(&mut self, name: &str) -> Result<Cursor, FormatError> {
        let missing = || {
            damaged(0, format!("it lacks the bucket `{name}`, which every database of etcd has"))
        };
        self.database.bucket(name)?.ok_or_else(missing)
    }

    /// Reads and decodes a single key from one of the small buckets.
    fn setting<T>(
        &mut self,
        bucket: &str,
        key: &str,
        decode: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, FormatError> {
        let cursor = self.bucket(bucket)?;
        let pair = self.database.find(cursor, key)?;
        pair.map(|pair| decode(&pair.value).ok_or_else(|| invalid(bucket, &pair))).transpose()
    }
}

fn invalid(bucket: &str, pair: &Pair) -> FormatError {
    damaged(pair.offset, format!("a record in the bucket `{bucket}` is invalid"))
}

fn lease(pair: &Pair) -> Option<StateRecord> {
    let LeaseMessage { id, ttl } = Message::decode(&*pair.value).ok()?;
    (id != 0 && *pair.key == id.to_be_bytes()).then_some(StateRecord::Lease { id, ttl })
}

fn user(pair: &Pair) -> Option<StateRecord> {
    let UserMessage { name, password_hash, roles, options } = Message::decode(&*pair.value).ok()?;
    let password_hash = options.is_none_or(|options| !options.no_password).then_some(password_hash);
    (pair.key == name).then_some(StateRecord::User { name, password_hash, roles })
}

/// Decodes a role that permits the same as in etcd, but in which every range is valid and appears
/// only once.
fn role(pair: &Pair) -> Option<StateRecord> {
    let RoleMessage { name, permissions } = Message::decode(&*pair.value).ok()?;

    let mut kinds = BTreeMap::new();
    for PermissionMessage { kind, mut key, end } in permissions {
        let kind = *PERMISSION_KINDS.get(kind as usize)?;
        // Older releases of etcd accept any range.
        if key.is_empty() && !end.is_empty() {
            key = Bytes::from_static(b"\0");
        }
        let has_keys = !key.is_empty() && (end.is_empty() || end == "\0" || key < end);
        if has_keys {
            let known = kinds.entry((key, end)).or_insert(kind);
            if *known != kind {
                *known = PermissionKind::ReadWrite;
            }
        }
    }

    let permissions = kinds
        .into_iter()
        .map(|((key, end), kind)| Permission { kind, range: KeyRange { key, end } });
    (pair.key == name).then(|| StateRecord::Role { name, permissions: permissions.collect() })
}

/// Decodes and validates one version of a key, or its deletion.
fn change(at: RevisionKey, message: &[u8]) -> Option<StateRecord> {
    let KeyValueMessage { key, create_revision, mod_revision, version, value, lease } =
        Message::decode(message).ok()?;
    if key.is_empty() {
        return None;
    }
    if at.is_delete {
        return Some(StateRecord::Delete { key, revision: at.revision });
    }

    let is_valid = mod_revision == at.revision
        && (1..=mod_revision).contains(&create_revision)
        && (1..=MAX_RAISED_REVISION).contains(&version);
    is_valid.then_some(StateRecord::Put(KeyValue {
        key,
        create_revision,
        mod_revision,
        version,
        value,
        lease,
    }))
}
