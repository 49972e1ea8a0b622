//! How services are stored. A deployment is one rollback point and one transaction.

use std::collections::BTreeMap;
use std::time::SystemTime;

use raft_kv::history::{NewPoint, RollbackPoint};
use raft_kv::orchestration::{Clock, Index, Kind, ObjectBy, Orchestrator, SystemClock, Typed};
use raft_kv::{Client, Error, Rejection};

use crate::compose::Service;

/// The tasks and state in this manager's own member.
pub type Store = Orchestrator<Client, SystemClock>;

impl Kind for Service {
    const NAME: &str = "service";

    fn index(&self, index: &mut Index) {
        index.add("project", &self.project);
    }
}

/// Replaces the services of a project, after it has created a rollback point. Returns the name of the point, or
/// `None` if there was nothing to change.
pub async fn deploy(
    store: &Store,
    project: &str,
    services: BTreeMap<String, Service>,
) -> Result<Option<String>, Error> {
    let now = store.clock().now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    let point = format!("{}{now:013}-{:04x}", point_prefix(project), store.clock().random() & 0xffff);
    let before = by_name(store.list(ObjectBy::index("project", project)).await?);
    let mut wanted = BTreeMap::new();
    for (name, service) in services {
        let name = format!("{project}_{name}");
        let new = Service { project: project.into(), point: point.clone(), ..service };
        // An unchanged service keeps its previous rollback point.
        let unchanged =
            before.get(&name).filter(|old| Service { point: point.clone(), ..(*old).clone() } == new);
        wanted.insert(name, unchanged.cloned().unwrap_or(new));
    }
    if wanted == before {
        return Ok(None);
    }
    let new = NewPoint::default().comment("before a deployment of the example orchestrator");
    store.store().point_create(&point, new).await?;
    replace(store, project, &wanted).await?;
    Ok(Some(point))
}

/// Restores the services of a project from a rollback point. The default is the point before the
/// latest deployment. Returns the name of the point and the number of changed services.
pub async fn roll_back(
    store: &Store,
    project: &str,
    point: Option<String>,
) -> Result<(String, usize), Error> {
    let matches = |found: &RollbackPoint| match &point {
        Some(point) => found.name == *point,
        None => found.name.starts_with(&point_prefix(project)),
    };
    let none = || Rejection::invalid("rollback", format!("there is no rollback point for {project:?}"));
    // The points are sorted by name, so the latest one is the last.
    let point = store.store().points().await?.1.points.into_iter().rfind(matches).ok_or_else(none)?;
    let then = by_name(store.list_at(ObjectBy::index("project", project), point.revision).await?);
    Ok((point.name, replace(store, project, &then).await?))
}

/// Changes the number of tasks of a service.
pub async fn scale(store: &Store, name: &str, replicas: u64) -> Result<(), Error> {
    let scale = store.transact(async |tx| {
        let none = || Rejection::invalid("service", format!("{name:?} does not exist"));
        let service = tx.named::<Service>(name).await?.ok_or_else(none)?;
        let scaled = service.spec.scaled(replicas).map_err(|why| Rejection::invalid("replicas", why))?;
        tx.save(name, &scaled).await
    });
    scale.await.map(drop)
}

/// Gives a project exactly these services. Returns the number of changed ones.
async fn replace(store: &Store, project: &str, wanted: &BTreeMap<String, Service>) -> Result<usize, Error> {
    let replace = store.transact(async |tx| {
        let mut before = by_name(tx.list(ObjectBy::index("project", project)).await?);
        let mut changed = 0;
        for (name, service) in wanted {
            changed += usize::from(before.remove(name).as_ref() != Some(service));
            tx.save(name, service).await?;
        }
        for name in before.keys() {
            tx.remove::<Service>(name).await?;
        }
        Ok(changed + before.len())
    });
    replace.await
}

fn by_name(services: Vec<Typed<Service>>) -> BTreeMap<String, Service> {
    services.into_iter().map(|service| (service.name, service.spec)).collect()
}

/// The beginning of the names of all rollback points of a project. Names of projects contain no dot.
fn point_prefix(project: &str) -> String {
    format!("deploy-{project}.")
}
