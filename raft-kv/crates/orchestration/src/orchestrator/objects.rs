//! Objects, as orchestrators store and list them.

use bytes::Bytes;
use raft_kv_types::error::Error;
#[allow(
    unused_imports,
    reason = "`cfg(doc)` would break the links where `raft-kv` inlines them"
)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{KeyRange, RangeRequest, Revision, SealedSecret};

use crate::ObjectBy;
use crate::index::KindIndexes;
use crate::listing::page;
use crate::listing::page::{ListPage, Page};
use crate::orchestrator::{Change, Orchestrator};
use crate::records::layout;
use crate::records::object_records::opened;
use crate::records::stored::object_of;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::Transaction;
use crate::transaction::commit_state::OnUnknown;
use crate::transaction::txn_builder::{ReadConsistency, read_keys};
use crate::types::{Object, ObjectKey};

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Stores a new object. `version`, `created` and `updated` are ignored.
    ///
    /// # Errors
    /// [`Rejection::Exists`], [`Rejection::NameTaken`], [`Rejection::ObjectNotFound`] for a missing
    /// reference, and the errors of [`batch`](Self::batch).
    pub async fn create(&self, object: Object) -> Result<Object, Error> {
        self.change_object(Change::Create(object)).await
    }

    /// Changes everything except the status of an object. Its `version` must match the stored
    /// version. Writes nothing if the object is unchanged.
    ///
    /// # Errors
    /// [`Rejection::VersionConflict`], and the errors of [`create`](Self::create).
    pub async fn update(&self, object: Object) -> Result<Object, Error> {
        self.change_object(Change::Update(object)).await
    }

    /// Deletes an object and its status. `version` must match the stored version.
    ///
    /// # Errors
    /// [`Rejection::VersionConflict`], [`Rejection::ObjectNotFound`], [`Rejection::InUse`] if
    /// another object refers to it, and the errors of [`batch`](Self::batch).
    pub async fn delete(&self, key: &ObjectKey, version: Revision) -> Result<(), Error> {
        self.batch(vec![Change::Delete(key.clone(), version)]).await.map(drop)
    }

    /// Sets an object's status, without a version check. Writes nothing if it has this status.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`], [`Rejection::Invalid`] if the status is too long, and errors
    /// of the store.
    pub async fn set_status(&self, key: &ObjectKey, status: Bytes) -> Result<(), Error> {
        self.run(OnUnknown::Fail, async |tx| tx.set_status(key, status).await).await.map(drop)
    }

    /// Returns the object with this key.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn object(&self, key: &ObjectKey) -> Result<Option<Object>, Error> {
        Transaction::new(self).object(key).await
    }

    /// Returns the object as it was at `revision`, without its status.
    ///
    /// # Errors
    /// [`Rejection::Compacted`], and errors of the store.
    pub async fn object_at(
        &self,
        key: &ObjectKey,
        revision: Revision,
    ) -> Result<Option<Object>, Error> {
        let request = RangeRequest {
            range: KeyRange::key(layout::object(key)),
            revision,
            ..RangeRequest::default()
        };
        let (_, found) = self.store.range(request).await?;
        let Some(kv) = found.kvs.first() else { return Ok(None) };
        opened(&self.store, object_of(kv, None)?).await.map(Some)
    }

    /// Whether a secret had a different encryption key at `revision` than it has now. If so, its
    /// content at that revision predates a key compromise or a restore, and has since been
    /// replaced.
    ///
    /// # Errors
    /// As for [`object_at`](Self::object_at).
    pub async fn has_newer_key(
        &self,
        secret: &ObjectKey,
        revision: Revision,
    ) -> Result<bool, Error> {
        let mut numbers = Vec::new();
        for revision in [revision, 0] {
            let request = RangeRequest::key(layout::object(secret)).at_revision(revision);
            for kv in self.store.range(request).await?.1.kvs {
                numbers.extend(SealedSecret(object_of(&kv, None)?.spec).key());
            }
        }
        Ok(numbers.first() != numbers.last())
    }

    /// Returns the object with this name.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn object_named(&self, kind: &str, name: &str) -> Result<Option<Object>, Error> {
        Transaction::new(self).object_named(kind, name).await
    }

    /// Lists objects of a kind, ordered by ID.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for a cursor of another listing, [`Rejection::Compacted`] if its
    /// revision has been compacted, and errors of the store.
    pub async fn objects(
        &self,
        kind: &str,
        by: ObjectBy,
        page: Page,
    ) -> Result<ListPage<Object>, Error> {
        let keys_of = |key: &Bytes| {
            let key = ObjectKey { kind: kind.into(), id: layout::last_part(key)? };
            Some([layout::object(&key), layout::object_status(&key)])
        };
        let ListPage { items: found, revision, next } =
            page::items(&self.store, by.clone().range(kind), page, keys_of).await?;

        if let ObjectBy::Index(..) = by {
            let (_, found) = read_keys(
                &self.store,
                &KindIndexes::keys(kind),
                revision,
                ReadConsistency::Linearizable,
            )
            .await?;
            let found = found.try_into().expect("one result for each key");
            by.check(kind, &KindIndexes::decode(found)?)?;
        }

        let mut items = Vec::with_capacity(found.len());
        for pair in &found {
            if let [Some(kv), status] = pair {
                items.push(opened(&self.store, object_of(kv, status.as_ref())?).await?);
            }
        }
        Ok(ListPage { items, revision, next })
    }
}
