//! Reads and writes objects and their indexes within a transaction.

use std::cell::LazyCell;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::Unreadable;
use raft_kv_types::error::{Error, Rejection};

use super::stored::{object_bytes, object_of};
use crate::index::{StoredIndex, check_entries, parsed};
use crate::records::layout;
use crate::rules;
use crate::spec::json::Json;
use crate::store::KeyValueStore;
use crate::transaction::txn_builder::{CHANGED, TxnBuilder};
use crate::types::{Object, ObjectKey};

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

/// Like [`read`], but fails if the object does not exist.
pub async fn needed<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    key: &ObjectKey,
) -> Result<Object, Error> {
    read(txn, key).await?.ok_or_else(|| Rejection::ObjectNotFound { what: what(key) }.into())
}

/// The index keys of an object, except for the name index.
pub fn index_keys(indexes: &[StoredIndex], object: &Object) -> Vec<Bytes> {
    let labels = object.labels.iter().map(|label| layout::object_label(&object.key, label));
    let refs = object.refs.iter().map(|to| layout::object_ref(&object.key, to));
    let spec = LazyCell::new(|| parsed(&object.spec));
    labels
        .chain(refs)
        .chain(indexes.iter().flat_map(|index| index.keys(&object.key, &spec)))
        .collect()
}

/// Claims the object's name in the name index, or fails if another object has it.
async fn reserve_name<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    object: &Object,
) -> Result<(), Error> {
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

/// Checks that all objects to which `object` refers exist, and will still exist at the commit.
/// `before` and `after` are its old and new spec.
async fn check_refs<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    indexes: &[StoredIndex],
    object: &Object,
    [before, after]: &[Json; 2],
) -> Result<(), Error> {
    let mut refs = object.refs.clone();
    for index in indexes.iter().filter(|index| !index.refers_to.is_empty()) {
        refs.extend(index.new_values(before, after).iter().filter_map(|value| index.target(value)));
    }

    for to in refs.iter().filter(|to| **to != object.key) {
        let key = layout::object(to);
        if txn.get(&key).await?.is_none() {
            return Err(Rejection::ObjectNotFound { what: what(to) }.into());
        }
        txn.require_same_existence(&key).await?;
    }
    Ok(())
}

/// Rejects an object if another object already has one of its new unique values.
async fn check_unique<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    index: &StoredIndex,
    object: &Object,
    [before, after]: &[Json; 2],
) -> Result<(), Error> {
    let kind = &object.key.kind;
    for value in index.new_values(before, after) {
        let (holders, _) =
            txn.list_unchanged(layout::index_entries(kind, &index.name, &value), 1).await?;
        if let Some(id) = holders.first().and_then(|key| layout::last_part(key)) {
            let holder = needed(txn, &ObjectKey::new(kind, id)).await?;
            return Err(Rejection::InUse {
                what: format!("{} {value}", index.name),
                by: format!("{kind} {}", holder.name),
            }
            .into());
        }
    }
    Ok(())
}

