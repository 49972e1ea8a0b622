//! Converts between the messages of `orchestration.proto` and the types of the crate `raft-kv`.

use std::collections::HashMap;
use std::time::SystemTime;

use raft_kv_orchestration::{
    Alert, AlertKind, Availability, Change, ChangeStep, Changed, Labels, Object, ObjectKey, Task,
    TaskState, TaskStatus, Worker, WorkerState,
};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::ext::ErrorExt;
use raft_kv_types::time::{from_millis, to_millis};
use raft_kv_types::{NodeId, Unreadable};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::raftkv::{
    self, AlertCause, AlertRecord, NodeAvailability, NodeInfo, NodePresence, StateLabel,
    StateObject, StateRef, TaskRecord, TaskStatus as TaskStatusMessage, WatchNodesResponse,
    WatchObjectsResponse, WatchTasksResponse, change, changed,
};

type Read<T> = Result<T, Rejection>;

/// The metadata key under which a status carries the encoded [`Error`].
const ERROR_METADATA_KEY: &str = "raft-kv-error-bin";
/// A longer error is omitted from the metadata, because many clients accept only 8 KiB of it.
/// Errors get this long only when they quote their request.
const MAX_ERROR_BYTES: usize = 2048;

/// Attaches `error` to its status, because the gRPC code alone does not say whether a change may
/// have been made. For clients in other languages, the outcome and the error's name are also
/// attached as text.
pub fn with_error(mut status: Status, error: &Error) -> Status {
    let (outcome, details) = match error {
        Error::Rejected(Rejection::Auth(why)) => ("rejected", format!("{why:?}")),
        Error::Rejected(why) => ("rejected", format!("{why:?}")),
        Error::NotDone(why) => ("not-done", format!("{why:?}")),
        Error::Unknown(why) => ("unknown", format!("{why:?}")),
        _ => ("unknown", "Stopped".to_owned()),
    };
    let name = String::from_iter(details.chars().take_while(char::is_ascii_alphanumeric));

    let metadata = status.metadata_mut();
    let encoded = error.to_bytes();
    if encoded.len() <= MAX_ERROR_BYTES {
        metadata.insert_bin(ERROR_METADATA_KEY, MetadataValue::from_bytes(&encoded));
    }
    metadata.insert("raft-kv-outcome", MetadataValue::from_static(outcome));
    metadata.insert("raft-kv-reason", name.parse().expect("letters and digits are valid metadata"));
    status
}

/// Returns the error that [`with_error`] attached, or `None` if the call failed outside the
/// service.
pub fn to_error(status: &Status) -> Option<Error> {
    let encoded = status.metadata().get_bin(ERROR_METADATA_KEY)?.to_bytes().ok()?;
    Some(Error::from_bytes(encoded.clone()).unwrap_or_else(|_| Error::of_newer_build(&encoded)))
}

/// Unwraps a required part of a message.
///
/// # Errors
/// [`Rejection::Invalid`] if it is missing.
pub fn needed<T>(part: Option<T>, field: &'static str) -> Read<T> {
    part.ok_or_else(|| missing(field))
}

fn missing(field: &str) -> Rejection {
    Rejection::invalid(field, "it is missing")
}

fn unknown_value(field: &str, number: i32) -> Rejection {
    Rejection::invalid(field, format!("unknown value {number}"))
}

/// Converts a time to milliseconds since 1970, as messages contain it.
pub fn time(at: SystemTime) -> u64 {
    to_millis(at).cast_unsigned()
}

/// Reads a time.
pub fn to_time(millis: u64) -> SystemTime {
    from_millis(millis.cast_signed())
}

/// A reference as a message.
pub fn reference(key: ObjectKey) -> StateRef {
    StateRef { kind: key.kind, id: key.id }
}

/// Reads a reference.
pub fn to_reference(key: StateRef) -> ObjectKey {
    ObjectKey { kind: key.kind, id: key.id }
}

