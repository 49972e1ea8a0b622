//! Entry points of the orchestration layer. Each call reads at one revision, applies the rules, and
//! commits one transaction that compares what it has read. If a key has changed in the meantime,
//! the call is retried a limited number of times.

use std::time::SystemTime;

use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::time::whole_millis;
use raft_kv_types::{NodeId, Revision};

use crate::fence::Fence;
use crate::limits::MAX_ORCHESTRATION_ATTEMPTS;
use crate::store::{Clock, KeyValueStore};
use crate::txn_builder::{CHANGED, TxnBuilder};
use crate::types::{Object, ObjectKey, Task, TaskState};
use crate::{layout, object_records, task_records};

/// Access to the tasks and state in a store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Orchestrator<S, C> {
    pub(crate) store: S,
    pub(crate) clock: C,
    pub(crate) fence: Option<Fence>,
}

/// A change in a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// See [`Orchestrator::create`].
    Create(Object),
    /// See [`Orchestrator::update`].
    Update(Object),
    /// See [`Orchestrator::delete`].
    Delete(ObjectKey, Revision),
    /// See [`Orchestrator::create_task`]. With a number, the ended tasks of the same slot are
    /// deleted except for the newest ones.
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

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Creates the layer on top of `store`. Times and generated IDs come from `clock`.
    pub fn new(store: S, clock: C) -> Self {
        Self { store, clock, fence: None }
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

    /// Applies all changes in order at one revision, or none of them. Each change sees the earlier
    /// ones. Returns the revision of the batch, or that of its reads if nothing had to be changed.
    ///
    /// # Errors
    /// The error of the first rejected change;
    /// [`BatchTooLarge`](raft_kv_types::error::Rejection::BatchTooLarge); [`NotDone::Busy`] if other
    /// writers keep changing the same keys; errors of the store.
    pub async fn batch(&self, mut changes: Vec<Change>) -> Result<(Revision, Vec<Changed>), Error> {
        let now = self.now();
        for change in &mut changes {
            self.prepare(change)?;
        }
        for _ in 0..MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let keys = changes.iter().flat_map(needed).collect();
            txn.fetch(keys).await?;
            let mut changed = Vec::with_capacity(changes.len());
            for change in &changes {
                changed.push(apply(&mut txn, change, now).await?);
            }
            let Some(revision) = self.commit(txn).await? else { continue };
            let stamp =
                |version: &mut Revision| *version = if *version == CHANGED { revision } else { *version };
            for changed in &mut changed {
                match changed {
                    Changed::Object(object) => stamp(&mut object.version),
                    Changed::Task(task) => stamp(&mut task.version),
                    Changed::Gone => {}
                }
            }
            return Ok((revision, changed));
        }
        Err(Error::NotDone(NotDone::Busy))
    }

    /// The time to store.
    pub(crate) fn now(&self) -> SystemTime {
        whole_millis(self.clock.now())
    }

    /// Runs the checks that don't need the store, and generates IDs.
    fn prepare(&self, change: &mut Change) -> Result<(), Error> {
        match change {
            Change::Create(object) | Change::Update(object) => crate::rules::object(object)?,
            Change::CreateTask(task, _) => {
                if task.id.is_empty() {
                    task.id = task_records::draw_id(&self.clock);
                }
                crate::rules::new_task(task)?;
            }
            Change::Delete(..)
            | Change::Assign { .. }
            | Change::SetDesired { .. }
            | Change::DeleteTask(_) => {}
        }
        Ok(())
    }

    /// Commits a transaction and returns its revision; `None` if a condition failed and nothing was
    /// written.
    pub(crate) async fn commit(&self, txn: TxnBuilder<'_, S>) -> Result<Option<Revision>, Error> {
        let revision = txn.revision();
        if txn.is_empty() {
            if let Some(fence) = &self.fence {
                fence.check(&self.store).await?;
            }
            return Ok(Some(revision));
        }
        let fence = self.fence.as_ref().filter(|_| !crate::mutation!(IgnoreFence));
        let request = txn.request(fence.map(Fence::compare))?;
        let (header, answer) = self.store.txn(request).await?;
        if answer.succeeded {
            return Ok(Some(header.revision));
        }
        if let Some(fence) = fence {
            fence.check(&self.store).await?;
        }
        Ok(None)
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
fn needed(change: &Change) -> Vec<bytes::Bytes> {
    match change {
        Change::Create(object) | Change::Update(object) => {
            let mut keys: Vec<_> = object.refs.iter().map(layout::object).collect();
            keys.push(layout::object(&object.key));
            keys.push(layout::object_status(&object.key));
            keys.push(layout::object_name(&object.key.kind, &object.name));
            keys
        }
        Change::Delete(key, _) => vec![layout::object(key), layout::object_status(key)],
        Change::CreateTask(task, _) => vec![layout::task(&task.id)],
        Change::Assign { id, .. } | Change::SetDesired { id, .. } | Change::DeleteTask(id) => {
            vec![layout::task(id), layout::task_status(id)]
        }
    }
}

async fn apply<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    change: &Change,
    now: SystemTime,
) -> Result<Changed, Error> {
    Ok(match change {
        Change::Create(object) => Changed::Object(object_records::create(txn, object.clone(), now).await?),
        Change::Update(object) => Changed::Object(object_records::update(txn, object.clone(), now).await?),
        Change::Delete(key, version) => {
            object_records::delete(txn, key, *version).await?;
            Changed::Gone
        }
        Change::CreateTask(task, history) => {
            Changed::Task(task_records::create(txn, task.clone(), *history, now).await?)
        }
        Change::Assign { id, node } => Changed::Task(task_records::assign(txn, id, *node, now).await?),
        Change::SetDesired { id, desired } => {
            Changed::Task(task_records::set_desired(txn, id, *desired, now).await?)
        }
        Change::DeleteTask(id) => {
            task_records::delete(txn, id).await?;
            Changed::Gone
        }
    })
}
