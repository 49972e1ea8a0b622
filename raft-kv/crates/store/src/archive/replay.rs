//! Applies archived changes, in order, to the state of a full backup.
//!
//! The replay can stop at any point. A key always has the lease that it was written with, and the
//! size of each lease is computed from its keys rather than taken from the archive.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{Event, EventKind, Index, LeaseId, RevisionEvents};

use super::records::{Position, RecordChanges, is_archived};
use super::revocations::LaterRevocation;
use crate::apply::batch::ApplyBatch;
use crate::history::compact::compact_to;
use crate::limits::MIN_LEASE_TTL;
use crate::tables::format::{LeaseRecord, decode, from_lease_key, lease_key};
use crate::tables::{STORE, StateStore, Table};
use crate::{StateMachine, lease, trust};

/// A state to which archived changes are applied. Nothing is flushed.
#[derive(Debug)]
pub struct Replay<S: StateStore> {
    machine: StateMachine<S>,
    /// The last log entry whose record changes have been applied.
    index: Index,
    /// The leases that had to be assumed, because keys referred to them before the archive had
    /// their records.
    assumed: BTreeSet<LeaseId>,
}

/// Returns whether these changes may cause secrets to be sealed with different data keys.
pub fn needs_data_keys(changes: &RecordChanges) -> bool {
    changes.writes.contains_key(&(Table::Trust, Bytes::from_static(trust::SEALING)))
}

/// An error for archived changes that do not follow the state or do not reproduce it.
fn unusable(why: impl Into<String>) -> StorageFailure {
    StorageFailure::damaged("changes", why)
}

fn open<S: StateStore>(store: S) -> Result<StateMachine<S>, StorageFailure> {
    StateMachine::open(store)?
        .ok_or_else(|| StorageFailure::damaged(STORE, "the copy contains no state"))
}

impl<S: StateStore> Replay<S> {
    /// Starts from the state in `store`, which nothing else may be using.
    pub fn open(store: S) -> Result<Self, StorageFailure> {
        let mut machine = open(store)?;
        // If a job was running during the full backup, its revision follows in the archive.
        machine.discard_job()?;
        Ok(Self { index: machine.applied().index, machine, assumed: BTreeSet::new() })
    }

    /// Returns the position of the last applied changes.
    pub fn position(&self) -> Position {
        Position { revision: self.machine.revision(), index: self.index }
    }

    fn write<T>(
        &mut self,
        change: impl FnOnce(&mut ApplyBatch, &mut BTreeSet<LeaseId>) -> Result<T, StorageFailure>,
    ) -> Result<T, StorageFailure> {
        self.machine.write_directly(|batch| change(batch, &mut self.assumed))
    }

    /// Applies the next revision from its events, as watchers received them. A lease that is not
    /// known yet is created with the shortest time to live.
    ///
    /// # Errors
    /// [`StorageFailure`] if the revision is not later than the current revision, or if the result
    /// would differ from the original.
    pub fn revision(&mut self, change: &RevisionEvents) -> Result<(), StorageFailure> {
        self.write(|batch, assumed| {
            let follows = change.revision >= batch.next() && !change.events.is_empty();
            if !follows {
                let why = format!(
                    "revision {} does not follow revision {}",
                    change.revision, batch.state.revision
                );
                return Err(unusable(why));
            }

            batch.skip_to(change.revision)?;
            change.events.iter().try_for_each(|event| replay_event(batch, assumed, event))?;
            batch.finish_revision();
            Ok(())
        })
    }

    /// Applies changes to records other than keys, unless the state already includes them.
    ///
    /// # Errors
    /// [`StorageFailure`] if the revisions before them are missing, or if they need a newer build.
    pub fn records(&mut self, changes: &RecordChanges) -> Result<(), StorageFailure> {
        let Position { revision, index } = changes.position;
        if index <= self.index {
            return Ok(());
        }
        if revision > self.machine.revision() {
            return Err(unusable(format!("entry {index} comes before its revision {revision}")));
        }

        self.write(|batch, assumed| {
            if changes.is_complete {
                let old = RecordChanges::complete(batch.view())?.writes;
                for record_key in
                    old.keys().filter(|record_key| !changes.writes.contains_key(record_key))
                {
                    replay_record(batch, assumed, record_key, None)?;
                }
            }
            changes.writes.iter().try_for_each(|(record_key, new)| {
                replay_record(batch, assumed, record_key, new.clone())
            })
        })?;

        self.index = index;
        // Reopen the state machine, because it caches settings in memory.
        if changes.writes.keys().any(|(table, _)| *table == Table::Meta) {
            self.machine = open(self.machine.store.clone())?;
        }
        Ok(())
    }

