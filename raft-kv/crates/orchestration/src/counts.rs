//! Number of objects, tasks and nodes, for people.
//!
//! Object kinds are found by skipping from one to the next, and their keys are counted. Task
//! statuses and nodes have no index by state, so they are read page by page at one revision. Only
//! one page is held in memory.

use std::collections::BTreeMap;

use raft_kv_types::codec::Wire;
use raft_kv_types::error::Error;
use raft_kv_types::{KeyFamily, KeyRange, RangeRequest, Revision};

use crate::limits::MAX_COUNTED_KINDS;
use crate::orchestrator::Orchestrator;
use crate::store::{Clock, KeyValueStore};
use crate::stored::node_of;
use crate::types::{TaskState, TaskStatus, WorkerState};
use crate::{layout, page};

/// The result of [`Orchestrator::counts`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectCounts {
    /// The revision of all counts.
    pub revision: Revision,
    /// Objects by kind. Only the first [`MAX_COUNTED_KINDS`] kinds are included.
    pub objects: BTreeMap<String, u64>,
    /// Tasks by observed state.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Nodes that are ready, unreachable and down, and those that have never connected.
    pub nodes: [u64; 4],
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Counts objects, tasks and nodes. Reads the status of every task and the record of every
    /// node, 1,000 at a time, so don't call it in a loop.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn counts(&self) -> Result<ObjectCounts, Error> {
        let mut counts = self.object_counts().await?;
        // Values that can't be decoded are ignored.
        let statuses = page::scan(self.store(), layout::statuses(), counts.revision, |_, kvs| {
            for status in kvs.into_iter().flat_map(|kv| TaskStatus::from_bytes(kv.value)) {
                *counts.tasks.entry(status.state).or_default() += 1;
            }
        });
        statuses.await?;
        let workers = page::scan(self.store(), layout::nodes(), counts.revision, |_, kvs| {
            for worker in kvs.iter().flat_map(node_of) {
                let place = match worker.state {
                    WorkerState::Ready => 0,
                    WorkerState::Unreachable => 1,
                    WorkerState::Down => 2,
                    WorkerState::Unknown => 3,
                };
                counts.nodes[place] += 1;
            }
        });
        workers.await?;
        Ok(counts)
    }

    /// The number of tasks, from an index.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn task_count(&self) -> Result<u64, Error> {
        let request = RangeRequest::new(KeyFamily::TaskBySlot.keys()).count_only();
        Ok(self.store().range(request).await?.1.count.unsigned_abs())
    }

    /// Like [`counts`](Self::counts), but only for objects.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn object_counts(&self) -> Result<ObjectCounts, Error> {
        let mut counts = ObjectCounts::default();
        let mut from = layout::all_objects();
        let end = from.upper().unwrap_or_default();
        while counts.objects.len() < MAX_COUNTED_KINDS {
            let first =
                RangeRequest::new(from.clone()).at_revision(counts.revision).limit(1).keys_only();
            let (header, found) = self.store().range(first).await?;
            if counts.revision == 0 {
                counts.revision = header.revision;
            }
            let Some(parts) = found.kvs.first().and_then(|kv| layout::parts(&kv.key)) else {
                break;
            };
            let Some(kind) = parts.get(1) else { break };
            let range = layout::objects(kind);
            let all = RangeRequest::new(range.clone()).at_revision(counts.revision).count_only();
            let count = self.store().range(all).await?.1.count;
            counts.objects.insert(kind.clone(), u64::try_from(count).unwrap_or_default());
            let Some(next) = range.upper() else { break };
            from = KeyRange::span(next, end.clone());
        }
        Ok(counts)
    }
}
