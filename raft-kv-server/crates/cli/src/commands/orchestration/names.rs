//! Translates between the names that operators use and the IDs that tasks and alerts store.

use std::collections::BTreeMap;

use raft_kv::orchestration::{Alert, ObjectBy, Page};
use raft_kv::{Error, NodeId};

use super::ClusterOrchestrator;
use crate::failure::Failure;

/// The kind of the objects that tasks usually belong to.
pub(super) const SERVICE: &str = "service";

/// The names of services and workers, to which tasks and alerts refer only by ID.
#[derive(Default)]
pub(super) struct Names {
    services: BTreeMap<String, String>,
    workers: BTreeMap<NodeId, String>,
}

impl Names {
    pub(super) async fn read(orchestrator: &ClusterOrchestrator) -> Result<Self, Error> {
        let services = orchestrator.objects(SERVICE, ObjectBy::All, Page::all());
        match tokio::try_join!(services, orchestrator.workers(Page::all())) {
            Ok((services, workers)) => Ok(Self {
                services: services
                    .items
                    .into_iter()
                    .map(|service| (service.key.id, service.name))
                    .collect(),
                workers: workers.items.into_iter().map(|worker| (worker.id, worker.name)).collect(),
            }),
            // A user who can read only tasks sees IDs.
            Err(Error::Rejected(raft_kv::Rejection::Auth(_))) => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn service<'a>(&'a self, id: &'a str) -> &'a str {
        self.services.get(id).map_or(id, String::as_str)
    }

    pub(super) fn worker(&self, id: NodeId) -> String {
        self.workers
            .get(&id)
            .filter(|name| !name.is_empty())
            .cloned()
            .unwrap_or_else(|| id.to_string())
    }

    /// Returns the name of the worker or service whose ID is the subject of an alert.
    pub(super) fn subject(&self, subject: &str) -> String {
        match self.workers.keys().find(|id| id.to_string() == subject) {
            Some(id) => self.worker(*id),
            None => self.service(subject).to_owned(),
        }
    }

    /// Returns the ID of the service or worker named `given` that is the subject of one of
    /// `alerts`. If there is none, returns `given` itself.
    pub(super) fn id_of(&self, given: &str, alerts: &[Alert]) -> Result<String, Failure> {
        let services = self.services.iter().map(|(id, name)| (id.clone(), name));
        let all = services.chain(self.workers.iter().map(|(id, name)| (id.to_string(), name)));
        let has_alert = |id: &String| alerts.iter().any(|alert| alert.subject == *id);
        let named = all.filter(|(_, name)| *name == given).map(|(id, _)| id);
        let mut ids: Vec<String> = named.filter(has_alert).collect();

        if ids.len() > 1 {
            let ids = ids.join(", ");
            return Err(Failure::usage(format!(
                "{given:?} is ambiguous; use one of the IDs {ids}"
            )));
        }
        Ok(ids.pop().unwrap_or_else(|| given.to_owned()))
    }
}
