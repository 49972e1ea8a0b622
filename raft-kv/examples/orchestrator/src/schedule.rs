//! The rules of the orchestrator as a pure function. Its input is the desired state, the actual
//! state and the time; its output is a list of changes. It is called after every change until there
//! is nothing left to do.
//!
//! This module never reads a clock or the store, so every rule can be tested without a cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv::NodeId;
use raft_kv::orchestration::{
    Availability, CachedState, Change, Task, TaskState, TaskStatus, Worker, WorkerState,
};

use crate::compose::{
    Condition, Constraint, FailureAction, Order, RestartPolicy, Service, UpdateConfig,
};

/// The number of finished tasks kept for each slot, for users and to count restarts.
const HISTORY: usize = 8;
/// The upper limit on the finished tasks in a slot. Restarts are counted from these tasks, so a
/// `max_attempts` above this limit never stops them.
const MAX_HISTORY: usize = 128;

/// The part of the stored state on which a decision is based.
#[derive(Default)]
pub struct ClusterState {
    /// Services by ID.
    pub services: BTreeMap<String, Service>,
    pub tasks: BTreeMap<String, Task>,
    pub nodes: BTreeMap<NodeId, Worker>,
    /// For each node, the number of active tasks of all services.
    pub loads: BTreeMap<NodeId, usize>,
}

/// The actions that the orchestrator has to take.
#[derive(Default)]
pub struct Decision {
    /// Changes that bring the actual state closer to the desired state.
    pub changes: Vec<Change>,
    /// The ID of a service whose deployment has failed. Its whole project is restored from the
    /// rollback point that was created before that deployment.
    pub roll_back: Option<String>,
    /// Services with a task that does not fit on any node.
    pub no_room: BTreeSet<String>,
    /// The time until a delay of a restart or an update ends, if one is running.
    pub next_delay: Option<Duration>,
}

impl Decision {
    /// Asks for `task` to be stopped or removed, unless that has been requested already.
    fn end(&mut self, task: &Task, desired: TaskState) {
        if task.desired < desired {
            self.changes.push(Change::SetDesired { id: task.id.clone(), desired });
        }
    }
}

impl ClusterState {
    /// Extracts the state that is relevant to the service `id`. `service` is `None` if the service
    /// was deleted.
    pub fn of(state: &CachedState, id: &str, service: Option<Service>) -> Self {
        let tasks = state.tasks_of(id);
        let needs_all_nodes = service.as_ref().is_some_and(Service::is_global)
            || tasks.iter().any(|task| is_wanted(task) && task.node.is_none());
        let nodes: Vec<_> = if needs_all_nodes {
            state.workers().collect()
        } else {
            tasks.iter().filter_map(|task| state.worker(task.node?)).collect()
        };

        Self {
            services: service.map(|service| (id.to_owned(), service)).into_iter().collect(),
            tasks: tasks.into_iter().map(|task| (task.id.clone(), task.clone())).collect(),
            loads: nodes.iter().map(|node| (node.id, state.load(node.id))).collect(),
            nodes: nodes.into_iter().map(|node| (node.id, node.clone())).collect(),
        }
    }

    /// Returns all actions that are due at `now`.
    pub fn decide(&self, now: SystemTime) -> Decision {
        let mut decision = Decision::default();

        // Group the tasks by position, and remove the tasks whose position no longer exists.
        let mut slots: BTreeMap<(&str, Position), Vec<&Task>> = BTreeMap::new();
        for task in self.tasks.values() {
            let service = self.services.get(&task.service);
            match (service, service.and_then(|service| self.position(service, task))) {
                (_, Some(position)) => {
                    slots.entry((&task.service, position)).or_default().push(task);
                }
                // A task that may still be running has to be stopped before it is deleted.
                _ if task.status.state.is_final() || task.node.is_none() => {
                    decision.changes.push(Change::DeleteTask(task.id.clone()));
                }
                // Keep a claimed task, because its service may be newer than the backup from which
                // the cluster was restored.
                (None, _) if task.is_claimed() => {}
                _ => decision.end(task, TaskState::Remove),
            }
        }

        for (name, service) in &self.services {
            let run = task_spec(service);
            let service_slots = self.positions(service).into_iter().map(|position| {
                let tasks = slots.remove(&(name, position)).unwrap_or_default();
                if service.is_global() {
                    trim_history(&tasks, kept_tasks(service), &mut decision);
                }
                let is_fillable = match position {
                    Position::Replica(_) => true,
                    Position::Node(id) => {
                        self.nodes.get(&id).is_some_and(|node| fits(service, node))
                    }
                };
                Slot { is_fillable, ..Slot::of(position, tasks, &run, &self.nodes) }
            });
            let service_slots = service_slots.collect();
            update_service((name, service, &run), service_slots, now, &mut decision);
            self.place(name, service, &mut decision);
        }

        decision
    }

