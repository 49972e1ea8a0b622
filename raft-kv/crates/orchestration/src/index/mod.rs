//! Indexes of objects. The store has their definitions, and each writer derives the entries from
//! the spec.
//!
//! A rollback restores the entries together with the objects, but not the definitions. So each kind
//! also records which indexes its entries were built for, and [`KindIndexes`] compares the two.

pub(crate) mod index_changes;
pub(crate) mod index_conflicts;

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyValue, readable, wire_enum, wire_struct};

use crate::limits::MAX_ORCHESTRATION_NAME_BYTES;
use crate::records::layout;
use crate::rules;
use crate::spec::json::{Json, as_float};
use crate::store::KeyValueStore;
use crate::transaction::txn_builder::TxnBuilder;
use crate::types::{Object, ObjectKey};

/// Maximum number of values that an object has in all indexes together.
const MAX_INDEX_ENTRIES: usize = 64;
/// The name of [`Index::replicas`].
pub(crate) const REPLICAS_INDEX: &str = "replicas";

/// Finds the objects of a kind by a field of their specs, which must be JSON.
///
/// The path is a JSON pointer (RFC 6901) in which an array stands for each of its items:
/// `/ports/published` selects that field of all ports. Strings, numbers and booleans are indexed.
/// An object can have 64 entries in all indexes together, of 256 bytes each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Index {
    name: Cow<'static, str>,
    path: Cow<'static, str>,
    is_unique: bool,
    refers_to: Cow<'static, str>,
}

impl Index {
    /// An index for [`ObjectBy::index`](crate::ObjectBy::index).
    pub const fn new(name: &'static str, path: &'static str) -> Self {
        Self::reference(name, path, "")
    }

    /// The field is the number of tasks that the object should have. With it, the console, `raft-kv
    /// status` and the metrics show what is missing. The index has the name `replicas`.
    pub const fn replicas(path: &'static str) -> Self {
        Self::new(REPLICAS_INDEX, path)
    }

    /// Like [`new`](Self::new), but an object is rejected as [`InUse`](Rejection::InUse) if another
    /// object already has one of its values.
    pub const fn unique(name: &'static str, path: &'static str) -> Self {
        let mut index = Self::new(name, path);
        index.is_unique = true;
        index
    }

    /// Like [`new`](Self::new), but the values are also [references](Object::refs): IDs of objects
    /// of the given `kind`, which must exist and cannot be deleted while they are referenced.
    pub const fn reference(name: &'static str, path: &'static str, kind: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            path: Cow::Borrowed(path),
            is_unique: false,
            refers_to: Cow::Borrowed(kind),
        }
    }

    /// Creates any type of index from strings that are not constant. `refers_to` may be empty.
    pub fn from_parts(name: String, path: String, is_unique: bool, refers_to: String) -> Self {
        Self { name: name.into(), path: path.into(), is_unique, refers_to: refers_to.into() }
    }

    pub(crate) fn stored(&self) -> StoredIndex {
        let Self { name, path, is_unique, refers_to } = self.clone();
        StoredIndex {
            name: name.into(),
            path: path.into(),
            is_unique,
            refers_to: refers_to.into(),
            state: IndexState::Ready,
            done_up_to: Bytes::new(),
        }
    }
}

/// While an index is not ready, no object of its kind is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IndexState {
    Building,
    Ready,
    Removing,
}
wire_enum!(IndexState { 1 => Building, 2 => Ready, 3 => Removing });

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StoredIndex {
    pub name: String,
    pub path: String,
    pub is_unique: bool,
    pub refers_to: String,
    pub state: IndexState,
    /// While it is not ready: the key of the last object whose entries were written or removed.
    pub done_up_to: Bytes,
}
wire_struct!(StoredIndex { name, path, is_unique, refers_to, state, done_up_to });

/// The indexes of a kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KindIndexes {
    /// The indexes that the kind should have, each in the state `Ready`.
    pub defined: Vec<StoredIndex>,
    /// The indexes that have entries.
    pub built: Vec<StoredIndex>,
}

impl KindIndexes {
    pub fn keys(kind: &str) -> [Bytes; 2] {
        [layout::defined_indexes(kind), layout::built_indexes(kind)]
    }

    /// Reads the indexes of `kind`. `built` is written whenever `defined` is, so one condition
    /// covers both.
    pub async fn read<S: KeyValueStore>(
        txn: &mut TxnBuilder<'_, S>,
        kind: &str,
    ) -> Result<Self, Error> {
        let [defined, built] = Self::keys(kind);
        txn.fetch(vec![defined.clone(), built.clone()]).await?;
        Self::decode([txn.get(&defined).await?, txn.get_unchanged(&built).await?])
    }

    /// Decodes the values of [`keys`](Self::keys).
    pub fn decode([defined, built]: [Option<KeyValue>; 2]) -> Result<Self, Error> {
        Ok(Self { defined: StoredIndex::all_in(defined)?, built: StoredIndex::all_in(built)? })
    }

    /// Whether the entries match the definitions.
    pub fn are_ready(&self) -> bool {
        self.built.len() == self.defined.len()
            && self.built.iter().all(|index| self.defined.contains(index))
    }

