//! Objects whose spec is a Rust type, stored as JSON.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::Unreadable;
use raft_kv_types::error::{Error, NotDone, Rejection};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::index::IndexState;
use crate::store::{Clock, KeyValueStore};
use crate::task_records::draw_id;
use crate::types::{Object, ObjectKey};
use crate::{Change, Index, ObjectBy, Orchestrator, Page, Transaction, rules};

/// A type that is the spec of a kind of objects. It is stored as JSON.
///
/// ```
/// # use raft_kv_orchestration::{Index, Kind};
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Service {
///     image: String,
///     team: String,
///     ports: Vec<u16>,
/// }
///
/// impl Kind for Service {
///     const NAME: &str = "service";
///     const INDEXES: &[Index] = &[Index::new("team", "/team"), Index::unique("port", "/ports")];
/// }
/// ```
pub trait Kind: Serialize + DeserializeOwned + Send + Sync {
    /// The kind of the objects.
    const NAME: &'static str;

    /// They are added to the cluster by the first transaction or controller that uses the type. From then on they
    /// hold for all writers, until they are [removed](Orchestrator::remove_index).
    const INDEXES: &'static [Index] = &[];
}

/// A stored [`Object`] with its spec decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Typed<K> {
    /// Generated when the object is created, and never reused. Tasks name their service by it.
    pub id: String,
    /// Unique within the kind.
    pub name: String,
    /// The desired state.
    pub spec: K,
    /// The observed state, in any format.
    pub status: Bytes,
    /// The revision of the last change, except for changes of the status.
    pub version: Revision,
    /// Time of that change, by the clock of the manager.
    pub updated: SystemTime,
}

impl<K: Kind> Typed<K> {
    /// The object's kind and ID.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(K::NAME, &self.id)
    }

    pub(crate) fn decode(object: Object) -> Result<Self, Error> {
        let Object { key, name, spec, status, version, updated, unreadable, .. } = object;
        if let Some(unreadable) = unreadable {
            let why = match unreadable {
                Unreadable::Forbidden => "only managers can read it",
                Unreadable::Lost => "a restore without the keys has lost its content; write it again",
                Unreadable::Omitted => "a cache holds no secrets; read it with the orchestrator",
            };
            return Err(Rejection::invalid(format!("{} {name}", K::NAME), why).into());
        }
        let spec = serde_json::from_slice(&spec).map_err(|error| {
            // The message of the parser can quote the input.
            let why = if key.is_secret() { "it is a secret".into() } else { error.to_string() };
            let why = format!("its spec is no JSON of the manager's type ({why}); write a valid one");
            Rejection::invalid(format!("{} {name}", K::NAME), why)
        })?;
        Ok(Self { id: key.id, name, spec, status, version, updated })
    }
}

/// Objects of a [`Kind`]. Reads fail with [`Rejection::Invalid`] if a spec can't be decoded.
impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    /// Returns the object with this name.
    pub async fn named<K: Kind>(&mut self, name: &str) -> Result<Option<Typed<K>>, Error> {
        self.object_named(K::NAME, name).await?.map(Typed::decode).transpose()
    }

    /// Lists objects, ordered by ID.
    pub async fn list<K: Kind>(&mut self, by: ObjectBy) -> Result<Vec<Typed<K>>, Error> {
        self.indexes(K::NAME, K::INDEXES).await?;
        self.objects(K::NAME, by).await?.into_iter().map(Typed::decode).collect()
    }

    /// Creates the object with this name, or replaces its spec, and returns its ID. Writes nothing if the object
    /// is unchanged.
    ///
    /// # Errors
    /// [`Rejection::InUse`] if another object has one of its unique values, and those of [`Orchestrator::create`].
    pub async fn save<K: Kind>(&mut self, name: &str, spec: &K) -> Result<String, Error> {
        let saved = self.plan_save(name, spec).await;
        self.record(saved)
    }

    async fn plan_save<K: Kind>(&mut self, name: &str, spec: &K) -> Result<String, Error> {
        self.indexes(K::NAME, K::INDEXES).await?;
        let before = self.object_named(K::NAME, name).await?;
        let mut object = before.clone().unwrap_or_else(|| {
            Object::new(ObjectKey::new(K::NAME, draw_id(self.orchestrator.clock())), name, "")
        });
        let json = serde_json::to_vec(spec).map_err(|error| Rejection::invalid("spec", error.to_string()))?;
        object.spec = json.into();
        rules::object(&mut object)?;
        let id = object.key.id.clone();
        match before {
            None => self.apply(Change::Create(object)).await?,
            Some(before) if before != object => self.apply(Change::Update(object)).await?,
            Some(_) => {}
        }
        Ok(id)
    }

    /// Deletes the object with this name. Returns whether it existed.
    ///
    /// # Errors
    /// [`Rejection::InUse`] if another object refers to it.
    pub async fn remove<K: Kind>(&mut self, name: &str) -> Result<bool, Error> {
        let Some(object) = self.object_named(K::NAME, name).await? else { return Ok(false) };
        self.apply(Change::Delete(object.key, object.version)).await?;
        Ok(true)
    }
}

/// Objects of a [`Kind`], outside of a transaction.
impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Like [`Transaction::named`].
    pub async fn named<K: Kind>(&self, name: &str) -> Result<Option<Typed<K>>, Error> {
        Transaction::new(self).named(name).await
    }

    /// Like [`Transaction::list`], for any number of objects.
    pub async fn list<K: Kind>(&self, by: ObjectBy) -> Result<Vec<Typed<K>>, Error> {
        self.select::<K>(by, Page::all()).await?.into_iter().map(Typed::decode).collect()
    }

    /// Lists objects as they were at an earlier revision, for example that of a rollback point.
    ///
    /// # Errors
    /// [`Rejection::Compacted`], and errors of the store.
    pub async fn list_at<K: Kind>(&self, by: ObjectBy, revision: Revision) -> Result<Vec<Typed<K>>, Error> {
        self.select::<K>(by, Page::at(revision)).await?.into_iter().map(Typed::decode).collect()
    }

    /// Scans the objects if the cluster lacks an index of the type at that revision.
    async fn select<K: Kind>(&self, by: ObjectBy, page: Page) -> Result<Vec<Object>, Error> {
        let found = self.objects(K::NAME, by.clone(), page.clone()).await;
        let own = Vec::from_iter(K::INDEXES.iter().map(|index| index.stored(IndexState::Ready)));
        if let Err(Error::Rejected(Rejection::ObjectNotFound { .. }) | Error::NotDone(NotDone::Busy)) = found
            && let ObjectBy::Index(name, value) = by
            && let Some(index) = own.iter().find(|index| index.name == name)
        {
            let mut all = self.objects(K::NAME, ObjectBy::All, page).await?.items;
            all.retain(|object| index.values(&object.spec).contains(&value));
            return Ok(all);
        }
        Ok(found?.items)
    }

    /// Like [`Transaction::save`].
    pub async fn save<K: Kind>(&self, name: &str, spec: &K) -> Result<String, Error> {
        self.transact(async |tx| tx.save(name, spec).await).await
    }
}
