//! Remembers on which workers the tasks of each slot have failed, so that retries can avoid them.
//!
//! A broken worker has the least load, because its tasks fail. Remembering only the last failure
//! would not be enough: the retries would alternate between two such workers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv_types::NodeId;
use rpds::RedBlackTreeMapSync;

use crate::types::Task;

/// For this long after a task has failed, retries of its slot avoid the same worker.
const FAILURE_MEMORY: Duration = Duration::from_secs(3600);
/// Maximum number of task failures that a cache remembers for the placement of retries.
const MAX_REMEMBERED_FAILURES: usize = 10_000;

/// The time of the last failure for each service, slot and worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureHistory(RedBlackTreeMapSync<(String, u64, NodeId), SystemTime>);

impl FailureHistory {
    /// Remembers a task if it has failed.
    pub fn record(&mut self, task: &Task) {
        if !task.has_failed() {
            return;
        }
        let Some(worker) = task.node else { return };

        if self.0.size() >= MAX_REMEMBERED_FAILURES {
            // Most entries are long outdated by now. Forgetting a recent entry only costs one more
            // retry.
            *self = Self::default();
        }

        // When the cache is loaded, the tasks of a slot arrive in the order of their IDs.
        let key = (task.service.clone(), task.slot, worker);
        if self.0.get(&key).is_none_or(|last| *last < task.status.at) {
            self.0.insert_mut(key, task.status.at);
        }
    }

    /// Chooses a worker for a slot: the next worker from `by_load` on which the slot has not failed
    /// recently. If it has failed on all `available` workers, the worker with the oldest failure is
    /// chosen. `by_load` must keep cycling through all available workers.
    pub fn choose(
        &self,
        (service, slot): (&str, u64),
        now: SystemTime,
        available: impl Iterator<Item = NodeId>,
        by_load: &mut impl Iterator<Item = NodeId>,
    ) -> Option<NodeId> {
        if self.0.is_empty() {
            return by_load.next();
        }

        let key = |worker| (service.to_owned(), slot, NodeId(worker));
        let is_recent =
            |at: SystemTime| now.duration_since(at).unwrap_or_default() < FAILURE_MEMORY;
        let of_slot = self.0.range(key(0)..=key(u64::MAX)).map(|((.., worker), at)| (*worker, *at));
        let failures = BTreeMap::from_iter(of_slot.filter(|(_, at)| is_recent(*at)));

        let mut tried = Vec::new();
        for worker in available {
            match failures.get(&worker) {
                Some(failed) => tried.push((*failed, worker)),
                None => return by_load.find(|worker| !failures.contains_key(worker)),
            }
        }
        tried.into_iter().min().map(|(_, worker)| worker)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::{TaskState, TaskStatus};

    /// Each case chooses a worker for slot 1, from the workers 1, 2 and 3 in the order of their load.
    /// The Go module is tested with the same table.
    #[derive(serde::Deserialize)]
    struct Case {
        case: String,
        failures: Vec<Failure>,
        expected: u64,
    }

    #[derive(serde::Deserialize)]
    struct Failure {
        slot: u64,
        worker: u64,
        minutes_ago: u64,
        /// The default is `failed`.
        state: Option<String>,
    }

    #[test]
    fn a_retry_avoids_the_workers_on_which_its_slot_has_failed() {
        let cases = include_str!("../../testdata/failure_history.json");
        let now = SystemTime::UNIX_EPOCH + 2 * FAILURE_MEMORY;

        for Case { case, failures, expected } in serde_json::from_str::<Vec<Case>>(cases).unwrap() {
            let mut history = FailureHistory::default();
            for Failure { slot, worker, minutes_ago, state } in failures {
                let name = state.as_deref().unwrap_or("failed");
                let state = TaskState::ALL.into_iter().find(|state| state.as_str() == name);
                let at = now - Duration::from_secs(60 * minutes_ago);

                let mut task = Task::new("web", slot, "").node(NodeId(worker));
                task.status = TaskStatus::new(state.unwrap(), at);
                history.record(&task);
            }

            let workers = (1..=3).map(NodeId);
            let chosen = history.choose(("web", 1), now, workers.clone(), &mut workers.cycle());
            assert_eq!(chosen, Some(NodeId(expected)), "{case}");
        }
    }
}
