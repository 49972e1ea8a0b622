//! Records of the worker nodes.

use bytes::Bytes;
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone, Rejection};

use crate::limits::{MAX_NODE_TASK_SCAN, MAX_ORCHESTRATION_ATTEMPTS};
use crate::orchestrator::Orchestrator;
use crate::page::{ListPage, Page};
use crate::store::{Clock, KeyValueStore};
use crate::stored::{node_bytes, node_of};
use crate::txn_builder::TxnBuilder;
use crate::types::{NodeRecord, NodeState};
use crate::{layout, page, rules, task_records};

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Returns a node's record.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn node(&self, id: NodeId) -> Result<Option<NodeRecord>, Error> {
        TxnBuilder::new(&self.store).get(&layout::node(id)).await?.as_ref().map(node_of).transpose()
    }

    /// Returns all node records, ordered by ID.
    ///
    /// # Errors
    /// As for [`objects`](Self::objects).
    pub async fn nodes(&self, page: Page) -> Result<ListPage<NodeRecord>, Error> {
        let found = page::keys(&self.store, layout::nodes(), page, false).await?;
        let items = found.kvs.iter().map(node_of).collect::<Result<_, _>>()?;
        Ok(ListPage { items, revision: found.revision, next: found.next })
    }

    /// Changes a node's labels and availability. `version` of the record must be the stored one.
    ///
    /// # Errors
    /// [`Rejection::VersionConflict`], [`Rejection::ObjectNotFound`], [`Rejection::Invalid`], and
    /// errors of the store.
    pub async fn update_node(&self, mut record: NodeRecord) -> Result<NodeRecord, Error> {
        rules::labels(&mut record.labels)?;
        self.change_node(record.id, |before| {
            let before = before.ok_or_else(|| not_there(record.id))?;
            rules::version(|| what(record.id), record.version, before.version)?;
            Ok(NodeRecord { labels: record.labels.clone(), availability: record.availability, ..before })
        })
        .await
    }

    /// Stores the name and description that a node reports. Creates the node's record if necessary.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], and errors of the store.
    pub async fn describe_node(
        &self,
        id: NodeId,
        name: String,
        description: Bytes,
    ) -> Result<NodeRecord, Error> {
        rules::description(&name, &description)?;
        self.change_node(id, |before| {
            let before =
                before.unwrap_or_else(|| NodeRecord { since: self.now(), ..NodeRecord::new(id, "") });
            Ok(NodeRecord { name: name.clone(), description: description.clone(), ..before })
        })
        .await
    }

    /// Sets whether a node is connected. This is called by the leader. Writes nothing if the state
    /// is unchanged.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`], and errors of the store.
    pub async fn set_node_state(&self, id: NodeId, state: NodeState) -> Result<NodeRecord, Error> {
        self.change_node(id, |before| {
            let before = before.ok_or_else(|| not_there(id))?;
            let since = if before.state == state { before.since } else { self.now() };
            Ok(NodeRecord { state, since, ..before })
        })
        .await
    }

    /// Deletes a node's record.
    ///
    /// # Errors
    /// [`Rejection::InUse`] while it has tasks that have not ended, [`Rejection::ObjectNotFound`],
    /// and errors of the store.
    pub async fn delete_node(&self, id: NodeId) -> Result<(), Error> {
        for _ in 0..MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let key = layout::node(id);
            if txn.get(&key).await?.is_none() {
                return Err(not_there(id).into());
            }
            txn.require_unchanged(&key).await?;
            let (keys, more) = txn.list_unchanged(layout::tasks_of_node(id), MAX_NODE_TASK_SCAN).await?;
            let tasks: Vec<String> = keys.iter().filter_map(|key| layout::last_part(key)).collect();
            txn.fetch(tasks.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]).collect())
                .await?;
            for task in &tasks {
                let task = task_records::read(&mut txn, task).await?;
                if let Some(task) = task.filter(|task| !task.status.state.is_final()) {
                    return Err(Rejection::InUse { what: what(id), by: format!("task {}", task.id) }.into());
                }
            }
            if more {
                let by = format!("more than {MAX_NODE_TASK_SCAN} tasks");
                return Err(Rejection::InUse { what: what(id), by }.into());
            }
            txn.remove(key);
            if self.commit(txn).await?.is_some() {
                return Ok(());
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }

    async fn change_node(
        &self,
        id: NodeId,
        change: impl Fn(Option<NodeRecord>) -> Result<NodeRecord, Rejection> + Send,
    ) -> Result<NodeRecord, Error> {
        if id == NodeId(0) {
            return Err(Rejection::invalid("node", "it must not be 0").into());
        }
        let key = layout::node(id);
        for _ in 0..MAX_ORCHESTRATION_ATTEMPTS {
            let mut txn = TxnBuilder::new(&self.store);
            let before = txn.get(&key).await?.as_ref().map(node_of).transpose()?;
            let after = change(before.clone())?;
            if before.as_ref() != Some(&after) {
                txn.require_unchanged(&key).await?;
                txn.put(key.clone(), node_bytes(&after));
            }
            let changed = !txn.is_empty();
            if let Some(revision) = self.commit(txn).await? {
                return Ok(NodeRecord { version: if changed { revision } else { after.version }, ..after });
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }
}

fn what(id: NodeId) -> String {
    format!("node {id}")
}

fn not_there(id: NodeId) -> Rejection {
    Rejection::ObjectNotFound { what: what(id) }
}
