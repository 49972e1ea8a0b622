//! A control loop of the leader: it records which nodes are connected, and gives up the tasks of
//! nodes that are down for too long. All writes use the leader's fence.
//!
//! A node is connected while its liveness key exists, which is bound to the lease of its session.
//! Leases lose no time in an election, so that a change of leader does not mark nodes as down.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::SystemTime;

use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{EventKind, NodeId, RangeRequest, WatchBatch, WatchRequest};

use super::types::SessionSettings;
use crate::limits::{LARGE_FLEET_WORKERS, MAX_ORCHESTRATION_READ_KEYS};
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::types::{Task, TaskState, TaskStatus, WorkerState};
use crate::{Orchestrator, Page, TaskBy, layout};

/// Maximum number of tasks in one read.
const PAGE: usize = 500;
/// For how many session timeouts a new monitor gives up no task. The stored time since when a node
/// is down may be from before an outage or a restore, and its worker could not connect in the
/// meantime.
const RECONNECT_TIMEOUTS: u32 = 2;

/// Sets the state of nodes to [`Ready`](WorkerState::Ready) or [`Down`](WorkerState::Down). Tasks
/// on a node that is down for longer than [`SessionSettings::orphan_after`] become
/// [`Orphaned`](TaskState::Orphaned). Their desired state is set to shut down, in case the node
/// returns. No task is given up before workers have had time to connect.
///
/// # Errors
/// Errors of the store, and of the fence if another member leads. Run it again with the next fence.
pub async fn monitor_nodes<S: KeyValueStore, C: Clock>(
    orchestrator: Orchestrator<S, C>,
    settings: SessionSettings,
) -> Result<Infallible, Error> {
    let mut monitor = NodeMonitor::new(orchestrator, settings);
    loop {
        monitor.step().await?;
    }
}

/// The work of [`monitor_nodes`] in short steps, so that the caller can tell that it makes
/// progress.
pub struct NodeMonitor<S: KeyValueStore, C> {
    orchestrator: Orchestrator<S, C>,
    settings: SessionSettings,
    /// Nodes that are down, with the time since when.
    down: BTreeMap<NodeId, SystemTime>,
    /// Nodes whose first session no monitor has seen, with the time since when. It may have ended
    /// already.
    unknown: BTreeMap<NodeId, SystemTime>,
    ready: BTreeSet<NodeId>,
    /// Nodes that have a session, and are not stored as ready yet.
    arrived: BTreeSet<NodeId>,
    /// Nodes that have had no session since this time, and are not stored as down yet.
    missing: BTreeMap<NodeId, SystemTime>,
    /// When a node was last marked as down.
    last_loss: SystemTime,
    /// How many were marked one by one. They count as missing, or the pace would end by itself.
    paced: usize,
    /// Nodes that were down for so long that their tasks were given up.
    orphaned: BTreeSet<NodeId>,
    /// When this monitor first knew which nodes are connected. A failed step does not reset it.
    began: Option<SystemTime>,
    /// The watch of the liveness keys, if the fields above are up to date with it.
    alive: Option<S::Watch>,
}

impl<S: KeyValueStore, C: Clock> NodeMonitor<S, C> {
    /// A monitor that has read nothing yet.
    pub fn new(orchestrator: Orchestrator<S, C>, settings: SessionSettings) -> Self {
        let (down, unknown, ready, arrived, missing, orphaned) = Default::default();
        Self {
            orchestrator,
            settings,
            down,
            unknown,
            ready,
            arrived,
            missing,
            last_loss: SystemTime::UNIX_EPOCH,
            paced: 0,
            orphaned,
            began: None,
            alive: None,
        }
    }

    /// Handles the next changes, or waits for [`SessionSettings::tick`]. After a step that has
    /// failed or was cancelled, the next one reads everything again.
    ///
    /// # Errors
    /// Those of [`monitor_nodes`].
    pub async fn step(&mut self) -> Result<(), Error> {
        let mut alive = match self.alive.take() {
            Some(alive) => alive,
            None => self.look().await?,
        };
        let tick = self.orchestrator.clock().sleep(self.settings.tick);
        let changes = tokio::select! {
            biased;
            batch = alive.next() => match batch? {
                Some(WatchBatch::Changes(changes)) => changes,
                Some(WatchBatch::Part(change)) => vec![change],
                Some(WatchBatch::Progress(_)) => Vec::new(),
                Some(WatchBatch::Compacted(_)) | None => return Ok(()),
            },
            () = tick => Vec::new(),
        };
        for event in changes.into_iter().flat_map(|change| change.events) {
            let Some(node) = layout::node_with_session(&event.kv.key) else { continue };
            match event.kind {
                EventKind::Put => self.node_connected(node),
                EventKind::Delete => self.node_disconnected(node),
            }
        }
        self.store_states().await?;
        self.orphan_tasks().await?;
        self.alive = Some(alive);
        Ok(())
    }

