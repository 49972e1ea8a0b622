//! Stores services. A deployment creates one rollback point, and then changes the services in small
//! transactions. If a deployment is interrupted, running the same command again completes it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv::history::{NewPoint, RollbackPoint};
use raft_kv::orchestration::{Clock, Index, Kind, Listing, ObjectBy, Orchestrator, SystemClock};
use raft_kv::{Client, Error, Rejection};

use crate::compose::Service;

/// The maximum number of changes in one transaction.
const MAX_CHANGES_PER_TXN: usize = 32;
/// A rollback point keeps the history since its revision, so it must not stay forever.
const POINT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// The number of deployments, of all projects together, that can be rolled back.
const KEPT_POINTS: usize = 100;
const POINT_PREFIX: &str = "deploy-";

/// The tasks and state in this manager's own member.
pub type Store = Orchestrator<Client, SystemClock>;

impl Kind for Service {
    const NAME: &str = "service";
    const INDEXES: &[Index] =
        &[Index::new("project", "/project"), Index::replicas("/deploy/replicas")];
}

/// Creates a rollback point, and then replaces the services of a project. Returns the name of the
/// point, or `None` if there was nothing to change.
pub async fn deploy(
    store: &Store,
    project: &str,
    services: BTreeMap<String, Service>,
) -> Result<Option<String>, Error> {
    let now =
        store.clock().now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    let point =
        format!("{}{now:013}-{:04x}", point_prefix(project), store.clock().random() & 0xffff);

    let listed = store.list(ObjectBy::index("project", project)).await?;
    let is_valid = listed.invalid.is_empty();
    let before = by_name(listed);

    let mut wanted = BTreeMap::new();
    for (name, service) in services {
        let name = format!("{project}_{name}");
        let new = Service { project: project.into(), point: point.clone(), ..service };
        // An unchanged service keeps its previous rollback point.
        let unchanged = before
            .get(&name)
            .filter(|old| Service { point: point.clone(), ..(*old).clone() } == new);
        wanted.insert(name, unchanged.cloned().unwrap_or(new));
    }

    if is_valid && wanted == before {
        return Ok(None);
    }

    // Remove the oldest points, to make room for the new one.
    for old in points(store).await?.iter().rev().skip(KEPT_POINTS - 1) {
        match store.store().remove_point(&old.name).await {
            // Another deployment has removed it first.
            Ok(_) | Err(Error::Rejected(Rejection::ObjectNotFound { .. })) => {}
            Err(error) => return Err(error),
        }
    }

    let options = NewPoint::default()
        .comment("before a deployment of the example orchestrator")
        .expires(store.clock().now() + POINT_LIFETIME);
    store.store().create_point(&point, options).await?;
    replace(store, project, &wanted, None).await?;
    Ok(Some(point))
}

/// Restores the services of a project from a rollback point. The default is the point before the
/// latest deployment. Returns the name of the point and the number of changed services.
///
/// The `failed` service is restored last. If the leader changes halfway through, the next leader
/// therefore still sees the failure, and completes the rollback.
///
/// The `failed` service is restored last. Until then, it makes the next leader continue.
pub async fn roll_back(
    store: &Store,
    project: &str,
    point: Option<String>,
    failed: Option<&str>,
) -> Result<(String, usize), Error> {
    let matches = |found: &RollbackPoint| match &point {
        Some(point) => found.name == *point,
        None => found.name.starts_with(&point_prefix(project)),
    };
    let not_found =
        || Rejection::invalid("rollback", format!("there is no rollback point for {project:?}"));

    // The points are sorted by name, so the latest one is the last.
    let point = store
        .store()
        .points()
        .await?
        .body
        .points
        .into_iter()
        .rfind(matches)
        .ok_or_else(not_found)?;

    let mut earlier = store.list_at(ObjectBy::index("project", project), point.revision).await?;
    if let Some((_, error)) = earlier.invalid.pop() {
        return Err(error);
    }
    let earlier = by_name(earlier);
    Ok((point.name, replace(store, project, &earlier, failed).await?))
}

