//! The tasks that a worker has started, and what it must do after an update.
//!
//! A task that is recorded here must never be started again. The record is kept until the managers
//! remove the task.
//!
//! A task is identified by its ID together with its creation time, because a manager may reuse an
//! ID. However, the program knows tasks only by their IDs. A new task is therefore held back until
//! the program has reported the end of the previous task with that ID.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use raft_kv_orchestration::session::AssignedTask;
use raft_kv_orchestration::{
    CLAIM_LABEL, Claim, ObjectKey, TaskReport, TaskState, TaskStatus, spec_digest,
};

/// The changes to a worker's tasks, and the actions that the worker must take.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// IDs of the tasks to start now. No task is listed twice, not even after a restart.
    pub start: Vec<String>,
    /// IDs of the tasks to stop. Report each task once it has stopped. A task in this list may no
    /// longer be among the worker's tasks, or may have exited unnoticed together with an earlier
    /// process.
    pub stop: Vec<String>,
    /// IDs of the tasks that an earlier process of this worker started, and that the managers still
    /// believe to be running. Report the current state of each task, or `Failed` if it exited
    /// together with that process.
    pub inherited: Vec<String>,
    /// IDs of tasks that no longer belong to this node. Their logs can be deleted. If a manager
    /// reuses an ID, the new task appears in later changes, once you have reported the end of the
    /// removed task.
    pub removed: Vec<String>,
    /// IDs of all new and changed tasks. You can use this, for example, to prepare tasks that
    /// should not run yet.
    pub tasks: Vec<String>,
    /// Keys of new, changed and removed objects.
    pub objects: Vec<ObjectKey>,
    /// Whether all tasks and objects were sent again, replacing the previous ones.
    pub complete: bool,
    /// Whether no manager has responded for so long that this worker will soon be marked as down,
    /// and its tasks replaced. Stop any tasks that must never run twice and report that, but let
    /// the other tasks run. This is set once for each lost session, and no other field is set with
    /// it.
    pub lost: bool,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct StartedTasks {
    started: BTreeMap<String, StartedTask>,
    /// The creation time of each task that the program has been told about, started or not.
    known: BTreeMap<String, SystemTime>,
    /// The IDs of removed tasks whose end the program has not reported yet.
    stopping: BTreeSet<String>,
    /// The IDs of tasks that wait for a previous task with the same ID.
    held_back: BTreeSet<String>,
}

/// Bounds the memory that is used if a program never reports the end of removed tasks.
const MAX_STOPPING: usize = 10_000;

#[derive(Debug)]
struct StartedTask {
    claim: Claim,
    told: Told,
}

/// The last thing that this process told its program about a task.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Told {
    Nothing,
    ItRuns,
    ToStop,
}

impl StartedTask {
    fn of(task: &AssignedTask, told: Told) -> Self {
        let claimed = task.labels.iter().find(|(name, _)| name == CLAIM_LABEL);
        let claim = Claim {
            id: task.id.clone(),
            created: Some(task.created),
            service: task.service.clone(),
            slot: task.slot,
            spec_digest: claimed
                .map_or_else(|| spec_digest(&task.spec), |(_, digest)| digest.clone()),
            state: TaskState::Assigned,
        };
        Self { claim, told }
    }

    fn may_run(&self) -> bool {
        self.told != Told::ToStop && !self.claim.state.is_final()
    }
}

impl StartedTasks {
    /// Restores the tasks that an earlier process started.
    pub fn inherit(claims: Vec<Claim>) -> Self {
        let entry = |claim: Claim| (claim.id.clone(), StartedTask { claim, told: Told::Nothing });
        Self { started: claims.into_iter().map(entry).collect(), ..Self::default() }
    }

    /// Returns a claim for each task, beginning with the tasks that have not finished.
    pub fn claims(&self) -> Vec<Claim> {
        let mut all = Vec::from_iter(self.started.values().map(|task| task.claim.clone()));
        all.sort_by_key(|claim| claim.state.is_final());
        all
    }

