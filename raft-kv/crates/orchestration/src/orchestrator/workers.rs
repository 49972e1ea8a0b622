//! The records of workers.

use bytes::Bytes;
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, Rejection};

use crate::limits::MAX_ORCHESTRATION_READ_KEYS;
use crate::listing::page;
use crate::listing::page::{ListPage, Page};
use crate::orchestrator::Orchestrator;
use crate::records::layout;
use crate::records::stored::{node_bytes, node_of};
use crate::records::task_records;
use crate::rules;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::Transaction;
use crate::transaction::commit_state::OnUnknown;
use crate::transaction::txn_builder::TxnBuilder;
use crate::types::{Departure, Labels, Worker, WorkerDescription, WorkerState};

/// Maximum number of tasks of a node that are examined before the node's record is removed.
const MAX_NODE_TASK_SCAN: usize = 4096;
/// Maximum number of workers whose state one transaction changes. It reads two keys of each.
pub(crate) const MAX_STATE_CHANGES: usize = MAX_ORCHESTRATION_READ_KEYS / 2;

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Returns a worker's record.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn worker(&self, id: NodeId) -> Result<Option<Worker>, Error> {
        Transaction::new(self).worker(id).await
    }

    /// Returns all workers, ordered by ID.
    ///
    /// # Errors
    /// As for [`objects`](Self::objects).
    pub async fn workers(&self, page: Page) -> Result<ListPage<Worker>, Error> {
        if page == Page::all() {
            return self.all_workers(|worker| worker).await;
        }

        let page =
            page::items(&self.store, layout::nodes(), page, |key| Some([key.clone()])).await?;
        let items = page.items.iter().flatten().flatten().map(node_of).collect::<Result<_, _>>()?;
        Ok(ListPage { items, revision: page.revision, next: page.next })
    }

    /// Returns all workers without their labels and descriptions, which may not fit into memory
    /// together.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn worker_states(&self) -> Result<ListPage<Worker>, Error> {
        let brief = |worker| Worker { labels: Labels::new(), description: Bytes::new(), ..worker };
        self.all_workers(brief).await
    }

    async fn all_workers(&self, keep: fn(Worker) -> Worker) -> Result<ListPage<Worker>, Error> {
        let mut all = Vec::new();
        let revision = page::scan(&self.store, layout::nodes(), 0, |_, kvs| {
            all.extend(kvs.iter().map(|kv| node_of(kv).map(keep)))
        })
        .await?;
        Ok(ListPage { items: all.into_iter().collect::<Result<_, _>>()?, revision, next: None })
    }

    /// Changes a worker's labels and availability. The record's `version` must match the stored
    /// version.
    ///
    /// # Errors
    /// [`Rejection::VersionConflict`], [`Rejection::ObjectNotFound`], [`Rejection::Invalid`], and
    /// errors of the store.
    pub async fn update_worker(&self, mut record: Worker) -> Result<Worker, Error> {
        rules::labels(&mut record.labels)?;
        self.change_worker(record.id, |before| {
            let before = before.ok_or_else(|| not_there(record.id))?;
            rules::version(|| what(record.id), record.version, before.version)?;
            Ok(Worker {
                labels: record.labels.clone(),
                availability: record.availability,
                ..before
            })
        })
        .await
    }

    /// Stores the name and description that a worker reports. Creates the worker's record if
    /// necessary.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], and errors of the store.
    pub async fn describe_worker(
        &self,
        id: NodeId,
        name: String,
        description: Bytes,
    ) -> Result<Worker, Error> {
        self.store_description(id, &WorkerDescription::new(name, description)).await
    }

    /// Like [`describe_worker`](Self::describe_worker), with the worker's problem.
    pub(crate) async fn store_description(
        &self,
        id: NodeId,
        reported: &WorkerDescription,
    ) -> Result<Worker, Error> {
        rules::description(&reported.name, &reported.description)?;
        self.change_worker(id, |before| {
            let before =
                before.unwrap_or_else(|| Worker { since: self.now(), ..Worker::new(id, "") });
            let WorkerDescription { name, description, problem } = reported.clone();
            let problem = rules::printable_problem(&problem);
            Ok(Worker { name, description, problem, departure: None, ..before })
        })
        .await
    }

    /// Records that a worker has left on purpose.
    pub(crate) async fn store_departure(&self, id: NodeId, why: Departure) -> Result<(), Error> {
        let problem = match why {
            Departure::Closed => "it has shut down",
            Departure::Removed => "it has been removed from the cluster",
        };
        let change = |before: Option<Worker>| {
            let before = before.ok_or_else(|| not_there(id))?;
            Ok(Worker { problem: problem.into(), departure: Some(why), ..before })
        };
        self.change_worker(id, change).await.map(drop)
    }

    /// Sets whether a worker is connected. Writes nothing if the state is unchanged.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`], and errors of the store.
    pub async fn set_worker_state(&self, id: NodeId, state: WorkerState) -> Result<Worker, Error> {
        self.change_worker_states(&[id], None, state).await?;
        self.worker(id).await?.ok_or_else(|| not_there(id).into())
    }

    /// Declares a worker down without waiting any longer, also during [an
    /// outage](crate::session::is_outage). Managers then replace its tasks, which may still run.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the worker is connected, [`Rejection::ObjectNotFound`], and errors of
    /// the store.
    pub async fn declare_worker_down(&self, id: NodeId) -> Result<Worker, Error> {
        self.change_worker(id, |before| {
            let before = before.ok_or_else(|| not_there(id))?;
            match before.state {
                WorkerState::Ready | WorkerState::Unhealthy => {
                    let why = format!("{id} is connected, not down; to move its tasks, drain it");
                    Err(Rejection::invalid("worker", why))
                }
                WorkerState::Down => Ok(before),
                WorkerState::Unknown | WorkerState::Unreachable => {
                    Ok(Worker { state: WorkerState::Down, since: self.now(), ..before })
                }
            }
        })
        .await
    }

    /// Sets the state of up to [`MAX_STATE_CHANGES`] workers to `to`, skipping workers without a
    /// record. If `from` is given, it also skips workers that are in another state or have a
    /// session, because the write may have been delayed for a long time.
    pub(crate) async fn change_worker_states(
        &self,
        ids: &[NodeId],
        from: Option<WorkerState>,
        to: WorkerState,
    ) -> Result<(), Error> {
        let plan = self.run(OnUnknown::Fail, async |tx| {
            let keys = ids.iter().flat_map(|id| [layout::node(*id), layout::alive(*id)]).collect();
            tx.builder.fetch(keys).await?;

            for id in ids {
                let Some(worker) = tx.worker(*id).await? else { continue };
                let is_due = match from {
                    Some(from) => {
                        is_in_state(&worker, from)
                            && tx.builder.get_unchanged(&layout::alive(*id)).await?.is_none()
                    }
                    None => !is_in_state(&worker, to),
                };
                if is_due {
                    let changed = Worker { state: to, since: self.now(), ..worker }.with_health();
                    tx.builder.put(layout::node(*id), node_bytes(&changed));
                }
            }
            Ok(())
        });
        plan.await.map(drop)
    }

    /// Deletes a worker's record.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] while the worker is connected, [`Rejection::InUse`] while it has tasks
    /// that have not ended, [`Rejection::ObjectNotFound`], and errors of the store.
    pub async fn delete_worker(&self, id: NodeId) -> Result<(), Error> {
        self.run(OnUnknown::Fail, async |tx| delete(&mut tx.builder, id).await).await.map(drop)
    }

    async fn change_worker(
        &self,
        id: NodeId,
        change: impl Fn(Option<Worker>) -> Result<Worker, Rejection> + Send + Sync,
    ) -> Result<Worker, Error> {
        if id == NodeId(0) {
            return Err(Rejection::invalid("node", "it must not be 0").into());
        }

        let plan = self.run(OnUnknown::Fail, async |tx| {
            let before = tx.worker(id).await?;
            let changed = change(before.clone())?;
            let mut after = changed.clone().with_health();
            if after.state != changed.state {
                after.since = self.now();
            }

            let is_changed = before.as_ref() != Some(&after);
            if is_changed {
                tx.builder.put(layout::node(id), node_bytes(&after));
            }
            Ok((after, is_changed))
        });
        let (revision, (after, is_changed)) = plan.await?;
        Ok(Worker { version: if is_changed { revision } else { after.version }, ..after })
    }
}

