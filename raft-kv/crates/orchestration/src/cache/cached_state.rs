//! All objects, tasks and workers at one revision, in memory.
//!
//! The maps are persistent, so a copy of the state takes constant time. This matters because each
//! call of a controller keeps its snapshot while the cache moves on.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_kv_types::error::Error;
use raft_kv_types::{KeyFamily, KeyValue, NodeId, Revision};
use rpds::RedBlackTreeMapSync as Map;

use super::cached_tasks::CachedTasks;
use crate::records::layout;
use crate::records::stored::{node_of, object_of, read, task_of};
use crate::types::{Availability, Object, ObjectKey, Task, Worker, WorkerState};
use crate::{Kind, Listing, Typed};

/// The key families that make up the state. Tasks come before their statuses.
pub(crate) const FAMILIES: [KeyFamily; 5] = [
    KeyFamily::Object,
    KeyFamily::ObjectStatus,
    KeyFamily::Task,
    KeyFamily::TaskStatus,
    KeyFamily::Worker,
];

/// Something that was created, changed or deleted. A change of its status counts as a change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChangedItem {
    /// An object.
    Object(ObjectKey),
    /// A task.
    Task {
        /// Its ID.
        id: String,
        /// The ID of its service.
        service: String,
    },
    /// A worker.
    Worker(NodeId),
}

/// All objects, tasks and workers at one revision; see [`Cache`](crate::Cache).
#[derive(Clone, Debug, Default)]
pub struct CachedState {
    revision: Revision,
    /// The stored keys of objects and workers. An object and its status are written and deleted
    /// independently.
    keys: Map<Bytes, KeyValue>,
    objects: Map<ObjectKey, Object>,
    /// The secrets that have changed, as they are stored. The cache decrypts them before it reports
    /// them.
    pub(crate) sealed: Map<ObjectKey, Object>,
    pub(crate) tasks: CachedTasks,
    workers: Map<NodeId, Worker>,
}

impl ChangedItem {
    fn of_task(task: &Task) -> Self {
        Self::Task { id: task.id.clone(), service: task.service.clone() }
    }

    /// The object or worker to which `key` belongs.
    fn of_key(key: &[u8]) -> Option<Self> {
        match (KeyFamily::of(key)?, &layout::parts(key)?[1..]) {
            (KeyFamily::Worker, [id]) => {
                u64::from_str_radix(id, 16).ok().map(NodeId).map(Self::Worker)
            }
            (KeyFamily::Object | KeyFamily::ObjectStatus, [kind, id]) => {
                Some(Self::Object(ObjectKey::new(kind, id)))
            }
            _ => None,
        }
    }
}

impl CachedState {
    /// The revision that the state shows.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the object with this ID.
    ///
    /// # Errors
    /// [`Invalid`](raft_kv_types::error::Rejection::Invalid) if its spec cannot be decoded, so that
    /// such an object is never mistaken for a deleted object.
    pub fn get<K: Kind>(&self, id: &str) -> Result<Option<Typed<K>>, Error> {
        self.object(&ObjectKey::new(K::NAME, id)).cloned().map(Typed::decode).transpose()
    }

    /// Returns all objects of a kind, ordered by ID.
    pub fn list<K: Kind>(&self) -> Listing<K> {
        self.objects(K::NAME).cloned().collect()
    }

    /// Returns an object without decoding its spec.
    pub fn object(&self, key: &ObjectKey) -> Option<&Object> {
        self.objects.get(key)
    }

    /// The objects of a kind without decoding their specs, ordered by ID.
    pub fn objects<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Object> {
        let from_kind = self.objects.range(ObjectKey::new(kind, "")..).map(|(_, object)| object);
        from_kind.take_while(move |object| object.key.kind == kind)
    }

    /// Returns the task with this ID.
    pub fn task(&self, id: &str) -> Option<&Task> {
        self.tasks.get(id)
    }

