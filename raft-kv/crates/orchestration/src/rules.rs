//! Validation of objects, tasks, node records and their changes. Pure functions.

use raft_kv_types::error::Rejection;
use raft_kv_types::time::whole_millis;
use raft_kv_types::{NodeId, Revision};

use crate::limits::{
    MAX_DESCRIPTION_BYTES, MAX_LABEL_NAME_BYTES, MAX_LABEL_VALUE_BYTES, MAX_LABELS,
    MAX_OBJECT_STATUS_BYTES, MAX_ORCHESTRATION_NAME_BYTES, MAX_REFS, MAX_SPEC_BYTES,
    MAX_STATUS_TEXT_BYTES,
};
use crate::mutation;
use crate::types::{Labels, Object, ObjectKey, Task, TaskState, TaskStatus};

fn bytes(field: &str, len: usize, max: usize) -> Result<(), Rejection> {
    if len > max {
        return Err(Rejection::invalid(
            field,
            format!("it has {len} bytes, the limit is {max}; use a shorter one"),
        ));
    }
    Ok(())
}

/// Checks a name that becomes part of a key.
pub fn check_name(field: &str, word: &str) -> Result<(), Rejection> {
    if word.is_empty() {
        return Err(Rejection::invalid(field, "it is empty; use at least one character"));
    }
    bytes(field, word.len(), MAX_ORCHESTRATION_NAME_BYTES)
}

pub fn object_key(key: &ObjectKey) -> Result<(), Rejection> {
    check_name("kind", &key.kind)?;
    check_name("id", &key.id)
}

/// Sorts the labels, and rejects duplicate names and labels that exceed a limit.
pub fn labels(labels: &mut Labels) -> Result<(), Rejection> {
    labels.sort();
    if labels.len() > MAX_LABELS {
        let why = format!("there are {}, the limit is {MAX_LABELS}; give fewer", labels.len());
        return Err(Rejection::invalid("labels", why));
    }

    for (name, value) in &*labels {
        if name.is_empty() {
            return Err(Rejection::invalid("labels", "a name is empty; give each label a name"));
        }
        bytes("label name", name.len(), MAX_LABEL_NAME_BYTES)?;
        bytes("label value", value.len(), MAX_LABEL_VALUE_BYTES)?;
    }

    match labels.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some(pair) => Err(Rejection::invalid(
            "labels",
            format!("{:?} is given twice; give each name once", pair[0].0),
        )),
        None => Ok(()),
    }
}

fn refs(refs: &mut Vec<ObjectKey>) -> Result<(), Rejection> {
    refs.sort();
    refs.dedup();
    if refs.len() > MAX_REFS {
        let why = format!("there are {}, the limit is {MAX_REFS}; give fewer", refs.len());
        return Err(Rejection::invalid("refs", why));
    }
    refs.iter().try_for_each(object_key)
}

/// Validates an object and brings it into its stored form.
pub fn object(object: &mut Object) -> Result<(), Rejection> {
    object_key(&object.key)?;
    if !object.key.is_secret()
        && matches!(&*object.key.kind.trim().to_lowercase(), "secret" | "secrets")
    {
        return Err(Rejection::invalid(
            "kind",
            "it would be stored in plain text; only the kind `secret` is encrypted",
        ));
    }

    check_name("name", &object.name)?;
    labels(&mut object.labels)?;
    refs(&mut object.refs)?;
    bytes("spec", object.spec.len(), MAX_SPEC_BYTES)?;
    object_status(&object.status)
}

pub fn object_status(status: &[u8]) -> Result<(), Rejection> {
    bytes("status", status.len(), MAX_OBJECT_STATUS_BYTES)
}

/// Checks that the given version matches the stored version.
pub fn version(
    what: impl Fn() -> String,
    given: Revision,
    stored: Revision,
) -> Result<(), Rejection> {
    if given == stored {
        return Ok(());
    }
    Err(Rejection::VersionConflict { what: what(), given, stored })
}

/// Validates a new task and brings it into its stored form.
pub fn new_task(task: &mut Task) -> Result<(), Rejection> {
    bytes("task ID", task.id.len(), MAX_ORCHESTRATION_NAME_BYTES)?;
    check_name("service", &task.service)?;
    labels(&mut task.labels)?;
    refs(&mut task.refs)?;
    bytes("spec", task.spec.len(), MAX_SPEC_BYTES)?;
    status(&task.status)?;
    task.status.at = whole_millis(task.status.at);
    desired(&task.id, TaskState::New, task.desired)?;

    if task.node == Some(NodeId(0)) {
        return Err(Rejection::invalid("node", "it must not be 0"));
    }
    if task.status.state > TaskState::Assigned {
        return Err(task_rule(
            &task.id,
            "a new task must be new, pending or assigned; its node reports the \
                                        later states",
        ));
    }
    if task.status.state == TaskState::Assigned && task.node.is_none() {
        return Err(task_rule(&task.id, "it can't be assigned without a node; specify the node"));
    }
    Ok(())
}

