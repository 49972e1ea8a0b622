//! Encoding of stored values. Versions and statuses are not part of them: the store knows the
//! version, and the status has its own key. Decoding never panics, and never accepts the value of
//! another key. New fields are only ever added at the end.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyValue, NodeId, readable, wire_struct};

use crate::records::layout;
use crate::types::{
    Availability, Departure, Labels, Object, ObjectKey, Task, TaskState, TaskStatus, Worker,
    WorkerState,
};

/// The store's `stolen_secrets` also reads the fields up to the spec, so keep both in sync.
struct StoredObject {
    key: ObjectKey,
    name: String,
    labels: Labels,
    refs: Vec<ObjectKey>,
    spec: Bytes,
    created: SystemTime,
    updated: SystemTime,
}
wire_struct!(StoredObject { key, name, labels, refs, spec, created as millis, updated as millis });

struct StoredTask {
    id: String,
    service: String,
    slot: u64,
    node: Option<NodeId>,
    labels: Labels,
    refs: Vec<ObjectKey>,
    spec: Bytes,
    desired: TaskState,
    created: SystemTime,
    updated: SystemTime,
}
wire_struct!(StoredTask {
    id, service, slot, node, labels, refs, spec, desired, created as millis, updated as millis
});

struct StoredNode {
    id: NodeId,
    name: String,
    labels: Labels,
    availability: Availability,
    description: Bytes,
    state: WorkerState,
    since: SystemTime,
    problem: String,
    departure: Option<Departure>,
}
wire_struct!(StoredNode {
    id, name, labels, availability, description, state, since as millis, problem, departure
});

pub(crate) fn read<T: Wire>(kv: &KeyValue) -> Result<T, Error> {
    T::from_bytes(kv.value.clone()).map_err(|error| {
        let what = format!("{} ({})", readable(&kv.key), error.what);
        Rejection::Malformed { what }.into()
    })
}

/// Rejects a value that belongs to another key. Otherwise a change based on it would be written to
/// the wrong key.
fn at(kv: &KeyValue, key: &Bytes) -> Result<(), Error> {
    if kv.key == key {
        return Ok(());
    }
    let what = format!("{} (it contains the value of {})", readable(&kv.key), readable(key));
    Err(Rejection::Malformed { what }.into())
}

/// The keys of all objects of the kind `secret`.
pub fn secret_keys() -> raft_kv_types::KeyRange {
    layout::objects(crate::types::SECRET_KIND)
}

/// Decodes a stored object. The spec of a secret stays encrypted.
///
/// # Errors
/// [`Rejection::Malformed`].
pub fn object_of(kv: &KeyValue, status: Option<&KeyValue>) -> Result<Object, Error> {
    let StoredObject { key, name, labels, refs, spec, created, updated } = read(kv)?;
    at(kv, &layout::object(&key))?;
    let status = status.map(|kv| kv.value.clone()).unwrap_or_default();
    Ok(Object {
        key,
        name,
        labels,
        refs,
        spec,
        unreadable: None,
        status,
        version: kv.mod_revision,
        created,
        updated,
    })
}

pub fn object_bytes(object: &Object) -> Bytes {
    let Object { key, name, labels, refs, spec, created, updated, .. } = object.clone();
    StoredObject { key, name, labels, refs, spec, created, updated }.to_bytes()
}

/// Decodes a task from its key and its status key.
///
/// # Errors
/// [`Rejection::Malformed`] if the value was not written by this software.
pub fn task_of(kv: &KeyValue, status: Option<&KeyValue>) -> Result<Task, Error> {
    let StoredTask { id, service, slot, node, labels, refs, spec, desired, created, updated } =
        read(kv)?;
    at(kv, &layout::task(&id))?;
    let status = match status {
        Some(kv) => read(kv)?,
        None => TaskStatus::new(TaskState::New, created),
    };
    let version = kv.mod_revision;
    Ok(Task {
        id,
        service,
        slot,
        node,
        labels,
        refs,
        spec,
        desired,
        status,
        version,
        created,
        updated,
    })
}

pub fn task_bytes(task: &Task) -> Bytes {
    let Task { id, service, slot, node, labels, refs, spec, desired, created, updated, .. } =
        task.clone();
    StoredTask { id, service, slot, node, labels, refs, spec, desired, created, updated }.to_bytes()
}

/// Decodes a node record.
///
/// # Errors
/// [`Rejection::Malformed`] if the value was not written by this software.
pub fn node_of(kv: &KeyValue) -> Result<Worker, Error> {
    let StoredNode {
        id,
        name,
        labels,
        availability,
        description,
        state,
        since,
        problem,
        departure,
    } = read(kv)?;
    at(kv, &layout::node(id))?;
    Ok(Worker {
        id,
        name,
        labels,
        availability,
        description,
        state,
        since,
        problem,
        departure,
        version: kv.mod_revision,
    })
}

pub fn node_bytes(record: &Worker) -> Bytes {
    let Worker {
        id,
        name,
        labels,
        availability,
        description,
        state,
        since,
        problem,
        departure,
        ..
    } = record.clone();
    StoredNode { id, name, labels, availability, description, state, since, problem, departure }
        .to_bytes()
}
