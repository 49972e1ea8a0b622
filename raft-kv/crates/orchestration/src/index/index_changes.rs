//! Adds and removes indexes, in transactions of a few objects each. Every creation or update of an
//! object first completes any pending index change for its kind, including a change that a rollback
//! has made necessary.
//!
//! **Property:** an index that is ready has exactly the entries that a scan of the objects gives.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::RangeRequest;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};

use crate::Orchestrator;
use crate::index::{Index, IndexState, KindIndexes, StoredIndex, parsed};
use crate::limits::{MAX_ORCHESTRATION_ATTEMPTS, MAX_PAGE_BYTES};
use crate::listing::page;
use crate::records::layout;
use crate::records::object_records;
use crate::records::stored::object_of;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::commit_state::OnUnknown;
use crate::transaction::txn_builder::TxnBuilder;

/// Maximum number of indexes of a kind.
const MAX_INDEXES: usize = 16;
/// One transaction ends with this many objects, or with the one that reaches this many entries or
/// [`MAX_PAGE_BYTES`].
const STEP_OBJECTS: usize = 64;
const STEP_KEYS: usize = 128;
/// The number of objects that are read together.
const READ_AT_ONCE: usize = 8;

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Adds any of these indexes that a kind lacks, and indexes its existing objects. The [indexes
    /// of a type](crate::Kind::INDEXES) are added automatically.
    ///
    /// Returns a sentence for each conflict with existing objects: a unique value that several
    /// objects have, a dangling reference, or an exceeded limit. At most
    /// [`MAX_LISTED_CONFLICTS`](crate::limits::MAX_LISTED_CONFLICTS) are returned.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if another index has one of the names; errors of the store. If it is
    /// cancelled, the next write completes it.
    pub async fn add_indexes(&self, kind: &str, indexes: &[Index]) -> Result<Vec<String>, Error> {
        self.ensure_indexes(kind, indexes).await?;
        self.conflicts(kind, &Vec::from_iter(indexes.iter().map(Index::stored))).await
    }

    /// Builds the indexes whose entries a rollback has removed, and returns the conflicts of each
    /// kind that has any. The leader does this automatically. It reads a few keys, unless an index
    /// was built since the last call or there are conflicts.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn check_indexes(&self) -> Result<BTreeMap<String, Vec<String>>, Error> {
        let ranges = [
            layout::all_defined_indexes(),
            layout::all_built_indexes(),
            layout::all_unchecked_indexes(),
        ];
        let mut stored = BTreeMap::new();
        for range in ranges {
            let (_, found) = self.store.range(RangeRequest::new(range)).await?;
            stored.extend(found.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        }

        let mut all = BTreeMap::new();
        for kind in BTreeSet::from_iter(stored.keys().filter_map(|key| layout::last_part(key))) {
            let indexes =
                KindIndexes::decode(KindIndexes::keys(&kind).map(|key| stored.get(&key).cloned()))?;
            if indexes.are_ready() && !stored.contains_key(&layout::unchecked_indexes(&kind)) {
                continue;
            }

            let conflicts = self.check_kind(&kind).await?;
            if !conflicts.is_empty() {
                all.insert(kind, conflicts);
            }
        }
        Ok(all)
    }

    /// Completes the indexes of a kind, and returns their conflicts.
    async fn check_kind(&self, kind: &str) -> Result<Vec<String>, Error> {
        match self.change_indexes(kind, |_| Ok(())).await {
            Err(Error::Rejected(why)) => return Ok(vec![format!("they can't be built: {why}")]),
            built => built?,
        }

        let mut txn = TxnBuilder::new(&self.store);
        let indexes = KindIndexes::read(&mut txn, kind).await?;
        let conflicts = self.conflicts(kind, &indexes.defined).await?;
        if conflicts.is_empty() {
            // If the indexes have changed in the meantime, this fails and they are checked again.
            txn.remove(layout::unchecked_indexes(kind));
            self.commit(txn, OnUnknown::Fail).await?;
        }
        Ok(conflicts)
    }

    /// Removes an index, if it exists. A manager whose type still lists it adds it again.
    ///
    /// # Errors
    /// Errors of the store. If it is cancelled, the next write completes it.
    pub async fn remove_index(&self, kind: &str, name: &str) -> Result<(), Error> {
        let remove = |defined: &mut Vec<StoredIndex>| {
            defined.retain(|index| index.name != name);
            Ok(())
        };
        let result = self.change_indexes(kind, remove).await;

        // A step after the removal may have been rejected. The next write makes up for it.
        if matches!(result, Err(Error::Rejected(_))) {
            let stored = KindIndexes::read(&mut TxnBuilder::new(&self.store), kind).await?;
            if stored.defined.iter().all(|index| index.name != name) {
                return Ok(());
            }
        }
        result
    }

    /// Defines any of the `wanted` indexes that a kind lacks, and finishes building all its
    /// indexes.
    pub(crate) async fn ensure_indexes(&self, kind: &str, wanted: &[Index]) -> Result<(), Error> {
        let add = |defined: &mut Vec<StoredIndex>| {
            for new in wanted.iter().map(Index::stored) {
                new.check(kind)?;
                let why = match defined.iter().find(|old| old.name == new.name) {
                    Some(old) if *old == new => continue,
                    Some(_) => {
                        "it exists with another definition; give the new one another name".into()
                    }
                    None if defined.len() < MAX_INDEXES => {
                        defined.push(new);
                        continue;
                    }
                    None => format!(
                        "a kind can have at most {MAX_INDEXES} indexes; remove an \
                                     index first"
                    ),
                };
                return Err(Rejection::invalid(format!("index {} of {kind}", new.name), why));
            }
            Ok(())
        };
        self.change_indexes(kind, add).await
    }

    /// Works until `edit` no longer changes the definitions and all indexes are ready. If a step is
    /// rejected, for example because of the quota, the indexes that `edit` has added are abandoned.
    async fn change_indexes(
        &self,
        kind: &str,
        edit: impl Fn(&mut Vec<StoredIndex>) -> Result<(), Rejection>,
    ) -> Result<(), Error> {
        let mut edits = 0;
        let mut rejection: Option<Rejection> = None;
        let mut added = Vec::new();

        while edits < MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let stored = KindIndexes::read(&mut txn, kind).await?;
            let mut indexes = stored.clone();

            edit(&mut indexes.defined)?;
            added.extend(
                indexes.defined.iter().filter(|index| !stored.defined.contains(index)).cloned(),
            );

            if let Some(why) = &rejection {
                if stored.are_ready() && indexes != stored {
                    return Err(why.clone().into());
                }
                indexes
                    .defined
                    .retain(|index| stored.built.contains(index) || !added.contains(index));
            }

            indexes.follow_definitions();

            if indexes == stored {
                let is_pending = |index: &StoredIndex| index.state != IndexState::Ready;
                let Some(at) = indexes.built.iter().position(is_pending) else { return Ok(()) };
                plan_step(&mut txn, kind, &mut indexes.built, at).await?;
            } else {
                edits += 1;
                txn.put(layout::defined_indexes(kind), indexes.defined.to_bytes());
            }
            txn.put(layout::built_indexes(kind), indexes.built.to_bytes());

            match self.commit(txn, OnUnknown::Resolve).await {
                Ok(_) => {}
                Err(Error::Rejected(why)) if rejection.is_none() => rejection = Some(why),
                Err(error) => return Err(error),
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }
}

/// Writes or removes the entries of the next few objects in one index. The progress is stored in
/// the same transaction, so a rollback to any revision restores both consistently.
async fn plan_step<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    kind: &str,
    all: &mut Vec<StoredIndex>,
    at: usize,
) -> Result<(), Error> {
    let remaining =
        Vec::from_iter(all.iter().filter(|index| index.state != IndexState::Removing).cloned());
    let index = &mut all[at];
    let mut rest = layout::objects(kind);
    rest.key = rest.key.max(page::behind(&index.done_up_to));
    let (keys, _) = txn.list_unchanged(rest, STEP_OBJECTS).await?;

    let (mut entries, mut bytes) = (0, 0);
    for (number, key) in keys.iter().enumerate() {
        if entries >= STEP_KEYS || bytes >= MAX_PAGE_BYTES {
            return Ok(());
        }
        if number.is_multiple_of(READ_AT_ONCE) {
            txn.fetch(keys[number..].iter().take(READ_AT_ONCE).cloned().collect()).await?;
        }

        index.done_up_to = key.clone();
        let Some(kv) = txn.get_unchanged(key).await? else { continue };
        let object = object_of(&kv, None)?;
        bytes += kv.value.len();

        // The same reference entry can come from several indexes, so keep it if any of them needs
        // it.
        let needed = object_records::index_keys(&remaining, &object);
        for entry in index.keys(&object.key, &parsed(&object.spec)) {
            entries += 1;
            if !needed.contains(&entry) {
                txn.remove(entry);
            } else if index.state == IndexState::Building {
                txn.put(entry, Bytes::new());
            }
        }
    }

    match index.state {
        _ if keys.len() >= STEP_OBJECTS => {}
        IndexState::Removing => drop(all.remove(at)),
        IndexState::Building | IndexState::Ready => {
            // New objects can't have conflicts.
            if !index.done_up_to.is_empty() {
                txn.put(layout::unchecked_indexes(kind), Bytes::new());
            }
            index.set_state(IndexState::Ready);
        }
    }
    Ok(())
}