    /// Begins to remove what is no longer defined, and to build what is missing.
    pub fn follow_definitions(&mut self) {
        for index in &mut self.built {
            if !self.defined.iter().any(|defined| defined.is_defined_like(index)) {
                index.set_state(IndexState::Removing);
            }
        }

        for index in &self.defined {
            // The entries of an older index with its name are removed first.
            if self.built.iter().all(|built| built.name != index.name) {
                self.built.push(StoredIndex { state: IndexState::Building, ..index.clone() });
            }
        }
    }
}

impl StoredIndex {
    fn all_in(kv: Option<KeyValue>) -> Result<Vec<Self>, Error> {
        let Some(KeyValue { key, value, .. }) = kv else { return Ok(Vec::new()) };
        Vec::from_bytes(value).map_err(|_| Rejection::Malformed { what: readable(&key) }.into())
    }

    pub fn is_defined_like(&self, other: &Self) -> bool {
        (&self.name, &self.path, self.is_unique, &self.refers_to)
            == (&other.name, &other.path, other.is_unique, &other.refers_to)
    }

    pub fn set_state(&mut self, state: IndexState) {
        if self.state != state {
            self.state = state;
            self.done_up_to = Bytes::new();
        }
    }

    pub fn check(&self, kind: &str) -> Result<(), Rejection> {
        rules::check_name("kind", kind)?;
        rules::check_name("name of the index", &self.name)?;
        rules::check_name("path of the index", &self.path)?;
        let why = if !self.path.starts_with('/') {
            "its path must begin with /"
        } else if self.refers_to.len() > MAX_ORCHESTRATION_NAME_BYTES {
            "the kind that it refers to is too long"
        } else if ObjectKey::new(kind, "").is_secret() {
            "it would reveal the secrets; use labels"
        } else {
            return Ok(());
        };
        Err(Rejection::invalid(format!("index {}", self.name), why))
    }

    pub fn values(&self, spec: &Json) -> BTreeSet<String> {
        let path = Vec::from_iter(
            self.path.split('/').skip(1).map(|part| part.replace("~1", "/").replace("~0", "~")),
        );
        let mut values = BTreeSet::new();
        collect(spec, &path, &mut values);
        values
    }

    /// The values that a change of a spec adds.
    pub fn new_values(&self, before: &Json, after: &Json) -> BTreeSet<String> {
        &self.values(after) - &self.values(before)
    }

    /// The object that a value refers to.
    pub fn target(&self, value: &str) -> Option<ObjectKey> {
        (!self.refers_to.is_empty()).then(|| ObjectKey::new(&self.refers_to, value))
    }

    /// The keys of an object's entries in this index. For an object that predates the index, values
    /// that exceed the limits are left out.
    pub fn keys(&self, key: &ObjectKey, spec: &Json) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let values = self
            .values(spec)
            .into_iter()
            .filter(|value| value.len() <= MAX_ORCHESTRATION_NAME_BYTES);
        for value in values.take(MAX_INDEX_ENTRIES) {
            keys.push(layout::index_entry(key, &self.name, &value));
            keys.extend(self.target(&value).map(|to| layout::object_ref(key, &to)));
        }
        keys
    }
}

/// Parses a spec for indexing. A spec that predates the indexes may not be JSON, in which case it
/// has no values.
pub(crate) fn parsed(spec: &[u8]) -> Json {
    Json::parse(spec).unwrap_or(Json::Null)
}

/// Adds the values at `path` in `json` to `values`. An array stands for each of its items.
fn collect(json: &Json, path: &[String], values: &mut BTreeSet<String>) {
    match (json, path) {
        (Json::Array(items), _) => items.iter().for_each(|item| collect(item, path, values)),
        (Json::Object(fields), [name, rest @ ..]) => {
            fields.get(name).into_iter().for_each(|field| collect(field, rest, values))
        }
        (Json::String(text), []) => values.extend([text.clone()]),
        (Json::Number(digits), []) => values.extend([indexed_number(digits)]),
        (Json::Bool(value), []) => values.extend([value.to_string()]),
        _ => {}
    }
}

/// Integers are indexed with all their digits. Other numbers are indexed as an `f64` is written, so
/// that `1.5` and `1.50` are the same value.
fn indexed_number(digits: &str) -> String {
    let float = as_float(digits).and_then(serde_json::Number::from_f64);
    float.map_or(digits.to_owned(), |float| float.to_string())
}

/// Rejects an object whose entries exceed a limit.
pub(crate) fn check_entries(
    indexes: &[StoredIndex],
    object: &Object,
    spec: &Json,
) -> Result<(), Rejection> {
    let values = Vec::from_iter(indexes.iter().flat_map(|index| index.values(spec)));
    if values.len() > MAX_INDEX_ENTRIES
        || values.iter().any(|value| value.len() > MAX_ORCHESTRATION_NAME_BYTES)
    {
        let why = format!(
            "its indexed fields can contain at most {MAX_INDEX_ENTRIES} values of up to \
             {MAX_ORCHESTRATION_NAME_BYTES} bytes each; use fewer or shorter values"
        );
        return Err(Rejection::invalid(format!("{} {}", object.key.kind, object.name), why));
    }
    Ok(())
}
