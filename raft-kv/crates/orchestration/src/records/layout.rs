//! The key layout below the reserved prefix (docs/src/orchestrate/tasks.md). No other module builds
//! these keys.
//!
//! Parts are escaped: `/` separates parts, and `=` separates a label's name from its value.
//! Different lists of parts never produce the same key, nor a key that matches the prefix of
//! another list.

use bytes::Bytes;
use raft_kv_types::{AlertKind, KeyFamily, KeyRange, NodeId};

use crate::limits::ORCHESTRATION_PREFIX;
use crate::types::{ObjectKey, TaskState};

/// Builds the key of a family with these further parts. The family gives the key its class.
pub fn key(family: KeyFamily, parts: &[&str]) -> Bytes {
    let start = [ORCHESTRATION_PREFIX, family.name()];
    let mut out = String::with_capacity(
        start.iter().chain(parts).map(|part| part.len()).sum::<usize>() + parts.len(),
    );
    out.extend(start);
    for part in parts {
        out.push('/');
        escape(part, &mut out);
    }
    out.into()
}

/// The range of all keys that start with these parts and have more.
pub fn below(family: KeyFamily, parts: &[&str]) -> KeyRange {
    let mut start = key(family, parts).to_vec();
    start.push(b'/');
    KeyRange::prefix(start)
}

/// Splits a key made by [`key`] into its parts; `None` for other keys.
pub fn parts(key: &[u8]) -> Option<Vec<String>> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix(ORCHESTRATION_PREFIX)?;
    text.split('/').map(unescape).collect()
}

pub fn last_part(key: &[u8]) -> Option<String> {
    unescape(std::str::from_utf8(key).ok()?.strip_prefix(ORCHESTRATION_PREFIX)?.rsplit('/').next()?)
}

/// The node in the second of `len` parts, if the key is of `family`.
fn node_in(key: &[u8], family: KeyFamily, len: usize) -> Option<NodeId> {
    let parts = parts(key).filter(|parts| parts.len() == len && parts[0] == family.name())?;
    u64::from_str_radix(&parts[1], 16).ok().map(NodeId)
}

fn escape(part: &str, out: &mut String) {
    for symbol in part.chars() {
        match symbol {
            '%' | '/' | '=' | '\0'..='\x1f' | '\x7f' => {
                out.push_str(&format!("%{:02X}", u32::from(symbol)))
            }
            symbol => out.push(symbol),
        }
    }
}

fn unescape(part: &str) -> Option<String> {
    let mut pieces = part.split('%');
    let mut out = pieces.next()?.to_owned();
    for piece in pieces {
        let code = u8::from_str_radix(piece.get(..2)?, 16).ok().filter(u8::is_ascii)?;
        out.push(char::from(code));
        out.push_str(piece.get(2..)?);
    }
    Some(out)
}

/// Builds the prefix for a label. It is already escaped, so it can't be built with [`key`].
fn labelled(family: KeyFamily, parts: &[&str], (name, value): &(String, String)) -> String {
    let mut out = String::from_utf8_lossy(&key(family, parts)).into_owned();
    out.push('/');
    escape(name, &mut out);
    out.push('=');
    escape(value, &mut out);
    out.push('/');
    out
}

fn with_last(mut start: String, last: &str) -> Bytes {
    escape(last, &mut start);
    start.into()
}

impl ObjectKey {
    /// The key under which the store has this object, for example to read its history.
    pub fn stored_key(&self) -> Bytes {
        object(self)
    }
}

