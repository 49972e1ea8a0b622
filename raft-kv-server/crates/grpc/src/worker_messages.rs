//! Converts between the messages of `worker.proto` and the types of the crate `raft-kv`.

use std::time::SystemTime;

use raft_kv_orchestration::session::{AssignedTask, RequiredObject, SessionUpdate};
use raft_kv_orchestration::{Claim, ObjectKey, Reported, TaskReport, TaskState, TaskStatus};
use raft_kv_types::error::{Error, Rejection};

use crate::orchestration_messages as messages;
use crate::raftkv::{
    ReportResult, SessionEndReason, WorkerClaim, WorkerClaims, WorkerObject, WorkerRef, WorkerTask,
    WorkerTaskStatus, WorkerUpdate,
};

/// An update as a message.
pub fn update(update: SessionUpdate) -> WorkerUpdate {
    WorkerUpdate {
        applies_to: update.applies_to,
        results_in: update.results_in,
        more: update.more,
        tasks: update.tasks.into_iter().map(task).collect(),
        removed: update.removed,
        objects: update.objects.into_iter().map(object).collect(),
        removed_objects: update.removed_objects.into_iter().map(reference).collect(),
    }
}

/// Reads an update. Returns `None` if it contains an unknown state or an incomplete reference.
pub fn to_update(update: WorkerUpdate) -> Option<SessionUpdate> {
    Some(SessionUpdate {
        applies_to: update.applies_to,
        results_in: update.results_in,
        more: update.more,
        tasks: update.tasks.into_iter().map(to_task).collect::<Option<_>>()?,
        removed: update.removed,
        objects: update.objects.into_iter().map(to_object).collect::<Option<_>>()?,
        removed_objects: update.removed_objects.into_iter().map(to_reference).collect(),
    })
}

fn reference(key: ObjectKey) -> WorkerRef {
    WorkerRef { kind: key.kind, id: key.id }
}

fn to_reference(key: WorkerRef) -> ObjectKey {
    ObjectKey { kind: key.kind, id: key.id }
}

fn task(task: AssignedTask) -> WorkerTask {
    WorkerTask {
        id: task.id,
        created: messages::time(task.created),
        service: task.service,
        slot: task.slot,
        labels: task.labels.into_iter().collect(),
        spec: task.spec,
        desired: messages::state(task.desired),
        reported: messages::state(task.reported),
        refs: task.refs.into_iter().map(reference).collect(),
    }
}

fn to_task(task: WorkerTask) -> Option<AssignedTask> {
    let mut labels: Vec<_> = task.labels.into_iter().collect();
    labels.sort_unstable();
    Some(AssignedTask {
        id: task.id,
        created: messages::to_time(task.created),
        labels,
        desired: messages::to_state(task.desired).ok()?,
        reported: messages::to_state(task.reported).ok()?,
        refs: task.refs.into_iter().map(to_reference).collect(),
        ..raft_kv_orchestration::Task::new(task.service, task.slot, task.spec).into()
    })
}

fn object(object: RequiredObject) -> WorkerObject {
    WorkerObject { r#ref: Some(reference(object.key)), name: object.name, spec: object.spec }
}

fn to_object(object: WorkerObject) -> Option<RequiredObject> {
    Some(RequiredObject { key: to_reference(object.r#ref?), name: object.name, spec: object.spec })
}

/// Reads a status from a worker. Returns `None` if the state is unknown or a worker may not report
/// it.
pub fn to_status(status: WorkerTaskStatus) -> Option<TaskReport> {
    let WorkerTaskStatus { id, state, message, error, exit_code, created } = status;
    let state = messages::to_state(state).ok()?;
    let status = TaskStatus { message, error, exit_code, ..state.into() };
    is_reportable(state).then_some(TaskReport { id, created: to_creation_time(created), status })
}

/// Reads the creation time of a task, which a worker may leave out.
fn to_creation_time(millis: u64) -> Option<SystemTime> {
    (millis != 0).then(|| messages::to_time(millis))
}

/// Whether a worker can report this state.
pub(crate) fn is_reportable(state: TaskState) -> bool {
    state > TaskState::Assigned && state < TaskState::Remove
}

/// A status as a message.
pub fn status(TaskReport { id, created, status }: TaskReport) -> WorkerTaskStatus {
    let TaskStatus { state, message, error, exit_code, at: _ } = status;
    let created = created.map_or(0, messages::time);
    WorkerTaskStatus { id, state: messages::state(state), message, error, exit_code, created }
}

/// Claims as a message.
pub fn claims(claims: impl IntoIterator<Item = Claim>) -> WorkerClaims {
    let message = |Claim { id, created, service, slot, spec_digest, state }| WorkerClaim {
        id,
        created: created.map_or(0, messages::time),
        service,
        slot,
        spec_digest,
        state: messages::state(state),
    };
    WorkerClaims { tasks: claims.into_iter().map(message).collect() }
}

/// Reads claims. Returns `None` if one has an unknown state.
pub fn to_claims(claims: WorkerClaims) -> Option<Vec<Claim>> {
    let read = |WorkerClaim { id, created, service, slot, spec_digest, state }| {
        let created = to_creation_time(created);
        Some(Claim {
            id,
            created,
            service,
            slot,
            spec_digest,
            state: messages::to_state(state).ok()?,
        })
    };
    claims.tasks.into_iter().map(read).collect()
}

/// The result of a reported status.
pub fn reported(reported: Reported) -> ReportResult {
    match reported {
        Reported::Committed => ReportResult::Stored,
        Reported::Outdated => ReportResult::Outdated,
        Reported::NotAssigned => ReportResult::NotAssigned,
    }
}

/// The reason for the end of a session, as far as the worker may know it.
pub fn why(error: &Error) -> SessionEndReason {
    match error {
        Error::Rejected(Rejection::SessionReplaced) => SessionEndReason::Replaced,
        Error::Rejected(Rejection::InUse { .. }) => SessionEndReason::InUse,
        Error::Rejected(Rejection::Invalid { .. }) => SessionEndReason::ProtocolError,
        _ => SessionEndReason::Retry,
    }
}
