//! The status of a fleet: the counts of its objects, tasks and workers, and its controllers.

use raft_kv_formats::messages::call;
use raft_kv_orchestration::{ObjectCounts, Orchestrator, fence_terms};

use super::SystemClock;
use crate::internal_limits::MAX_TASKS_COUNTED_ON_REQUEST;
use crate::{Client, Error, RangeRequest};

/// The result of [`Client::fleet_status`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct FleetStatus {
    /// The numbers of objects, tasks and workers. If there are more than
    /// [`MAX_TASKS_COUNTED_ON_REQUEST`] tasks, these are the leader's most recent counts, which can
    /// be several minutes old.
    pub counts: ObjectCounts,
    /// The controllers, ordered by name. There is one controller for each fence.
    pub controllers: Vec<KnownController>,
}

/// A controller that is running, or has run before.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
#[non_exhaustive]
pub struct KnownController {
    /// The controller's name, which is also the name of its fence.
    pub name: String,
    /// Where the controller runs. If it runs in the leader's process, this is the leader's name.
    /// Otherwise, it is the value proclaimed by the winner of the election with the same name,
    /// provided that the winner has acquired the fence. `None` if neither applies.
    pub runs_on: Option<String>,
}

impl Client {
    /// Counts the objects, tasks and workers, and finds the controllers. Requires the permission to
    /// read all keys below `_rk/`.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn fleet_status(&self) -> Result<FleetStatus, Error> {
        let leader = self.send(call::AskLeader).await?.body;
        let is_large = |counts: &ObjectCounts| {
            counts.tasks.values().sum::<u64>() > MAX_TASKS_COUNTED_ON_REQUEST
        };
        let counts = match leader.counts.filter(is_large) {
            Some(counts) => counts,
            None => Orchestrator::new(self.clone(), SystemClock).counts().await?,
        };

        let mut controllers = Vec::new();
        for (name, term) in fence_terms(self).await? {
            let runs_on = if leader.controllers.contains(&name) {
                Some(format!("member {}", leader.name))
            } else {
                self.winner(&name, term).await?
            };
            controllers.push(KnownController { name, runs_on });
        }
        Ok(FleetStatus { counts, controllers })
    }

    /// The candidate of an election whose key was created at the revision `term`.
    async fn winner(&self, election: &str, term: u64) -> Result<Option<String>, Error> {
        let revision = term.cast_signed();
        let request = RangeRequest {
            min_create_revision: revision,
            max_create_revision: revision,
            ..RangeRequest::prefix(format!("{election}/")).limit(1)
        };
        let response = match self.range(request).await {
            Err(Error::Rejected(_)) => return Ok(Some("a manager that you may not see".into())),
            found => found?.body.kvs.pop(),
        };

        let name = |kv: crate::KeyValue| if kv.value.is_empty() { kv.key } else { kv.value };
        Ok(response.map(|kv| raft_kv_types::readable(&name(kv))))
    }
}
