//! Stores the orchestrator's state with the typed layer of the crate. Services are objects. A
//! deployment is one rollback point and one transaction. The leader's copy of the state is kept
//! current with a queue of changed keys.
//!
//! No other module knows how the state is stored.

use std::collections::BTreeMap;
use std::time::SystemTime;

use raft_kv::orchestration::{
    Change, Changed, Clock, NodeRecord, Object, ObjectBy, ObjectKey, Orchestrator, Page, QueueItem,
    SystemClock, Task, TaskBy,
};
use raft_kv::{Client, Error, NewPoint, Rejection, RollbackPoint};

use crate::compose::Service;
use crate::schedule::ClusterState;

/// The typed layer on this manager's own member.
pub type Layer = Orchestrator<Client, SystemClock>;

const KIND: &str = "service";
/// The label of a service that names its project.
const PROJECT: &str = "project";
/// The maximum number of changes in one transaction.
const BATCH: usize = 32;

/// Services with their objects, by name.
pub async fn services(
    layer: &Layer,
    by: ObjectBy,
    page: Page,
) -> Result<BTreeMap<String, (Object, Service)>, Error> {
    let objects = layer.objects(KIND, by, page).await?.items;
    let parsed = objects.into_iter().map(|object| match serde_json::from_slice(&object.spec) {
        Ok(service) => Ok((object.name.clone(), (object, service))),
        Err(error) => Err(Rejection::invalid(format!("service {}", object.name), error.to_string()).into()),
    });
    parsed.collect()
}

pub async fn tasks(layer: &Layer) -> Result<Vec<Task>, Error> {
    Ok(layer.tasks(TaskBy::All, Page::all()).await?.items)
}

/// All workers that have joined and were not removed.
pub async fn nodes(layer: &Layer) -> Result<Vec<NodeRecord>, Error> {
    Ok(layer.nodes(Page::all()).await?.items)
}

impl ClusterState {
    /// Reads the objects that have changed according to the queue. `docs/src/orchestrate/tasks.md`
    /// describes the keys.
    pub async fn refresh(&mut self, layer: &Layer, look: QueueItem) -> Result<(), Error> {
        let QueueItem::Key(key) = look else {
            self.tasks = tasks(layer).await?.into_iter().map(|task| (task.id.clone(), task)).collect();
            self.refresh_nodes(layer).await?;
            return self.refresh_services(layer).await;
        };
        let key = String::from_utf8_lossy(&key);
        match key.split('/').collect::<Vec<_>>()[..] {
            ["_rk", "t" | "s", id] => match layer.task(id).await? {
                Some(task) => drop(self.tasks.insert(id.to_owned(), task)),
                None => drop(self.tasks.remove(id)),
            },
            ["_rk", "w", _] => self.refresh_nodes(layer).await?,
            ["_rk", "o", KIND, _] => self.refresh_services(layer).await?,
            // Indexes, alerts and sessions.
            _ => {}
        }
        Ok(())
    }

    async fn refresh_nodes(&mut self, layer: &Layer) -> Result<(), Error> {
        self.nodes = nodes(layer).await?.into_iter().map(|node| (node.id, node)).collect();
        Ok(())
    }

    async fn refresh_services(&mut self, layer: &Layer) -> Result<(), Error> {
        let stored = services(layer, ObjectBy::All, Page::all()).await?;
        self.services = stored.into_iter().map(|(name, (_, service))| (name, service)).collect();
        Ok(())
    }