    /// Corrects the time to live of assumed leases, using changes that come after the restore point
    /// and are otherwise not applied.
    pub fn learn_leases(&mut self, later: &RecordChanges) -> Result<(), StorageFailure> {
        if self.assumed.is_empty() || later.position.index <= self.index {
            return Ok(());
        }
        self.write(|batch, assumed| {
            for id in assumed.clone() {
                let record_key = (Table::Lease, lease_key(id));
                if let Some(Some(record)) = later.writes.get(&record_key) {
                    replay_record(batch, assumed, &record_key, Some(record.clone()))?;
                }
            }
            Ok(())
        })
    }

    /// Removes all old versions of keys, except for the versions that rollback points keep.
    pub fn discard_history(&mut self) -> Result<(), StorageFailure> {
        self.write(|batch, _| {
            compact_to(batch, batch.state.revision);
            Ok(())
        })?;
        while self.machine.collect()? {}
        Ok(())
    }

    /// Repeats a later revocation in this state, and returns whether that was possible.
    pub fn keep(&mut self, revocation: &LaterRevocation) -> Result<bool, StorageFailure> {
        self.write(|batch, _| revocation.apply(batch))
    }
}

fn replay_event(
    batch: &mut ApplyBatch,
    assumed: &mut BTreeSet<LeaseId>,
    Event { kind, kv, .. }: &Event,
) -> Result<(), StorageFailure> {
    let before = batch.live(&kv.key)?;
    if *kind == EventKind::Delete {
        let before = before.ok_or_else(|| unusable("a deleted key does not exist"))?;
        return batch.delete(kv.key.clone(), before).map(drop);
    }

    let lease = kv.lease;
    if lease != 0 && !lease::exists(batch.view(), lease)? {
        assume_lease(batch, assumed, lease)?;
    }
    batch.put(kv.key.clone(), kv.value.clone(), lease, before)?;

    let replayed =
        batch.live(&kv.key)?.map(|now| (now.create_revision, now.mod_revision, now.version));
    match replayed == Some((kv.create_revision, kv.mod_revision, kv.version)) {
        true => Ok(()),
        false => Err(unusable("the revisions of a key would differ from the original ones")),
    }
}

fn assume_lease(
    batch: &mut ApplyBatch,
    assumed: &mut BTreeSet<LeaseId>,
    id: LeaseId,
) -> Result<(), StorageFailure> {
    let lease_bytes = lease::held(batch.view(), id)?;
    let record = LeaseRecord { ttl: MIN_LEASE_TTL, held: lease_bytes, node: None };
    batch.overlay.put(Table::Lease, lease_key(id), &record);
    assumed.insert(id);
    Ok(())
}

fn replay_record(
    batch: &mut ApplyBatch,
    assumed: &mut BTreeSet<LeaseId>,
    (table, key): &(Table, Bytes),
    value: Option<Bytes>,
) -> Result<(), StorageFailure> {
    if !is_archived(*table, key) {
        return Err(unusable(format!(
            "it has a record of the table {} that is never archived",
            table.name()
        )));
    }

    if *table != Table::Lease {
        batch.overlay.write(*table, key.clone(), value);
        return Ok(());
    }

    let id = from_lease_key(key)?;
    let lease_bytes = lease::held(batch.view(), id)?;
    assumed.remove(&id);

    match value {
        Some(value) => {
            batch.overlay.put(
                Table::Lease,
                key.clone(),
                &LeaseRecord { held: lease_bytes, ..decode(Table::Lease, value)? },
            );
        }
        // The keys are ahead of the records, and the ID was granted again.
        None if lease_bytes > 0 => assume_lease(batch, assumed, id)?,
        None => batch.overlay.remove(Table::Lease, key.clone()),
    }
    Ok(())
}
