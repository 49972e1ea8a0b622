//! Tasks, as orchestrators store and list them, and the status reports of their nodes.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::future::try_join_all;
use raft_kv_types::NodeId;
#[allow(
    unused_imports,
    reason = "`cfg(doc)` would break the links where `raft-kv` inlines them"
)]
use raft_kv_types::error::Rejection;
use raft_kv_types::error::{Error, NotDone};

use crate::limits::{
    MAX_ORCHESTRATION_ATTEMPTS, MAX_PIPELINED_TXNS, MAX_REPORTS_PER_TXN, MAX_TRIMMED_PER_TXN,
};
use crate::listing::page;
use crate::listing::page::{ListPage, Page};
use crate::orchestrator::{Change, Orchestrator};
use crate::records::layout;
use crate::records::stored::task_of;
use crate::records::task_records::{read, set_status, trim};
use crate::store::{Clock, KeyValueStore};
use crate::transaction::Transaction;
use crate::transaction::commit_state::OnUnknown;
use crate::transaction::txn_builder::TxnBuilder;
use crate::types::{Task, TaskState, TaskStatus};
use crate::{TaskBy, rules};

/// The result of a status report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reported {
    /// The status is committed, now or earlier.
    Committed,
    /// A later state is already known.
    Outdated,
    /// The node has no such task. The task may exist on another node, but this is not revealed.
    NotAssigned,
}

/// A worker's report of the status of one task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskReport {
    /// The task's ID.
    pub id: String,
    /// When the task was created. If this is set, the report is not applied to a later task with the
    /// same ID.
    pub created: Option<SystemTime>,
    /// The reported status.
    pub status: TaskStatus,
}

impl From<(String, TaskStatus)> for TaskReport {
    fn from((id, status): (String, TaskStatus)) -> Self {
        Self { id, created: None, status }
    }
}

