//! Compares the state that a node should have at a revision with the state that its worker has.
//!
//! It reads only the node's own tasks and the objects that they reference. The cost does not depend
//! on other nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    KeyRange, KeyValue, NodeId, RangeRequest, Revision, Txn, TxnOp, TxnOpResponse,
};

use super::registry::TaskChange;
use super::token::SyncPosition;
use super::types::{AssignedTask, RequiredObject, SessionSettings};
use crate::limits::MAX_PAGE_BYTES;
use crate::listing::page;
use crate::mutation;
use crate::records::layout;
use crate::records::object_records::plain_spec;
use crate::records::stored;
use crate::records::stored::{object_of, task_of};
use crate::records::task_records::IndexedRefs;
use crate::store::KeyValueStore;
use crate::types::{Object, ObjectKey, Task};

/// Maximum number of tasks or objects that one transaction reads with their values.
const READ_AT_ONCE: usize = 16;
/// Maximum number of keys that one transaction reads without values.
const LOOK_AT_ONCE: usize = 100;

/// A task that the worker has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct SentTask {
    /// Revision of the task's last change; 0 if the worker's version is unknown.
    changed: Revision,
    /// Empty once the task has ended, or is to end.
    refs: Vec<ObjectKey>,
}

/// The tasks and objects that a worker has, with their revisions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WorkerView {
    tasks: BTreeMap<String, SentTask>,
    /// Revision of each object's last change; 0 if the worker's version is unknown.
    objects: BTreeMap<ObjectKey, Revision>,
}

/// The next changes for the worker, as far as they fit one update.
#[derive(Debug)]
pub struct StateChanges {
    /// The revision that was read.
    pub revision: Revision,
    /// More changes follow.
    pub more: bool,
    /// New or changed tasks.
    pub tasks: Vec<AssignedTask>,
    /// IDs of removed tasks.
    pub removed: Vec<String>,
    /// New or changed objects.
    pub objects: Vec<RequiredObject>,
    /// Removed objects.
    pub removed_objects: Vec<ObjectKey>,
    /// The worker's view after this update.
    pub held: WorkerView,
}

impl WorkerView {
    /// The objects that the worker's tasks need, including those that do not exist.
    pub fn needed(&self) -> impl Iterator<Item = &ObjectKey> {
        self.tasks.values().flat_map(|task| &task.refs)
    }

    /// Reads from history what a worker at `position` has.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if that revision was compacted, and errors of the store.
    pub async fn at<S: KeyValueStore>(
        store: &S,
        node: NodeId,
        position: SyncPosition,
    ) -> Result<Self, Error> {
        let mut held = Self::default();
        let mut entries = Vec::new();
        page::scan(store, layout::tasks_of_node(node), position.seen, |_, kvs| entries.extend(kvs))
            .await?;

        for kv in entries {
            let changed = if kv.mod_revision <= position.base { kv.mod_revision } else { 0 };
            let IndexedRefs { mut refs, are_needed } =
                if kv.value.is_empty() { IndexedRefs::default() } else { stored::read(&kv)? };
            // A worker that has not learned of a task's end still has its objects.
            if are_needed || changed == 0 {
                held.objects.extend(refs.iter().map(|key| (key.clone(), 0)));
            }
            if !are_needed {
                refs.clear();
            }
            held.tasks
                .extend(layout::last_part(&kv.key).map(|id| (id, SentTask { changed, refs })));
        }

        let sent = |task: &&SentTask| task.changed != 0;
        let certain: Vec<ObjectKey> =
            held.tasks.values().filter(sent).flat_map(|task| task.refs.clone()).collect();
        for (key, changed) in read_revisions(store, &certain, position.seen).await? {
            held.objects.insert(key, if changed <= position.base { changed } else { 0 });
        }
        Ok(held)
    }