    /// All tasks, ordered by ID.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter()
    }

    /// The tasks of the service with this ID, ordered by slot and ID.
    pub fn tasks_of(&self, service: &str) -> Vec<&Task> {
        self.tasks.of_service(service)
    }

    /// The tasks of a worker, in no particular order.
    pub fn tasks_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks.of_worker(worker)
    }

    /// The number of a worker's tasks that have not ended, and are not to be stopped.
    pub fn load(&self, worker: NodeId) -> usize {
        self.tasks.load(worker)
    }

    /// Yields a worker for each new task: the ready and active worker with the lowest
    /// [load](Self::load), counting the tasks that this iterator has already placed. The iterator
    /// never ends, unless there is no such worker. Each step takes constant time.
    pub fn least_loaded(&self) -> impl Iterator<Item = NodeId> {
        // Both queues are sorted by load, so the next worker is at the front of one of them.
        let mut unused = self.tasks.available.iter().copied().peekable();
        let mut used = VecDeque::<(usize, NodeId)>::new();
        std::iter::from_fn(move || {
            let next =
                unused.next_if(|(load, _)| used.front().is_none_or(|(least, _)| load <= least));
            let (load, worker) = next.or_else(|| used.pop_front())?;
            used.push_back((load + 1, worker));
            Some(worker)
        })
    }

    /// Pairs each of a service's `slots` with the next of the `workers`, but avoids workers on
    /// which the slot has failed shortly before `now`.
    pub(crate) fn place_slots(
        &self,
        service: &str,
        slots: impl IntoIterator<Item = u64>,
        mut workers: impl Iterator<Item = NodeId>,
        now: std::time::SystemTime,
    ) -> impl Iterator<Item = (u64, NodeId)> {
        slots.into_iter().map_while(move |slot| {
            let available = self.tasks.available.iter().map(|(_, worker)| *worker);
            let worker =
                self.tasks.failures.choose((service, slot), now, available, &mut workers)?;
            Some((slot, worker))
        })
    }

    /// Returns a worker.
    pub fn worker(&self, id: NodeId) -> Option<&Worker> {
        self.workers.get(&id)
    }

    /// All workers, ordered by ID.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values()
    }

    /// Stores a secret that has been decrypted.
    pub(crate) fn set_opened(&mut self, secret: Object) {
        self.sealed.remove_mut(&secret.key);
        self.objects.insert_mut(secret.key.clone(), secret);
    }

    /// The items in this state that are missing or different in `other`.
    pub(crate) fn not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = ChangedItem> {
        let keys = self.keys.values().filter(|kv| other.keys.get(&kv.key) != Some(kv));
        let tasks = self.tasks().filter(|task| other.task(&task.id) != Some(task));
        keys.filter_map(|kv| ChangedItem::of_key(&kv.key)).chain(tasks.map(ChangedItem::of_task))
    }

    /// Applies the writes of `revision`, and adds what they change to `changed`. A key without a
    /// value was deleted.
    pub(crate) fn advance(
        &mut self,
        revision: Revision,
        writes: impl Iterator<Item = (Bytes, Option<KeyValue>)>,
        changed: &mut impl Extend<ChangedItem>,
    ) {
        self.revision = revision;

        let family_of = |key: &[u8]| KeyFamily::of(key).filter(|family| FAMILIES.contains(family));
        let mut writes =
            Vec::from_iter(writes.filter_map(|(key, kv)| Some((family_of(&key)?, key, kv))));

        // A status can only be set once its task exists.
        writes.sort_by_key(|(family, ..)| *family == KeyFamily::TaskStatus);

        for (family, key, kv) in writes {
            match self.write(family, key, kv) {
                Ok(item) => changed.extend(item),
                Err(error) => {
                    tracing::error!(%error, "the cache ignores a value that it can't read")
                }
            }
        }
    }

    /// Applies one write, and returns the affected item, or `None` if the item exists neither
    /// before nor after.
    fn write(
        &mut self,
        family: KeyFamily,
        key: Bytes,
        kv: Option<KeyValue>,
    ) -> Result<Option<ChangedItem>, Error> {
        let id = || layout::last_part(&key);
        Ok(match (family, kv) {
            (KeyFamily::Task, Some(kv)) => {
                Some(ChangedItem::of_task(&self.tasks.put(task_of(&kv, None)?)))
            }
            (KeyFamily::Task, None) => {
                id().and_then(|id| self.tasks.remove(&id)).as_deref().map(ChangedItem::of_task)
            }
            (KeyFamily::TaskStatus, kv) => {
                let status = kv.as_ref().map(read).transpose()?;
                id().and_then(|id| self.tasks.set_status(&id, status))
                    .as_deref()
                    .map(ChangedItem::of_task)
            }
            (_, kv) => {
                self.keys.remove_mut(&key);
                if let Some(kv) = kv {
                    // Copy the bytes, because slices of a log entry would keep the whole entry in
                    // memory.
                    let [key, value] =
                        [&kv.key, &kv.value].map(|part| Bytes::copy_from_slice(part));
                    self.keys.insert_mut(key.clone(), KeyValue { key, value, ..kv });
                }

                match ChangedItem::of_key(&key) {
                    Some(ChangedItem::Object(key)) => self.decode_object(key)?,
                    Some(ChangedItem::Worker(id)) => self.decode_worker(id)?,
                    _ => None,
                }
            }
        })
    }

    fn decode_object(&mut self, key: ObjectKey) -> Result<Option<ChangedItem>, Error> {
        self.sealed.remove_mut(&key);
        let Some(kv) = self.keys.get(&layout::object(&key)) else {
            return Ok(self.objects.remove_mut(&key).then_some(ChangedItem::Object(key)));
        };

        let mut object = object_of(kv, self.keys.get(&layout::object_status(&key)))?;
        if key.is_secret() && !object.spec.is_empty() {
            self.sealed.insert_mut(key.clone(), object.clone());
            object.unreadable = Some(raft_kv_types::Unreadable::Omitted);
            object.spec = Bytes::new();
        }

        self.objects.insert_mut(key.clone(), object);
        Ok(Some(ChangedItem::Object(key)))
    }

    fn decode_worker(&mut self, id: NodeId) -> Result<Option<ChangedItem>, Error> {
        let Some(worker) = self.keys.get(&layout::node(id)).map(node_of).transpose()? else {
            self.tasks.set_available(id, false);
            return Ok(self.workers.remove_mut(&id).then_some(ChangedItem::Worker(id)));
        };

        self.tasks.set_available(
            id,
            worker.state == WorkerState::Ready && worker.availability == Availability::Active,
        );
        self.workers.insert_mut(id, worker);
        Ok(Some(ChangedItem::Worker(id)))
    }
}
