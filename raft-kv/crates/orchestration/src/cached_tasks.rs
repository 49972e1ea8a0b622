//! The tasks of a [`CachedState`](crate::CachedState), with indexes by ID, by service and by
//! worker.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::NodeId;
use slab::Slab;

use crate::failure_history::FailureHistory;
use crate::types::{Task, TaskState, TaskStatus};

/// Each task is stored once, and the indexes refer to it by its position in `all`.
#[derive(Clone, Debug, Default)]
pub struct CachedTasks {
    all: Slab<Task>,
    by_id: BTreeMap<Box<str>, usize>,
    by_service: BTreeMap<String, ServiceTasks>,
    by_worker: BTreeSet<(NodeId, usize)>,
    /// The load of each worker whose load is not zero.
    loads: BTreeMap<NodeId, usize>,
    /// The workers that accept new tasks, ordered by their load.
    pub available: BTreeSet<(usize, NodeId)>,
    /// The recent failures. They outlast the failed tasks, which a scheduler may delete before it
    /// replaces them.
    pub failures: FailureHistory,
}

#[derive(Clone, Debug, Default)]
struct ServiceTasks {
    slots: BTreeSet<(u64, usize)>,
    /// The last two distinct specs, such as the old and the new spec during a deployment. Tasks
    /// with the same spec share its memory.
    specs: [Bytes; 2],
}

/// The worker whose load includes this task, if any.
fn loaded_by(task: &Task) -> Option<NodeId> {
    let is_active = !task.status.state.is_final() && task.desired <= TaskState::Running;
    if is_active { task.node } else { None }
}

impl CachedTasks {
    pub fn get(&self, id: &str) -> Option<&Task> {
        self.by_id.get(id).map(|position| &self.all[*position])
    }

    pub fn iter(&self) -> impl Iterator<Item = &Task> {
        self.by_id.values().map(|position| &self.all[*position])
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.by_service.keys()
    }

    pub fn of_service(&self, service: &str) -> Vec<&Task> {
        let slots = self.by_service.get(service).into_iter().flat_map(|tasks| &tasks.slots);
        let mut tasks = Vec::from_iter(slots.map(|(_, position)| &self.all[*position]));
        tasks.sort_by_key(|task| (task.slot, &task.id));
        tasks
    }

    pub fn of_worker(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.by_worker
            .range((worker, 0)..=(worker, usize::MAX))
            .map(|(_, position)| &self.all[*position])
    }

    pub fn load(&self, worker: NodeId) -> usize {
        self.loads.get(&worker).copied().unwrap_or(0)
    }

    pub fn set_available(&mut self, worker: NodeId, is_available: bool) {
        let entry = (self.load(worker), worker);
        self.available.remove(&entry);
        self.available.extend(is_available.then_some(entry));
    }

    /// Adds a task, or replaces everything except its status.
    pub fn put(&mut self, mut task: Task) -> &Task {
        if let Some(before) = self.remove(&task.id) {
            task.status = before.status;
        }

        let position = self.all.vacant_key();
        let ServiceTasks { slots, specs } =
            self.by_service.entry(task.service.clone()).or_default();

        if !specs.contains(&task.spec) {
            // Copy the spec, because a slice would keep a whole log entry or response in memory.
            *specs = [Bytes::copy_from_slice(&task.spec), specs[0].clone()];
        }
        task.spec = specs[usize::from(specs[0] != task.spec)].clone();

        slots.insert((task.slot, position));
        self.by_id.insert(task.id.as_str().into(), position);
        self.by_worker.extend(task.node.map(|worker| (worker, position)));
        self.add_load(loaded_by(&task), 1);
        self.all.vacant_entry().insert(task)
    }

    /// Sets the status of a task. `None` means that the task has no stored status.
    pub fn set_status(&mut self, id: &str, status: Option<TaskStatus>) -> Option<&Task> {
        let position = *self.by_id.get(id)?;
        let task = &mut self.all[position];
        let before = loaded_by(task);
        task.status = status.unwrap_or(TaskStatus::new(TaskState::New, task.created));
        let after = loaded_by(task);

        self.failures.record(task);
        if before != after {
            self.add_load(before, -1);
            self.add_load(after, 1);
        }
        Some(&self.all[position])
    }

    pub fn remove(&mut self, id: &str) -> Option<Task> {
        let position = self.by_id.remove(id)?;
        let task = self.all.remove(position);

        let slots =
            &mut self.by_service.get_mut(&task.service).expect("each task is in the index").slots;
        slots.remove(&(task.slot, position));
        if slots.is_empty() {
            self.by_service.remove(&task.service);
        }

        if let Some(worker) = task.node {
            self.by_worker.remove(&(worker, position));
        }
        self.add_load(loaded_by(&task), -1);
        Some(task)
    }

    fn add_load(&mut self, worker: Option<NodeId>, tasks: isize) {
        let Some(worker) = worker else { return };
        let before = self.load(worker);
        let after = before.saturating_add_signed(tasks);

        match after {
            0 => self.loads.remove(&worker),
            _ => self.loads.insert(worker, after),
        };
        if self.available.remove(&(before, worker)) {
            self.available.insert((after, worker));
        }
    }
}
