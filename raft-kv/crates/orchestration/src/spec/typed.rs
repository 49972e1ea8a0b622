//! Objects whose spec is a Rust type, stored as JSON.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::Unreadable;
use raft_kv_types::error::{Error, NotDone, Rejection};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::records::task_records::draw_id;
use crate::store::{Clock, KeyValueStore};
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

    /// The indexes of the kind. They are added to the cluster by the first transaction or
    /// controller that uses the type, and then apply to all writers until they are
    /// [removed](Orchestrator::remove_index).
    const INDEXES: &'static [Index] = &[];
}

/// A stored [`Object`] with its spec decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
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
                Unreadable::Lost => {
                    "a restore without the keys has lost its content; write it again"
                }
                Unreadable::Omitted => "its content was left out; read it again",
            };
            return Err(Rejection::invalid(format!("{} {name}", K::NAME), why).into());
        }

        let spec = serde_json::from_slice(&spec).map_err(|error| {
            // The message of the parser can quote the input.
            let why = if key.is_secret() { "it is a secret".into() } else { error.to_string() };
            let why = format!(
                "its spec is not valid JSON for the manager's type ({why}); write a valid \
                         spec"
            );
            Rejection::invalid(format!("{} {name}", K::NAME), why)
        })?;
        Ok(Self { id: key.id, name, spec, status, version, updated })
    }
}

/// The objects of a list, ordered by ID. It dereferences to the objects whose specs can be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listing<K> {
    /// The objects whose specs can be decoded.
    pub valid: Vec<Typed<K>>,
    /// The other objects, each with the reason. They still exist, so do not delete their tasks.
    pub invalid: Vec<(Object, Error)>,
}

impl<K: Kind> FromIterator<Object> for Listing<K> {
    fn from_iter<I: IntoIterator<Item = Object>>(objects: I) -> Self {
        let mut listing = Self { valid: Vec::new(), invalid: Vec::new() };
        for object in objects {
            match Typed::decode(object.clone()) {
                Ok(typed) => listing.valid.push(typed),
                Err(error) => listing.invalid.push((object, error)),
            }
        }
        listing
    }
}

impl<K> std::ops::Deref for Listing<K> {
    type Target = [Typed<K>];

    fn deref(&self) -> &Self::Target {
        &self.valid
    }
}

impl<K> IntoIterator for Listing<K> {
    type Item = Typed<K>;
    type IntoIter = std::vec::IntoIter<Typed<K>>;

    fn into_iter(self) -> Self::IntoIter {
        self.valid.into_iter()
    }
}

/// Objects of a [`Kind`]. Reading a single object fails with [`Rejection::Invalid`] if its spec
/// cannot be decoded.
impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    /// Returns the object with this name.
    pub async fn named<K: Kind>(&mut self, name: &str) -> Result<Option<Typed<K>>, Error> {
        self.object_named(K::NAME, name).await?.map(Typed::decode).transpose()
    }

    /// Lists objects, ordered by ID.
    pub async fn list<K: Kind>(&mut self, by: ObjectBy) -> Result<Listing<K>, Error> {
        self.indexes(K::NAME, K::INDEXES).await?;
        self.objects(K::NAME, by).await.map(Listing::from_iter)
    }

    /// Creates the object with this name, or replaces its spec, and returns its ID. Writes nothing
    /// if the object is unchanged. Whatever a newer manager has stored is kept: fields that the
    /// type lacks, and values that it reads only approximately, such as unknown variants of an enum
    /// with `#[serde(other)]`.
    ///
    /// # Errors
    /// [`Rejection::InUse`] if another object has one of its unique values, [`Rejection::Invalid`]
    /// if stored data can't be kept or the type can't read back what it writes, and the errors of
    /// [`Orchestrator::create`].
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

        object.spec = crate::spec::encode(spec, &object.spec)
            .map_err(|why| Rejection::invalid(format!("{} {name}", K::NAME), why))?;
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
    pub async fn list<K: Kind>(&self, by: ObjectBy) -> Result<Listing<K>, Error> {
        self.select::<K>(by, Page::all()).await.map(Listing::from_iter)
    }

    /// Lists objects as they were at an earlier revision, for example that of a rollback point.
    ///
    /// # Errors
    /// [`Rejection::Compacted`], and errors of the store.
    pub async fn list_at<K: Kind>(
        &self,
        by: ObjectBy,
        revision: Revision,
    ) -> Result<Listing<K>, Error> {
        self.select::<K>(by, Page::at(revision)).await.map(Listing::from_iter)
    }

    /// Selects objects by an index, or by a scan if the cluster lacks that index at the revision.
    async fn select<K: Kind>(&self, by: ObjectBy, page: Page) -> Result<Vec<Object>, Error> {
        let found = self.objects(K::NAME, by.clone(), page.clone()).await;
        if let Err(
            Error::Rejected(Rejection::ObjectNotFound { .. }) | Error::NotDone(NotDone::Busy),
        ) = found
            && let ObjectBy::Index(name, value) = by
            && let Some(index) =
                K::INDEXES.iter().map(Index::stored).find(|index| index.name == name)
        {
            let mut all = self.objects(K::NAME, ObjectBy::All, page).await?.items;
            all.retain(|object| index.values(&crate::index::parsed(&object.spec)).contains(&value));
            return Ok(all);
        }
        Ok(found?.items)
    }

    /// Like [`Transaction::save`].
    pub async fn save<K: Kind>(&self, name: &str, spec: &K) -> Result<String, Error> {
        self.transact(async |tx| tx.save(name, spec).await).await
    }
}
