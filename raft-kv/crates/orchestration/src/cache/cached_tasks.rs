//! The tasks of a [`CachedState`](crate::CachedState), with indexes by ID, by service and by
//! worker.

use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::NodeId;
use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};

use super::failure_history::FailureHistory;
use crate::types::{Task, TaskState, TaskStatus};

/// Each task and its ID are stored once, and shared by the indexes.
#[derive(Clone, Debug, Default)]
pub struct CachedTasks {
    by_id: Map<TaskId, Arc<Task>>,
    by_service: Map<String, ServiceTasks>,
    by_worker: Set<(NodeId, TaskId)>,
    /// The load of each worker whose load is not zero.
    loads: Map<NodeId, usize>,
    /// The workers that accept new tasks, ordered by their load.
    pub available: Set<(usize, NodeId)>,
    /// The recent failures. They outlast the failed tasks, which a scheduler may delete before it
    /// replaces them.
    pub failures: FailureHistory,
}

type TaskId = Arc<str>;

#[derive(Clone, Debug, Default)]
struct ServiceTasks {
    slots: Map<(u64, TaskId), Arc<Task>>,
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
        self.by_id.get(id).map(Arc::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Task> {
        self.by_id.values().map(Arc::as_ref)
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.by_service.keys()
    }

    pub fn of_service(&self, service: &str) -> Vec<&Task> {
        let tasks = self.by_service.get(service).into_iter().flat_map(|tasks| tasks.slots.values());
        tasks.map(Arc::as_ref).collect()
    }

    pub fn of_worker(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        let from_worker = self.by_worker.range((worker, TaskId::default())..);
        from_worker.take_while(move |(of, _)| *of == worker).filter_map(|(_, id)| self.get(id))
    }

    pub fn load(&self, worker: NodeId) -> usize {
        self.loads.get(&worker).copied().unwrap_or(0)
    }

    pub fn set_available(&mut self, worker: NodeId, is_available: bool) {
        let entry = (self.load(worker), worker);
        if is_available {
            self.available.insert_mut(entry);
        } else {
            self.available.remove_mut(&entry);
        }
    }

    /// Adds a task, or replaces everything except its status.
    pub fn put(&mut self, mut task: Task) -> Arc<Task> {
        if let Some(before) = self.remove(&task.id) {
            task.status = before.status.clone();
        }

        if !self.by_service.contains_key(&task.service) {
            self.by_service.insert_mut(task.service.clone(), ServiceTasks::default());
        }
        let specs = &mut self.service_of(&task).specs;
        if !specs.contains(&task.spec) {
            // Copy the spec, because a slice would keep a whole log entry or response in memory.
            *specs = [Bytes::copy_from_slice(&task.spec), specs[0].clone()];
        }
        task.spec = specs[usize::from(specs[0] != task.spec)].clone();

        let id = TaskId::from(task.id.as_str());
        if let Some(worker) = task.node {
            self.by_worker.insert_mut((worker, id.clone()));
        }
        self.add_load(loaded_by(&task), 1);
        self.store(id, task)
    }

    /// Sets the status of a task. `None` means that the task has no stored status.
    pub fn set_status(&mut self, id: &str, status: Option<TaskStatus>) -> Option<Arc<Task>> {
        let (id, before) = self.by_id.get_key_value(id)?;
        let (id, loaded_before) = (id.clone(), loaded_by(before));
        let status = status.unwrap_or(TaskStatus::new(TaskState::New, before.created));
        let task = Task { status, ..Task::clone(before) };

        self.failures.record(&task);
        if loaded_before != loaded_by(&task) {
            self.add_load(loaded_before, -1);
            self.add_load(loaded_by(&task), 1);
        }
        Some(self.store(id, task))
    }

    pub fn remove(&mut self, id: &str) -> Option<Arc<Task>> {
        let (id, task) = self.by_id.get_key_value(id)?;
        let (id, task) = (id.clone(), task.clone());
        self.by_id.remove_mut(&id);

        let slots = &mut self.service_of(&task).slots;
        slots.remove_mut(&(task.slot, id.clone()));
        if slots.is_empty() {
            self.by_service.remove_mut(&task.service);
        }

        if let Some(worker) = task.node {
            self.by_worker.remove_mut(&(worker, id));
        }
        self.add_load(loaded_by(&task), -1);
        Some(task)
    }

    /// Puts a task into both indexes that contain tasks rather than IDs.
    fn store(&mut self, id: TaskId, task: Task) -> Arc<Task> {
        let task = Arc::new(task);
        self.service_of(&task).slots.insert_mut((task.slot, id.clone()), task.clone());
        self.by_id.insert_mut(id, task.clone());
        task
    }

    fn service_of(&mut self, task: &Task) -> &mut ServiceTasks {
        self.by_service.get_mut(&task.service).expect("each task's service is in the index")
    }

    fn add_load(&mut self, worker: Option<NodeId>, tasks: isize) {
        let Some(worker) = worker else { return };
        let before = self.load(worker);
        let after = before.saturating_add_signed(tasks);

        if after == 0 {
            self.loads.remove_mut(&worker);
        } else {
            self.loads.insert_mut(worker, after);
        }
        if self.available.remove_mut(&(before, worker)) {
            self.available.insert_mut((after, worker));
        }
    }
}
