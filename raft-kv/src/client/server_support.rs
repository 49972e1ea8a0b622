//! The methods of [`LocalMember`] that only `raft-kv-server` needs. They exist only with the
//! feature `serving`, and can change in any release.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::Request;
use raft_kv_net::ClientCertificate;
use raft_kv_net::MemoryPool;
use raft_kv_store::read::RangeMeasure;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::NotDone;
use raft_kv_types::{
    AlarmRequest, AuthChange, CaRotation, Caller, Header, KeyCollector, KeyRange, KeyValue,
    MemberKind, MemberRecord, NodeId, RangeRequest, RangeResponse, Revision, TransferCounts,
};
use tokio::sync::watch;

use super::client::Client;
use super::local_member::LocalMember;
use crate::backup::export::Export;
use crate::error::BackupError;
use crate::member::health::background_tasks::BackgroundTasks;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::access::token_uses::TokenInUse;
use crate::requests::handlers::export::{ExportStream, SendBlock};
use crate::requests::handlers::watch_set::WatchSet;

/// An action that an administrator is about to take; see [`LocalMember::may_perform`].
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum AdminAction {
    AddMember { addr: String, is_learner: bool },
    UpdateMember(MemberRecord),
    PromoteMember(NodeId),
    RemoveMember { id: NodeId, force: bool },
    MoveLeader(NodeId),
    Alarm(AlarmRequest),
    Auth(AuthChange),
}

#[expect(
    clippy::manual_async_fn,
    reason = "a declared `Send` is not proved again by each caller; see `Opaque`"
)]
impl LocalMember {
    /// Returns the revision up to which the etcd API must treat `range` as compacted, if any; see
    /// [`Tuning::kubernetes_prefix`](crate::Tuning::kubernetes_prefix).
    ///
    /// # Errors
    /// The errors that any read can return.
    pub fn relist_revision(&self, range: &KeyRange) -> Result<Option<Revision>, Error> {
        self.here.service()?.member.read(|view| raft_kv_store::read::relist_revision(view, range))
    }

    /// Returns this member for requests that were received with `certificate`. The audit log names
    /// the certificate's node, and the requests count towards that node's share of the member's
    /// capacity. Once the node has been removed, they can no longer change anything.
    #[must_use]
    pub fn with_certificate(mut self, certificate: &ClientCertificate) -> Self {
        let RequestOrigin { caller, annotation, is_patient, .. } =
            std::mem::take(&mut self.client.origin);
        self.client.origin = RequestOrigin {
            annotation,
            is_patient,
            ..RequestOrigin::new(caller, Some(certificate))
        };
        self
    }

    /// Returns this member with requests that wait for their turn indefinitely, instead of failing
    /// with [`NotDone::Busy`]. This suits a server that drops each request when its own client
    /// gives up.
    #[must_use]
    pub fn patient(mut self) -> Self {
        self.client.origin.is_patient = true;
        self
    }

    /// Returns this member for a single write that returns keys. The memory for the write's
    /// response stays reserved until the returned value is dropped, so that a server can first find
    /// room to send the response.
    #[must_use]
    pub fn keeping_reservation(mut self) -> Self {
        self.client.origin.reservation = Some(Arc::default());
        self
    }

    /// Whether memory is being [kept](Self::keeping_reservation) for the response to a write.
    pub fn has_reservation(&self) -> bool {
        self.client.origin.reservation.as_ref().is_some_and(|kept| kept.lock().is_some())
    }

    /// The node whose certificate the requests were received with.
    pub fn node(&self) -> Option<NodeId> {
        self.client.origin.node
    }

    /// Identifies an external caller: by its token if it sent one, otherwise by its certificate.
    /// Tokens are ignored while authentication is disabled.
    ///
    /// # Errors
    /// [`AuthRejection::InvalidToken`](raft_kv_types::error::AuthRejection::InvalidToken).
    pub fn caller(
        &self,
        token: Option<&str>,
        certificate: Option<&ClientCertificate>,
    ) -> Result<Caller, Error> {
        self.here.service()?.access.caller(token, certificate)
    }

    /// Prevents a token from expiring at this member until the returned value is dropped. Use this
    /// while a stream that was opened with the token is open. The token still becomes invalid if
    /// the user's password changes or the user is removed. Returns `None` if the token has already
    /// expired, or if this member cannot verify it.
    pub fn keep_token(&self, token: &str) -> Option<TokenInUse> {
        self.here.service().ok()?.access.keep_token(token)
    }

