//! Number of objects, tasks and nodes, for people.
//!
//! Object kinds are found by skipping from one to the next, and their keys are counted. Task
//! statuses and nodes have no index by state, so they are read page by page at one revision. Only
//! one page is held in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Error;
use raft_kv_types::{KeyRange, KeyValue, RangeRequest, Revision};

use crate::layout;
use crate::limits::{MAX_COUNTED_KINDS, MAX_KEYS_PER_LIST_STEP};
use crate::orchestrator::Orchestrator;
use crate::store::{Clock, KeyValueStore};
use crate::types::{TaskState, TaskStatus, WorkerState};

/// The result of [`Orchestrator::counts`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectCounts {
    /// The revision of all counts.
    pub revision: Revision,
    /// Objects by kind. Only the first [`MAX_COUNTED_KINDS`] kinds are included.
    pub objects: BTreeMap<String, u64>,
    /// Tasks by observed state.
    pub tasks: BTreeMap<TaskState, u64>,
    /// Nodes that are ready, that are down, and that have never connected.
    pub nodes: [u64; 3],
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Counts objects, tasks and nodes. Reads the status of every task and the record of every
    /// node, 1,000 at a time, so don't call it in a loop.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn counts(&self) -> Result<ObjectCounts, Error> {
        let mut counts = ObjectCounts::default();
        let mut from = layout::all_objects();
        let end = from.upper().unwrap_or_default();
        while counts.objects.len() < MAX_COUNTED_KINDS {
            let first = RangeRequest::new(from.clone()).at_revision(counts.revision).limit(1).keys_only();
            let (header, found) = self.store().range(first).await?;
            if counts.revision == 0 {
                counts.revision = header.revision;
            }
            let Some(parts) = found.kvs.first().and_then(|kv| layout::parts(&kv.key)) else { break };
            let Some(kind) = parts.get(1) else { break };
            let range = layout::objects(kind);
            let all = RangeRequest::new(range.clone()).at_revision(counts.revision).count_only();
            let count = self.store().range(all).await?.1.count;
            counts.objects.insert(kind.clone(), u64::try_from(count).unwrap_or_default());
            let Some(next) = range.upper() else { break };
            from = KeyRange::span(next, end.clone());
        }
        let revision = counts.revision;
        self.each(layout::statuses(), revision, |kv| {
            // Ignore values that can't be decoded.
            if let Ok(status) = TaskStatus::from_bytes(kv.value) {
                *counts.tasks.entry(status.state).or_default() += 1;
            }
        })
        .await?;
        self.each(layout::nodes(), revision, |kv| {
            if let Ok(node) = crate::stored::node_of(&kv) {
                let place = match node.state {
                    WorkerState::Ready => 0,
                    WorkerState::Down => 1,
                    WorkerState::Unknown => 2,
                };
                counts.nodes[place] += 1;
            }
        })
        .await?;
        Ok(counts)
    }

    async fn each(
        &self,
        range: KeyRange,
        revision: Revision,
        mut take: impl FnMut(KeyValue) + Send,
    ) -> Result<(), Error> {
        let end = range.upper().unwrap_or_default();
        let mut from = range;
        loop {
            let request = RangeRequest::new(from).at_revision(revision).limit(MAX_KEYS_PER_LIST_STEP as i64);
            let (_, found) = self.store().range(request).await?;
            let last = found.kvs.last().map(|kv| kv.key.clone());
            found.kvs.into_iter().for_each(&mut take);
            match last {
                Some(last) if found.more => {
                    let next: Bytes = [&last[..], &[0]].concat().into();
                    from = KeyRange::span(next, end.clone());
                }
                _ => return Ok(()),
            }
        }
    }
}
