//! The entry point of the orchestration layer, and batches of changes.

pub(crate) mod alerts;
pub(crate) mod claims;
pub(crate) mod failures;
pub(crate) mod objects;
pub(crate) mod tasks;
pub(crate) mod workers;

use std::sync::Arc;
use std::time::SystemTime;

use raft_kv_types::error::Error;
use raft_kv_types::time::whole_millis;
use raft_kv_types::{NodeId, Revision, wire_enum};

use self::alerts::Alerts;
use crate::controller::controller_writes::ControllerWrites;
use crate::index::KindIndexes;
use crate::leadership::fence::Fence;
use crate::records::layout;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::commit_state::{CommitState, OnUnknown};
use crate::transaction::txn_builder::CHANGED;
use crate::types::{Object, ObjectKey, Task, TaskState};

/// Access to the tasks and state in a store. Cheap to clone.
///
/// Each call is one transaction. [`transact`](Self::transact) combines reads and changes.
#[derive(Clone, Debug)]
pub struct Orchestrator<S, C> {
    pub(crate) store: S,
    pub(crate) clock: C,
    pub(crate) fence: Option<Fence>,
    pub(crate) commits: Arc<CommitState>,
    /// Set if the writes belong to a controller. Every write then resolves an unknown outcome, as a
    /// transaction closure does, because the controller could otherwise decide again based on a
    /// cache that lacks the write.
    pub(crate) controller_writes: Option<Arc<ControllerWrites>>,
}

/// A change in a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Change {
    /// See [`Orchestrator::create`].
    Create(Object),
    /// See [`Orchestrator::update`].
    Update(Object),
    /// See [`Orchestrator::delete`].
    Delete(ObjectKey, Revision),
    /// See [`Orchestrator::create_task`]. If a number is given, only that many of the slot's newest
    /// ended tasks are kept.
    CreateTask(Task, Option<usize>),
    /// See [`Orchestrator::assign`].
    Assign {
        /// The task's ID.
        id: String,
        /// The node that is to run the task.
        node: NodeId,
    },
    /// See [`Orchestrator::set_desired`].
    SetDesired {
        /// The task's ID.
        id: String,
        /// The desired state.
        desired: TaskState,
    },
    /// See [`Orchestrator::delete_task`].
    DeleteTask(String),
    /// Gives the [claimed](Task::is_claimed) task with the same ID the spec, labels and references
    /// of this task. The spec must match the claim.
    Adopt(Task),
}

/// The result of a change in a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Changed {
    /// The object after the change.
    Object(Object),
    /// The task after the change.
    Task(Task),
    /// The object or task was deleted.
    Gone,
}
wire_enum!(Changed { 1 => Object(object), 2 => Task(task), 3 => Gone });

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Creates the layer on top of `store`. Times and generated IDs come from `clock`.
    pub fn new(store: S, clock: C) -> Self {
        Self { store, clock, fence: None, commits: Arc::default(), controller_writes: None }
    }

    /// Returns a copy for a leader. After a later leader has acquired its own fence, every change
    /// is rejected with [`Rejection::Fenced`](raft_kv_types::error::Rejection::Fenced).
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> Self {
        Self { fence: Some(fence), ..self.clone() }
    }

    /// The underlying store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The clock.
    pub fn clock(&self) -> &C {
        &self.clock
    }

    /// The alerts in the same store, with the same fence.
    pub fn alerts(&self) -> Alerts<S, C> {
        let alerts = Alerts::new(self.store.clone(), self.clock.clone());
        match &self.fence {
            Some(fence) => alerts.fenced(fence.clone()),
            None => alerts,
        }
    }

    /// Applies all changes in order at one revision, or none of them. Each change sees the effects
    /// of the earlier changes. Returns the revision of the batch, or the revision of its reads if
    /// nothing had to be changed. For more changes than fit into one transaction, use
    /// [`apply_all`](Self::apply_all).
    ///
    /// # Errors
    /// The error of the first rejected change;
    /// [`BatchTooLarge`](raft_kv_types::error::Rejection::BatchTooLarge);
    /// [`Busy`](raft_kv_types::error::NotDone::Busy) if other writers keep changing the same keys;
    /// errors of the store.
    pub async fn batch(&self, mut changes: Vec<Change>) -> Result<(Revision, Vec<Changed>), Error> {
        for change in &mut changes {
            self.prepare(change)?;
        }

        let batch = self.run(OnUnknown::Fail, async |tx| {
            tx.builder.fetch(changes.iter().flat_map(needed).collect()).await?;
            let mut changed = Vec::with_capacity(changes.len());
            for change in &changes {
                changed.push(tx.plan(change.clone()).await?);
            }
            Ok(changed)
        });
        let (revision, mut changed) = batch.await?;

        // The new versions are known only now that the batch has a revision.
        for changed in &mut changed {
            let version = match changed {
                Changed::Object(object) => &mut object.version,
                Changed::Task(task) => &mut task.version,
                Changed::Gone => continue,
            };
            if *version == CHANGED {
                *version = revision;
            }
        }
        Ok((revision, changed))
    }

    /// The time to store.
    pub(crate) fn now(&self) -> SystemTime {
        whole_millis(self.clock.now())
    }

    /// Runs the checks that don't need the store.
    pub(crate) fn prepare(&self, change: &mut Change) -> Result<(), Error> {
        match change {
            Change::Create(object) | Change::Update(object) => crate::rules::object(object)?,
            Change::CreateTask(task, _) | Change::Adopt(task) => crate::rules::new_task(task)?,
            Change::Delete(..)
            | Change::Assign { .. }
            | Change::SetDesired { .. }
            | Change::DeleteTask(_) => {}
        }
        Ok(())
    }

    pub(crate) async fn change_object(&self, change: Change) -> Result<Object, Error> {
        match self.batch(vec![change]).await?.1.pop() {
            Some(Changed::Object(object)) => Ok(object),
            other => unreachable!("a change of an object returned {other:?}"),
        }
    }

    pub(crate) async fn change_task(&self, change: Change) -> Result<Task, Error> {
        match self.batch(vec![change]).await?.1.pop() {
            Some(Changed::Task(task)) => Ok(task),
            other => unreachable!("a change of a task returned {other:?}"),
        }
    }
}

/// The keys that a change always reads.
pub(crate) fn needed(change: &Change) -> Vec<bytes::Bytes> {
    match change {
        Change::Create(object) | Change::Update(object) => {
            let mut keys: Vec<_> = object.refs.iter().map(layout::object).collect();
            keys.extend(KindIndexes::keys(&object.key.kind));
            keys.push(layout::object(&object.key));
            keys.push(layout::object_status(&object.key));
            keys.push(layout::object_name(&object.key.kind, &object.name));
            keys
        }
        Change::Delete(key, _) => {
            [[layout::object(key), layout::object_status(key)], KindIndexes::keys(&key.kind)]
                .concat()
        }
        Change::CreateTask(task, _) if task.id.is_empty() => Vec::new(),
        Change::CreateTask(task, _) => vec![layout::task(&task.id)],
        Change::Assign { id, .. }
        | Change::SetDesired { id, .. }
        | Change::DeleteTask(id)
        | Change::Adopt(Task { id, .. }) => {
            vec![layout::task(id), layout::task_status(id)]
        }
    }
}
