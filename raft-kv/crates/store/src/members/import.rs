//! Fills the state of a new cluster with the data of another store, before its first member starts.
//!
//! Keys keep their revisions and versions, and the result resembles a state that was compacted at
//! its last revision. Limits are checked only for the keys that remain at the end, because a key
//! that violates a limit may have been deleted since.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    AuthChange, EventKind, KeyValue, LeaseId, Revision, SealedSecret, Term, is_user_key,
};

use super::epoch;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::auth::UserRecord;
use crate::history::raise_revision;
use crate::kv::fences;
use crate::limits::{
    MAX_KEY_BYTES, MAX_LEASE_TTL, MAX_VALUE_BYTES, MIN_LEASE_TTL, ORCHESTRATION_PREFIX,
};
use crate::machine::PreparedBatch;
use crate::tables::format::{
    ChangeRecord, LeaseRecord, LogRecord, StoredValue, VersionRecord, attached_key, decode,
    lease_key, load, log_key, value_key,
};
use crate::tables::{STORE, StateBatch, StateStore, Table};
use crate::{ApplyOutput, StateMachine, auth, lease};

/// The number of keys that are checked and counted in one batch.
const STEP_KEYS: usize = 1000;
/// How much of a key an error shows, in bytes.
const SHOWN_KEY_BYTES: usize = 200;

/// How the cluster continues after an [`Import`].
#[derive(Clone, Copy, Debug)]
pub struct ImportOptions {
    /// The current revision, which is at least the revision of the last change.
    pub revision: Revision,
    /// The term with which the log begins.
    pub term: Term,
    /// Whether the data is a copy that may also be restored on other members.
    pub is_restore: bool,
    /// Whether the data may contain tasks and state. If it contains fences, one more revision
    /// closes them.
    pub has_reserved_keys: bool,
    /// The time in milliseconds since 1970.
    pub now: i64,
}

/// A state that is being filled. It is unusable until [`finish`](Self::finish) has succeeded.
#[derive(Debug)]
pub struct Import<S: StateStore> {
    machine: StateMachine<S>,
    options: ImportOptions,
    /// The keys that the current revision has changed. A watch can still begin there.
    last_changes: Vec<Bytes>,
}

impl<S: StateStore> Import<S> {
    /// Starts from the result of [`StateMachine::create`]. Nothing else may be using the store.
    pub fn open(store: S, options: ImportOptions) -> Result<Self, StorageFailure> {
        let machine = StateMachine::open(store)?
            .ok_or_else(|| StorageFailure::damaged(STORE, "it is empty"))?;
        Ok(Self { machine, options, last_changes: Vec::new() })
    }

    /// Adds a lease.
    pub fn lease(&mut self, id: LeaseId, ttl: i64) -> Result<(), StorageFailure> {
        let ttl = ttl.clamp(MIN_LEASE_TTL, MAX_LEASE_TTL);
        let record = LeaseRecord { ttl, held: 0, node: None };
        self.machine.store.write(StateBatch {
            writes: vec![(Table::Lease, lease_key(id), Some(record.to_bytes()))],
        })
    }

    /// Changes users or roles.
    pub fn auth(&mut self, change: &AuthChange) -> StateResult<()> {
        split_rejection(self.write(|batch| {
            auth::validate(change)?;
            auth::change(batch, change).map(drop)
        }))
    }

    /// Sets the [password](UserRecord::password) of a user that was added.
    pub fn password(
        &mut self,
        name: &str,
        password: Option<SealedSecret>,
    ) -> Result<(), StorageFailure> {
        self.write(|batch| {
            if let Some(user) = auth::user(batch.view(), name)? {
                batch.overlay.put(
                    Table::Trust,
                    auth::user_key(name),
                    &UserRecord { password, ..user },
                );
            }
            Ok(())
        })
    }

    /// Adds a key, or replaces it with a newer version.
    pub fn put(&mut self, kv: KeyValue) -> Result<(), StorageFailure> {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        let mut batch = self.supersede(&key, mod_revision)?;
        let stored = VersionRecord {
            create_revision,
            mod_revision,
            version,
            lease,
            value: StoredValue::place(&value),
        };

        if matches!(stored.value, StoredValue::Separate(_)) {
            batch.writes.push((Table::Values, value_key(&key, mod_revision), Some(value)));
        }
        batch.writes.push((Table::Live, key, Some(stored.to_bytes())));
        self.machine.store.write(batch)
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, key: Bytes, revision: Revision) -> Result<(), StorageFailure> {
        let mut batch = self.supersede(&key, revision)?;
        batch.writes.push((Table::Live, key, None));
        self.machine.store.write(batch)
    }

