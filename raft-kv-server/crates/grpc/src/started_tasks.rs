//! The tasks that a worker has started, and what it must do after an update.
//!
//! A task that is recorded here must never be started again. It stays until the managers remove it.

use std::collections::BTreeMap;

use raft_kv_orchestration::session::AssignedTask;
use raft_kv_orchestration::{CLAIM_LABEL, Claim, ObjectKey, TaskState, spec_digest};

/// What has changed for a worker, and what it must do.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// IDs of the tasks to start now. No task is listed twice, not even after a restart.
    pub start: Vec<String>,
    /// IDs of the tasks to stop. Report each when it has ended. It may be no longer among the
    /// worker's tasks, or have ended unnoticed with an earlier process.
    pub stop: Vec<String>,
    /// IDs of the tasks that an earlier process of this worker has started, and whose end the
    /// managers don't know. Report what has become of each: `Failed`, if it has ended with that
    /// process.
    pub inherited: Vec<String>,
    /// IDs of tasks that no longer belong to this node. Their logs can be deleted.
    pub removed: Vec<String>,
    /// IDs of all new and changed tasks, for example to prepare those that are not to run yet.
    pub tasks: Vec<String>,
    /// Keys of new, changed and removed objects.
    pub objects: Vec<ObjectKey>,
    /// Whether all tasks and objects were sent again, so that the previous ones are obsolete.
    pub complete: bool,
    /// Whether no manager has responded for so long that this worker will soon be down, and its
    /// tasks replaced. Stop those that must never run twice, and report that; let the others run.
    /// It is set once for each loss, and nothing else is set with it.
    pub lost: bool,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct StartedTasks(BTreeMap<String, StartedTask>);

#[derive(Debug)]
struct StartedTask {
    claim: Claim,
    told: Told,
}

/// What this process has told its program about a task.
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
            service: task.service.clone(),
            slot: task.slot,
            spec_digest: claimed.map_or_else(|| spec_digest(&task.spec), |(_, it)| it.clone()),
            state: TaskState::Assigned,
        };
        Self { claim, told }
    }

    fn may_run(&self) -> bool {
        self.told != Told::ToStop && !self.claim.state.is_final()
    }
}

impl StartedTasks {
    /// Those of an earlier process.
    pub fn inherit(claims: Vec<Claim>) -> Self {
        let entry = |claim: Claim| (claim.id.clone(), StartedTask { claim, told: Told::Nothing });
        Self(claims.into_iter().map(entry).collect())
    }

    /// All of them, those that have not ended first.
    pub fn claims(&self) -> Vec<Claim> {
        let mut all = Vec::from_iter(self.0.values().map(|task| task.claim.clone()));
        all.sort_by_key(|claim| claim.state.is_final());
        all
    }

    /// Notes a state that this worker has reported.
    pub fn reported(&mut self, id: &str, state: TaskState) {
        if let Some(task) = self.0.get_mut(id).filter(|_| state < TaskState::Remove) {
            task.claim.state = task.claim.state.max(state);
        }
    }

    /// Adds to `changes` what the program must do, now that the worker has these `tasks`. Returns
    /// the tasks that are to end, and were never started.
    pub fn decide(
        &mut self,
        changes: &mut Changes,
        tasks: &BTreeMap<String, AssignedTask>,
    ) -> Vec<String> {
        if changes.complete {
            changes.removed =
                self.0.keys().filter(|id| !tasks.contains_key(*id)).cloned().collect();
        }
        for id in changes.removed.iter().filter(|id| !tasks.contains_key(*id)) {
            if self.0.remove(id).is_some_and(|task| task.may_run()) {
                changes.stop.push(id.clone());
            }
        }

        let mut unwanted = Vec::new();
        for task in changes.tasks.iter().filter_map(|id| tasks.get(id)) {
            let id = &task.id;
            if has_begun(task) {
                // The record of the earlier process may be lost.
                self.0.entry(id.clone()).or_insert_with(|| StartedTask::of(task, Told::Nothing));
                self.reported(id, task.reported);
            }

            let is_wanted = task.desired <= TaskState::Running;
            let is_open = !task.reported.is_final();
            match self.0.get_mut(id) {
                None if is_open && task.desired == TaskState::Running => {
                    self.0.insert(id.clone(), StartedTask::of(task, Told::ItRuns));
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
    use raft_kv_orchestration::Task;
    use raft_kv_orchestration::TaskState::{
        Assigned, Complete, Orphaned, Ready, Running, Shutdown,
    };

    use super::*;

    /// What a worker does after a complete update with the task `t` in its desired and reported
    /// state, or without it.
    fn after(started: &mut StartedTasks, states: Option<(TaskState, TaskState)>) -> &'static str {
        let task = |(desired, reported)| AssignedTask {
            desired,
            reported,
            ..Task::new("web", 1, "spec").id("t").into()
        };
        let tasks = BTreeMap::from_iter(states.map(|states| ("t".to_owned(), task(states))));
        let ids = tasks.keys().cloned().collect();
        let mut changes = Changes { complete: true, tasks: ids, ..Changes::default() };

        let unwanted = started.decide(&mut changes, &tasks);
        match [changes.start, changes.stop, changes.inherited, unwanted].map(|ids| ids.len()) {
            [0, 0, 0, 0] => "nothing",
            [1, 0, 0, 0] => "start",
            [0, 1, 0, 0] => "stop",
            [0, 0, 1, 0] => "inherit",
            [0, 0, 0, 1] => "end unstarted",
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_task_is_started_once_and_stopped_once() {
        let started = &mut StartedTasks::default();
        assert_eq!(after(started, Some((Ready, Assigned))), "nothing");
        assert_eq!(after(started, Some((Running, Ready))), "start");
        assert_eq!(after(started, Some((Running, Ready))), "nothing");
        assert_eq!(after(started, Some((Shutdown, Orphaned))), "stop");
        assert_eq!(after(started, None), "nothing");
        assert_eq!(started.claims(), []);
    }

    #[test]
    fn a_restarted_worker_starts_nothing_again() {
        let before = &mut StartedTasks::default();
        after(before, Some((Running, Assigned)));
        let restarted = || StartedTasks::inherit(before.claims());

        assert_eq!(after(&mut restarted(), Some((Running, Assigned))), "inherit");
        assert_eq!(after(&mut restarted(), Some((Running, Complete))), "nothing");
        assert_eq!(after(&mut restarted(), Some((Shutdown, Running))), "stop");
        assert_eq!(after(&mut restarted(), None), "stop");
    }

    #[test]
    fn a_worker_without_its_records_follows_the_reported_state() {
        let check = |states| after(&mut StartedTasks::default(), Some(states));
        assert_eq!(check((Running, Running)), "inherit");
        assert_eq!(check((Running, Complete)), "nothing");
        assert_eq!(check((Running, Orphaned)), "nothing");
        assert_eq!(check((Shutdown, Assigned)), "end unstarted");
    }
}