    /// Returns this member with the current revision of users and roles. A long-lived caller needs
    /// this, because requests with an outdated revision are rejected. If the user has been deleted
    /// and recreated with the same name, the revision stays outdated.
    ///
    /// # Errors
    /// [`NotDone::NoState`], [`Error::Stopped`].
    pub fn refresh_caller(&self) -> Result<Self, Error> {
        Ok(Self { client: self.client.with_current_caller()?, here: self.here.clone() })
    }

    /// Waits until this member has applied the changes to users and roles that the caller's token
    /// depends on. Returns this member acting for the verified caller.
    ///
    /// # Errors
    /// [`AuthRejection::InvalidToken`](raft_kv_types::error::AuthRejection::InvalidToken), and see
    /// [`Error`].
    pub fn resolve_caller(&self) -> impl Future<Output = Result<Self, Error>> + Send {
        async move {
            let origin =
                self.here.service()?.access.resolve_origin(self.origin(), self.timeout()).await?;
            Ok(self.clone().acting_as(origin.caller))
        }
    }

    /// Checks that the caller has logged in, if that is required. Does not wait for other members.
    ///
    /// # Errors
    /// [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if not.
    pub fn check_login(&self) -> Result<(), Error> {
        self.here.service()?.access.check_login(self.acts_for())
    }

    /// Checks whether the caller may watch these keys now, by the users and roles in this member's
    /// state. Does not wait for other members.
    ///
    /// # Errors
    /// [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if not.
    pub fn may_watch(&self, range: &KeyRange) -> Result<(), Error> {
        self.here.service()?.access.may_watch(self.acts_for(), range)
    }

    /// Checks whether the caller may write these keys now. Does not wait for other members.
    ///
    /// # Errors
    /// [`Rejection::Auth`](raft_kv_types::error::Rejection::Auth) if not.
    pub fn may_write(&self, range: &KeyRange) -> Result<(), Error> {
        self.here.service()?.access.may_write(self.acts_for(), range)
    }

    /// Like [`may_manage`](Self::may_manage), but for a specific `action` that has yet to be
    /// prepared. A rejection appears in the audit log as if the action's request had been sent.
    ///
    /// # Errors
    /// The same as for [`may_manage`](Self::may_manage).
    pub fn may_perform(
        &self,
        action: AdminAction,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let request = match action {
            AdminAction::AddMember { addr, is_learner } => Request::MemberAdd { addr, is_learner },
            AdminAction::UpdateMember(record) => Request::MemberUpdate(record),
            AdminAction::PromoteMember(id) => Request::MemberPromote(id),
            AdminAction::RemoveMember { id, force } => Request::MemberRemove { id, force },
            AdminAction::MoveLeader(to) => Request::MoveLeader(Some(to)),
            AdminAction::Alarm(request) => Request::Alarm(request),
            AdminAction::Auth(change) => Request::Auth(change),
        };
        async move {
            self.here.service()?.access.may_send(self.origin(), &request, self.timeout()).await
        }
    }

