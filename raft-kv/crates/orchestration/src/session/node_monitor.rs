//! A control loop of the leader: it records which nodes are connected, and gives up the tasks of
//! nodes that are down for too long. All writes use the leader's fence.
//!
//! A node is connected while its liveness key exists, which is bound to the lease of its session. A
//! new leader renews all leases, so that a change of leader does not mark nodes as down.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::SystemTime;

use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{EventKind, NodeId, RangeRequest, Revision, WatchBatch, WatchRequest};

use super::types::SessionSettings;
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::types::{NodeState, Task, TaskState, TaskStatus};
use crate::{Orchestrator, Page, TaskBy, layout};

/// Maximum number of nodes or tasks in one read.
const PAGE: usize = 500;

/// Sets the state of nodes to [`Ready`](NodeState::Ready) or [`Down`](NodeState::Down). Tasks on a
/// node that is down for longer than [`SessionSettings::orphan_after`] become
/// [`Orphaned`](TaskState::Orphaned). Their desired state is set to shut down, in case the node
/// returns.
///
/// # Errors
/// Errors of the store, and of the fence if another member leads. Run it again with the next fence.
pub async fn monitor_nodes<S: KeyValueStore, C: Clock>(
    orchestrator: Orchestrator<S, C>,
    settings: SessionSettings,
) -> Result<Infallible, Error> {
    loop {
        let mut monitor = NodeMonitor::look(&orchestrator, &settings).await?;
        monitor.follow().await?;
    }
}

struct NodeMonitor<'a, S: KeyValueStore, C> {
    orchestrator: &'a Orchestrator<S, C>,
    settings: &'a SessionSettings,
    /// Nodes that are down, with the time since when.
    down: BTreeMap<NodeId, SystemTime>,
    ready: BTreeSet<NodeId>,
    /// Nodes that were down for so long that their tasks were given up.
    orphaned: BTreeSet<NodeId>,
    from: Revision,
}

impl<'a, S: KeyValueStore, C: Clock> NodeMonitor<'a, S, C> {
    /// Reads the stored node states and corrects them according to the existing liveness keys.
    async fn look(
        orchestrator: &'a Orchestrator<S, C>,
        settings: &'a SessionSettings,
    ) -> Result<Self, Error> {
        let request = RangeRequest::new(layout::all_alive()).keys_only();
        let (header, found) = orchestrator.store().range(request).await?;
        let there: BTreeSet<NodeId> =
            found.kvs.iter().filter_map(|kv| layout::alive_node_of(&kv.key)).collect();
        let mut monitor = Self {
            orchestrator,
            settings,
            down: BTreeMap::new(),
            ready: BTreeSet::new(),
            orphaned: BTreeSet::new(),
            from: header.revision + 1,
        };
        let mut page = Page::first(PAGE);
        loop {
            let listed = orchestrator.nodes(page).await?;
            for record in listed.items {
                match record.state {
                    NodeState::Ready => drop(monitor.ready.insert(record.id)),
                    NodeState::Down => drop(monitor.down.insert(record.id, record.since)),
                    NodeState::Unknown => {}
                }
            }
            let Some(next) = listed.next else { break };
            page = Page { after: Some(next), limit: PAGE };
        }
        for node in &there {
            monitor.node_connected(*node).await?;
        }
        let gone: Vec<NodeId> = monitor.ready.difference(&there).copied().collect();
        for node in gone.into_iter().filter(|_| !crate::mutation!(MonitorSkipsEndedSessions)) {
            monitor.node_disconnected(node).await?;
        }
        Ok(monitor)
    }

    /// Handles changes until the watch ends, for example because of compaction.
    async fn follow(&mut self) -> Result<(), Error> {
        let request = WatchRequest::new(layout::all_alive()).from_revision(self.from);
        let mut alive = self.orchestrator.store().watch(request).await?;
        loop {
            let tick = self.orchestrator.clock().sleep(self.settings.tick);
            let batch = tokio::select! {
                biased;
                batch = alive.next() => batch?,
                () = tick => {
                    self.orphan_tasks().await?;
                    continue;
                }
            };
            let changes = match batch {
                Some(WatchBatch::Changes(changes)) => changes,
                Some(WatchBatch::Part(change)) => vec![change],
                Some(WatchBatch::Progress(_)) => continue,
                Some(WatchBatch::Compacted(_)) | None => return Ok(()),
            };
            for event in changes.into_iter().flat_map(|change| change.events) {
                let Some(node) = layout::alive_node_of(&event.kv.key) else { continue };
                match event.kind {
                    EventKind::Put => self.node_connected(node).await?,
                    EventKind::Delete => self.node_disconnected(node).await?,
                }
            }
            self.orphan_tasks().await?;
        }
    }

    async fn node_connected(&mut self, node: NodeId) -> Result<(), Error> {
        self.orphaned.remove(&node);
        self.down.remove(&node);
        if !self.ready.contains(&node) && self.write(node, NodeState::Ready).await?.is_some() {
            self.ready.insert(node);
        }
        Ok(())
    }

    async fn node_disconnected(&mut self, node: NodeId) -> Result<(), Error> {
        self.ready.remove(&node);
        if let Some(since) = self.write(node, NodeState::Down).await? {
            self.down.insert(node, since);
        }
        Ok(())
    }

    /// Returns the time of the last state change; `None` if the node has no record.
    async fn write(&self, node: NodeId, state: NodeState) -> Result<Option<SystemTime>, Error> {
        match self.orchestrator.set_node_state(node, state).await {
            Ok(record) => Ok(Some(record.since)),
            Err(error) => ignore_missing(error).map(|()| None),
        }
    }

    /// Gives up the tasks of nodes that are down for too long.
    async fn orphan_tasks(&mut self) -> Result<(), Error> {
        let now = self.orchestrator.clock().now();
        let overdue =
            |since: SystemTime| now.duration_since(since).unwrap_or_default() >= self.settings.orphan_after;
        let overdue: Vec<NodeId> = self
            .down
            .iter()
            .filter(|(node, since)| overdue(**since) && !self.orphaned.contains(*node))
            .map(|(node, _)| *node)
            .collect();
        for node in overdue {
            let mut page = Page::first(PAGE);
            loop {
                let listed = self.orchestrator.tasks(TaskBy::Node(node), page).await?;
                for task in &listed.items {
                    self.orphan(task, now).await?;
                }
                let Some(next) = listed.next else { break };
                page = Page { after: Some(next), limit: PAGE };
            }
            self.orphaned.insert(node);
        }
        Ok(())
    }

    async fn orphan(&self, task: &Task, now: SystemTime) -> Result<(), Error> {
        if task.status.state.is_final() {
            return Ok(());
        }
        if task.desired < TaskState::Shutdown
            && let Err(error) = self.orchestrator.set_desired(&task.id, TaskState::Shutdown).await
        {
            return ignore_missing(error);
        }
        let message = "its node was down for too long".into();
        let status = TaskStatus { message, ..TaskStatus::new(TaskState::Orphaned, now) };
        match self.orchestrator.set_task_status(&task.id, status).await {
            Ok(()) => Ok(()),
            Err(error) => ignore_missing(error),
        }
    }
}

/// Ignores errors about nodes and tasks that no longer exist. All other errors are returned.
fn ignore_missing(error: Error) -> Result<(), Error> {
    match error {
        Error::Rejected(Rejection::ObjectNotFound { .. } | Rejection::InvalidTaskChange { .. }) => Ok(()),
        error => Err(error),
    }
}