    /// Records a status that the program has reported, and returns the report for the managers.
    /// Returns `None` if the managers have removed the task.
    pub fn report(&mut self, id: String, status: TaskStatus) -> Option<TaskReport> {
        if self.stopping.contains(&id) {
            if status.state.is_final() {
                self.stopping.remove(&id);
            }
            return None;
        }

        self.advance(&id, status.state);
        let started = self.started.get(&id).and_then(|task| task.claim.created);
        let created = started.or_else(|| self.known.get(&id).copied());
        Some(TaskReport { id, created, status })
    }

    /// Whether the program has been told to start this task, or to find out what has become of it.
    pub fn contains(&self, id: &str) -> bool {
        self.started.contains_key(id)
    }

    /// Whether the program has been told about this very task, not just about its ID.
    pub fn knows(&self, task: &AssignedTask) -> bool {
        self.known.get(&task.id) == Some(&task.created)
    }

    /// Whether a task that was held back can now be started, in which case [`decide`](Self::decide)
    /// should be called.
    pub fn has_released(&self) -> bool {
        !self.held_back.is_subset(&self.stopping)
    }

    fn advance(&mut self, id: &str, state: TaskState) {
        if state < TaskState::Remove
            && let Some(task) = self.started.get_mut(id)
        {
            task.claim.state = task.claim.state.max(state);
        }
    }

    /// Lists the tasks that are gone, or whose ID now stands for another task, in `changes`.
    fn remove_missing(&mut self, changes: &mut Changes, tasks: &BTreeMap<String, AssignedTask>) {
        let exists = |id: &String, created: Option<SystemTime>| {
            tasks
                .get(id)
                .is_some_and(|task| created.is_none_or(|expected| expected == task.created))
        };
        let started = self.started.iter().map(|(id, task)| (id, task.claim.created));
        let known = self.known.iter().map(|(id, created)| (id, Some(*created)));
        let missing = started.chain(known).filter(|(id, created)| !exists(id, *created));
        let missing = BTreeSet::from_iter(missing.map(|(id, _)| id.clone()));

        for id in &missing {
            self.known.remove(id);
            let Some(task) = self.started.remove(id) else { continue };
            if task.may_run() {
                changes.stop.push(id.clone());
            }
            if !task.claim.state.is_final() && self.stopping.len() < MAX_STOPPING {
                self.stopping.insert(id.clone());
            }
        }
        changes.removed = Vec::from_iter(missing);
    }

    /// Adds to `changes` what the program must do, now that the worker has these `tasks`. Returns
    /// the tasks that should stop but were never started.
    pub fn decide(
        &mut self,
        changes: &mut Changes,
        tasks: &BTreeMap<String, AssignedTask>,
    ) -> Vec<String> {
        self.remove_missing(changes, tasks);

        // An ID is never both removed and started in the same changes, so the program can handle
        // them in any order.
        let mut changed = std::mem::take(&mut self.held_back);
        changed.extend(changes.tasks.drain(..));
        for id in changed.into_iter().filter(|id| tasks.contains_key(id)) {
            if self.stopping.contains(&id) || changes.removed.binary_search(&id).is_ok() {
                self.held_back.insert(id);
            } else {
                changes.tasks.push(id);
            }
        }

        let mut unwanted = Vec::new();
        for task in changes.tasks.iter().filter_map(|id| tasks.get(id)) {
            let id = &task.id;
            self.known.insert(id.clone(), task.created);
            if has_begun(task) {
                // The earlier process's record of this task may have been lost.
                self.started
                    .entry(id.clone())
                    .or_insert_with(|| StartedTask::of(task, Told::Nothing));
                self.advance(id, task.reported);
            }

            let is_wanted = task.desired <= TaskState::Running;
            let is_open = !task.reported.is_final();
            match self.started.get_mut(id) {
                None if is_open && task.desired == TaskState::Running => {
                    self.started.insert(id.clone(), StartedTask::of(task, Told::ItRuns));
                    changes.start.push(id.clone());
                }
                None if is_open && !is_wanted => unwanted.push(id.clone()),
                Some(started) if started.may_run() && !is_wanted => {
                    started.told = Told::ToStop;
                    changes.stop.push(id.clone());
                }
                Some(started) if started.told == Told::Nothing && is_open => {
                    started.told = Told::ItRuns;
                    changes.inherited.push(id.clone());
                }
                None | Some(_) => {}
            }
        }
        unwanted
    }
}