/// Reads a label.
pub fn to_label(label: StateLabel) -> (String, String) {
    (label.name, label.value)
}

fn to_labels(labels: HashMap<String, String>) -> Labels {
    let mut labels: Labels = labels.into_iter().collect();
    labels.sort_unstable();
    labels
}

/// An object as a message.
pub fn object(object: Object) -> StateObject {
    StateObject {
        unreadable: match object.unreadable {
            None => raftkv::Unreadable::Unspecified,
            Some(Unreadable::Forbidden) => raftkv::Unreadable::Forbidden,
            Some(Unreadable::Lost) => raftkv::Unreadable::Lost,
            Some(Unreadable::Omitted) => raftkv::Unreadable::Omitted,
        }
        .into(),
        key: Some(reference(object.key)),
        name: object.name,
        labels: object.labels.into_iter().collect(),
        refs: object.refs.into_iter().map(reference).collect(),
        spec: object.spec,
        status: object.status,
        version: object.version,
        created: time(object.created),
        updated: time(object.updated),
    }
}

/// Reads an object.
///
/// # Errors
/// [`Rejection::Invalid`] if a part is missing.
pub fn to_object(object: Option<StateObject>) -> Read<Object> {
    let object = needed(object, "object")?;
    Ok(Object {
        unreadable: match object.unreadable() {
            raftkv::Unreadable::Unspecified => None,
            raftkv::Unreadable::Forbidden => Some(Unreadable::Forbidden),
            raftkv::Unreadable::Lost => Some(Unreadable::Lost),
            raftkv::Unreadable::Omitted => Some(Unreadable::Omitted),
        },
        key: to_reference(needed(object.key, "object's key")?),
        name: object.name,
        labels: to_labels(object.labels),
        refs: object.refs.into_iter().map(to_reference).collect(),
        spec: object.spec,
        status: object.status,
        version: object.version,
        created: to_time(object.created),
        updated: to_time(object.updated),
    })
}

/// A task state as a value of its enum.
pub fn state(state: TaskState) -> i32 {
    state.number().cast_signed()
}

/// The task state with this number, which SwarmKit defines.
///
/// # Errors
/// [`Rejection::Invalid`] for an unknown number.
pub fn to_state(number: i32) -> Read<TaskState> {
    let state = TaskState::of_number(number.cast_unsigned());
    state.ok_or_else(|| Rejection::invalid("task's state", format!("unknown state {number}")))
}

/// Reads a status.
///
/// # Errors
/// [`Rejection::Invalid`] for an unknown state.
pub fn to_status(status: Option<TaskStatusMessage>) -> Read<TaskStatus> {
    let TaskStatusMessage { state, message, error, exit_code, at } = status.unwrap_or_default();
    Ok(TaskStatus { state: to_state(state)?, message, error, exit_code, at: to_time(at) })
}

/// Parses a node ID in hexadecimal.
///
/// # Errors
/// [`Rejection::Invalid`] for an invalid ID.
pub fn to_node(id: &str) -> Read<NodeId> {
    let number = if id.len() <= 16 { u64::from_str_radix(id, 16).ok() } else { None };
    number
        .map(NodeId)
        .ok_or_else(|| Rejection::invalid("node", format!("{id:?} is not a hexadecimal ID")))
}

/// A task as a message.
pub fn task(task: Task) -> TaskRecord {
    let TaskStatus { state, message, error, exit_code, at } = task.status;
    TaskRecord {
        id: task.id,
        service: task.service,
        slot: task.slot,
        node: task.node.map(|node| node.to_string()).unwrap_or_default(),
        labels: task.labels.into_iter().collect(),
        refs: task.refs.into_iter().map(reference).collect(),
        spec: task.spec,
        desired: self::state(task.desired),
        status: Some(TaskStatusMessage {
            state: self::state(state),
            message,
            error,
            exit_code,
            at: time(at),
        }),
        version: task.version,
        created: time(task.created),
        updated: time(task.updated),
    }
}