    /// Starts the batch for a change. The batch removes the key's old value if that is stored
    /// separately.
    fn supersede(&mut self, key: &Bytes, revision: Revision) -> Result<StateBatch, StorageFailure> {
        if revision == self.options.revision && (self.options.has_reserved_keys || is_user_key(key))
        {
            self.last_changes.push(key.clone());
        }

        let old = self.machine.store.view(|view| load::<VersionRecord>(view, Table::Live, key))?;
        let separate = old.filter(|old| matches!(old.value, StoredValue::Separate(_)));
        let removal = separate.map(|old| (Table::Values, value_key(key, old.mod_revision), None));
        Ok(StateBatch { writes: removal.into_iter().collect() })
    }

    /// Completes and flushes the state, and returns the number of keys. Rejects any key that is
    /// reserved or too large.
    pub fn finish(mut self) -> StateResult<u64> {
        split_rejection((|| {
            let ImportOptions { revision, is_restore, has_reserved_keys, now, .. } = self.options;
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                next = self.write(|batch| admit_keys(batch, &from, has_reserved_keys))?;
            }

            let last_changes = std::mem::take(&mut self.last_changes);
            self.write(|batch| {
                if is_restore {
                    epoch::advance(batch)?;
                }
                log_changes(batch, revision, last_changes)?;
                raise_revision::raise(batch, revision, now)
            })?;

            self.write(|batch| fences::close_all(batch, revision + 1))?;
            self.machine.store.flush()?;
            Ok(self.machine.usage().keys)
        })())
    }

    fn write<T, E: From<StorageFailure>>(
        &mut self,
        change: impl FnOnce(&mut ApplyBatch) -> Result<T, E>,
    ) -> Result<T, E> {
        let (prepared, result) = self.machine.store.view(|view| {
            let mut batch = self.machine.new_batch(view);
            let result = change(&mut batch)?;
            Ok::<_, E>((
                PreparedBatch::of(batch, self.machine.applied().index, self.options.term),
                result,
            ))
        })?;

        self.machine.write_batch(prepared, &mut ApplyOutput::default())?;
        Ok(result)
    }
}

/// Checks and counts the next batch of keys, and attaches them to their leases. Returns the key to
/// continue with.
fn admit_keys(
    batch: &mut ApplyBatch,
    from: &[u8],
    has_reserved_keys: bool,
) -> Result<Option<Bytes>, ApplyError> {
    let mut pairs = batch.view().scan(Table::Live, from, None);
    let step = pairs.by_ref().take(STEP_KEYS).collect::<Result<Vec<_>, _>>()?;
    let next = pairs.next().transpose()?.map(|(key, _)| key);
    drop(pairs);

    for (key, record) in step {
        let stored: VersionRecord = decode(Table::Live, record)?;
        check_key(&key, stored.value_len(), has_reserved_keys)?;
        batch.state.used.change(&key, None, Some(&stored))?;
        if lease::exists(batch.view(), stored.lease)? {
            lease::hold(&mut batch.overlay, stored.lease, &key, stored.value_len())?;
            batch.overlay.write(
                Table::Attached,
                attached_key(stored.lease, &key),
                Some(Bytes::new()),
            );
        } else if stored.lease != 0 {
            // etcd also keeps a key whose lease is missing.
            let detached = VersionRecord { lease: 0, ..stored.clone() };
            batch.state.used.change(&key, Some(&stored), Some(&detached))?;
            batch.overlay.put(Table::Live, key, &detached);
        }
    }
    Ok(next)
}

fn check_key(key: &[u8], value_bytes: usize, has_reserved_keys: bool) -> Result<(), Rejection> {
    let why = if !has_reserved_keys && !is_user_key(key) {
        format!("the prefix {ORCHESTRATION_PREFIX} is reserved for tasks and state")
    } else if key.len() > MAX_KEY_BYTES {
        format!("it has {} bytes, the limit is {MAX_KEY_BYTES}", key.len())
    } else if value_bytes > MAX_VALUE_BYTES {
        format!("its value has {value_bytes} bytes, the limit is {MAX_VALUE_BYTES}")
    } else {
        return Ok(());
    };

    let key_text = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
    Err(Rejection::invalid(format!("key \"{key_text}\""), why))
}

/// Writes the history record for the last revision, which changed these keys.
fn log_changes(
    batch: &mut ApplyBatch,
    revision: Revision,
    keys: Vec<Bytes>,
) -> Result<(), StorageFailure> {
    let mut changes = Vec::new();
    for key in keys {
        let kind = if batch.live(&key)?.is_some() { EventKind::Put } else { EventKind::Delete };
        changes.push(ChangeRecord {
            kind,
            key,
            superseded: 0,
            inline: false,
            ends_revision: false,
        });
    }

    if !changes.is_empty() {
        batch.overlay.write(
            Table::Log,
            log_key(revision, 0),
            Some(LogRecord::encode(0, &changes, &None)),
        );
    }
    Ok(())
}
