//! Reads and writes objects and their indexes within a transaction.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::Unreadable;
use raft_kv_types::error::{Error, Rejection};

use crate::store::KeyValueStore;
use crate::stored::{object_bytes, object_of};
use crate::txn_builder::{CHANGED, TxnBuilder};
use crate::types::{Object, ObjectKey};
use crate::{index, layout, rules};

fn what(key: &ObjectKey) -> String {
    format!("{} {}", key.kind, key.id)
}

/// Reads an object as it is stored.
pub async fn read<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    key: &ObjectKey,
) -> Result<Option<Object>, Error> {
    let Some(kv) = txn.get(&layout::object(key)).await? else { return Ok(None) };
    let status = txn.get(&layout::object_status(key)).await?;
    object_of(&kv, status.as_ref()).map(Some)
}

pub async fn needed<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, key: &ObjectKey) -> Result<Object, Error> {
    read(txn, key).await?.ok_or_else(|| Rejection::ObjectNotFound { what: what(key) }.into())
}

/// The index keys of an object, except for the name index.
fn indexes(object: &Object) -> impl Iterator<Item = Bytes> {
    let labels = object.labels.iter().map(|label| layout::object_label(&object.key, label));
    labels.chain(object.refs.iter().map(|to| layout::object_ref(&object.key, to)))
}

async fn reserve_name<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, object: &Object) -> Result<(), Error> {
    let key = layout::object_name(&object.key.kind, &object.name);
    if txn.get(&key).await?.is_some() {
        let kind = object.key.kind.clone();
        let name = object.name.clone();
        return Err(Rejection::NameTaken { kind, name }.into());
    }
    txn.require_unchanged(&key).await?;
    txn.put(key, object.key.id.clone().into());
    Ok(())
}

async fn check_refs<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, object: &Object) -> Result<(), Error> {
    for to in object.refs.iter().filter(|to| **to != object.key) {
        let key = layout::object(to);
        if txn.get(&key).await?.is_none() {
            return Err(Rejection::ObjectNotFound { what: what(to) }.into());
        }
        txn.require_same_existence(&key).await?;
    }
    Ok(())
}

/// Rejects an object if another one has one of its unique values. The object's own index keys must be removed.
async fn check_unique<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, object: &Object) -> Result<(), Error> {
    let kind = &object.key.kind;
    for label in &object.labels {
        let Some(value) = index::unique_value(label) else { continue };
        let (holders, _) = txn.list_unchanged(layout::objects_with_label_name(kind, &label.0), 1).await?;
        if let Some(id) = holders.first().and_then(|key| layout::last_part(key)) {
            let holder = needed(txn, &ObjectKey::new(kind, id)).await?;
            return Err(Rejection::InUse { what: value, by: format!("{kind} {}", holder.name) }.into());
        }
    }
    Ok(())
}

/// Writes an object. `before` is its stored spec, which a secret keeps if it gets no other.
async fn write<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    object: &Object,
    before: Bytes,
) -> Result<(), Error> {
    if !crate::mutation!(SkipUniqueCheck) {
        check_unique(txn, object).await?;
    }
    let spec = match object.key.is_secret() && !crate::mutation!(StorePlainSecret) {
        true if object.spec.is_empty() => before,
        true => txn.store().seal_secret(&object.key.id, object.spec.clone()).await?,
        false => object.spec.clone(),
    };
    txn.put(layout::object(&object.key), object_bytes(&Object { spec, ..object.clone() }));
    for key in indexes(object) {
        txn.put(key, Bytes::new());
    }
    Ok(())
}

/// The spec of a stored object, decrypted.
pub async fn plain_spec<S: KeyValueStore>(
    store: &S,
    object: &Object,
) -> Result<Result<Bytes, Unreadable>, Error> {
    match object.key.is_secret() && !object.spec.is_empty() {
        true => store.open_secret(&object.key.id, object.spec.clone()).await,
        false => Ok(Ok(object.spec.clone())),
    }
}

/// A stored object as callers get it.
pub async fn opened<S: KeyValueStore>(store: &S, object: Object) -> Result<Object, Error> {
    Ok(match plain_spec(store, &object).await? {
        Ok(spec) => Object { spec, ..object },
        Err(why) => Object { spec: Bytes::new(), unreadable: Some(why), ..object },
    })
}

pub async fn create<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    mut object: Object,
    now: SystemTime,
) -> Result<Object, Error> {
    if object.unreadable.take().is_some() && object.spec.is_empty() {
        return Err(
            Rejection::invalid("spec", "it is that of a secret that was not readable; give one").into()
        );
    }
    let key = layout::object(&object.key);
    if txn.get(&key).await?.is_some() {
        return Err(Rejection::Exists { what: what(&object.key) }.into());
    }
    txn.require_unchanged(&key).await?;
    reserve_name(txn, &object).await?;
    check_refs(txn, &object).await?;
    object.created = now;
    object.updated = now;
    object.version = CHANGED;
    write(txn, &object, Bytes::new()).await?;
    match object.status.is_empty() {
        true => txn.remove(layout::object_status(&object.key)),
        false => txn.put(layout::object_status(&object.key), object.status.clone()),
    }
    Ok(object)
}

pub async fn update<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    mut object: Object,
    now: SystemTime,
) -> Result<Object, Error> {
    let before = needed(txn, &object.key).await?;
    rules::version(|| what(&object.key), object.version, before.version)?;
    txn.require_unchanged(&layout::object(&object.key)).await?;
    object.created = before.created;
    object.updated = now;
    object.version = CHANGED;
    object.status = before.status.clone();
    if object.name != before.name {
        reserve_name(txn, &object).await?;
        txn.remove(layout::object_name(&before.key.kind, &before.name));
    }
    check_refs(txn, &object).await?;
    if !crate::mutation!(KeepStaleIndex) {
        for key in indexes(&before) {
            txn.remove(key);
        }
    }
    let keeps_spec = object.key.is_secret() && object.spec.is_empty() && !before.spec.is_empty();
    object.unreadable = keeps_spec.then_some(Unreadable::Omitted);
    write(txn, &object, before.spec).await?;
    Ok(object)
}

pub async fn set_status<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    key: &ObjectKey,
    status: Bytes,
) -> Result<(), Error> {
    rules::object_status(&status)?;
    needed(txn, key).await?;
    txn.require_same_existence(&layout::object(key)).await?;
    txn.put(layout::object_status(key), status);
    Ok(())
}

pub async fn delete<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    key: &ObjectKey,
    version: Revision,
) -> Result<(), Error> {
    let before = needed(txn, key).await?;
    rules::version(|| what(key), version, before.version)?;
    txn.require_unchanged(&layout::object(key)).await?;
    let (users, _) = txn.list_unchanged(layout::referring(key), 2).await?;
    let own = layout::object_ref(key, key);
    if let Some(user) = users.into_iter().find(|user| *user != own) {
        let parts = layout::parts(&user).unwrap_or_default();
        let by = parts.iter().rev().take(2).rev().cloned().collect::<Vec<_>>().join(" ");
        return Err(Rejection::InUse { what: what(key), by }.into());
    }
    txn.remove(layout::object(key));
    txn.remove(layout::object_status(key));
    txn.remove(layout::object_name(&key.kind, &before.name));
    for index in indexes(&before) {
        txn.remove(index);
    }
    Ok(())
}
