//! Finds objects that violate an index which was added after them.
//!
//! The leader repeats this for as long as there are conflicts, so it must never hold all objects of
//! a kind, or all their conflicts, in memory.

use raft_kv_types::error::Error;

use crate::index::{StoredIndex, check_entries, parsed};
use crate::limits::MAX_LISTED_CONFLICTS;
use crate::listing::page::{self, Scan};
use crate::records::layout;
use crate::records::stored::object_of;
use crate::store::{Clock, KeyValueStore};
use crate::{ObjectKey, Orchestrator, Page};

/// The number of objects that the sentence for one conflict names.
const NAMED_OBJECTS: usize = 4;

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Describes the first few conflicts with these indexes, which must have been built.
    pub(crate) async fn conflicts(
        &self,
        kind: &str,
        indexes: &[StoredIndex],
    ) -> Result<Vec<String>, Error> {
        let mut conflicts = Vec::new();
        let mut objects = Scan::new(layout::objects(kind), 0);
        while conflicts.len() < MAX_LISTED_CONFLICTS
            && let Some(kvs) = objects.next(&self.store).await?
        {
            for kv in kvs {
                let object = object_of(&kv, None)?;
                let too_large = check_entries(indexes, &object, &parsed(&object.spec)).err();
                conflicts.extend(too_large.map(|why| why.to_string()));
            }
        }

        for index in indexes.iter().filter(|index| index.is_unique || !index.refers_to.is_empty()) {
            self.add_conflicts(kind, index, &mut conflicts).await?;
        }

        conflicts.truncate(MAX_LISTED_CONFLICTS);
        Ok(conflicts)
    }

    /// Adds the unique values that several objects have, and the dangling references.
    async fn add_conflicts(
        &self,
        kind: &str,
        index: &StoredIndex,
        conflicts: &mut Vec<String>,
    ) -> Result<(), Error> {
        // The entries for the same value are adjacent.
        let mut entries = Scan::new(layout::all_index_entries(kind, &index.name), 0);
        let mut last_value = None;
        let mut holders = 0;

        while let Some(kvs) = entries.next(&self.store).await? {
            for (value, _) in kvs.iter().filter_map(|kv| layout::indexed_value(&kv.key)) {
                if conflicts.len() >= MAX_LISTED_CONFLICTS {
                    return Ok(());
                }
                holders = if last_value.as_ref() == Some(&value) { holders + 1 } else { 1 };

                if holders == 2 && index.is_unique {
                    conflicts.push(self.usage(kind, index, &value).await?);
                } else if holders == 1
                    && let Some(target) = index.target(&value)
                    && self.object(&target).await?.is_none()
                {
                    let usage = self.usage(kind, index, &value).await?;
                    conflicts.push(format!("{usage}, but does not exist"));
                }
                last_value = Some(value);
            }
        }
        Ok(())
    }

    /// Describes which objects have `value` in this index.
    async fn usage(&self, kind: &str, index: &StoredIndex, value: &str) -> Result<String, Error> {
        let entries = layout::index_entries(kind, &index.name, value);
        let entries = page::keys(&self.store, entries, Page::first(NAMED_OBJECTS)).await?;

        let mut names = Vec::new();
        for id in entries.kvs.iter().filter_map(|kv| layout::last_part(&kv.key)) {
            let object = self.object(&ObjectKey::new(kind, &id)).await?;
            names.push(object.map_or(id, |object| object.name));
        }
        names.extend(entries.next.map(|_| "others".to_owned()));
        Ok(format!("{} {value} is used by {}", index.name, names.join(" and ")))
    }
}