    /// Returns the next changes for the worker. All removals are in the first step. If `known` is
    /// not empty, it must contain all changes since this view, in order, and the index is then not
    /// read.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn step<S: KeyValueStore>(
        &self,
        store: &S,
        node: NodeId,
        settings: &SessionSettings,
        known: Vec<TaskChange>,
    ) -> Result<StateChanges, Error> {
        let (revision, index, mut removed): (_, BTreeMap<_, _>, _) = match known
            .last()
            .map(|last| last.revision)
        {
            Some(revision) => {
                let newest = BTreeMap::from_iter(known.iter().map(|change| (&change.id, change)));
                let existing = newest.values().filter(|change| change.exists);
                let index = existing.map(|change| (change.id.clone(), change.revision)).collect();
                (
                    revision,
                    index,
                    Vec::from_iter(newest.into_keys().filter(|id| self.tasks.contains_key(*id))),
                )
            }
            None => {
                let (revision, index) = node_index(store, node).await?;
                (revision, index, self.tasks.keys().collect())
            }
        };

        removed.retain(|id| !index.contains_key(*id));
        let removed = Vec::from_iter(removed.into_iter().cloned());
        let mut held = self.clone();
        for id in &removed {
            held.tasks.remove(id);
        }

        let changed = |(id, at): &(&String, &Revision)| {
            self.tasks.get(*id).is_none_or(|had| had.changed != **at)
        };
        let mut changed: Vec<&String> = index.iter().filter(changed).map(|(id, _)| id).collect();
        if mutation!(SessionSkipsChange) && changed.len() > 1 {
            let skipped = changed.pop().expect("more than one");
            held.tasks.entry(skipped.clone()).or_default().changed = index[skipped];
        }

        let mut budget = UpdateBudget::of(settings);
        let mut tasks = Vec::new();
        let mut more = false;
        let mut rest = changed.chunks(READ_AT_ONCE);
        while budget.left()
            && let Some(ids) = rest.next()
        {
            for (id, read) in ids.iter().zip(read_tasks(store, ids, revision).await?) {
                let Some(task) = read else { continue };
                let refs = if task.needs_objects() { task.refs.clone() } else { Vec::new() };
                let task = AssignedTask::from(task);
                if !budget.take(task.weight()) {
                    more = true;
                    break;
                }
                held.tasks.insert((*id).clone(), SentTask { changed: index[*id], refs });
                tasks.push(task);
            }
        }

        more |= rest.next().is_some();
        let (objects, removed_objects) =
            held.step_objects(store, revision, &mut budget, &mut more).await?;
        Ok(StateChanges { revision, more, tasks, removed, objects, removed_objects, held })
    }

    /// Compares the objects that the worker's tasks require with those that it has.
    async fn step_objects<S: KeyValueStore>(
        &mut self,
        store: &S,
        revision: Revision,
        budget: &mut UpdateBudget,
        more: &mut bool,
    ) -> Result<(Vec<RequiredObject>, Vec<ObjectKey>), Error> {
        let mut needed: Vec<ObjectKey> = self.needed().cloned().collect();
        needed.sort_unstable();
        needed.dedup();

        let now: BTreeMap<ObjectKey, Revision> =
            read_revisions(store, &needed, revision).await?.into_iter().collect();
        let gone: Vec<ObjectKey> =
            self.objects.keys().filter(|key| !now.contains_key(*key)).cloned().collect();
        self.objects.retain(|key, _| now.contains_key(key));

        let changed: Vec<ObjectKey> = now
            .iter()
            .filter(|(key, at)| self.objects.get(*key) != Some(*at))
            .map(|(key, _)| key.clone())
            .collect();

        let mut objects = Vec::new();
        let mut rest = changed.chunks(READ_AT_ONCE);
        while budget.left()
            && let Some(keys) = rest.next()
        {
            for (key, object) in keys.iter().zip(read_objects(store, keys, revision).await?) {
                let Some(object) = object else { continue };
                if !budget.take(object.weight()) {
                    *more = true;
                    break;
                }
                self.objects.insert(key.clone(), now[key]);
                objects.push(object);
            }
        }
        *more |= rest.next().is_some();
        Ok((objects, gone))
    }
}

/// Remaining space in an update. The first item always fits.
struct UpdateBudget {
    items: usize,
    bytes: usize,
}