async fn delete<S: KeyValueStore>(txn: &mut TxnBuilder<'_, S>, id: NodeId) -> Result<(), Error> {
    let key = layout::node(id);
    txn.get_unchanged(&key).await?.ok_or_else(|| not_there(id))?;
    if txn.get_unchanged(&layout::alive(id)).await?.is_some() {
        let why = format!(
            "{id} is connected; stop it and wait until it is unreachable, or revoke its \
             certificate with `raft-kv node rm`"
        );
        return Err(Rejection::invalid("worker", why).into());
    }

    let (keys, more) = txn.list_unchanged(layout::tasks_of_node(id), MAX_NODE_TASK_SCAN).await?;
    let tasks: Vec<String> = keys.iter().filter_map(|key| layout::last_part(key)).collect();
    txn.fetch(tasks.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]).collect())
        .await?;

    for task in &tasks {
        let task = task_records::read(txn, task).await?;
        if let Some(task) = task.filter(|task| !task.status.state.is_final()) {
            return Err(Rejection::InUse { what: what(id), by: format!("task {}", task.id) }.into());
        }
    }
    if more {
        let by = format!("more than {MAX_NODE_TASK_SCAN} tasks");
        return Err(Rejection::InUse { what: what(id), by }.into());
    }

    txn.remove(key);
    txn.remove(layout::claims_accepted(id));
    Ok(())
}

/// Compares only the connection, so an unhealthy worker counts as ready.
fn is_in_state(worker: &Worker, state: WorkerState) -> bool {
    worker.state == state || (worker.state.is_connected() && state.is_connected())
}

fn what(id: NodeId) -> String {
    format!("node {id}")
}

fn not_there(id: NodeId) -> Rejection {
    Rejection::ObjectNotFound { what: what(id) }
}