    /// Reads the stored node states and corrects them according to the existing liveness keys.
    /// Returns the watch for later changes of these keys.
    async fn look(&mut self) -> Result<S::Watch, Error> {
        (self.down, self.unknown, self.ready, self.arrived, self.missing, self.orphaned) =
            Default::default();
        let request = RangeRequest::new(layout::all_alive()).keys_only();
        let (header, found) = self.orchestrator.store().range(request).await?;
        let there: BTreeSet<NodeId> =
            found.kvs.iter().filter_map(|kv| layout::node_with_session(&kv.key)).collect();
        for record in self.orchestrator.workers(Page::all()).await?.items {
            match record.state {
                WorkerState::Ready => drop(self.ready.insert(record.id)),
                WorkerState::Down => drop(self.down.insert(record.id, record.since)),
                WorkerState::Unknown => drop(self.unknown.insert(record.id, record.since)),
            }
        }
        for node in &there {
            self.node_connected(*node);
        }
        let gone: Vec<NodeId> = self.ready.difference(&there).copied().collect();
        for node in gone.into_iter().filter(|_| !crate::mutation!(MonitorSkipsEndedSessions)) {
            self.node_disconnected(node);
        }
        self.store_states().await?;
        let request = WatchRequest::new(layout::all_alive()).from_revision(header.revision + 1);
        self.orchestrator.store().watch(request).await
    }

    fn node_connected(&mut self, node: NodeId) {
        self.orphaned.remove(&node);
        self.unknown.remove(&node);
        self.down.remove(&node);
        self.missing.remove(&node);
        if !self.ready.contains(&node) {
            self.arrived.insert(node);
        }
    }

    fn node_disconnected(&mut self, node: NodeId) {
        self.arrived.remove(&node);
        self.unknown.remove(&node);
        self.missing.insert(node, self.orchestrator.clock().now());
    }

    async fn store_states(&mut self) -> Result<(), Error> {
        for nodes in
            Vec::from_iter(std::mem::take(&mut self.arrived)).chunks(MAX_ORCHESTRATION_READ_KEYS)
        {
            let stored = self.orchestrator.set_worker_states(nodes, WorkerState::Ready).await?;
            self.ready.extend(stored.into_iter().map(|(node, _)| node));
        }
        for nodes in self.take_lost().chunks(MAX_ORCHESTRATION_READ_KEYS) {
            self.down.extend(self.orchestrator.set_worker_states(nodes, WorkerState::Down).await?);
        }
        Ok(())
    }

    /// The nodes that are to be marked as down now; see [`LARGE_FLEET_WORKERS`].
    fn take_lost(&mut self) -> Vec<NodeId> {
        let now = self.orchestrator.clock().now();
        // An unknown node is missing once its session would have ended.
        let late = self.unknown.iter().filter(|(_, since)| **since + self.settings.ttl() <= now);
        for node in Vec::from_iter(late.map(|(node, _)| *node)) {
            self.node_disconnected(node);
        }
        let mut lost = Vec::from_iter(self.missing.keys().copied());
        let paced = std::mem::take(&mut self.paced);
        let fleet = self.ready.len() + paced;
        if !lost.is_empty() && fleet >= LARGE_FLEET_WORKERS {
            // If the clock was set back, the time counts as over.
            let is_within =
                |since, time| now.duration_since(since).is_ok_and(|passed| passed < time);
            lost.retain(|node| !is_within(self.missing[node], self.settings.heartbeat));
            if self.missing.len() + paced > fleet / 2 {
                lost.truncate(usize::from(!is_within(self.last_loss, self.settings.tick)));
                self.paced = paced + lost.len();
            }
        }
        for node in &lost {
            self.missing.remove(node);
            self.ready.remove(node);
            self.last_loss = now;
        }
        lost
    }

    /// Gives up the tasks of nodes that are down for too long.
    async fn orphan_tasks(&mut self) -> Result<(), Error> {
        let now = self.orchestrator.clock().now();
        let began = self.began.map_or(now, |began| began.min(now));
        self.began = Some(began);
        if now < began + self.settings.ttl() * RECONNECT_TIMEOUTS {
            return Ok(());
        }
        let overdue = |since: SystemTime| {
            now.duration_since(since).unwrap_or_default() >= self.settings.orphan_after
        };
        let overdue: Vec<NodeId> = self
            .down
            .iter()
            .filter(|(node, since)| overdue(**since) && !self.orphaned.contains(*node))
            .map(|(node, _)| *node)
            .collect();
        for node in overdue {
            let mut page = Page::first(PAGE);
            loop {
                let listed = self.orchestrator.tasks(TaskBy::Worker(node), page).await?;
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

    async fn orphan(&mut self, task: &Task, now: SystemTime) -> Result<(), Error> {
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
        Error::Rejected(Rejection::ObjectNotFound { .. } | Rejection::InvalidTaskChange { .. }) => {
            Ok(())
        }
        error => Err(error),
    }
}
