//! Applies archived changes to the state of a full backup, in their order.
//!
//! It can stop anywhere. A key always has the lease that it was written with, and the sizes of
//! leases are computed from the keys, never taken from the archive.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Event, EventKind, Index, LeaseId, RevisionEvents};

use super::records::{Position, RecordChanges, is_archived};
use super::revocations::LaterRevocation;
use crate::apply::batch::ApplyBatch;
use crate::limits::MIN_LEASE_TTL;
use crate::tables::format::{LeaseRecord, decode, from_lease_key, lease_key};
use crate::tables::{STORE, StateStore, Table};
use crate::{StateMachine, lease, trust};

/// A state to which archived changes are applied. Nothing is flushed.
#[derive(Debug)]
pub struct Replay<S: StateStore> {
    machine: StateMachine<S>,
    /// The last entry whose changes of records were applied.
    index: Index,
    /// The leases that keys have needed before the archive had a record of them.
    assumed: BTreeSet<LeaseId>,
}

/// Whether the secrets may be sealed with other data keys after these changes than before.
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
    /// Begins with the state in `store`, which nothing else may use.
    pub fn open(store: S) -> Result<Self, StorageFailure> {
        let mut machine = open(store)?;
        // If a job was running during the full backup, its revision follows in the archive.
        machine.discard_job()?;
        Ok(Self { index: machine.applied().index, machine, assumed: BTreeSet::new() })
    }

    /// The last changes that were applied.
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
    /// [`StorageFailure`] if it is not a later revision, or if the result would differ from the
    /// original one.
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

    /// Applies changes of other records, unless the state has them already.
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
                for place in old.keys().filter(|place| !changes.writes.contains_key(place)) {
                    replay_record(batch, assumed, place, None)?;
                }
            }
            changes
                .writes
                .iter()
                .try_for_each(|(place, new)| replay_record(batch, assumed, place, new.clone()))
        })?;
        self.index = index;
        // The machine keeps settings in memory.
        if changes.writes.keys().any(|(table, _)| *table == Table::Meta) {
            self.machine = open(self.machine.store.clone())?;
        }
        Ok(())
    }

    /// Takes the times to live of leases that had to be assumed from changes that are too late to
    /// be applied.
    pub fn learn_leases(&mut self, later: &RecordChanges) -> Result<(), StorageFailure> {
        if self.assumed.is_empty() || later.position.index <= self.index {
            return Ok(());
        }
        self.write(|batch, assumed| {
            for id in assumed.clone() {
                let place = (Table::Lease, lease_key(id));
                if let Some(Some(record)) = later.writes.get(&place) {
                    replay_record(batch, assumed, &place, Some(record.clone()))?;
                }
            }
            Ok(())
        })
    }

    /// Repeats a later revocation in this state. Returns whether that is possible.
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
    let made = batch.live(&kv.key)?.map(|now| (now.create_revision, now.mod_revision, now.version));
    match made == Some((kv.create_revision, kv.mod_revision, kv.version)) {
        true => Ok(()),
        false => Err(unusable("the revisions of a key would differ from the original ones")),
    }
}

fn assume_lease(
    batch: &mut ApplyBatch,
    assumed: &mut BTreeSet<LeaseId>,
    id: LeaseId,
) -> Result<(), StorageFailure> {
    let held = lease::held(batch.view(), id)?;
    let record = LeaseRecord { ttl: MIN_LEASE_TTL, held, node: None };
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
    let held = lease::held(batch.view(), id)?;
    assumed.remove(&id);
    match value {
        Some(value) => {
            batch.overlay.put(
                Table::Lease,
                key.clone(),
                &LeaseRecord { held, ..decode(Table::Lease, value)? },
            );
        }
        // The keys are ahead of the records, and the ID was granted again.
        None if held > 0 => assume_lease(batch, assumed, id)?,
        None => batch.overlay.remove(Table::Lease, key.clone()),
    }
    Ok(())
}