pub fn object(of: &ObjectKey) -> Bytes {
    key(KeyFamily::Object, &[&of.kind, &of.id])
}
pub fn objects(kind: &str) -> KeyRange {
    below(KeyFamily::Object, &[kind])
}
pub fn all_objects() -> KeyRange {
    KeyFamily::Object.keys()
}
pub fn object_key_of(key: &[u8]) -> Option<ObjectKey> {
    let mut parts =
        parts(key).filter(|parts| parts.len() == 3 && parts[0] == KeyFamily::Object.name())?;
    let id = parts.pop()?;
    Some(ObjectKey { kind: parts.pop()?, id })
}
pub fn object_status(of: &ObjectKey) -> Bytes {
    key(KeyFamily::ObjectStatus, &[&of.kind, &of.id])
}
/// Index from an object's name to its ID.
pub fn object_name(kind: &str, name: &str) -> Bytes {
    key(KeyFamily::ObjectIndex, &["n", kind, name])
}
/// Index of objects by label.
pub fn object_label(of: &ObjectKey, label: &(String, String)) -> Bytes {
    with_last(labelled(KeyFamily::ObjectIndex, &["l", &of.kind], label), &of.id)
}
pub fn objects_labelled(kind: &str, label: &(String, String)) -> KeyRange {
    KeyRange::prefix(labelled(KeyFamily::ObjectIndex, &["l", kind], label))
}
/// The indexes that a kind should have. A rollback does not change this key.
pub fn defined_indexes(kind: &str) -> Bytes {
    key(KeyFamily::IndexDefinition, &[kind])
}
pub fn all_defined_indexes() -> KeyRange {
    KeyFamily::IndexDefinition.keys()
}
/// The indexes for which a kind has entries. A rollback restores this key together with the
/// entries.
pub fn built_indexes(kind: &str) -> Bytes {
    key(KeyFamily::ObjectIndex, &["d", kind])
}
pub fn all_built_indexes() -> KeyRange {
    below(KeyFamily::ObjectIndex, &["d"])
}
/// Exists from the time an index is built until its kind has been found free of conflicts.
pub fn unchecked_indexes(kind: &str) -> Bytes {
    key(KeyFamily::ObjectIndex, &["c", kind])
}
pub fn all_unchecked_indexes() -> KeyRange {
    below(KeyFamily::ObjectIndex, &["c"])
}
pub fn index_entry(of: &ObjectKey, index: &str, value: &str) -> Bytes {
    key(KeyFamily::ObjectIndex, &["i", &of.kind, index, value, &of.id])
}
pub fn index_entries(kind: &str, index: &str, value: &str) -> KeyRange {
    below(KeyFamily::ObjectIndex, &["i", kind, index, value])
}
pub fn all_index_entries(kind: &str, index: &str) -> KeyRange {
    below(KeyFamily::ObjectIndex, &["i", kind, index])
}
/// The value and the object's ID in a key of [`index_entry`].
pub fn indexed_value(key: &[u8]) -> Option<(String, String)> {
    let [_, _, _, _, value, id] = parts(key)?.try_into().ok()?;
    Some((value, id))
}
/// The object that has the reference in a key of [`object_ref`].
pub fn referrer(key: &[u8]) -> Option<ObjectKey> {
    let parts = parts(key)?;
    Some(ObjectKey::new(parts.get(4)?, parts.last()?))
}
/// Index of objects by reference.
pub fn object_ref(of: &ObjectKey, to: &ObjectKey) -> Bytes {
    key(KeyFamily::ObjectIndex, &["r", &to.kind, &to.id, &of.kind, &of.id])
}
pub fn referring(to: &ObjectKey) -> KeyRange {
    below(KeyFamily::ObjectIndex, &["r", &to.kind, &to.id])
}
/// The objects of one kind that refer to an object.
pub fn referring_of_kind(to: &ObjectKey, kind: &str) -> KeyRange {
    below(KeyFamily::ObjectIndex, &["r", &to.kind, &to.id, kind])
}

