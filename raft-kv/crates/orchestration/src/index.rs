//! Indexes of objects. An entry is a label `index/NAME/VALUE`, so managers in all languages share them, and a
//! rollback restores them with the objects. With the label value `unique`, no other object of the kind can have
//! the label.

use std::collections::BTreeMap;

use crate::types::{Object, ObjectKey};

const PREFIX: &str = "index/";
const UNIQUE: &str = "unique";

/// The index entries and references of one object; see [`Kind::index`](crate::Kind::index).
///
/// An object can have several values in one index. Each is one of its [64 labels](crate::limits::MAX_LABELS).
/// The name of an index should not contain `/`.
#[derive(Debug, Default)]
pub struct Index {
    /// Whether the entry with this label name is unique.
    entries: BTreeMap<String, bool>,
    refs: Vec<ObjectKey>,
}

impl Index {
    /// Lets [`ObjectBy::index`](crate::ObjectBy::index) find the object by `value`.
    pub fn add(&mut self, name: &str, value: impl ToString) {
        self.entries.entry(label_name(name, &value.to_string())).or_default();
    }

    /// Like [`add`](Self::add), but the object is rejected as
    /// [`InUse`](raft_kv_types::error::Rejection::InUse) if another one of its kind has the value.
    pub fn unique(&mut self, name: &str, value: impl ToString) {
        self.entries.insert(label_name(name, &value.to_string()), true);
    }

    /// Requires that the object `to` exists, and keeps it from being deleted.
    pub fn reference(&mut self, to: ObjectKey) {
        self.refs.push(to);
    }

    /// Replaces the entries and references of `object`. Its other labels stay.
    pub(crate) fn store_in(self, object: &mut Object) {
        object.labels.retain(|(name, _)| !name.starts_with(PREFIX));
        for (name, is_unique) in self.entries {
            object.labels.push((name, if is_unique { UNIQUE.into() } else { String::new() }));
        }
        object.refs = self.refs;
    }
}

pub(crate) fn label_name(index: &str, value: &str) -> String {
    format!("{PREFIX}{index}/{value}")
}

/// If a label is an entry of a unique index: the name of the index and the value, for a message.
pub(crate) fn unique_value((name, value): &(String, String)) -> Option<String> {
    let entry = name.strip_prefix(PREFIX).filter(|_| value == UNIQUE)?;
    Some(entry.replacen('/', " ", 1))
}