/// Reads a task.
///
/// # Errors
/// [`Rejection::Invalid`] if a part is missing or invalid.
pub fn to_task(task: Option<TaskRecord>) -> Read<Task> {
    let task = needed(task, "task")?;
    let node = Some(task.node).filter(|node| !node.is_empty());

    let mut read = Task::new(task.service, task.slot, task.spec)
        .id(task.id)
        .node(node.as_deref().map(to_node).transpose()?)
        .labels(to_labels(task.labels))
        .refs(task.refs.into_iter().map(to_reference).collect())
        .desired(to_state(task.desired)?)
        .status(to_status(task.status)?);
    read.version = task.version;
    read.created = to_time(task.created);
    read.updated = to_time(task.updated);
    Ok(read)
}

/// A node as a message.
pub fn node(node: Worker) -> NodeInfo {
    let availability = match node.availability {
        Availability::Active => NodeAvailability::Active,
        Availability::Pause => NodeAvailability::Pause,
        Availability::Drain => NodeAvailability::Drain,
    };
    let state = match node.state {
        WorkerState::Unknown => NodePresence::Unknown,
        WorkerState::Ready => NodePresence::Ready,
        WorkerState::Unhealthy => NodePresence::Unhealthy,
        WorkerState::Unreachable => NodePresence::Unreachable,
        WorkerState::Down => NodePresence::Down,
    };

    NodeInfo {
        id: node.id.to_string(),
        name: node.name,
        labels: node.labels.into_iter().collect(),
        availability: availability.into(),
        description: node.description,
        state: state.into(),
        since: time(node.since),
        problem: node.problem,
        version: node.version,
    }
}

/// Reads the fields of a node that a manager can change. The others are ignored.
///
/// # Errors
/// [`Rejection::Invalid`] if a part is missing or invalid.
pub fn to_node_record(node: Option<NodeInfo>) -> Read<Worker> {
    let node = needed(node, "node")?;
    let availability = match NodeAvailability::try_from(node.availability) {
        Ok(NodeAvailability::Active) => Availability::Active,
        Ok(NodeAvailability::Pause) => Availability::Pause,
        Ok(NodeAvailability::Drain) => Availability::Drain,
        Ok(NodeAvailability::Unspecified) => return Err(missing("availability")),
        Err(_) => return Err(unknown_value("availability", node.availability)),
    };

    // The state and the departure are set by managers, not by requests.
    let mut worker = Worker::new(to_node(&node.id)?, node.name);
    worker.labels = to_labels(node.labels);
    worker.availability = availability;
    worker.description = node.description;
    worker.since = to_time(node.since);
    worker.problem = node.problem;
    worker.version = node.version;
    Ok(worker)
}

/// Reads a change of a batch.
///
/// # Errors
/// [`Rejection::Invalid`] if a part is missing or invalid.
pub fn to_change(change: raftkv::Change) -> Read<Change> {
    Ok(match needed(change.change, "change")? {
        change::Change::Create(object) => Change::Create(to_object(Some(object))?),
        change::Change::Update(object) => Change::Update(to_object(Some(object))?),
        change::Change::Delete(delete) => {
            Change::Delete(to_reference(needed(delete.key, "object's key")?), delete.version)
        }
        change::Change::CreateTask(create) => {
            let history = create.history.map(|keep| keep as usize);
            Change::CreateTask(to_task(create.task)?, history)
        }
        change::Change::Assign(assign) => {
            Change::Assign { node: to_node(&assign.node)?, id: assign.id }
        }
        change::Change::SetDesired(set) => {
            Change::SetDesired { desired: to_state(set.desired)?, id: set.id }
        }
        change::Change::DeleteTask(id) => Change::DeleteTask(id),
        change::Change::Adopt(task) => Change::Adopt(to_task(Some(task))?),
    })
}

