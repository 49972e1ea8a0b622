//! What only works in the process of a member: its local state, many watches at once, and requests
//! on behalf of other callers.

use std::ops::Deref;
use std::sync::Arc;

use raft_kv_formats::info::BackgroundFailure;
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
use crate::service::access::origin::RequestOrigin;
use crate::service::memory_use::MemoryUse;
use crate::service::node::Node;
use crate::service::opaque::Opaque;

/// The member that runs in this process, as returned by
/// [`Node::local`](crate::service::node::Node::local). It reports the member's local state without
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
    pub(super) fn new(here: WeakService) -> Self {
        let here = Opaque::new(here);
        Self { client: Client::new(ClientBackend::Local(here.clone())), here }
    }

    /// The client for ordinary requests, with the same caller.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The same member acting for another caller: requests that this caller has no permission for
    /// are rejected.
    #[must_use]
    pub fn acting_as(mut self, caller: Caller) -> Self {
        self.client.origin.caller = caller;
        self
    }

    /// The same member with a reason for its changes; see [`Client::with_reason`].
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.client = self.client.with_reason(reason);
        self
    }

    /// Like [`unrestricted`](Self::unrestricted), and the history records that the caller acts for
    /// `user`. That is any name of up to 256 bytes. It is kept apart from a login, because nothing
    /// has verified it.
    pub fn on_behalf_of(&self, user: impl Into<String>) -> Client {
        let mut own = self.clone();
        Arc::make_mut(own.client.origin.annotation.get_or_insert_default()).on_behalf_of =
            user.into();
        own.unrestricted()
    }

    /// A client with all permissions of this member, whose changes still have the caller as their
    /// author. Use it after you have checked the caller's permissions yourself. Its changes are
    /// rejected once the caller's node has been removed.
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
    /// [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if not.
    pub fn may_orchestrate(&self) -> impl Future<Output = Result<(), Error>> + Send {
        async move { self.here.service()?.access.may_orchestrate(self.origin(), self.timeout()).await }
    }

    /// Checks whether the caller is an administrator. Needed before operations that do not check it
    /// themselves.
    ///
    /// # Errors
    /// [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if not, and see [`Error`].
    pub fn may_manage(&self) -> impl Future<Output = Result<(), Error>> + Send {
        async move { self.here.service()?.access.may_manage(self.origin(), self.timeout()).await }
    }

    /// The memory limit of this member, or the default once the member has stopped.
    pub fn memory(&self) -> Memory {
        self.here.service().map_or_else(|_| Memory::default(), |service| service.memory)
    }

    /// The size and the use of each share of this member's memory; empty once it has stopped.
    pub fn memory_use(&self) -> Vec<MemoryUse> {
        self.here.service().map(|service| service.memory_use()).unwrap_or_default()
    }

    /// Role, term and leader, as they change: see
    /// [`Node::leadership`](crate::service::node::Node::leadership).
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.here.leadership()
    }

    /// The alarms in this member's state, without contacting other members.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn local_alarms(&self) -> Result<Vec<(NodeId, AlarmKind)>, Error> {
        self.here.service()?.member.read(read::alarms)
    }

    /// Whether this member may be further behind the cluster than its
    /// [`Tuning::max_lag`](crate::Tuning::max_lag) allows, or than
    /// [`MAX_STREAM_LAG`](crate::limits::MAX_STREAM_LAG) if that is not set.
    pub fn is_lagging(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.freshness.is_lagging())
    }

    /// Whether this member's disk has not completed a write of the log for two election timeouts.
    pub fn is_disk_stalled(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.runtime.is_log_stalled())
    }

    /// What the controllers of this member have measured.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn controllers(&self) -> Result<Vec<raft_kv_orchestration::ControllerStatus>, Error> {
        Ok(self.here.service()?.member.controller_statuses())
    }

    /// On the leader: the members whose keys differ from those of others, with the text of the
    /// alert.
    pub(crate) fn differing_members(&self) -> std::collections::BTreeMap<NodeId, String> {
        self.here
            .service()
            .map(|service| service.member.differing_members.lock().clone())
            .unwrap_or_default()
    }

    /// On the leader: the limit on what rollback points keep, in bytes, while they are near it.
    pub(crate) fn points_near_limit(&self) -> Option<u64> {
        *self.here.service().ok()?.member.points_near_limit.lock()
    }

    /// Whether this member is a read replica. For Raft it is a learner, but it serves all requests.
    pub fn is_replica(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.runtime.is_replica())
    }

    /// What this member has measured since it started: durations, proposals and traffic.
    ///
    /// # Errors
    /// [`NotDone::ShuttingDown`], [`Error::Stopped`].
    pub async fn metrics(&self) -> Result<MemberMetrics, Error> {
        self.here.service()?.member.metrics().await
    }

    /// The failing background tasks of another member.
    pub(crate) async fn failures_of(&self, id: NodeId) -> Result<Vec<BackgroundFailure>, Error> {
        self.here.service()?.member.failures_of(id).await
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

    pub(crate) fn set_counts(&self, counts: Option<raft_kv_orchestration::ObjectCounts>) {
        if let Ok(service) = self.here.service() {
            *service.member.fleet_counts.lock() = counts;
        }
    }

    /// Changes the alerts that [`unstored_alerts`](Client::unstored_alerts) returns, unless the
    /// member has ended.
    pub(crate) fn change_unstored_alerts(&self, change: impl FnOnce(&mut Vec<Alert>)) {
        if let Ok(service) = self.here.service() {
            change(&mut service.member.unstored_alerts.lock());
        }
    }
}

impl std::fmt::Debug for LocalMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalMember")
    }
}

impl Node {
    /// A client of the cluster through this member.
    pub fn client(&self) -> Client {
        self.local().into()
    }

    /// What only works in this process: local state, and requests on behalf of other callers.
    pub fn local(&self) -> LocalMember {
        LocalMember::new(WeakService::new(self.service()))
    }
}
