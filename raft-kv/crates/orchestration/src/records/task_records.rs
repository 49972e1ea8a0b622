//! Reads and writes tasks and their indexes within a transaction.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{NodeId, wire_struct};

use super::stored::{task_bytes, task_of};
use crate::limits::{MAX_TRIMMED_PER_TXN, TASK_ID_LEN};
use crate::records::layout;
use crate::records::stored;
use crate::rules;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::txn_builder::{CHANGED, ReadConsistency, TxnBuilder, read_keys};
use crate::types::{ObjectKey, SlotFailures, Task, TaskState, TaskStatus};

/// Maximum number of tasks of a slot that are searched for finished ones.
const MAX_SLOT_SCAN: usize = 256;

/// Generates an unpredictable ID of [`TASK_ID_LEN`] lowercase letters and digits.
pub fn draw_id<C: Clock>(clock: &C) -> String {
    let mut number = (u128::from(clock.random()) << 64) | u128::from(clock.random());
    let mut id = String::with_capacity(TASK_ID_LEN);
    for _ in 0..TASK_ID_LEN {
        id.push(char::from(b"0123456789abcdefghijklmnopqrstuvwxyz"[(number % 36) as usize]));
        number /= 36;
    }
    id
}

pub async fn read<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    id: &str,
) -> Result<Option<Task>, Error> {
    let Some(kv) = txn.get(&layout::task(id)).await? else { return Ok(None) };
    let status = txn.get(&layout::task_status(id)).await?;
    task_of(&kv, status.as_ref()).map(Some)
}

/// Like [`read`], but fails if the task does not exist.
pub async fn needed<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    id: &str,
) -> Result<Task, Error> {
    rules::check_name("task ID", id)?;
    read(txn, id)
        .await?
        .ok_or_else(|| Rejection::ObjectNotFound { what: format!("task {id}") }.into())
}

fn indexes(task: &Task) -> Vec<Bytes> {
    let id = &task.id;
    let mut keys = vec![
        layout::task_by_slot(&task.service, task.slot, id),
        layout::task_by_desired(task.desired, id),
    ];
    keys.extend(task.node.map(|node| layout::task_by_node(node, id)));
    keys.extend(task.labels.iter().map(|label| layout::task_by_label(label, id)));
    keys
}

/// The value in the index by node, unless the task has no references. With it, a session resumes
/// without reading the tasks.
#[derive(Default)]
pub struct IndexedRefs {
    pub refs: Vec<ObjectKey>,
    /// See [`Task::needs_objects`].
    pub are_needed: bool,
}
wire_struct!(IndexedRefs { refs, are_needed });

/// Writes the index by node. The node's session watches it, and sends the task again.
fn notify_worker<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, task: &Task) {
    let Some(node) = task.node else { return };
    let value = match task.refs.is_empty() {
        true => Bytes::new(),
        false => {
            IndexedRefs { refs: task.refs.clone(), are_needed: task.needs_objects() }.to_bytes()
        }
    };
    txn.put(layout::task_by_node(node, &task.id), value);
}

/// Replaces the status of a task that was read in this transaction.
pub async fn set_status<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    mut task: Task,
    status: TaskStatus,
) -> Result<(), Error> {
    // A task is created and deleted together with its status.
    txn.require_unchanged(&layout::task_status(&task.id)).await?;
    txn.put(layout::task_status(&task.id), status.to_bytes());

    let needed_objects = task.needs_objects();
    task.status = status;
    if needed_objects && !task.needs_objects() {
        notify_worker(txn, &task);
    }
    Ok(())
}

/// Writes a task without its status. Removes the index keys of `before` that no longer apply.
fn write<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, task: &Task, before: Option<&Task>) {
    let after = indexes(task);
    let had = before.map(indexes).unwrap_or_default();
    for key in had.iter().filter(|key| !after.contains(key)) {
        txn.remove(key.clone());
    }

    txn.put(layout::task(&task.id), task_bytes(task));
    for key in after.into_iter().filter(|key| !had.contains(key)) {
        txn.put(key, Bytes::new());
    }
    notify_worker(txn, task);
}

pub async fn create<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    mut task: Task,
    history: Option<usize>,
    now: SystemTime,
) -> Result<Task, Error> {
    let key = layout::task(&task.id);
    if txn.get(&key).await?.is_some() {
        return Err(Rejection::Exists { what: format!("task {}", task.id) }.into());
    }
    txn.require_unchanged(&key).await?;

    task.created = now;
    task.updated = now;
    task.version = CHANGED;
    if task.status.state == TaskState::Assigned && task.status.at == SystemTime::UNIX_EPOCH {
        task.status.at = now;
    }

    if let Some(keep) = history {
        trim(txn, &task.service, task.slot, keep).await?;
    }
    write(txn, &task, None);
    txn.put(layout::task_status(&task.id), task.status.to_bytes());
    Ok(task)
}

