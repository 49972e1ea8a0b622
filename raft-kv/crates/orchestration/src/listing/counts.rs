//! Counts objects, tasks and nodes for display.
//!
//! The kinds of objects are found by skipping from one kind to the next, and their keys are then
//! counted. Tasks and nodes have no index by state, so they are read page by page at a single
//! revision. Only a few bits per slot are held in memory.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv_types::error::Error;
use raft_kv_types::{KeyRange, NodeId, RangeRequest, Revision, wire_report};

use super::page::Scan;
use crate::index::REPLICAS_INDEX;
use crate::listing::page;
use crate::orchestrator::Orchestrator;
use crate::records::layout;
use crate::records::stored::{node_of, task_of};
use crate::store::{Clock, KeyValueStore};
use crate::types::{Task, TaskState, WorkerState};

/// Maximum number of object kinds that are counted.
const MAX_COUNTED_KINDS: usize = 64;

/// The result of [`Orchestrator::counts`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ObjectCounts {
    /// The revision of all counts.
    pub revision: Revision,
    /// Objects by kind. Only the first 64 kinds are included.
    pub objects: BTreeMap<String, u64>,
    /// Tasks by observed state.
    pub tasks: BTreeMap<TaskState, u64>,
    /// The [claimed](Task::is_claimed) tasks that have not ended.
    pub claimed: u64,
    /// Workers by state.
    pub workers: BTreeMap<WorkerState, u64>,
    /// The services that have tasks or a [wanted number](crate::Index::replicas), by ID.
    pub services: BTreeMap<String, Replicas>,
}
wire_report!(ObjectCounts { revision, objects, tasks, claimed, workers, services });

/// How many slots of a service have a running task, and how many should have one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// The slots with a task that runs on a ready worker.
    pub running: u64,
    /// The [wanted number](crate::Index::replicas), or else the number of slots whose tasks should
    /// be running. Slots whose work is complete are not counted.
    pub wanted: u64,
}
wire_report!(Replicas { running, wanted });

impl Replicas {
    /// The number of slots that lack a running task.
    pub fn missing(self) -> u64 {
        self.wanted.saturating_sub(self.running)
    }
}

impl ObjectCounts {
    /// The number of workers in this state.
    pub fn workers_in(&self, state: WorkerState) -> u64 {
        self.workers.get(&state).copied().unwrap_or(0)
    }

    /// The number of slots, of all services, that lack a running task.
    pub fn missing_tasks(&self) -> u64 {
        self.services.values().map(|replicas| replicas.missing()).fold(0, u64::saturating_add)
    }
}

/// The state of a service's slots, as bit sets of 64 slots each.
#[derive(Default)]
struct Slots(BTreeMap<u64, SlotBits>);

#[derive(Default)]
struct SlotBits {
    running: u64,
    /// The slots with a task that should be running and has not ended.
    open: u64,
    complete: u64,
    /// The slots with a task that should be running but has ended without completing.
    broken: u64,
}

impl Slots {
    fn add(&mut self, task: &Task, has_ready_worker: bool) {
        let bits = self.0.entry(task.slot / 64).or_default();
        let bit = 1 << (task.slot % 64);

        if task.status.state == TaskState::Running && has_ready_worker {
            bits.running |= bit;
        }

        match task.status.state {
            _ if task.desired != TaskState::Running => {}
            TaskState::Complete => bits.complete |= bit,
            state if state.is_final() => bits.broken |= bit,
            _ => bits.open |= bit,
        }
    }

    fn replicas(&self, stored: Option<u64>) -> Replicas {
        let count = |which: fn(&SlotBits) -> u64| -> u64 {
            self.0.values().map(|bits| u64::from(which(bits).count_ones())).sum()
        };
        let wanted = match stored {
            Some(number) => number.saturating_sub(count(|bits| bits.complete & !bits.open)),
            None => count(|bits| bits.open | (bits.broken & !bits.complete)),
        };
        Replicas { running: count(|bits| bits.running), wanted }
    }
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Counts objects, tasks and nodes. Reads every task and the record of every node, 1,000 at a
    /// time, so don't call it in a loop. Values that can't be decoded are ignored.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn counts(&self) -> Result<ObjectCounts, Error> {
        let mut counts = self.object_counts().await?;
        let ready = self.count_workers(&mut counts).await?;
        let mut slots = self.count_tasks(&mut counts, &ready).await?;

        let stored = self.wanted_numbers(&counts).await?;
        for id in stored.keys() {
            slots.entry(id.clone()).or_default();
        }
        for (id, slots) in slots {
            let replicas = slots.replicas(stored.get(&id).copied());
            counts.services.insert(id, replicas);
        }
        Ok(counts)
    }

    /// Counts the workers, and returns the IDs of the connected workers.
    async fn count_workers(&self, counts: &mut ObjectCounts) -> Result<BTreeSet<NodeId>, Error> {
        let mut ready = BTreeSet::new();
        let workers = page::scan(self.store(), layout::nodes(), counts.revision, |_, kvs| {
            for worker in kvs.iter().flat_map(node_of) {
                *counts.workers.entry(worker.state).or_default() += 1;
                ready.extend(worker.state.is_connected().then_some(worker.id));
            }
        });
        workers.await?;
        Ok(ready)
    }

    /// Counts the tasks, and returns the slots of each service.
    async fn count_tasks(
        &self,
        counts: &mut ObjectCounts,
        ready: &BTreeSet<NodeId>,
    ) -> Result<BTreeMap<String, Slots>, Error> {
        let mut slots = BTreeMap::<String, Slots>::new();
        let mut tasks = Scan::new(layout::tasks(), counts.revision);
        let mut statuses = Scan::new(layout::statuses(), counts.revision);
        let mut next_statuses = Vec::new().into_iter();

        while let Some(kvs) = tasks.next(self.store()).await? {
            for kv in kvs {
                // A task is created and deleted together with its status, so the two scans stay in
                // step.
                if next_statuses.len() == 0 {
                    next_statuses =
                        statuses.next(self.store()).await?.unwrap_or_default().into_iter();
                }
                let Ok(task) = task_of(&kv, next_statuses.next().as_ref()) else { continue };

                *counts.tasks.entry(task.status.state).or_default() += 1;
                counts.claimed += u64::from(task.is_claimed() && !task.has_ended());
                let has_ready_worker = task.node.is_some_and(|node| ready.contains(&node));
                slots.entry(task.service.clone()).or_default().add(&task, has_ready_worker);
            }
        }
        Ok(slots)
    }

    /// The values of all indexes with the name `replicas`, by the IDs of their objects.
    async fn wanted_numbers(&self, counts: &ObjectCounts) -> Result<BTreeMap<String, u64>, Error> {
        let mut all = BTreeMap::new();
        for kind in counts.objects.keys() {
            let entries = layout::all_index_entries(kind, REPLICAS_INDEX);
            let scan = page::scan(self.store(), entries, counts.revision, |_, kvs| {
                let values = kvs.iter().filter_map(|kv| layout::indexed_value(&kv.key));
                all.extend(values.filter_map(|(value, id)| Some((id, value.parse::<u64>().ok()?))));
            });
            scan.await?;
        }
        Ok(all)
    }

    /// Counts the objects of each kind, and fixes the revision for all other counts.
    async fn object_counts(&self) -> Result<ObjectCounts, Error> {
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
