//! Checks the values that may only move forward: the state of a task, and the term of a fence. A
//! deleted task never comes back, and a fence is never deleted.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_orchestration::{TaskState, TaskStatus};
use raft_kv_types::codec::Wire;
use raft_kv_types::{Event, EventKind, FenceRecord, KeyFamily};

use super::{CheckResult, violation};

/// The tasks and the fences, by their keys.
#[derive(Debug, Default)]
pub struct ProgressCheck {
    /// `None` for a deleted task.
    tasks: BTreeMap<Bytes, Option<TaskState>>,
    /// The fences.
    pub fences: BTreeMap<Bytes, FenceRecord>,
}

/// The state of a task after this change of its status. `None` if the task was deleted.
pub fn task_state(event: &Event) -> Option<TaskState> {
    let status = || TaskStatus::from_bytes(event.kv.value.clone()).expect("the key holds a status");
    (event.kind == EventKind::Put).then(|| status().state)
}

impl ProgressCheck {
    /// Checks a change to a key.
    pub fn changed(&mut self, event: &Event) -> CheckResult {
        let key = &event.kv.key;
        match KeyFamily::of(key) {
            Some(KeyFamily::TaskStatus) => {
                let after = task_state(event);
                let Some(before) = self.tasks.insert(key.clone(), after) else { return Ok(()) };
                if before.is_some_and(|before| after.is_none_or(|after| after >= before)) {
                    return Ok(());
                }
                violation(
                    "a task's state never goes back",
                    format!("{key:?} went from {before:?} to {after:?}"),
                )
            }
            Some(KeyFamily::Fence) => {
                let before = self.fences.get(key);
                let after = FenceRecord::from_bytes(event.kv.value.clone()).ok();
                let Some(risen) =
                    after.filter(|after| before.is_none_or(|before| after.term > before.term))
                else {
                    return violation(
                        "a fence never falls",
                        format!("{key:?} went from {before:?} to {after:?}"),
                    );
                };
                self.fences.insert(key.clone(), risen);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_types::KeyValue;

    use super::*;

    /// Whether a key may have these values in turn. `None` deletes it.
    fn passes(key: &'static str, values: &[Option<Bytes>]) -> bool {
        let mut check = ProgressCheck::default();
        values.iter().all(|value| {
            let kind = if value.is_some() { EventKind::Put } else { EventKind::Delete };
            let kv = KeyValue {
                key: key.into(),
                value: value.clone().unwrap_or_default(),
                ..KeyValue::default()
            };
            check.changed(&Event { kind, kv, prev: None }).is_ok()
        })
    }

    #[test]
    fn a_task_only_moves_forward() {
        let status = |state| Some(TaskStatus::new(state, SystemTime::UNIX_EPOCH).to_bytes());
        let (running, complete) = (|| status(TaskState::Running), || status(TaskState::Complete));
        assert!(passes("_rk/s/1", &[running(), running(), complete(), None]));
        assert!(!passes("_rk/s/1", &[complete(), running()]), "it runs again");
        assert!(!passes("_rk/s/1", &[complete(), None, complete()]), "it returns");
    }

    #[test]
    fn a_fence_only_rises() {
        let term = |term| Some(FenceRecord { term, is_closed: false }.to_bytes());
        assert!(passes("_rk/f/a", &[term(1), term(3)]));
        assert!(!passes("_rk/f/a", &[term(3), term(1)]), "it falls");
        assert!(!passes("_rk/f", &[term(3), None]), "it vanishes");
    }
}