/// Whether the managers know that this worker has started a task.
fn has_begun(task: &AssignedTask) -> bool {
    (TaskState::Starting..TaskState::Remove).contains(&task.reported)
        || task.labels.iter().any(|(name, _)| name == CLAIM_LABEL)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use raft_kv_orchestration::Task;
    use raft_kv_types::time::{from_millis, to_millis};

    use super::*;
    use crate::raftkv::WorkerClaims;
    use crate::worker_messages::{claims, to_claims};

    /// One step of a scenario for the task `t`. The Go module is tested with the same scenarios.
    #[derive(serde::Deserialize)]
    #[serde(untagged)]
    enum Step {
        /// The worker restarts, and reads its journal.
        Restart { restart: bool },
        /// The journal contains exactly these bytes, in hexadecimal.
        Journal { journal: String },
        /// The program reports this state.
        Report { report: String, expected: Vec<String> },
        /// The worker receives an update that contains the task, or no task.
        Update { task: Option<SentTask>, expected: Vec<String> },
    }

    #[derive(serde::Deserialize)]
    struct SentTask {
        desired: String,
        reported: String,
        /// In milliseconds since 1970. The default is 1.
        created: Option<i64>,
        /// The value of the label [`CLAIM_LABEL`].
        claim: Option<String>,
    }

    fn state_named(name: &str) -> TaskState {
        TaskState::ALL.into_iter().find(|state| state.as_str() == name).unwrap()
    }

    fn update(started: &mut StartedTasks, task: Option<SentTask>) -> Vec<&'static str> {
        let assigned = |SentTask { desired, reported, created, claim }| AssignedTask {
            desired: state_named(&desired),
            reported: state_named(&reported),
            created: from_millis(created.unwrap_or(1)),
            labels: Vec::from_iter(claim.map(|digest| (CLAIM_LABEL.to_owned(), digest))),
            ..Task::new("web", 1, "spec").id("t").into()
        };
        let tasks = BTreeMap::from_iter(task.map(|task| ("t".to_owned(), assigned(task))));
        let mut changes = Changes { tasks: tasks.keys().cloned().collect(), ..Changes::default() };

        let unwanted = started.decide(&mut changes, &tasks);
        let actions = [
            ("start", changes.start),
            ("stop", changes.stop),
            ("inherit", changes.inherited),
            ("remove", changes.removed),
            ("end unstarted", unwanted),
        ];
        actions.into_iter().flat_map(|(action, ids)| vec![action; ids.len()]).collect()
    }

    fn report_state(started: &mut StartedTasks, state: &str) -> Vec<String> {
        let sent = started.report("t".into(), state_named(state).into());
        let sent = sent.map(|report| format!("send for {}", to_millis(report.created.unwrap())));
        sent.into_iter().chain(started.has_released().then(|| "release".into())).collect()
    }

    #[test]
    fn the_scenarios_have_the_expected_actions_and_journals() {
        let scenarios = include_str!("../testdata/started_tasks.json");
        let scenarios: BTreeMap<String, Vec<Step>> = serde_json::from_str(scenarios).unwrap();

        for (name, steps) in scenarios {
            let mut started = StartedTasks::default();
            for (number, step) in steps.into_iter().enumerate() {
                let place = format!("{name}, step {number}");
                let written = claims(started.claims()).encode_to_vec();

                match step {
                    Step::Restart { restart } => {
                        assert!(restart, "{place}");
                        let read = to_claims(WorkerClaims::decode(&written[..]).unwrap());
                        started = StartedTasks::inherit(read.unwrap());
                    }
                    Step::Journal { journal } => {
                        let digits = written.iter().map(|byte| format!("{byte:02x}"));
                        assert_eq!(String::from_iter(digits), journal, "{place}");
                    }
                    Step::Report { report, expected } => {
                        assert_eq!(report_state(&mut started, &report), expected, "{place}");
                    }
                    Step::Update { task, expected } => {
                        assert_eq!(update(&mut started, task), expected, "{place}");
                    }
                }
            }
        }
    }
}
