//! Checks that a dead worker is reported in time. Once its session has expired, it must not stay
//! `ready` while the cluster is working.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_orchestration::{WorkerState, node_of};
use raft_kv_types::{Event, EventKind, KeyFamily};

use super::{CheckResult, violation};

/// How long a worker without a session may stay ready while the cluster works without interruption.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The workers, by the last part of their keys.
#[derive(Debug, Default)]
pub struct WorkerCheck {
    /// The workers that are reported as ready.
    pub ready: BTreeSet<Bytes>,
    sessions: BTreeSet<Bytes>,
    /// For each dead worker, the time since which the cluster could have reported it.
    due: BTreeMap<Bytes, Duration>,
}

/// Whether this change of a worker's record leaves it in `state`.
pub fn has_state(event: &Event, state: WorkerState) -> bool {
    node_of(&event.kv).is_ok_and(|node| node.state == state)
}

impl WorkerCheck {
    /// Records a change to a key.
    pub fn changed(&mut self, event: &Event) {
        let key = &event.kv.key;
        let (set, contains) = match KeyFamily::of(key) {
            Some(KeyFamily::Worker) => (&mut self.ready, has_state(event, WorkerState::Ready)),
            Some(KeyFamily::Session) => (&mut self.sessions, event.kind == EventKind::Put),
            _ => return,
        };

        let worker = key.slice(key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)..);
        self.due.remove(&worker);
        if contains {
            set.insert(worker);
        } else {
            set.remove(&worker);
        }
    }

    /// Must be called regularly. `has_worked` says whether the cluster has been able to serve
    /// requests since the last call.
    pub fn check(&mut self, now: Duration, has_worked: bool) -> CheckResult {
        if !has_worked {
            self.due.clear();
        }

        for worker in self.ready.difference(&self.sessions) {
            let since = *self.due.entry(worker.clone()).or_insert(now);
            if now > since + TIMEOUT {
                let detail =
                    format!("{worker:?} is still ready, but has had no session since {since:?}");
                return violation("a dead worker is reported in time", detail);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::KeyValue;

    use super::*;

    #[test]
    fn only_time_without_a_session_counts_in_which_the_cluster_works() {
        let session = |kind| Event {
            kind,
            kv: KeyValue { key: "_rk/a/1".into(), ..KeyValue::default() },
            prev: None,
        };
        let mut workers = WorkerCheck { ready: ["/1".into()].into(), ..WorkerCheck::default() };
        workers.changed(&session(EventKind::Put));
        workers.check(TIMEOUT * 2, true).unwrap();
        workers.changed(&session(EventKind::Delete));
        workers.check(TIMEOUT * 4, true).unwrap();
        workers.check(TIMEOUT * 6, false).unwrap();
        workers.check(TIMEOUT * 7, true).unwrap();
        assert!(workers.check(TIMEOUT * 8, true).is_err());
    }
}