/// The rollback points of deployments, the oldest first.
pub async fn points(store: &Store) -> Result<Vec<RollbackPoint>, Error> {
    let mut points = store.store().points().await?.body.points;
    points.retain(|point| point.name.starts_with(POINT_PREFIX));
    points.sort_by_key(|point| point.revision);
    Ok(points)
}

/// Changes the number of tasks of a service.
pub async fn scale(store: &Store, name: &str, replicas: u64) -> Result<(), Error> {
    let scale = store.transact(async |tx| {
        let not_found = || Rejection::invalid("service", format!("{name:?} does not exist"));
        let service = tx.named::<Service>(name).await?.ok_or_else(not_found)?;
        let scaled =
            service.spec.scaled(replicas).map_err(|why| Rejection::invalid("replicas", why))?;
        tx.save(name, &scaled).await
    });
    scale.await.map(drop)
}

/// Makes `wanted` the project's only services, and returns how many services were changed. The
/// service named `last` is changed after all others.
async fn replace(
    store: &Store,
    project: &str,
    wanted: &BTreeMap<String, Service>,
    last: Option<&str>,
) -> Result<usize, Error> {
    let listed = store.list(ObjectBy::index("project", project)).await?;
    let invalid = Vec::from_iter(listed.invalid.iter().map(|(object, _)| object.name.clone()));
    let before = by_name(listed);

    let mut changed: Vec<&String> = wanted.keys().chain(before.keys()).collect();
    changed.retain(|name| before.get(*name) != wanted.get(*name));
    changed.extend(&invalid);
    changed.sort_by_key(|name| (Some(name.as_str()) == last, *name));
    changed.dedup();

    for names in changed.chunks(MAX_CHANGES_PER_TXN) {
        let change = store.transact(async |tx| {
            for name in names {
                match wanted.get(*name) {
                    Some(service) => tx.save(name, service).await.map(drop)?,
                    None => tx.remove::<Service>(name).await.map(drop)?,
                }
            }
            Ok::<_, Error>(())
        });
        change.await?;
    }
    Ok(changed.len())
}

fn by_name(services: Listing<Service>) -> BTreeMap<String, Service> {
    services.into_iter().map(|service| (service.name, service.spec)).collect()
}

/// Returns the prefix that the names of a project's rollback points share. It is unambiguous,
/// because a project's name cannot contain a dot.
fn point_prefix(project: &str) -> String {
    format!("{POINT_PREFIX}{project}.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose;
    use crate::variables::Variables;

    fn services(count: usize, command: usize) -> BTreeMap<String, Service> {
        let lines: String =
            (0..count).map(|number| format!("  s{number}: {{command: c{command}}}\n")).collect();
        compose::parse(&format!("services:\n{lines}"), &mut Variables::default()).unwrap().services
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn neither_many_deployments_nor_many_services_reach_a_limit() {
        let cluster = raft_kv::testing::cluster(1).await.unwrap();
        let store = cluster.node(0).orchestrator();
        for command in 0..KEPT_POINTS {
            deploy(&store, "shop", services(1, command)).await.unwrap();
        }
        let (shop, blog) = (services(1, KEPT_POINTS), services(1, 0));
        tokio::try_join!(deploy(&store, "shop", shop), deploy(&store, "blog", blog)).unwrap();
        deploy(&store, "blog", BTreeMap::new()).await.unwrap();

        for command in 0..2 {
            deploy(&store, "shop", services(500, command)).await.unwrap();
        }
        assert_eq!(points(&store).await.unwrap().len(), KEPT_POINTS);
        assert_eq!(roll_back(&store, "shop", None, None).await.unwrap().1, 500);
        deploy(&store, "shop", BTreeMap::new()).await.unwrap();
        assert_eq!(store.list::<Service>(ObjectBy::All).await.unwrap().len(), 0);
    }
}