/// A [`TaskReport`] with its sender.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    /// The node that sends the report.
    pub node: NodeId,
    pub report: TaskReport,
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Stores a new task. An ID is generated if it is empty. `version`, `created` and `updated` are
    /// ignored.
    ///
    /// # Errors
    /// [`Rejection::Exists`], [`Rejection::InvalidTaskChange`], and the errors of
    /// [`batch`](Self::batch).
    pub async fn create_task(&self, task: Task) -> Result<Task, Error> {
        self.change_task(Change::CreateTask(task, None)).await
    }

    /// Assigns a task to a node. This is possible once; repeating the same assignment changes
    /// nothing.
    ///
    /// # Errors
    /// [`Rejection::InvalidTaskChange`] if the task is on another node or has ended,
    /// [`Rejection::ObjectNotFound`], and the errors of [`batch`](Self::batch).
    pub async fn assign(&self, id: &str, node: NodeId) -> Result<Task, Error> {
        self.change_task(Change::Assign { id: id.into(), node }).await
    }

    /// Sets the desired state of a task. Writes nothing if it is unchanged.
    ///
    /// # Errors
    /// [`Rejection::InvalidTaskChange`] if the desired state would go back,
    /// [`Rejection::ObjectNotFound`], and the errors of [`batch`](Self::batch).
    pub async fn set_desired(&self, id: &str, desired: TaskState) -> Result<Task, Error> {
        self.change_task(Change::SetDesired { id: id.into(), desired }).await
    }

    /// Deletes a task in any state.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`], and the errors of [`batch`](Self::batch).
    pub async fn delete_task(&self, id: &str) -> Result<(), Error> {
        self.batch(vec![Change::DeleteTask(id.into())]).await.map(drop)
    }

    /// Sets the status of a task on behalf of a manager: up to `Assigned`, or `Orphaned`.
    ///
    /// # Errors
    /// [`Rejection::InvalidTaskChange`], [`Rejection::ObjectNotFound`], and errors of the store.
    pub async fn set_task_status(&self, id: &str, status: TaskStatus) -> Result<(), Error> {
        self.run(OnUnknown::Fail, async |tx| tx.set_task_status(id, status).await).await.map(drop)
    }

    /// Returns the task with this ID.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn task(&self, id: &str) -> Result<Option<Task>, Error> {
        Transaction::new(self).task(id).await
    }

    /// Lists tasks, ordered by ID. Tasks of a service are ordered by slot, then ID. The cost is
    /// proportional to the number of listed tasks.
    ///
    /// # Errors
    /// The same as for [`objects`](Self::objects).
    pub async fn tasks(&self, by: TaskBy, page: Page) -> Result<ListPage<Task>, Error> {
        let keys_of = |key: &Bytes| {
            layout::last_part(key).map(|id| [layout::task(&id), layout::task_status(&id)])
        };
        let ListPage { items: found, revision, next } =
            page::items(&self.store, by.range(), page, keys_of).await?;
        let mut items = Vec::with_capacity(found.len());
        for pair in &found {
            if let [Some(kv), status] = pair {
                items.push(task_of(kv, status.as_ref())?);
            }
        }
        Ok(ListPage { items, revision, next })
    }

    /// Stores a node's status reports and returns one result for each, in the same order. They are
    /// committed when this returns. Up to [`MAX_REPORTS_PER_TXN`] tasks share a transaction.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for a status that a node can't report, with nothing written;
    /// [`NotDone::Busy`] if other writers keep changing the same keys; errors of the store. After
    /// an error, all reports can safely be repeated.
    pub async fn report(
        &self,
        node: NodeId,
        mut all: Vec<(String, TaskStatus)>,
    ) -> Result<Vec<Reported>, Error> {
        for (_, status) in &mut all {
            rules::reported(status)?;
        }
        let of_node = |report| NodeReport { node, report: TaskReport::from(report) };
        self.report_of_many(&all.into_iter().map(of_node).collect::<Vec<_>>()).await
    }

    /// Like [`report`](Self::report), but for reports of several nodes, which share transactions.
    /// The caller has checked that a node can report these statuses.
    pub(crate) async fn report_of_many(&self, all: &[NodeReport]) -> Result<Vec<Reported>, Error> {
        let mut responses = Vec::with_capacity(all.len());
        for reports in all.chunks(MAX_REPORTS_PER_TXN * MAX_PIPELINED_TXNS) {
            let commits = Vec::from_iter(
                reports.chunks(MAX_REPORTS_PER_TXN).map(|some| self.report_some(some)),
            );
            responses.extend(try_join_all(commits).await?.concat());
        }
        Ok(responses)
    }

    /// Stores reports in one transaction, which is repeated if another writer interferes.
    async fn report_some(&self, reports: &[NodeReport]) -> Result<Vec<Reported>, Error> {
        for attempt in 0..MAX_ORCHESTRATION_ATTEMPTS {
            // The first attempt reads the local state, which may be out of date; the commit detects
            // this. If everything is already stored, nothing is written.
            let is_local = attempt == 0;
            let mut txn = if is_local {
                TxnBuilder::local(&self.store)
            } else {
                TxnBuilder::new(&self.store)
            };
            let responses = add_reports(&mut txn, reports).await?;

            // Reports that would be rejected are checked again with current data.
            let has_rejections = responses.iter().any(|response| *response != Reported::Committed);
            if is_local && has_rejections {
                continue;
            }

            if self.commit(txn, OnUnknown::Fail).await?.is_some() {
                return Ok(responses);
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }

    /// Deletes the [ended](Task::has_ended) tasks of a slot except for the newest `keep`. Returns
    /// the number of deleted tasks.
    ///
    /// # Errors
    /// [`NotDone::Busy`], and errors of the store.
    pub async fn trim(&self, service: &str, slot: u64, keep: usize) -> Result<usize, Error> {
        let mut total = 0;
        loop {
            let step = self
                .run(OnUnknown::Fail, async |tx| trim(&mut tx.builder, service, slot, keep).await);
            let (_, deleted) = step.await?;
            total += deleted;
            if deleted < MAX_TRIMMED_PER_TXN {
                return Ok(total);
            }
        }
    }
}

/// Adds the writes for `reports` to `txn`. Returns the result that each report will have if `txn`
/// is committed.
async fn add_reports<S: KeyValueStore>(
    txn: &mut TxnBuilder<'_, S>,
    reports: &[NodeReport],
) -> Result<Vec<Reported>, Error> {
    // An invalid ID can't be a key, and the store would reject it with another error.
    let is_valid = |id: &str| rules::check_name("task ID", id).is_ok();
    let ids = reports.iter().map(|sent| sent.report.id.as_str()).filter(|id| is_valid(id));
    let keys = ids.flat_map(|id| [layout::task(id), layout::task_status(id)]).collect();
    txn.fetch(keys).await?;

    let mut responses = Vec::with_capacity(reports.len());
    // A task can have several reports, and each must follow the one before it.
    let mut newest: BTreeMap<&str, TaskStatus> = BTreeMap::new();
    for NodeReport { node, report: TaskReport { id, created, status } } in reports {
        let task = if is_valid(id) { read(txn, id).await? } else { None };
        let is_meant = |task: &Task| {
            task.node == Some(*node) && created.is_none_or(|created| created == task.created)
        };
        let Some(task) = task.filter(is_meant) else {
            responses.push(Reported::NotAssigned);
            continue;
        };

        let newest_status = newest.entry(id).or_insert_with(|| task.status.clone());
        let is_outdated = status.state < TaskState::Accepted
            || !rules::may_follow(newest_status.state, status.state);
        if is_outdated {
            responses.push(Reported::Outdated);
            continue;
        }

        responses.push(Reported::Committed);
        // A repeated report, for example after a reconnect, keeps its time, so that it restarts no
        // delay.
        let at = if status.state == newest_status.state { newest_status.at } else { status.at };
        let status = TaskStatus { at, ..status.clone() };
        if *newest_status != status {
            set_status(txn, task, status.clone()).await?;
            *newest_status = status;
        }
    }
    Ok(responses)
}
