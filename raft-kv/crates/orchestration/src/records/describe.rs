//! Shows the stored values of tasks and state as human-readable JSON.

use std::collections::BTreeMap;
use std::time::SystemTime;

use raft_kv_types::codec::Wire;
use raft_kv_types::time::to_millis;
use raft_kv_types::{Alert, FenceRecord, KeyFamily, KeyValue};
use serde_json::{Value, json};

use super::stored::{node_of, object_of, task_of};
use crate::types::{Labels, ObjectKey, TaskStatus};

/// The fields of a value below `_rk/`, as one line of JSON. Returns `None` for other keys, and for
/// values that have no fields or can't be decoded.
///
/// A spec is shown as JSON if it is JSON, and otherwise as text. The spec of a secret is hidden.
/// Times are in milliseconds since 1970.
pub fn describe(kv: &KeyValue) -> Option<String> {
    let fields = match KeyFamily::of(&kv.key)? {
        KeyFamily::Object => {
            let object = object_of(kv, None).ok()?;
            let spec =
                if object.key.is_secret() { json!("(hidden)") } else { content(&object.spec) };
            json!({
                "name": object.name,
                "labels": labels(object.labels),
                "refs": refs(&object.refs),
                "spec": spec,
                "created": to_millis(object.created),
                "updated": to_millis(object.updated),
            })
        }
        KeyFamily::Task => {
            let task = task_of(kv, None).ok()?;
            json!({
                "service": task.service,
                "slot": task.slot,
                "node": task.node,
                "labels": labels(task.labels),
                "refs": refs(&task.refs),
                "spec": content(&task.spec),
                "desired": task.desired.as_str(),
                "created": to_millis(task.created),
                "updated": to_millis(task.updated),
            })
        }
        KeyFamily::TaskStatus => {
            let TaskStatus { state, message, error, exit_code, at } =
                Wire::from_bytes(kv.value.clone()).ok()?;
            json!({
                "state": state.as_str(),
                "message": message,
                "error": error,
                "exit_code": exit_code,
                "at": to_millis(at),
            })
        }
        KeyFamily::Worker => {
            let worker = node_of(kv).ok()?;
            json!({
                "name": worker.name,
                "labels": labels(worker.labels),
                "availability": worker.availability.as_str(),
                "description": content(&worker.description),
                "state": worker.state.as_str(),
                "since": to_millis(worker.since),
                "problem": worker.problem,
            })
        }
        KeyFamily::Alert => {
            let Alert { text, first, last, count, ended, .. } =
                Wire::from_bytes(kv.value.clone()).ok()?;
            let [first, last, ended] = [Some(first), Some(last), ended]
                .map(|time: Option<SystemTime>| time.map(to_millis));
            json!({ "text": text, "first": first, "last": last, "count": count, "ended": ended })
        }
        KeyFamily::Fence => {
            let FenceRecord { term, is_closed } = Wire::from_bytes(kv.value.clone()).ok()?;
            json!({ "term": term, "closed": is_closed })
        }
        _ => return None,
    };
    Some(fields.to_string())
}

/// The kind and the name of the object that is stored in `kv`, as in `service web`.
pub fn object_name(kv: &KeyValue) -> Option<String> {
    let object = object_of(kv, None).ok()?;
    Some(format!("{} {}", object.key.kind, object.name))
}

/// Whether a key is an index entry, which merely repeats part of an object or task.
pub fn is_index_key(key: &[u8]) -> bool {
    use KeyFamily::{ObjectIndex, TaskByDesired, TaskByLabel, TaskByNode, TaskBySlot};
    matches!(
        KeyFamily::of(key),
        Some(ObjectIndex | TaskByNode | TaskBySlot | TaskByDesired | TaskByLabel)
    )
}

fn content(bytes: &[u8]) -> Value {
    match serde_json::from_slice(bytes) {
        Ok(structured @ (Value::Object(_) | Value::Array(_))) => structured,
        _ => str::from_utf8(bytes)
            .map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
            .into(),
    }
}

fn labels(labels: Labels) -> BTreeMap<String, String> {
    labels.into_iter().collect()
}

fn refs(refs: &[ObjectKey]) -> Vec<String> {
    refs.iter().map(|to| format!("{}/{}", to.kind, to.id)).collect()
}