    /// The revision of users and roles. It changes when users, roles or permissions change, and
    /// when authentication is enabled or disabled. A server of watches then calls
    /// [`may_watch`](Self::may_watch) again.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.here.auth_changes()
    }

    /// The memory that a server shares with the member port, for its connections, requests and
    /// responses. Once the member has stopped, this is a new pool.
    pub fn memory_pool(&self) -> Arc<MemoryPool> {
        match self.here.service() {
            Ok(service) => service.pool.clone(),
            Err(_) => MemoryPool::new(Default::default()),
        }
    }

    /// Completes with [`NotDone::Lagging`] when this member may be further behind the cluster than
    /// [`max_lag`](Self::max_lag) allows, or more than 5 seconds if that is not set. A server then
    /// closes its stream, so that the client fails over to another member. The future takes at
    /// least 2 seconds to complete.
    pub fn lagging(&self) -> impl Future<Output = Error> + Send + use<> {
        let freshness = self.here.freshness.clone();
        async move { freshness.lagging().await }
    }

    /// The member's [`Tuning::max_lag`](crate::Tuning::max_lag).
    pub fn max_lag(&self) -> Option<Duration> {
        self.here.freshness.max_lag()
    }

    /// The member's [`Tuning::election_timeout`](crate::Tuning::election_timeout).
    pub fn election_timeout(&self) -> Duration {
        self.here.election_timeout
    }

    /// Creates a set of watches that a single task can consume.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn watch_set(&self) -> Result<WatchSet, Error> {
        self.here.service()?.watch_set(self.origin())
    }

    /// Like [`range`](Client::range), with the keys in the form `K`. Most keys are passed to it
    /// directly from the store.
    ///
    /// # Errors
    /// The same as for [`range`](Client::range). For a range that is neither sorted nor
    /// filtered,
    /// [`Rejection::ResponseTooLarge`](crate::Rejection::ResponseTooLarge) above a size that
    /// depends on the member's memory: use [`range_stream`](Client::range_stream) then.
    pub async fn range_as<K: KeyCollector>(
        &self,
        request: RangeRequest,
    ) -> Result<(Header, RangeResponse<K>), Error> {
        self.here.service()?.range_as(self.origin(), request, self.timeout()).await
    }

    /// Sums `weigh` over all keys that a range request matches, without reading any value. `weigh`
    /// gets the key with an empty value, and the length of the value in bytes.
    ///
    /// # Errors
    /// The same as for [`range_stream`](Client::range_stream).
    pub fn measure_range(
        &self,
        request: RangeRequest,
        weigh: fn(&KeyValue, u64) -> u64,
    ) -> impl Future<Output = Result<(Header, RangeMeasure), Error>> + Send {
        async move {
            self.here
                .service()?
                .range_measure_as(self.origin(), request, weigh, self.timeout())
                .await
        }
    }

    /// Exports the member's keys, leases and users. `encode` runs on a thread that may block, and
    /// turns them into blocks. Requires an administrator.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if too many copies are in
    /// progress, [`Error::Rejected`] if there are secret objects, and see [`Error`].
    pub async fn export<T: Send + 'static>(
        &self,
        encode: impl FnOnce(&Export, SendBlock<T>) -> Result<(), BackupError> + Send + 'static,
    ) -> Result<(Header, ExportStream<T>), Error> {
        self.here.service()?.export_as(self.origin(), self.timeout(), encode).await
    }

    /// The header of a response sent now, without contacting other members.
    ///
    /// # Errors
    /// [`NotDone::NoState`], [`Error::Stopped`].
    pub fn local_header(&self) -> Result<Header, Error> {
        self.here.service()?.member.current_header()
    }

    /// Whether this member was added as a learner, and is waiting for [`Client::promote_member`].
    /// Other new members become voters automatically.
    pub fn awaits_promotion(&self) -> bool {
        self.here.service().is_ok_and(|service| service.member.runtime.awaits_promotion())
    }

    /// The CA rotation in progress as this member knows it, and the number of pending nodes. Reads
    /// local state without contacting other members.
    ///
    /// # Errors
    /// [`NotDone::NoState`], [`Error::Stopped`].
    pub fn local_rotation(&self) -> Result<Option<(CaRotation, usize)>, Error> {
        self.here.service()?.local_rotation()
    }

    /// The learners that are waiting to be promoted, according to this member's own state. The list
    /// is empty once the member has stopped.
    pub fn waiting_learners(&self) -> Vec<NodeId> {
        let kinds =
            self.here.service().and_then(|service| service.member.read(raft_kv_store::read::kinds));
        let mut kinds = kinds.unwrap_or_default();
        kinds.retain(|_, kind| *kind == MemberKind::Learner);
        kinds.into_keys().collect()
    }

    /// Snapshots sent and received by this member, even while it has no state yet. `None` once the
    /// member has ended.
    pub fn local_snapshots(&self) -> Option<TransferCounts> {
        self.here.service().ok().map(|service| service.member.snapshots())
    }

    /// Creates an empty set of background tasks. The member reports their failures as it does for
    /// its own tasks.
    pub fn background_tasks(&self) -> BackgroundTasks {
        BackgroundTasks::new(self.here.tasks.clone())
    }

    /// The number of failed joins at this member since it started, by reason.
    pub fn join_failures(&self) -> Vec<(&'static str, u64)> {
        self.here.service().map_or_else(|_| Vec::new(), |service| service.ca.join_limiter.counts())
    }
}

impl WatchSet {
    /// Changes the set's caller to the one that `client` acts for.
    pub fn act_as(&mut self, client: &Client) {
        self.caller = client.acts_for().clone();
    }
}
