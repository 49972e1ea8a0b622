//! The console's cache of an orchestrator's objects, tasks, workers and alerts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv::history::{Attribution, HistoryRequest};
use raft_kv::orchestration::{
    Alert, AlertKind, FleetStatus, Object, ObjectBy, Orchestrator, Page, Replicas, SlotFailures,
    SystemClock, Task, TaskBy, Worker,
};
use raft_kv::serving::limits::{MAX_TASKS_COUNTED_ON_REQUEST, ORCHESTRATION_PREFIX};
use raft_kv::{Client, KeyRange, NodeId};
use tokio::sync::Mutex;

use crate::failure::Failure;

/// How long cached data is shown before it is read again.
const MAX_AGE: Duration = Duration::from_secs(4);
/// The number of recently changed objects that are shown.
const DEPLOYMENTS: usize = 10;

/// The most recently read [`Orchestration`], and the time at which it was read. Reading 10,000
/// tasks is slow enough that all pages should share the result.
#[derive(Default)]
pub struct TaskCache(Mutex<Option<(Instant, Arc<Orchestration>)>>);

/// The orchestrator's data that the console shows. It is assembled from several reads, so its parts
/// may come from different revisions.
#[derive(Default)]
pub struct Orchestration {
    pub fleet: FleetStatus,
    /// All tasks, or none if there are too many to list.
    pub tasks: Vec<Task>,
    pub has_all_tasks: bool,
    /// The failed tasks that were deleted, by service and slot.
    pub failures: BTreeMap<(String, u64), SlotFailures>,
    pub workers: BTreeMap<NodeId, Worker>,
    /// The objects that tasks can belong to, by ID.
    pub objects: BTreeMap<String, Object>,
    /// The active alerts about workers, tasks and objects.
    pub alerts: Vec<Alert>,
    /// The most recently changed objects, each with the author of its last change.
    pub deployments: Vec<(Object, Option<Attribution>)>,
}

impl Orchestration {
    pub fn worker_of(&self, task: &Task) -> Option<&Worker> {
        self.workers.get(&task.node?)
    }

    pub fn replicas_of(&self, service: &str) -> Option<Replicas> {
        self.fleet.counts.services.get(service).copied()
    }

    /// Returns the cause of a service's active alert, if it has one.
    pub fn problem_of(&self, id: &str) -> Option<AlertKind> {
        self.alerts.iter().find(|alert| alert.subject == id).map(|alert| alert.kind)
    }

    /// Returns the name of a service, or its ID if the service was deleted.
    pub fn service_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.objects.get(id).map_or(id, |object| &object.name)
    }
}

impl TaskCache {
    /// Returns the cached data, or reads it again if it is older than `MAX_AGE`. The lock is held
    /// during the read, so that concurrent requests share its result.
    pub async fn get(&self, client: &Client) -> Result<Arc<Orchestration>, Failure> {
        let mut cached = self.0.lock().await;
        if let Some((_, state)) = cached.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
            return Ok(state.clone());
        }

        let orchestrator = Orchestrator::new(client.clone(), SystemClock);
        let (fleet, workers, failures) = tokio::try_join!(
            client.fleet_status(),
            orchestrator.workers(Page::all()),
            orchestrator.deleted_failures(),
        )?;

        let has_all_tasks =
            fleet.counts.tasks.values().sum::<u64>() <= MAX_TASKS_COUNTED_ON_REQUEST;
        let tasks = if has_all_tasks {
            orchestrator.tasks(TaskBy::All, Page::all()).await?.items
        } else {
            Vec::new()
        };

        let mut objects = Vec::new();
        for kind in fleet.counts.objects.keys() {
            objects.extend(orchestrator.objects(kind, ObjectBy::All, Page::all()).await?.items);
        }

        objects.sort_by_key(|object| -object.version);
        let mut deployments = Vec::new();
        for object in objects.iter().take(DEPLOYMENTS) {
            let request = HistoryRequest::new(KeyRange::prefix(ORCHESTRATION_PREFIX))
                .revision(object.version)
                .limit(1);
            let change = client.history(request).await?.body.changes.pop();
            deployments.push((object.clone(), change.and_then(|change| change.by)));
        }

        let workers = workers.items.into_iter().map(|worker| (worker.id, worker)).collect();
        // Objects of different kinds can share an ID, and a task then refers to the service.
        // Services are sorted last so that they replace the others in the map.
        objects.sort_by_key(|object| object.key.kind == "service");
        let objects = objects.into_iter().map(|object| (object.key.id.clone(), object)).collect();

        let mut alerts = client.alerts().await?;
        alerts.retain(|alert| alert.kind.is_stored());

        let state = Arc::new(Orchestration {
            fleet,
            tasks,
            has_all_tasks,
            failures,
            workers,
            objects,
            alerts,
            deployments,
        });
        *cached = Some((Instant::now(), state.clone()));
        Ok(state)
    }
}