/// A request that applies a single change, without a fence.
pub fn apply_one(change: change::Change) -> raftkv::ApplyRequest {
    let changes = vec![raftkv::Change { change: Some(change) }];
    raftkv::ApplyRequest { changes, ..Default::default() }
}

/// The result of a change as a message.
pub fn changed(changed: Changed) -> raftkv::Changed {
    let changed = match changed {
        Changed::Object(made) => Some(changed::Changed::Object(object(made))),
        Changed::Task(made) => Some(changed::Changed::Task(task(made))),
        Changed::Gone => None,
    };
    raftkv::Changed { changed }
}

/// A change of objects as a message.
pub fn objects_changed(step: ChangeStep) -> WatchObjectsResponse {
    WatchObjectsResponse {
        revision: step.revision,
        more: step.more,
        objects: step.objects.into_iter().map(object).collect(),
        removed: step.removed_objects.into_iter().map(reference).collect(),
    }
}

/// A change of tasks as a message.
pub fn tasks_changed(step: ChangeStep) -> WatchTasksResponse {
    WatchTasksResponse {
        revision: step.revision,
        more: step.more,
        tasks: step.tasks.into_iter().map(task).collect(),
        removed: step.removed_tasks,
    }
}

/// A change of workers as a message.
pub fn nodes_changed(step: ChangeStep) -> WatchNodesResponse {
    WatchNodesResponse {
        revision: step.revision,
        more: step.more,
        nodes: step.workers.into_iter().map(node).collect(),
        removed: step.removed_workers.iter().map(NodeId::to_string).collect(),
    }
}

/// Reads the cause of an alert.
///
/// # Errors
/// [`Rejection::Invalid`] for an unknown number.
pub fn to_cause(cause: i32) -> Read<AlertKind> {
    if cause == AlertCause::Unspecified as i32 {
        return Err(missing("cause"));
    }
    let kind = AlertKind::ALL.iter().find(|kind| self::cause(**kind) as i32 == cause);
    kind.copied().ok_or_else(|| unknown_value("cause", cause))
}

/// The cause of an alert as a message. For example, `member-down` is `ALERT_CAUSE_MEMBER_DOWN`.
pub fn cause(kind: AlertKind) -> AlertCause {
    let name = format!("ALERT_CAUSE_{}", kind.as_str().replace('-', "_").to_uppercase());
    AlertCause::from_str_name(&name).unwrap_or(AlertCause::Unspecified)
}

/// An alert as a message.
pub fn alert(alert: Alert) -> AlertRecord {
    AlertRecord {
        cause: cause(alert.kind).into(),
        subject: alert.subject,
        text: alert.text,
        first: time(alert.first),
        last: time(alert.last),
        count: alert.count,
        ended: alert.ended.map_or(0, time),
        severity: alert.kind.severity().as_str().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::error::{NotDone, Unknown};

    use super::*;

    #[test]
    fn every_kind_of_alert_has_a_cause() {
        for &kind in AlertKind::ALL {
            assert_ne!(cause(kind), AlertCause::Unspecified, "{kind:?}");
        }
    }

    #[test]
    fn an_error_of_a_newer_build_keeps_its_class() {
        let with_new_reason = |known: Error| {
            let mut encoded = known.to_bytes().to_vec();
            *encoded.last_mut().unwrap() = u8::MAX;
            let mut status = Status::unavailable("");
            status
                .metadata_mut()
                .insert_bin(ERROR_METADATA_KEY, MetadataValue::from_bytes(&encoded));
            to_error(&status).unwrap()
        };
        assert!(matches!(with_new_reason(Rejection::EmptyKey.into()), Error::Rejected(_)));
        assert!(matches!(with_new_reason(Error::NotDone(NotDone::Busy)), Error::NotDone(_)));
        assert!(matches!(with_new_reason(Error::Unknown(Unknown::Deadline)), Error::Unknown(_)));
    }
}