pub fn status(status: &TaskStatus) -> Result<(), Rejection> {
    bytes("status message", status.message.len(), MAX_STATUS_TEXT_BYTES)?;
    bytes("status error", status.error.len(), MAX_STATUS_TEXT_BYTES)
}

pub fn task_rule(id: &str, why: impl Into<String>) -> Rejection {
    Rejection::InvalidTaskChange { task: id.into(), why: why.into() }
}

/// Checks whether a manager may change the desired state from `before` to `after`.
pub fn desired(id: &str, before: TaskState, after: TaskState) -> Result<(), Rejection> {
    if !after.can_be_desired() {
        return Err(task_rule(id, "this can't be a desired state; choose a different state"));
    }
    if after < before {
        let why = format!(
            "its desired state is {} and can't go back; create another task",
            before.as_str()
        );
        return Err(task_rule(id, why));
    }
    Ok(())
}

/// Checks whether a manager may set this status: only up to `Assigned`, or `Orphaned`.
pub fn manager_status(task: &Task, given: &TaskStatus) -> Result<(), Rejection> {
    status(given)?;
    let before = task.status.state;
    let after = given.state;

    if after == TaskState::Orphaned {
        return match task.node {
            _ if before.is_final() => Err(task_rule(&task.id, "it has already ended")),
            None => Err(task_rule(&task.id, "it has no node, so it can't be orphaned; delete it")),
            Some(_) => Ok(()),
        };
    }

    if after > TaskState::Assigned || before > TaskState::Assigned {
        return Err(task_rule(
            &task.id,
            "after it was assigned, only its node can report its state",
        ));
    }
    if after == TaskState::Assigned && task.node.is_none() {
        return Err(task_rule(&task.id, "it has no node; assign it to one"));
    }

    if !may_follow(before, after) {
        return Err(task_rule(
            &task.id,
            format!("its state is {} and can't go back", before.as_str()),
        ));
    }
    Ok(())
}

/// Whether the observed state may change from `before` to `after`.
pub fn may_follow(before: TaskState, after: TaskState) -> bool {
    after >= before || mutation!(StatusGoesBack)
}

/// Rejects a status that a node cannot report for any task, and otherwise brings it into its stored
/// form.
pub fn reported(given: &mut TaskStatus) -> Result<(), Rejection> {
    given.truncate();
    given.at = whole_millis(given.at);
    if matches!(given.state, TaskState::Remove | TaskState::Orphaned) {
        return Err(Rejection::invalid("state", "a node can't report this state"));
    }
    Ok(())
}

/// Checks whether a task can be assigned to a node, which is possible only once. Returns `false` if
/// it already is on this node.
pub fn assigned(task: &Task, node: NodeId) -> Result<bool, Rejection> {
    match task.node {
        _ if node == NodeId(0) => Err(Rejection::invalid("node", "it must not be 0")),
        Some(has) if has == node => Ok(task.status.state < TaskState::Assigned),
        Some(has) => Err(task_rule(
            &task.id,
            format!("it is on node {has} and can't move; create another task"),
        )),
        None if task.status.state.is_final() => {
            Err(task_rule(&task.id, "it has ended; create another task"))
        }
        None => Ok(true),
    }
}

/// Checks the name and description that a node reports.
pub fn description(name: &str, description: &[u8]) -> Result<(), Rejection> {
    bytes("name", name.len(), MAX_ORCHESTRATION_NAME_BYTES)?;
    if name.chars().any(char::is_control) {
        return Err(Rejection::invalid("name", "it contains control characters; remove them"));
    }
    bytes("description", description.len(), MAX_DESCRIPTION_BYTES)
}

/// Shortens the problem that a worker reports to one line, because tables and alerts show it.
pub fn printable_problem(problem: &str) -> String {
    let fits = |end: &usize| problem.is_char_boundary(*end);
    let end = (0..=problem.len().min(crate::limits::MAX_PROBLEM_BYTES)).rfind(fits).unwrap_or(0);
    problem[..end].replace(char::is_control, " ")
}
