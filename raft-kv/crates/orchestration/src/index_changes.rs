//! Adds and removes indexes, in transactions of a few objects. Each write of an object first
//! completes any pending index change of its kind.
//!
//! **Property:** an index that is ready has exactly the entries that a scan of the objects gives.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};

use crate::commit_state::OnUnknown;
use crate::index::{Index, IndexState, StoredIndex, check_entries, parsed};
use crate::limits::{MAX_INDEXES, MAX_ORCHESTRATION_ATTEMPTS};
use crate::store::{Clock, KeyValueStore};
use crate::stored::object_of;
use crate::txn_builder::TxnBuilder;
use crate::{ObjectBy, Orchestrator, Page, layout, object_records, page};

/// One transaction ends with this many objects, or with the one that reaches this many entries.
const STEP_OBJECTS: usize = 64;
const STEP_KEYS: usize = 128;

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Adds those of the indexes that a kind lacks, for its existing objects, too. The
    /// [indexes of a type](crate::Kind::INDEXES) need no such call.
    ///
    /// Returns a sentence for each conflict with older objects: a unique value that several have, a
    /// reference to nothing, or an exceeded limit.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if another index has one of the names; errors of the store. If it is
    /// cancelled, the next write completes it.
    pub async fn add_indexes(&self, kind: &str, indexes: &[Index]) -> Result<Vec<String>, Error> {
        self.ensure_indexes(kind, indexes).await?;
        let indexes = Vec::from_iter(indexes.iter().map(|index| index.stored(IndexState::Ready)));
        let objects = self.objects(kind, ObjectBy::All, Page::all()).await?.items;
        let too_large = objects
            .iter()
            .filter_map(|object| check_entries(&indexes, object, &parsed(&object.spec)).err());
        let mut conflicts = Vec::from_iter(too_large.map(|why| why.to_string()));
        for index in &indexes {
            let mut holders = BTreeMap::<String, Vec<&str>>::new();
            for object in &objects {
                for value in index.values(&parsed(&object.spec)) {
                    holders.entry(value).or_default().push(&object.name);
                }
            }
            for (value, names) in holders {
                let usage = format!("{} {value} is used by {}", index.name, names.join(" and "));
                if index.is_unique && names.len() > 1 {
                    conflicts.push(usage);
                } else if let Some(target) = index.target(&value)
                    && self.object(&target).await?.is_none()
                {
                    conflicts.push(format!("{usage}, but does not exist"));
                }
            }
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
                .for_each(|index| index.set_state(IndexState::Removing));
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
                    Some(old)
                        if (&old.path, old.is_unique, &old.refers_to)
                            == (&new.path, new.is_unique, &new.refers_to) =>
                    {
                        continue;
                    }
                    Some(_) => {
                        "it exists with another definition; give the new one another name".into()
                    }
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
        let mut has_worked = false;
        let mut edits = 0;
        // Why a step was rejected, such as the quota. What is being built is then removed, so that
        // objects can be deleted.
        let mut rejection: Option<Rejection> = None;
        while edits < MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let stored = StoredIndex::all_in(txn.get_unchanged(&key).await?)?;
            let mut all = stored.clone();
            edit(&mut all)?;
            if let Some(why) = &rejection {
                if all.len() > stored.len() {
                    return Err(why.clone().into());
                }
                let building = all.iter_mut().filter(|index| index.state == IndexState::Building);
                building.for_each(|index| index.set_state(IndexState::Removing));
            }
            match all.iter().position(|index| index.state != IndexState::Ready) {
                None => return Ok(has_worked),
                Some(at) if all == stored => plan_step(&mut txn, kind, &mut all, at).await?,
                Some(_) => edits += 1,
            }
            txn.put(key.clone(), all.to_bytes());
            match self.commit(txn, OnUnknown::Resolve).await {
                Ok(_) => has_worked = true,
                Err(Error::Rejected(why)) if rejection.is_none() => rejection = Some(why),
                Err(error) => return Err(error),
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }
}

/// Writes or removes the entries of the next objects in one index. Its progress is stored with
/// them, so a rollback to any revision restores both.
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
    txn.fetch(keys.clone()).await?;
    let mut entries = 0;
    for key in &keys {
        if entries >= STEP_KEYS {
            return Ok(());
        }
        index.done_up_to = key.clone();
        let Some(kv) = txn.get_unchanged(key).await? else { continue };
        let object = object_of(&kv, None)?;
        // A reference can have several sources.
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
        _ => index.set_state(IndexState::Ready),
    }
    Ok(())
}