    /// All positions in which a service can have a task.
    fn positions(&self, service: &Service) -> Vec<Position> {
        if service.is_global() {
            self.nodes.keys().copied().map(Position::Node).collect()
        } else {
            (1..=service.deploy.replicas).map(Position::Replica).collect()
        }
    }

    /// The position of a task; `None` if its service no longer has that position.
    fn position(&self, service: &Service, task: &Task) -> Option<Position> {
        if !service.has_slot(task.slot) {
            return None;
        }
        if service.is_global() {
            return task.node.filter(|node| self.nodes.contains_key(node)).map(Position::Node);
        }
        Some(Position::Replica(task.slot))
    }

    /// Assigns each unassigned task to a matching node. It prefers the node with the fewest tasks
    /// of the same service, and then the node with the fewest tasks in total. A retry avoids the
    /// nodes on which its slot has already failed, unless it has failed on all of them.
    fn place(&self, id: &str, service: &Service, decision: &mut Decision) {
        let tasks = self.tasks.values().filter(|task| task.service == id && is_wanted(task));
        let mut service_tasks = BTreeMap::<NodeId, usize>::new();
        for node in tasks.clone().filter_map(|task| task.node) {
            *service_tasks.entry(node).or_default() += 1;
        }

        let weight = |Worker { id, .. }: &Worker| {
            (*service_tasks.get(id).unwrap_or(&0), *self.loads.get(id).unwrap_or(&0), *id)
        };
        let eligible = self.nodes.values().filter(|node| fits(service, node));
        let mut nodes = BTreeSet::from_iter(eligible.map(weight));

        let mut failed = Vec::from_iter(
            self.tasks.values().filter(|task| task.service == id && task.has_failed()),
        );
        failed.sort_by_key(|task| task.created);
        let last_failures =
            BTreeMap::from_iter(failed.iter().map(|task| ((task.slot, task.node), task.created)));

        for task in tasks.filter(|task| task.node.is_none() && task.slot <= service.deploy.replicas)
        {
            let last_failure =
                |(.., node): &&(_, _, NodeId)| last_failures.get(&(task.slot, Some(*node)));
            let untried = nodes.iter().find(|node| last_failure(node).is_none());
            let chosen = untried.or_else(|| nodes.iter().min_by_key(last_failure));
            let Some(&(service_tasks, load, node)) = chosen else {
                return decision.no_room.extend([id.to_owned()]);
            };

            nodes.remove(&(service_tasks, load, node));
            nodes.insert((service_tasks + 1, load + 1, node));
            decision.changes.push(Change::Assign { id: task.id.clone(), node });
        }
    }
}

/// A place in which a service has one task at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    /// The slot with this number, for a replicated service.
    Replica(u64),
    /// This node, for a global service.
    Node(NodeId),
}

impl Default for Position {
    fn default() -> Self {
        Self::Replica(0)
    }
}

/// The tasks in one position of a service, grouped by their role.
#[derive(Default)]
struct Slot<'a> {
    position: Position,
    /// Whether a new task could run here.
    is_fillable: bool,
    /// The active tasks with the current spec, ordered so that the most advanced task comes first.
    current: Vec<&'a Task>,
    /// Active tasks with an old spec.
    old: Vec<&'a Task>,
    /// Tasks on a node that is down or drained.
    lost: Vec<&'a Task>,
    /// The finished tasks with the current spec, oldest first.
    ended: Vec<&'a Task>,
    /// Whether a node still has to stop a task.
    is_stopping: bool,
    /// Whether the slot had another spec before.
    had_other_spec: bool,
}