    /// Applies changes, and updates the copy with the results, so that no decision is made twice.
    /// Fails if the store has changed in the meantime; the whole state must then be read again.
    pub async fn apply(&mut self, layer: &Layer, changes: &[Change]) -> Result<(), Error> {
        for changes in changes.chunks(BATCH) {
            for (change, changed) in changes.iter().zip(layer.batch(changes.to_vec()).await?.1) {
                match (change, changed) {
                    (_, Changed::Task(task)) => drop(self.tasks.insert(task.id.clone(), task)),
                    (Change::DeleteTask(id), _) => drop(self.tasks.remove(id)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Rolls back a failed deployment, unless there was a newer one.
    pub async fn roll_back(&mut self, layer: &Layer, name: &str) -> Result<(), Error> {
        let known = self.services.get(name).cloned();
        self.refresh_services(layer).await?;
        if let Some(service) = known.filter(|known| self.services.get(name) == Some(known)) {
            tracing::warn!(name, service.point, "the deployment failed and is rolled back");
            roll_back(layer, &service.project, Some(service.point)).await?;
        }
        self.refresh_services(layer).await
    }
}

/// Replaces the services of a project. Creates a rollback point and then applies all changes in one
/// transaction. Returns the name of the point, or `None` if there was nothing to change.
pub async fn deploy(
    layer: &Layer,
    project: &str,
    services: BTreeMap<String, Service>,
) -> Result<Option<String>, Error> {
    let now = layer.clock().now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    let point = format!("{}{now:013}-{:04x}", point_prefix(project), layer.clock().random() & 0xffff);
    let service = |(name, service): (String, Service)| {
        let (project, point) = (project.to_owned(), point.clone());
        (format!("{project}_{name}"), Service { project, point, ..service })
    };
    let changes = changes_to(layer, project, services.into_iter().map(service).collect()).await?;
    if changes.is_empty() {
        return Ok(None);
    }
    let new = NewPoint::default().comment("before a deployment of the example orchestrator");
    layer.store().point_create(&point, new).await?;
    layer.batch(changes).await?;
    Ok(Some(point))
}

/// Restores the services of a project from a rollback point. The default is the point before the
/// latest deployment. Returns the name of the point and the number of changed services.
pub async fn roll_back(
    layer: &Layer,
    project: &str,
    point: Option<String>,
) -> Result<(String, usize), Error> {
    let prefix = point_prefix(project);
    let matches = |found: &RollbackPoint| match &point {
        Some(point) => found.name == *point,
        None => found.name.starts_with(&prefix),
    };
    let none = || Rejection::invalid("rollback", format!("there is no rollback point for {project:?}"));
    // The points are sorted by name, so the latest one is the last.
    let point = layer.store().points().await?.1.points.into_iter().rfind(matches).ok_or_else(none)?;
    let then = services(layer, in_project(project), Page::at(point.revision)).await?;
    let then = then.into_iter().map(|(name, (_, service))| (name, service)).collect();
    let changes = changes_to(layer, project, then).await?;
    let count = changes.len();
    layer.batch(changes).await?;
    Ok((point.name, count))
}

/// The beginning of the names of all rollback points of a project. Names of projects contain no dot.
fn point_prefix(project: &str) -> String {
    format!("deploy-{project}.")
}

fn in_project(project: &str) -> ObjectBy {
    ObjectBy::Label(PROJECT.to_owned(), project.to_owned())
}

/// The changes after which a project has exactly these services.
async fn changes_to(
    layer: &Layer,
    project: &str,
    mut wanted: BTreeMap<String, Service>,
) -> Result<Vec<Change>, Error> {
    let mut changes = Vec::new();
    for (name, (object, service)) in services(layer, in_project(project), Page::all()).await? {
        match wanted.remove(&name) {
            None => changes.push(Change::Delete(object.key, object.version)),
            // An unchanged service keeps its previous rollback point.
            Some(new) if Service { point: service.point.clone(), ..new.clone() } == service => {}
            Some(new) => changes.push(Change::Update(with_spec(object, &new))),
        }
    }
    for (name, service) in wanted {
        let object = Object::new(ObjectKey::new(KIND, name.as_str()), name, "");
        let object = object.labels(vec![(PROJECT.to_owned(), project.to_owned())]);
        changes.push(Change::Create(with_spec(object, &service)));
    }
    Ok(changes)
}

/// Changes the number of tasks of a service.
pub async fn scale(layer: &Layer, name: &str, replicas: u64) -> Result<(), Error> {
    let none = || Rejection::invalid("service", format!("{name:?} does not exist"));
    let found = services(layer, ObjectBy::All, Page::all()).await?.remove(name);
    let (object, service) = found.ok_or_else(none)?;
    let service = service.scaled(replicas).map_err(|why| Rejection::invalid("replicas", why))?;
    layer.update(with_spec(object, &service)).await.map(drop)
}

fn with_spec(mut object: Object, service: &Service) -> Object {
    object.spec = serde_json::to_vec(service).expect("text as JSON").into();
    object
}
