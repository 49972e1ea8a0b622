//! All objects, tasks and workers at one revision, in memory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::error::Error;
use raft_kv_types::{KeyFamily, KeyValue, NodeId, Revision};

use crate::stored::{node_of, object_of, task_of};
use crate::types::{Object, ObjectKey, Task, Worker};
use crate::{Kind, Listing, Typed, layout};

/// The families of the keys that the state is made of.
pub(crate) const FAMILIES: [KeyFamily; 5] =
    [KeyFamily::Object, KeyFamily::ObjectStatus, KeyFamily::Task, KeyFamily::TaskStatus, KeyFamily::Worker];

/// Something that was created, changed or deleted. A change of its status counts.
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
    /// The stored keys. An item and its status change independently, so both are kept to decode it again.
    keys: BTreeMap<Bytes, KeyValue>,
    objects: BTreeMap<ObjectKey, Object>,
    /// The secrets that have changed, as they are stored. The cache decrypts them before it reports them.
    pub(crate) sealed: BTreeMap<ObjectKey, Object>,
    tasks: BTreeMap<String, Task>,
    /// The service, slot and ID of each task.
    slots: BTreeSet<(String, u64, String)>,
    workers: BTreeMap<NodeId, Worker>,
}

/// The item that a key belongs to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Object(ObjectKey),
    Task(String),
    Worker(NodeId),
}

impl Owner {
    fn of(key: &[u8]) -> Option<Self> {
        let family = KeyFamily::of(key).filter(|family| FAMILIES.contains(family))?;
        match (family, &layout::parts(key)?[1..]) {
            (KeyFamily::Object | KeyFamily::ObjectStatus, [kind, id]) => {
                Some(Self::Object(ObjectKey::new(kind, id)))
            }
            (KeyFamily::Task | KeyFamily::TaskStatus, [id]) => Some(Self::Task(id.clone())),
            (KeyFamily::Worker, [id]) => u64::from_str_radix(id, 16).ok().map(NodeId).map(Self::Worker),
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
    /// [`Invalid`](raft_kv_types::error::Rejection::Invalid) if its spec can't be decoded. So such an object is
    /// never taken for a deleted one.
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
        self.tasks.values()
    }

    /// The tasks of the service with this ID, ordered by slot and ID.
    pub fn tasks_of(&self, service: &str) -> Vec<&Task> {
        let from_service = self.slots.range((service.to_owned(), 0, String::new())..);
        from_service.take_while(|(of, ..)| of == service).map(|(.., id)| &self.tasks[id]).collect()
    }

    /// Returns a worker.
    pub fn worker(&self, id: NodeId) -> Option<&Worker> {
        self.workers.get(&id)
    }

    /// All workers, ordered by ID.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values()
    }

    /// Takes a secret that was decrypted.
    pub(crate) fn set_opened(&mut self, secret: Object) {
        self.sealed.remove(&secret.key);
        self.objects.insert(secret.key.clone(), secret);
    }

    /// Makes this the state that consists of `listed`.
    pub(crate) fn replace(&mut self, revision: Revision, listed: Vec<KeyValue>) -> Vec<ChangedItem> {
        let mut writes: BTreeMap<_, _> = self.keys.keys().map(|key| (key.clone(), None)).collect();
        for kv in listed {
            if self.keys.get(&kv.key) == Some(&kv) {
                writes.remove(&kv.key);
            } else {
                writes.insert(kv.key.clone(), Some(kv));
            }
        }
        self.advance(revision, writes)
    }

    /// Applies all writes up to `revision`. A key without a value was deleted.
    pub(crate) fn advance(
        &mut self,
        revision: Revision,
        writes: impl IntoIterator<Item = (Bytes, Option<KeyValue>)>,
    ) -> Vec<ChangedItem> {
        self.revision = revision;
        let mut owners = BTreeSet::new();
        for (key, kv) in writes {
            let Some(owner) = Owner::of(&key) else { continue };
            owners.insert(owner);
            match kv {
                Some(kv) => self.keys.insert(key, kv),
                None => self.keys.remove(&key),
            };
        }
        let mut changed = Vec::new();
        for owner in owners {
            match self.decode(owner) {
                Ok(item) => changed.extend(item),
                Err(error) => tracing::error!(%error, "the cache ignores a value that it can't read"),
            }
        }
        changed
    }

    /// Updates an item from its keys. Returns `None` if it exists neither before nor after.
    fn decode(&mut self, owner: Owner) -> Result<Option<ChangedItem>, Error> {
        match owner {
            Owner::Object(key) => {
                self.sealed.remove(&key);
                let Some(kv) = self.keys.get(&layout::object(&key)) else {
                    return Ok(self.objects.remove(&key).map(|_| ChangedItem::Object(key)));
                };
                let mut object = object_of(kv, self.keys.get(&layout::object_status(&key)))?;
                if key.is_secret() && !object.spec.is_empty() {
                    self.sealed.insert(key.clone(), object.clone());
                    object.unreadable = Some(raft_kv_types::Unreadable::Omitted);
                    object.spec = Bytes::new();
                }
                self.objects.insert(key.clone(), object);
                Ok(Some(ChangedItem::Object(key)))
            }
            Owner::Task(id) => {
                let status = self.keys.get(&layout::task_status(&id));
                let after = self.keys.get(&layout::task(&id)).map(|kv| task_of(kv, status)).transpose()?;
                let mut service = None;
                if let Some(before) = self.tasks.remove(&id) {
                    self.slots.remove(&(before.service.clone(), before.slot, before.id));
                    service = Some(before.service);
                }
                if let Some(task) = after {
                    self.slots.insert((task.service.clone(), task.slot, id.clone()));
                    service = Some(task.service.clone());
                    self.tasks.insert(id.clone(), task);
                }
                Ok(service.map(|service| ChangedItem::Task { id, service }))
            }
            Owner::Worker(id) => {
                let Some(kv) = self.keys.get(&layout::node(id)) else {
                    return Ok(self.workers.remove(&id).map(|_| ChangedItem::Worker(id)));
                };
                self.workers.insert(id, node_of(kv)?);
                Ok(Some(ChangedItem::Worker(id)))
            }
        }
    }
}