impl<'a> Slot<'a> {
    fn of(
        position: Position,
        tasks: Vec<&'a Task>,
        run: &Bytes,
        nodes: &BTreeMap<NodeId, Worker>,
    ) -> Self {
        let mut slot = Self { position, ..Self::default() };

        for task in tasks {
            let node =
                task.node.map(|id| nodes.get(&id).filter(|node| node.state != WorkerState::Down));
            let is_reachable = node.is_none_or(|node| node.is_some());
            let is_drained =
                node.flatten().is_some_and(|node| node.availability == Availability::Drain);
            let has_current_spec = task.spec == *run;
            let has_ended = task.has_ended();

            slot.had_other_spec |= !has_current_spec;
            match () {
                () if has_ended && has_current_spec && task.node.is_some() => slot.ended.push(task),
                () if has_ended => {}
                () if task.desired > TaskState::Running => slot.is_stopping |= is_reachable,
                () if !is_reachable || is_drained => {
                    slot.lost.push(task);
                    slot.is_stopping |= is_reachable;
                }
                () if has_current_spec => slot.current.push(task),
                () => slot.old.push(task),
            }
        }

        // After a restore, a slot can have two running tasks. The later one has replaced the other.
        slot.current.sort_by_key(|task| Reverse((task.status.state, task.created)));
        slot.ended.sort_by_key(|task| (task.created, task.status.at));
        slot
    }

    /// Whether the current task has been running for at least `time`.
    fn runs_for(&self, time: Duration, now: SystemTime) -> bool {
        let first = self.current.first().filter(|task| task.status.state == TaskState::Running);
        first.is_some_and(|task| between(task.status.at, now) >= time)
    }

    fn failed(&self) -> impl Iterator<Item = &&'a Task> {
        self.ended.iter().filter(|task| task.has_failed())
    }

    /// Whether the slot was updated and a task with the new spec failed within the monitoring time.
    fn update_failed(&self, update: &UpdateConfig) -> bool {
        let failed_early = |task: &&Task| between(task.created, task.status.at) <= update.monitor;
        self.had_other_spec && self.failed().any(failed_early)
    }

    /// Whether the slot is being updated. This includes a slot whose update keeps failing, so that
    /// a bad update does not spread.
    fn is_updating(&self, update: &UpdateConfig, now: SystemTime) -> bool {
        let failed = self.failed().next().is_some();
        self.is_fillable
            && !self.runs_for(update.monitor.saturating_add(update.delay), now)
            && (self.old.is_empty() || !self.current.is_empty() || failed)
            && !(failed && update.failure_action == FailureAction::Continue)
    }

    /// Whether a new task may be started in the empty slot.
    fn may_start(&self, restart: &RestartPolicy, now: SystemTime) -> bool {
        let Some(last) = self.ended.last() else { return true };
        let is_due = between(last.status.at, now) >= restart.delay;
        let has_attempts_left = restart
            .max_attempts
            .is_none_or(|max_attempts| self.failed().count() as u64 <= max_attempts);

        match (last.status.state, restart.condition) {
            // The task ended between a backup and its restore, and may already have done its work.
            (TaskState::Orphaned, Condition::None) if last.desired == TaskState::Running => false,
            // A task that was stopped by a manager, or lost with its node, has not failed.
            (TaskState::Shutdown | TaskState::Orphaned, _) => true,
            (_, Condition::None) | (TaskState::Complete, Condition::OnFailure) => false,
            (TaskState::Complete, Condition::Any) => is_due,
            (_, Condition::OnFailure | Condition::Any) => is_due && has_attempts_left,
        }
    }
}

fn is_wanted(task: &Task) -> bool {
    !task.status.state.is_final() && task.desired <= TaskState::Running
}

/// Returns the time from `first` to `last`. The two times can come from different clocks, so the
/// result is zero if `last` is earlier.
fn between(first: SystemTime, last: SystemTime) -> Duration {
    last.duration_since(first).unwrap_or_default()
}

