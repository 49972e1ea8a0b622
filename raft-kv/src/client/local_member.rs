//! The operations that are available only in a member's own process: reading its local state, and
//! sending requests on behalf of other callers.

use std::ops::Deref;
use std::sync::Arc;

use raft_kv_store::read;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::NotDone;
use raft_kv_types::{AlarmKind, Alert, Caller, Leadership, NodeId};
use tokio::sync::watch;

use super::client::{Client, ClientBackend};
use super::weak_service::WeakService;
use crate::member::health::metrics::MemberMetrics;
use crate::member::memory::Memory;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::memory_use::MemoryUse;
use crate::requests::opaque::Opaque;

/// The member that runs in this process, as returned by
/// [`Node::local`](crate::node::Node::local). It reports the member's local state without
/// contacting other members, and dereferences to a [`Client`] for ordinary requests.
///
/// If your program serves requests from its own users, send them with
/// [`on_behalf_of`](Self::on_behalf_of), so that the history records who asked for each change.
///
/// ```no_run
/// # async fn example(node: raft_kv::Node) -> Result<(), raft_kv::Error> {
/// let local = node.local();
/// if local.is_lagging() {
///     println!("this member may be behind the cluster");
/// }
///
/// local.on_behalf_of("alice").put("services/web", "replicas=3").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct LocalMember {
    pub(super) client: Client,
    pub(super) here: Opaque<WeakService>,
}

impl Deref for LocalMember {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl From<LocalMember> for Client {
    fn from(local: LocalMember) -> Self {
        local.client
    }
}

#[expect(
    clippy::manual_async_fn,
    reason = "a declared `Send` is not proved again by each caller; see `Opaque`"
)]
impl LocalMember {
    pub(crate) fn new(here: WeakService) -> Self {
        let here = Opaque::new(here);
        Self { client: Client::new(ClientBackend::Local(here.clone())), here }
    }

    /// Returns this member for a request that was received from `origin`.
    pub(crate) fn with_origin(mut self, origin: RequestOrigin) -> Self {
        self.client.origin = origin;
        self
    }

    /// Returns a client for ordinary requests that acts for the same caller.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns this member acting for another caller. Requests are then rejected unless that caller
    /// has permission for them.
    #[must_use]
    pub fn acting_as(mut self, caller: Caller) -> Self {
        self.client.origin.caller = caller;
        self
    }

    /// Returns this member with a reason for its changes; see [`Client::with_reason`].
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.client = self.client.with_reason(reason);
        self
    }

    /// Like [`unrestricted`](Self::unrestricted), but the history also records that the changes
    /// were made on behalf of `user`, which can be any name of up to 256 bytes. Because raft-kv has
    /// not verified this name, it is recorded separately from the name of a user who has logged in.
    pub fn on_behalf_of(&self, user: impl Into<String>) -> Client {
        let mut own = self.clone();
        Arc::make_mut(own.client.origin.annotation.get_or_insert_default()).on_behalf_of =
            user.into();
        own.unrestricted()
    }

    /// Returns a client that has all of this member's permissions, but whose changes are still
    /// attributed to the caller. Use it after you have checked the caller's permissions yourself.
    /// Its changes are rejected once the caller's node has been removed.
    pub fn unrestricted(&self) -> Client {
        let origin = self.origin();
        let mut annotation = origin.annotation().unwrap_or_default();
        if let Caller::User { name, .. } = &origin.caller {
            annotation.user.clone_from(name);
        }
        annotation.node = origin.node.or(annotation.node);

        let mut client = self.client.clone();
        client.origin =
            RequestOrigin { annotation: Some(Arc::new(annotation)), ..RequestOrigin::default() };
        client
    }

    /// Checks whether the caller may change the tasks and the state of an orchestrator.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if the caller may not.
    pub fn may_orchestrate(&self) -> impl Future<Output = Result<(), Error>> + Send {
        async move { self.here.service()?.access.may_orchestrate(self.origin(), self.timeout()).await }
    }

    /// Checks whether the caller is an administrator. Call this before any privileged operation of
    /// your own.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if the caller is not. The
    /// [common errors](Client#errors) for reads also apply.
    pub fn may_manage(&self) -> impl Future<Output = Result<(), Error>> + Send {
        async move { self.here.service()?.access.may_manage(self.origin(), self.timeout()).await }
    }

    /// The memory limit of this member, or the default once the member has stopped.
    pub fn memory(&self) -> Memory {
        self.here.service().map_or_else(|_| Memory::default(), |service| service.memory)
    }

    /// Returns the size and current use of each share of this member's memory. The list is empty
    /// once the member has stopped.
    pub fn memory_use(&self) -> Vec<MemoryUse> {
        self.here.service().map(|service| service.memory_use()).unwrap_or_default()
    }

    /// The same as [`Node::leadership`](crate::node::Node::leadership).
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.here.leadership()
    }

    /// The same as [`Node::watch_alerts`](crate::node::Node::watch_alerts).
    pub fn watch_alerts(&self) -> watch::Receiver<Vec<Alert>> {
        self.here.alerts.clone()
    }

    /// Returns the alarms in this member's own state, without contacting other members.
    ///
    /// # Errors
    /// Fails if the member has stopped.
    pub fn local_alarms(&self) -> Result<Vec<(NodeId, AlarmKind)>, Error> {
        self.here.service()?.member.read(read::alarms)
    }

    /// Whether this member may be further behind the cluster than its
    /// [`Tuning::max_lag`](crate::Tuning::max_lag) allows, or more than 5 seconds if that is not set.
    pub fn is_lagging(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.freshness.is_lagging())
    }

    /// Whether a write to this member's log has been in progress for at least two election
    /// timeouts.
    pub fn is_disk_stalled(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.runtime.is_log_stalled())
    }

    /// Returns the status and measurements of each controller that runs on this member.
    ///
    /// # Errors
    /// Fails if the member has stopped.
    pub fn controllers(&self) -> Result<Vec<raft_kv_orchestration::ControllerStatus>, Error> {
        Ok(self.here.service()?.member.orchestration.controllers())
    }

    /// Whether this member is a read replica. A replica is a learner in Raft, but it serves all
    /// requests.
    pub fn is_replica(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.runtime.is_replica())
    }

    /// Returns the durations, proposals and traffic that this member has measured since it started.
    ///
    /// # Errors
    /// Fails if the member is shutting down or has stopped.
    pub async fn metrics(&self) -> Result<MemberMetrics, Error> {
        self.here.service()?.member.metrics().await
    }

    /// Whether the certificate of `node` has been revoked, according to this member's own state.
    ///
    /// # Errors
    /// The errors that any read can return.
    pub(crate) fn is_node_removed(&self, node: NodeId) -> Result<bool, Error> {
        let member = &self.here.service()?.member;
        let standing = member.read(|view| raft_kv_store::read::standing(view, node))?;
        Ok(standing == raft_kv_types::NodeStanding::Removed)
    }

    /// Returns the latest count of objects, tasks and workers, or `None` unless this member is the
    /// leader and has counted them.
    pub fn last_counts(&self) -> Option<raft_kv_orchestration::ObjectCounts> {
        self.here.service().ok()?.member.orchestration.leader_counts.lock().clone()
    }

    pub(crate) fn set_counts(&self, counts: Option<raft_kv_orchestration::ObjectCounts>) {
        if let Ok(service) = self.here.service() {
            *service.member.orchestration.leader_counts.lock() = counts;
        }
    }
}

impl std::fmt::Debug for LocalMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalMember")
    }
}
