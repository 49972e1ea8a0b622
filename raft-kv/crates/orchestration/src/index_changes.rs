//! Adds and removes indexes, in transactions of a few objects. Whoever wants to write an object first completes a change
//! that is in progress, so none is left half done.
//!
//! **Property:** an index that is ready has exactly the entries that a scan of the objects gives.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};

use crate::commit_state::OnUnknown;
use crate::index::{Index, IndexState, StoredIndex, check_entries};
use crate::limits::{MAX_INDEXES, MAX_ORCHESTRATION_ATTEMPTS};
use crate::store::{Clock, KeyValueStore};
use crate::stored::object_of;
use crate::txn_builder::TxnBuilder;
use crate::types::Object;
use crate::{Orchestrator, Page, layout, mutation, page};

/// The number of entries in one transaction.
const STEP_KEYS: usize = 256;

/// Objects that had the same value before their index became unique. Each can be saved again with another value.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct IndexConflict {
    /// The name of the index.
    pub index: String,
    /// The value.
    pub value: String,
    /// The names of the objects.
    pub names: Vec<String>,
}

impl std::fmt::Display for IndexConflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} is used by {}", self.index, self.value, self.names.join(" and "))
    }
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Adds those of the indexes that a kind lacks, for its existing objects, too. Returns their conflicts. The
    /// [indexes of a type](crate::Kind::INDEXES) need no such call.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if another index has one of the names, or an object would exceed a limit; errors of the
    /// store. If it is cancelled, the next write completes it.
    pub async fn add_indexes(&self, kind: &str, indexes: &[Index]) -> Result<Vec<IndexConflict>, Error> {
        self.ensure_indexes(kind, indexes).await?;
        let mut conflicts = Vec::new();
        for index in
            indexes.iter().map(|index| index.stored(IndexState::Ready)).filter(|index| index.is_unique)
        {
            let mut holders = BTreeMap::<String, Vec<String>>::new();
            for object in self.stored_objects(kind).await? {
                for value in index.values(&object.spec) {
                    holders.entry(value).or_default().push(object.name.clone());
                }
            }
            holders.retain(|_, names| names.len() > 1);
            conflicts.extend(holders.into_iter().map(|(value, names)| IndexConflict {
                index: index.name.clone(),
                value,
                names,
            }));
        }
        Ok(conflicts)
    }

    /// Removes an index, if it exists. A manager whose type still lists it adds it again.
    ///
    /// # Errors
    /// Errors of the store. If it is cancelled, the next write completes it.
    pub async fn remove_index(&self, kind: &str, name: &str) -> Result<(), Error> {
        let remove = |all: &mut Vec<StoredIndex>| {
            all.iter_mut()
                .filter(|index| index.name == name)
                .for_each(|index| index.state = IndexState::Removing);
            Ok(())
        };
        self.change_indexes(kind, remove).await.map(drop)
    }

    /// Returns whether anything was to do.
    pub(crate) async fn ensure_indexes(&self, kind: &str, wanted: &[Index]) -> Result<bool, Error> {
        let add = |all: &mut Vec<StoredIndex>| {
            for new in wanted.iter().map(|index| index.stored(IndexState::Building)) {
                new.check(kind)?;
                let why = match all.iter().find(|old| old.name == new.name) {
                    None if all.len() < MAX_INDEXES => {
                        all.push(new);
                        continue;
                    }
                    None => format!("a kind can have {MAX_INDEXES}; remove one"),
                    Some(old) if *old == StoredIndex { state: old.state, ..new.clone() } => continue,
                    Some(_) => "it exists with another definition; give the new one another name".into(),
                };
                return Err(Rejection::invalid(format!("index {} of {kind}", new.name), why));
            }
            Ok(())
        };
        self.change_indexes(kind, add).await
    }

    /// Works until `edit` changes nothing more, and all indexes are ready.
    async fn change_indexes(
        &self,
        kind: &str,
        edit: impl Fn(&mut Vec<StoredIndex>) -> Result<(), Rejection>,
    ) -> Result<bool, Error> {
        let key = layout::indexes(kind);
        for attempt in 0..MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let stored = StoredIndex::all_in(txn.get_unchanged(&key).await?)?;
            let mut all = stored.clone();
            edit(&mut all)?;
            if all.iter().all(|index| index.state == IndexState::Ready) {
                return Ok(attempt > 0);
            }
            if all.len() > stored.len() {
                self.stored_objects(kind).await?.iter().try_for_each(|object| check_entries(&all, object))?;
            } else if all == stored {
                // Only a rollback can change an object now, and it changes the definitions, too.
                self.write_entries(&txn, kind, &all).await?;
                all.retain(|index| index.state != IndexState::Removing);
                all.iter_mut().for_each(|index| index.state = IndexState::Ready);
            }
            txn.put(key.clone(), all.to_bytes());
            self.commit(txn, OnUnknown::Resolve).await?;
        }
        Err(Error::NotDone(NotDone::Busy))
    }

    /// Writes or removes the entries of the indexes that are not ready, as long as the conditions of `base` hold.
    async fn write_entries(
        &self,
        base: &TxnBuilder<'_, S>,
        kind: &str,
        all: &[StoredIndex],
    ) -> Result<(), Error> {
        let objects = self.stored_objects(kind).await?;
        for index in all {
            if index.state == IndexState::Ready || mutation!(IndexOnlyNewObjects) {
                continue;
            }
            let keys = Vec::from_iter(objects.iter().flat_map(|object| index.keys(object)));
            for keys in keys.chunks(STEP_KEYS) {
                let mut txn = base.clone();
                for key in keys {
                    match index.state {
                        IndexState::Removing => txn.remove(key.clone()),
                        _ => txn.put(key.clone(), Bytes::new()),
                    }
                }
                if self.commit(txn, OnUnknown::Resolve).await?.is_none() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn stored_objects(&self, kind: &str) -> Result<Vec<Object>, Error> {
        let found =
            page::items(&self.store, layout::objects(kind), Page::all(), |key| Some([key.clone()])).await?;
        found.items.iter().flatten().flatten().map(|kv| object_of(kv, None)).collect()
    }
}
