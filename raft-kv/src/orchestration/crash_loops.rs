//! Finds the services whose tasks keep failing. This module watches the tasks' status reports
//! instead of listing tasks, because managers delete tasks that have finished.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft_kv_orchestration::{ObjectKey, Orchestrator, TaskState, TaskStatus};
use raft_kv_types::codec::Wire;
use raft_kv_types::{Event, KeyFamily, WatchBatch};

use super::SystemClock;
use crate::client::Watch;
use crate::internal_limits::CRASH_LOOP_WINDOW;
use crate::{Client, Error, WatchRequest};

/// Number of failed tasks of one slot within `CRASH_LOOP_WINDOW` that make a crash loop.
const CRASH_LOOP_FAILURES: usize = 3;
/// How long one check may spend reading reports. The next check continues where it stopped.
const MAX_READING: Duration = Duration::from_millis(500);
/// If no report arrives for this long, the watch is assumed to have caught up.
const CAUGHT_UP_AFTER: Duration = Duration::from_millis(10);

/// The task failures that the leader has seen since its election.
#[derive(Default)]
pub(super) struct CrashLoops {
    reports: Option<Watch>,
    /// The recent failures, by service and slot.
    slots: BTreeMap<(String, u64), Failures>,
}

#[derive(Default)]
struct Failures {
    times: Vec<Instant>,
    last_error: String,
}

impl CrashLoops {
    /// Returns the ID of each service that is in a crash loop, with a description.
    pub(super) async fn check(
        &mut self,
        orchestrator: &Orchestrator<Client, SystemClock>,
    ) -> Result<Vec<(String, String)>, Error> {
        self.read_reports(orchestrator).await?;
        self.slots.retain(|_, failures| {
            failures.times.retain(|at| at.elapsed() < CRASH_LOOP_WINDOW);
            !failures.times.is_empty()
        });

        let mut found = BTreeMap::new();
        for ((id, slot), Failures { times, last_error }) in &self.slots {
            if times.len() >= CRASH_LOOP_FAILURES && !found.contains_key(id) {
                let service = orchestrator.object(&ObjectKey::new("service", id)).await?;
                let name = service.as_ref().map_or(id, |service| &service.name);
                found.insert(
                    id.clone(),
                    format!("the tasks of {name} #{slot} keep failing: {last_error}"),
                );
            }
        }
        Ok(found.into_iter().collect())
    }

    async fn read_reports(
        &mut self,
        orchestrator: &Orchestrator<Client, SystemClock>,
    ) -> Result<(), Error> {
        let mut reports = match self.reports.take() {
            Some(reports) => reports,
            None => {
                orchestrator.store().watch(WatchRequest::new(KeyFamily::TaskStatus.keys())).await?
            }
        };

        let began = Instant::now();
        while began.elapsed() < MAX_READING
            && let Ok(batch) = tokio::time::timeout(CAUGHT_UP_AFTER, reports.next()).await
        {
            let changes = match batch? {
                Some(WatchBatch::Changes(changes)) => changes,
                Some(WatchBatch::Part(change)) => vec![change],
                Some(WatchBatch::Progress(_)) => continue,
                Some(WatchBatch::Compacted(_)) | None => return Ok(()),
            };
            for change in changes {
                for event in change.events {
                    self.count(orchestrator, event).await?;
                }
            }
        }

        self.reports = Some(reports);
        Ok(())
    }

    async fn count(
        &mut self,
        orchestrator: &Orchestrator<Client, SystemClock>,
        event: Event,
    ) -> Result<(), Error> {
        // A deleted status has no value.
        if let Ok(status) = TaskStatus::from_bytes(event.kv.value.clone())
            && matches!(status.state, TaskState::Failed | TaskState::Rejected)
            && let Some(task) =
                raft_kv_orchestration::task_with_status(orchestrator.store(), &event.kv).await?
        {
            let failures = self.slots.entry((task.service, task.slot)).or_default();
            failures.times.push(Instant::now());
            failures.last_error = status.summary();
        }
        Ok(())
    }
}