/// Updates one service: fills empty slots, and replaces tasks with an old spec, a few at a time.
fn update_service(
    (name, service, run): (&str, &Service, &Bytes),
    slots: Vec<Slot>,
    now: SystemTime,
    decision: &mut Decision,
) {
    let update = &service.deploy.update_config;
    let restart = &service.deploy.restart_policy;
    if update.failure_action == FailureAction::Rollback
        && slots.iter().any(|slot| slot.update_failed(update))
    {
        decision.roll_back = Some(name.to_owned());
        return;
    }

    let create = |position| match position {
        Position::Replica(slot) => {
            Change::CreateTask(new_task(name, slot, run, now), Some(kept_tasks(service)))
        }
        // The store trims the history of a whole slot, so `trim_history` does that for each node.
        Position::Node(node) => {
            Change::CreateTask(Task::new(name, 0, run.clone()).assigned(node), None)
        }
    };

    // Find out when the next delay ends, because nothing else would wake the service then.
    let delays = slots.iter().flat_map(|slot| {
        let running = slot.current.first().filter(|task| task.status.state == TaskState::Running);
        let delayed = update.monitor.saturating_add(update.delay);
        [(running, update.monitor), (running, delayed), (slot.ended.last(), restart.delay)]
    });
    let remaining =
        delays.filter_map(|(task, delay)| delay.checked_sub(between(task?.status.at, now)));
    decision.next_delay =
        remaining.filter(|remaining| !remaining.is_zero()).chain(decision.next_delay).min();

    let mut updating_slots = slots.iter().filter(|slot| slot.is_updating(update, now)).count();
    for mut slot in slots {
        // If two tasks have the current spec, one of them is stopped.
        let spare = slot.current.iter().skip(1);
        for task in slot.lost.iter().chain(spare) {
            decision.end(task, TaskState::Shutdown);
        }
        let needs_task =
            slot.current.is_empty() && slot.is_fillable && slot.may_start(restart, now);

        // A task that was never assigned serves nobody, so it can be replaced right away.
        let unplaced = slot.old.extract_if(.., |task| task.node.is_none());
        for task in unplaced {
            decision.end(task, TaskState::Shutdown);
        }

        // A slot that is already being updated must not count against its own turn.
        let counted = usize::from(slot.is_updating(update, now));
        if slot.runs_for(update.monitor, now) {
            // The update of the slot is complete, so the old tasks can be stopped.
            for task in &slot.old {
                decision.end(task, TaskState::Shutdown);
            }
        } else if needs_task && slot.old.is_empty() && !slot.is_stopping {
            decision.changes.push(create(slot.position));
        } else if needs_task
            && !slot.old.is_empty()
            && (update.parallelism == 0 || updating_slots - counted < update.parallelism)
        {
            updating_slots += 1 - counted;
            match update.order {
                Order::StopFirst => {
                    slot.old.iter().for_each(|task| decision.end(task, TaskState::Shutdown))
                }
                Order::StartFirst => decision.changes.push(create(slot.position)),
            }
        }
    }
}

/// The task that the service `id` would have in a slot on this node, if any.
pub fn wanted_task(id: &str, service: &Service, slot: u64, node: &Worker) -> Option<Task> {
    let is_wanted = service.has_slot(slot) && may_run_on(service, node);
    is_wanted.then(|| Task::new(id, slot, task_spec(service)))
}

/// The number of finished tasks that are kept in each position of a service.
fn kept_tasks(service: &Service) -> usize {
    let attempts = service.deploy.restart_policy.max_attempts;
    let needed = attempts.map_or(0, |max_attempts| max_attempts.saturating_add(2) as usize);
    needed.clamp(HISTORY, MAX_HISTORY)
}

/// Deletes all finished tasks except for the newest `kept`.
fn trim_history(tasks: &[&Task], kept: usize, decision: &mut Decision) {
    let mut ended_tasks = Vec::from_iter(tasks.iter().filter(|task| task.has_ended()));
    ended_tasks.sort_by_key(|task| Reverse(task.created));
    decision
        .changes
        .extend(ended_tasks.iter().skip(kept).map(|task| Change::DeleteTask(task.id.clone())));
}

/// Whether a new task of the service can be placed on this node now.
fn fits(service: &Service, node: &Worker) -> bool {
    node.state == WorkerState::Ready && may_run_on(service, node)
}

fn may_run_on(service: &Service, node: &Worker) -> bool {
    let constraints = &service.deploy.placement.constraints;
    node.availability == Availability::Active
        && constraints.iter().all(|constraint| matches_constraint(constraint, node))
}

fn matches_constraint(constraint: &Constraint, node: &Worker) -> bool {
    let id = node.id.to_string();
    let actual = match constraint.subject.as_str() {
        "node.role" => Some("worker"),
        "node.hostname" => Some(node.name.as_str()),
        "node.id" => Some(id.as_str()),
        subject => {
            let name = subject.strip_prefix("node.labels.").unwrap_or_default();
            node.labels.iter().find(|(given, _)| given == name).map(|(_, value)| value.as_str())
        }
    };
    (actual == Some(constraint.value.as_str())) == constraint.equal
}

/// The spec of a service's tasks in its stored form.
fn task_spec(service: &Service) -> Bytes {
    serde_json::to_vec(&service.run).expect("text as JSON").into()
}

fn new_task(service: &str, slot: u64, run: &Bytes, now: SystemTime) -> Task {
    Task::new(service, slot, run.clone()).status(TaskStatus::new(TaskState::Pending, now))
}

#[cfg(test)]
mod tests;