impl UpdateBudget {
    fn of(settings: &SessionSettings) -> Self {
        Self {
            items: settings.max_items.max(1),
            bytes: settings.max_bytes.clamp(1, MAX_PAGE_BYTES),
        }
    }

    fn left(&self) -> bool {
        self.items > 0 && self.bytes > 0
    }

    /// Returns whether there was space left for one more item.
    fn take(&mut self, bytes: usize) -> bool {
        let fits = self.left();
        self.items = self.items.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}

/// Returns the current revision, and the node's tasks with the revision of their last change.
async fn node_index<S: KeyValueStore>(
    store: &S,
    node: NodeId,
) -> Result<(Revision, BTreeMap<String, Revision>), Error> {
    let range = layout::tasks_of_node(node);
    let request = RangeRequest::new(range).keys_only();
    let (header, found) = store.range(request).await?;
    let index = found
        .kvs
        .iter()
        .filter_map(|kv| Some((layout::last_part(&kv.key)?, kv.mod_revision)))
        .collect();
    Ok((header.revision, index))
}

async fn read_tasks<S: KeyValueStore>(
    store: &S,
    ids: &[&String],
    revision: Revision,
) -> Result<Vec<Option<Task>>, Error> {
    let keys = ids.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]);
    let kvs = read(store, keys, revision, Values::Included).await?;
    let mut tasks = Vec::with_capacity(ids.len());
    for pair in kvs.chunks(2) {
        let task = match &pair[0] {
            Some(kv) => Some(task_of(kv, pair[1].as_ref())?),
            None => None,
        };
        tasks.push(task);
    }
    Ok(tasks)
}

async fn read_objects<S: KeyValueStore>(
    store: &S,
    keys: &[ObjectKey],
    revision: Revision,
) -> Result<Vec<Option<RequiredObject>>, Error> {
    let kvs = read(store, keys.iter().map(layout::object), revision, Values::Included).await?;
    let mut objects = Vec::with_capacity(kvs.len());
    for kv in &kvs {
        let Some(object) = kv.as_ref().map(|kv| object_of(kv, None)).transpose()? else {
            objects.push(None);
            continue;
        };
        // A secret whose key is lost counts as missing.
        let spec = plain_spec(store, &object).await?.ok();
        objects.push(spec.map(|spec| RequiredObject::of(Object { spec, ..object })));
    }
    Ok(objects)
}

/// Returns the existing objects among `keys` with the revision of their last change.
async fn read_revisions<S: KeyValueStore>(
    store: &S,
    keys: &[ObjectKey],
    revision: Revision,
) -> Result<Vec<(ObjectKey, Revision)>, Error> {
    let mut existing = Vec::new();
    for keys in keys.chunks(LOOK_AT_ONCE) {
        let found = read(store, keys.iter().map(layout::object), revision, Values::Omitted).await?;
        let versions =
            keys.iter().zip(found).filter_map(|(key, kv)| Some((key.clone(), kv?.mod_revision)));
        existing.extend(versions);
    }
    Ok(existing)
}

/// Whether a read returns the values of its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Values {
    /// The read returns each value.
    Included,
    /// The read returns only the keys and their revisions.
    Omitted,
}

/// Reads individual keys in one transaction, at a revision that this member has.
async fn read<S: KeyValueStore>(
    store: &S,
    keys: impl Iterator<Item = Bytes>,
    revision: Revision,
    values: Values,
) -> Result<Vec<Option<KeyValue>>, Error> {
    let request = |key| RangeRequest {
        range: KeyRange::key(key),
        revision,
        keys_only: values == Values::Omitted,
        serializable: true,
        ..Default::default()
    };

    let success: Vec<TxnOp> = keys.map(|key| TxnOp::Range(request(key))).collect();
    if success.is_empty() {
        return Ok(Vec::new());
    }

    let (_, reply) = store.txn(Txn { success, ..Default::default() }).await?;
    let kvs = reply.responses.into_iter().map(|response| match response {
        TxnOpResponse::Range(mut found) => Ok(found.kvs.pop()),
        _ => Err(Rejection::Malformed { what: "the response to a read".into() }.into()),
    });
    kvs.collect()
}