pub fn task(id: &str) -> Bytes {
    key(KeyFamily::Task, &[id])
}
pub fn tasks() -> KeyRange {
    KeyFamily::Task.keys()
}
pub fn statuses() -> KeyRange {
    KeyFamily::TaskStatus.keys()
}
pub fn task_status(id: &str) -> Bytes {
    key(KeyFamily::TaskStatus, &[id])
}
/// Index of tasks by node.
pub fn task_by_node(node: NodeId, id: &str) -> Bytes {
    key(KeyFamily::TaskByNode, &[&node.to_string(), id])
}
pub fn tasks_of_node(node: NodeId) -> KeyRange {
    below(KeyFamily::TaskByNode, &[&node.to_string()])
}
pub fn tasks_by_node() -> KeyRange {
    KeyFamily::TaskByNode.keys()
}
/// The node in a key of the index by node.
pub fn task_node_of(key: &[u8]) -> Option<NodeId> {
    node_in(key, KeyFamily::TaskByNode, 3)
}
/// Index of tasks by service and slot.
pub fn task_by_slot(service: &str, slot: u64, id: &str) -> Bytes {
    key(KeyFamily::TaskBySlot, &[service, &format!("{slot:016x}"), id])
}
pub fn tasks_of_slot(service: &str, slot: u64) -> KeyRange {
    below(KeyFamily::TaskBySlot, &[service, &format!("{slot:016x}")])
}
pub fn tasks_of_service(service: &str) -> KeyRange {
    below(KeyFamily::TaskBySlot, &[service])
}
/// Index of tasks by desired state.
pub fn task_by_desired(desired: TaskState, id: &str) -> Bytes {
    key(KeyFamily::TaskByDesired, &[&format!("{:03}", desired.number()), id])
}
pub fn tasks_desired(desired: TaskState) -> KeyRange {
    below(KeyFamily::TaskByDesired, &[&format!("{:03}", desired.number())])
}
/// Index of tasks by label.
pub fn task_by_label(label: &(String, String), id: &str) -> Bytes {
    with_last(labelled(KeyFamily::TaskByLabel, &[], label), id)
}
pub fn tasks_labelled(label: &(String, String)) -> KeyRange {
    KeyRange::prefix(labelled(KeyFamily::TaskByLabel, &[], label))
}

pub fn slot_failures(service: &str, slot: u64) -> Bytes {
    key(KeyFamily::SlotFailures, &[service, &format!("{slot:016x}")])
}
pub fn service_failures(service: &str) -> KeyRange {
    below(KeyFamily::SlotFailures, &[service])
}
pub fn all_failures() -> KeyRange {
    KeyFamily::SlotFailures.keys()
}
/// The service and the slot in a key of [`slot_failures`].
pub fn failed_slot(key: &[u8]) -> Option<(String, u64)> {
    let [_, service, slot] = parts(key)?.try_into().ok()?;
    Some((service, u64::from_str_radix(&slot, 16).ok()?))
}

pub fn node(node: NodeId) -> Bytes {
    key(KeyFamily::Worker, &[&node.to_string()])
}
pub fn node_with_record(key: &[u8]) -> Option<NodeId> {
    node_in(key, KeyFamily::Worker, 2)
}
pub fn nodes() -> KeyRange {
    KeyFamily::Worker.keys()
}
/// Exists while a node is connected.
pub fn alive(node: NodeId) -> Bytes {
    key(KeyFamily::Session, &[&node.to_string()])
}
pub fn all_alive() -> KeyRange {
    KeyFamily::Session.keys()
}
/// The node that this key marks as connected, if it is such a key.
pub fn node_with_session(key: &[u8]) -> Option<NodeId> {
    node_in(key, KeyFamily::Session, 2)
}
pub fn alert(kind: AlertKind, subject: &str) -> Bytes {
    key(KeyFamily::Alert, &[kind.as_str(), subject])
}
pub fn alerts() -> KeyRange {
    KeyFamily::Alert.keys()
}
/// The key for session tokens.
pub fn token_key() -> Bytes {
    key(KeyFamily::SessionKey, &[])
}
/// The key of the fence with this name.
pub fn fence(name: &str) -> Bytes {
    key(KeyFamily::Fence, &[name])
}
/// The fence of the store's own loops.
pub fn store_fence() -> Bytes {
    key(KeyFamily::Fence, &[])
}
/// Holds the revision and the time of the last restore, once the fence of the store no longer shows it.
pub fn last_restore() -> Bytes {
    key(KeyFamily::Restore, &[])
}
/// Written when the claims of a node were accepted.
pub fn claims_accepted(node: NodeId) -> Bytes {
    key(KeyFamily::Restore, &[&node.to_string()])
}