/// Writes an object. `before` is its stored spec, which a secret keeps if no new spec is given.
async fn write<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    indexes: &[StoredIndex],
    object: &Object,
    before: Bytes,
) -> Result<(), Error> {
    let not_json = |error| {
        Rejection::invalid(
            "spec",
            format!("the kind {} has indexes, so it must be JSON ({error})", object.key.kind),
        )
    };
    let specs = match indexes {
        [] => Default::default(),
        _ => [parsed(&before), Json::parse(&object.spec).map_err(not_json)?],
    };

    check_entries(indexes, object, &specs[1])?;
    check_refs(txn, indexes, object, &specs).await?;
    for index in indexes {
        if index.is_unique {
            check_unique(txn, index, object, &specs).await?;
        }
    }

    let spec = match object.key.is_secret() {
        true if object.spec.is_empty() => before,
        true => txn.store().seal_secret(&object.key.id, object.spec.clone()).await?,
        false => object.spec.clone(),
    };

    txn.put(layout::object(&object.key), object_bytes(&Object { spec, ..object.clone() }));
    for key in index_keys(indexes, object) {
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

/// Converts a stored object to the form that callers receive, by decrypting a secret.
pub async fn opened<S: KeyValueStore>(store: &S, object: Object) -> Result<Object, Error> {
    Ok(match plain_spec(store, &object).await? {
        Ok(spec) => Object { spec, ..object },
        Err(why) => Object { spec: Bytes::new(), unreadable: Some(why), ..object },
    })
}

pub async fn create<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    indexes: &[StoredIndex],
    mut object: Object,
    now: SystemTime,
) -> Result<Object, Error> {
    if object.unreadable.take().is_some() && object.spec.is_empty() {
        return Err(Rejection::invalid(
            "spec",
            "it was taken from a secret that could not be read; supply the content of the secret",
        )
        .into());
    }

    let key = layout::object(&object.key);
    if txn.get(&key).await?.is_some() {
        return Err(Rejection::Exists { what: what(&object.key) }.into());
    }
    txn.require_unchanged(&key).await?;
    reserve_name(txn, &object).await?;

    object.created = now;
    object.updated = now;
    object.version = CHANGED;
    write(txn, indexes, &object, Bytes::new()).await?;
    match object.status.is_empty() {
        true => txn.remove(layout::object_status(&object.key)),
        false => txn.put(layout::object_status(&object.key), object.status.clone()),
    }
    Ok(object)
}

pub async fn update<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    indexes: &[StoredIndex],
    mut object: Object,
    now: SystemTime,
) -> Result<Object, Error> {
    let before = needed(txn, &object.key).await?;
    rules::version(|| what(&object.key), object.version, before.version)?;
    txn.require_unchanged(&layout::object(&object.key)).await?;

    let keeps_spec = object.key.is_secret() && object.spec.is_empty() && !before.spec.is_empty();
    object.unreadable = keeps_spec.then_some(Unreadable::Omitted);

    // Write nothing if nothing would change.
    if (&object.name, &object.labels, &object.refs) == (&before.name, &before.labels, &before.refs)
        && (keeps_spec || plain_spec(txn.store(), &before).await?.as_ref() == Ok(&object.spec))
        && !txn.is_written(&layout::object(&object.key))
    {
        return Ok(Object { spec: object.spec, unreadable: object.unreadable, ..before });
    }

    object.created = before.created;
    object.updated = now;
    object.version = CHANGED;
    object.status = before.status.clone();

    if object.name != before.name {
        reserve_name(txn, &object).await?;
        txn.remove(layout::object_name(&before.key.kind, &before.name));
    }

    for key in index_keys(indexes, &before) {
        txn.remove(key);
    }
    write(txn, indexes, &object, before.spec).await?;
    Ok(object)
}

pub async fn set_status<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    key: &ObjectKey,
    status: Bytes,
) -> Result<(), Error> {
    rules::object_status(&status)?;
    let before = needed(txn, key).await?;
    txn.require_same_existence(&layout::object(key)).await?;

    if before.status == status {
        return txn.require_unchanged(&layout::object_status(key)).await;
    }
    txn.put(layout::object_status(key), status);
    Ok(())
}

pub async fn delete<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    indexes: &[StoredIndex],
    key: &ObjectKey,
    version: Revision,
) -> Result<(), Error> {
    let before = needed(txn, key).await?;
    rules::version(|| what(key), version, before.version)?;
    txn.require_unchanged(&layout::object(key)).await?;

    // Remove the index keys first, so that the object's references to itself do not count below.
    for index in index_keys(indexes, &before) {
        txn.remove(index);
    }

    let (users, _) = txn.list_unchanged(layout::referring(key), 1).await?;
    if let Some(user) = users.first().and_then(|user| layout::referrer(user)) {
        return Err(Rejection::InUse { what: what(key), by: what(&user) }.into());
    }

    txn.remove(layout::object(key));
    txn.remove(layout::object_status(key));
    txn.remove(layout::object_name(&key.kind, &before.name));
    Ok(())
}
