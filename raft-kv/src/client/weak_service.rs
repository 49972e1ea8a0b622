//! The weak reference through which clients reach the member in this process. Clients do not keep
//! the member alive. Once it has stopped, its data directory is free, and the remaining clients
//! receive the reason as an error.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_kv_types::error::Error;
use raft_kv_types::{Alert, Leadership};
use tokio::sync::watch;

use crate::member::health::background_tasks::TaskRegistry;
use crate::member::health::freshness::Freshness;
use crate::requests::context::Service;

/// Reference to a member that may have ended.
pub(crate) struct WeakService {
    service: Weak<Service>,
    ended: watch::Receiver<Option<Error>>,
    leadership: watch::Receiver<Leadership>,
    auth_changes: watch::Receiver<u64>,
    pub(super) alerts: watch::Receiver<Vec<Alert>>,
    pub(super) tasks: Arc<TaskRegistry>,
    pub(super) freshness: Arc<Freshness>,
    pub(super) election_timeout: Duration,
    pub(super) request_timeout: Duration,
}

impl WeakService {
    pub(crate) fn new(service: &Arc<Service>) -> Self {
        let runtime = &service.member.runtime;
        Self {
            service: Arc::downgrade(service),
            ended: runtime.ended(),
            leadership: runtime.leadership(),
            auth_changes: runtime.auth_changes(),
            alerts: service.member.alerts.subscribe(),
            tasks: service.member.tasks.clone(),
            freshness: service.member.freshness.clone(),
            election_timeout: runtime.election_timeout(),
            request_timeout: runtime.request_timeout(),
        }
    }

    /// The member, for the duration of one request.
    ///
    /// # Errors
    /// [`Error::Stopped`], because no later request can succeed either.
    pub(crate) fn service(&self) -> Result<Arc<Service>, Error> {
        let is_present = |service: &Arc<Service>| !service.is_gone.load(Ordering::Relaxed);
        self.service.upgrade().filter(is_present).ok_or_else(|| match &*self.ended.borrow() {
            Some(failure @ Error::Stopped(_)) => failure.clone(),
            _ => Error::Stopped("this client's member was shut down or dropped".into()),
        })
    }

    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    pub(crate) fn auth_changes(&self) -> watch::Receiver<u64> {
        self.auth_changes.clone()
    }
}