pub async fn assign<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    id: &str,
    node: NodeId,
    now: SystemTime,
) -> Result<Task, Error> {
    let before = needed(txn, id).await?;
    if !rules::assigned(&before, node)? {
        return Ok(before);
    }

    let mut task = Task { node: Some(node), updated: now, version: CHANGED, ..before.clone() };
    txn.require_unchanged(&layout::task(id)).await?;
    if task.status.state < TaskState::Assigned {
        task.status = TaskStatus { state: TaskState::Assigned, at: now, ..task.status };
        txn.require_unchanged(&layout::task_status(id)).await?;
        txn.put(layout::task_status(id), task.status.to_bytes());
    }
    write(txn, &task, Some(&before));
    Ok(task)
}

pub async fn set_desired<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    id: &str,
    desired: TaskState,
    now: SystemTime,
) -> Result<Task, Error> {
    let before = needed(txn, id).await?;
    rules::desired(id, before.desired, desired)?;
    if before.desired == desired {
        return Ok(before);
    }

    let task = Task { desired, updated: now, version: CHANGED, ..before.clone() };
    txn.require_unchanged(&layout::task(id)).await?;
    if task.needs_objects() {
        // A report that ends the task must not be undone in the index.
        txn.require_unchanged(&layout::task_status(id)).await?;
    }
    write(txn, &task, Some(&before));
    Ok(task)
}

pub async fn adopt<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    Task { id, spec, labels, refs, .. }: Task,
    now: SystemTime,
) -> Result<Task, Error> {
    let before = needed(txn, &id).await?;
    if !before.claims_spec(&spec) {
        return Err(rules::task_rule(&id, "its worker has not claimed it with this spec").into());
    }

    txn.require_unchanged(&layout::task(&id)).await?;
    // A report that ends the task must not be undone in the index.
    txn.require_unchanged(&layout::task_status(&id)).await?;
    let task = Task { spec, labels, refs, updated: now, version: CHANGED, ..before.clone() };
    write(txn, &task, Some(&before));
    Ok(task)
}

pub async fn delete<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, id: &str) -> Result<(), Error> {
    let before = needed(txn, id).await?;
    txn.require_unchanged(&layout::task(id)).await?;
    for key in indexes(&before) {
        txn.remove(key);
    }
    txn.remove(layout::task(id));
    txn.remove(layout::task_status(id));

    if before.has_failed() {
        // The count is only for display, so a race is not worth a condition.
        let key = layout::slot_failures(&before.service, before.slot);
        let earlier: SlotFailures =
            txn.get(&key).await?.as_ref().map(stored::read).transpose()?.unwrap_or_default();
        let failures =
            SlotFailures { count: earlier.count + 1, last_error: before.status.summary() };
        txn.put(key, failures.to_bytes());
    }
    Ok(())
}

/// Deletes the ended tasks of a slot except for the newest `keep`, starting with the oldest.
/// Deletes at most [`MAX_TRIMMED_PER_TXN`], and returns their number.
pub async fn trim<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    service: &str,
    slot: u64,
    keep: usize,
) -> Result<usize, Error> {
    let (keys, _) = txn.list(layout::tasks_of_slot(service, slot), MAX_SLOT_SCAN).await?;
    let ids: Vec<String> = keys.iter().filter_map(|key| layout::last_part(key)).collect();
    txn.fetch(ids.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]).collect())
        .await?;

    let mut ended = Vec::new();
    for id in ids {
        if let Some(task) = read(txn, &id).await?.filter(Task::has_ended) {
            ended.push((task.created, task.id));
        }
    }
    ended.sort();

    let excess = ended.len().saturating_sub(keep).min(MAX_TRIMMED_PER_TXN);
    for (_, id) in &ended[..excess] {
        delete(txn, id).await?;
    }
    Ok(excess)
}

/// The task that a stored status belongs to, as it was then. `None` if that revision is compacted.
///
/// # Errors
/// Errors of the store.
pub async fn task_with_status(
    store: &impl KeyValueStore,
    status: &raft_kv_types::KeyValue,
) -> Result<Option<Task>, Error> {
    let Some(id) = layout::last_part(&status.key) else { return Ok(None) };
    let keys = [layout::task(&id)];
    match read_keys(store, &keys, status.mod_revision, ReadConsistency::Serializable).await {
        Err(Error::Rejected(Rejection::Compacted { .. })) => Ok(None),
        found => found?.1.remove(0).map(|kv| task_of(&kv, Some(status))).transpose(),
    }
}
