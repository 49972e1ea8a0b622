//! Requests to the member in this process. Writes go through the Raft loop. Linearizable reads wait
//! for a confirmed index and are then served from the member's own state.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_engine::request::NodeRequest;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_formats::node_config::check_name;
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::{Command, CommandResponse, Origin, StateView};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{
    Annotation, Caller, ConfChange, Header, KeyCollector, KeyFamily, KeyRange, MemberAction,
    MemberKind, NodeId, PointChange, RangeRequest, RangeResponse, Revision, Role, TreeRequest,
    TrustChange, Txn, TxnOp,
};

use super::context::{Service, needs_connection};
use crate::ca::issue::{CertificateSpec, IssuedCertificate};
use crate::limits::ROLLBACK_TIMEOUT;
use crate::member::clock::now_millis;
use crate::member::context::random;
use crate::member::read_limiter::read_state;
use crate::runtime::stages::StageInProgress;
use crate::service::access::auth::read_authorized;
use crate::service::access::origin::RequestOrigin;
use crate::service::handlers::history;
use crate::service::handlers::info;
use crate::service::handlers::leases;
use crate::service::handlers::maintenance;
use crate::service::handlers::quota;
use crate::service::handlers::retention;
use crate::service::handlers::rollback_points;
use crate::service::handlers::secret_objects;
use crate::service::start::gate::wait_for_voters;

impl Service {
    /// Checks the caller's share and permissions, then handles the request.
    pub(crate) async fn call_as(
        &self,
        origin: &RequestOrigin,
        mut call: Request,
        mut timeout: Duration,
    ) -> ServiceResult {
        let reason = match &mut call {
            Request::Command { reason, .. } if !reason.is_empty() => Some(Arc::new(Annotation {
                reason: std::mem::take(reason),
                ..Annotation::default()
            })),
            _ => None,
        };
        // Choose the ID first: the checks of the request report a missing one as an error.
        if let Request::Command {
            command: Command::LeaseGrant { id, .. } | Command::SessionLeaseGrant { id, .. },
            ..
        } = &mut call
            && *id == 0
        {
            *id = random::<u64>() as i64 & i64::MAX | 1;
        }
        let content = if let Request::Command { command, .. } = &call { command.size() } else { 0 };
        let queue =
            if let Request::LeaseKeepAlive(_) = call { &self.renewals } else { &self.requests };
        let _share = queue.enter(origin, content, &mut timeout).await?;
        let mut origin = self.access.resolve_origin(origin, timeout).await?;
        origin.annotation = reason.or(origin.annotation);
        let origin = &origin;
        let mut audit = self.audit.begin(origin, &call);
        let mut admitted = self.access.admit(origin, &call, timeout).await;
        if admitted.is_ok() && !self.member.accepts_changes() && call.policy().needs_voters {
            admitted = Box::pin(wait_for_voters(&self.member, timeout)).await;
        }
        if admitted.is_ok()
            && self.member.runtime.is_witness() != Some(false)
            && call.policy().needs_keys
        {
            // A member that has just joined learns its kind with its state.
            admitted = Box::pin(self.member.ready_to_read(true, timeout)).await;
        }
        let answered = match admitted.and_then(|()| check_role(origin, &call)) {
            Ok(()) => {
                if call.policy().permission != AccessRequest::Open {
                    audit.authorized();
                }
                self.dispatch(origin, call, timeout).await
            }
            Err(error) => Err(error),
        };
        audit.answered(&answered);
        answered
    }

    /// Serves a [`Request::Range`], with the keys in the form `K`. The caller's permissions are
    /// checked on the view that serves it, and the audit log has no line for it.
    pub(crate) async fn range_as<K: KeyCollector>(
        &self,
        origin: &RequestOrigin,
        request: RangeRequest,
        mut timeout: Duration,
    ) -> Result<(Header, RangeResponse<K>), Error> {
        // A serializable read does not wait for others.
        let _share = if request.serializable {
            None
        } else {
            Some(self.requests.enter(origin, 0, &mut timeout).await?)
        };
        if let Caller::Bearer { .. } = origin.caller {
            let origin = Box::pin(self.access.resolve_origin(origin, timeout)).await?;
            return Box::pin(self.range(&origin, request, timeout)).await;
        }
        self.range(origin, request, timeout).await
    }

    /// Handles a request that was authorized.
    ///
    /// A future is as large as its largest branch, and it is moved. All branches except the
    /// frequent requests are boxed.
    async fn dispatch(
        &self,
        origin: &RequestOrigin,
        call: Request,
        timeout: Duration,
    ) -> ServiceResult {
        match call {
            Request::Range(request) => {
                let (header, response) = self.range(origin, request, timeout).await?;
                Ok((header, Response::Range(response)))
            }
            Request::ReadTxn(request) => Box::pin(self.read_txn(origin, request, timeout)).await,
            Request::Command { command, idempotency_key, .. } => {
                self.command(origin, command, idempotency_key, timeout).await
            }
            Request::Compact { revision, physical } => {
                Box::pin(self.compact(origin, revision, physical, timeout)).await
            }
            Request::LeaseKeepAlive(id) => {
                Box::pin(leases::keep_alive(&self.member, id, timeout)).await
            }
            Request::LeaseTimeToLive { id, keys } => {
                Box::pin(leases::time_to_live(&self.member, origin, id, keys, timeout)).await
            }
            Request::Leases => Box::pin(leases::list(&self.member, origin, timeout)).await,
            Request::Members => {
                self.member.barrier(timeout).await?;
                self.members()
            }
            Request::LocalMembers => self.members(),
            Request::MemberAdd { addr, is_learner } => {
                let id = NodeId(crate::member::context::random());
                Box::pin(self.record_member_request(origin, id, MemberAction::Add)).await?;
                let kind = is_learner.then_some(MemberKind::Learner);
                let (header, members) =
                    Box::pin(self.member.announce_member(id, addr, kind, timeout)).await?;
                Ok((header, Response::Members(members)))
            }
            Request::MemberPromote(id) => {
                Box::pin(self.record_member_request(origin, id, MemberAction::Promote)).await?;
                let promoted =
                    Box::pin(self.member.change_membership(ConfChange::Promote(id), timeout));
                promoted.await.map(|(header, members)| (header, Response::Members(members)))
            }
            Request::MemberRemove { id, force } => {
                Box::pin(self.record_member_request(origin, id, MemberAction::Remove)).await?;
                let (header, members) =
                    Box::pin(self.member.remove_member(id, force, timeout)).await?;
                Ok((header, Response::Members(members)))
            }
            Request::Info => {
                let scrub = *self.scrub_status.lock();
                Box::pin(info::info(&self.member, scrub)).await
            }
            Request::ArchivedRecords { page, key_created } => {
                Box::pin(self.archived_records(origin, page, key_created, timeout)).await
            }
            Request::UnstoredAlerts => {
                let stored = KeyFamily::Alert.keys();
                self.member.read(|view| {
                    authorize(view, &origin.caller, &AccessRequest::Range(&stored))
                })??;
                let alerts = Box::pin(self.member.alerts_of_leader()).await?;
                Ok((self.member.now()?, Response::Alerts(alerts)))
            }
            Request::IssueCertificate { name, role, issued_for, request } => {
                self.member.barrier(timeout).await?;
                check_name(&name)?;
                if role != Role::Client {
                    let why = format!(
                        "certificates of the role {role} are not issued by name; use the role \
                         client"
                    );
                    return Err(Rejection::invalid("role", why).into());
                }
                let issued_for = self.ca.check_issued_for(role, issued_for)?;
                let wanted = CertificateSpec {
                    issued_for,
                    ..CertificateSpec::new(NodeId(random()), role, name)
                };
                let IssuedCertificate { chain, roots, .. } =
                    Box::pin(self.ca_for(origin).issue_request(&wanted, &request)).await?;
                Ok((self.member.now()?, Response::Certificate { chain, roots }))
            }
            Request::MoveLeader(to) => {
                self.member.runtime.request(NodeRequest::Transfer { to }, timeout).await?;
                Ok((self.member.now()?, Response::Done))
            }
            Request::Auth(change) => {
                Box::pin(self.access.auth_change(origin, change, timeout)).await
            }
            Request::AuthQuery(query) => Box::pin(self.access.auth_query(query, timeout)).await,
            Request::Authenticate { name, password } => {
                Box::pin(self.access.authenticate(origin, name, password.0, timeout)).await
            }
            Request::Alarm(request) => {
                Box::pin(maintenance::alarm(&self.member, origin, request, timeout)).await
            }
            Request::HashKv(revision) => {
                Box::pin(maintenance::hash_kv(&self.member, origin, revision, timeout)).await
            }
            Request::MemberUpdate(record) => {
                Box::pin(maintenance::member_update(&self.member, origin, record, timeout)).await
            }
            Request::HistoryLimits(new) => {
                Box::pin(retention::retention(&self.member, origin, new, timeout)).await
            }
            Request::Quota(call) => {
                Box::pin(quota::quota(&self.member, origin, call, timeout)).await
            }
            Request::ResetFence(key) => {
                let (header, _) =
                    Box::pin(origin.apply(&self.member, Command::ResetFence { key }, timeout))
                        .await?;
                Ok((header, Response::Done))
            }
            // No barrier: the requesting member may be unable to reach a quorum
            // until it gets the response.
            Request::MemberAddresses(addresses) => {
                maintenance::member_addresses(&self.member, origin, addresses)
            }
            Request::Points => Box::pin(rollback_points::points(&self.member, timeout)).await,
            Request::History(request) => {
                Box::pin(history::history(&self.member, origin, request, timeout)).await
            }
            Request::Diff(request) => {
                Box::pin(history::diff(&self.member, origin, request, timeout)).await
            }
            Request::UndoPreview(request) => {
                Box::pin(history::undo_preview(&self.member, origin, request, timeout)).await
            }
            Request::RollbackCheck { point, prefix, secrets } => {
                Box::pin(history::rollback_check(
                    &self.member,
                    origin,
                    point,
                    prefix,
                    secrets,
                    timeout,
                ))
                .await
            }
            Request::Tree(request) => Box::pin(self.tree(origin, request, timeout)).await,
            Request::SealSecret { id, plain } => {
                Box::pin(secret_objects::seal_secret(
                    &self.ca,
                    &self.access,
                    origin,
                    &id,
                    &plain.bytes,
                    timeout,
                ))
                .await
            }
            Request::OpenSecret { id, sealed } => {
                Box::pin(secret_objects::open_secret(
                    &self.ca,
                    &self.access,
                    origin,
                    &id,
                    sealed.bytes,
                    timeout,
                ))
                .await
            }
            Request::Trust(call) => Box::pin(self.trust_call(origin, call, timeout)).await,
            Request::Backup { .. }
            | Request::Watch { .. }
            | Request::Join(_)
            | Request::Rejoin { .. }
            | Request::Enroll(_)
            | Request::Readmit(_)
            | Request::FindCluster { .. } => Err(needs_connection()),
        }
    }

    /// Has all members log the client that asks for a membership change.
    async fn record_member_request(
        &self,
        origin: &RequestOrigin,
        id: NodeId,
        action: MemberAction,
    ) -> Result<(), Error> {
        match self.ca_for(origin).propose_trust(TrustChange::MemberRequest { id, action }).await {
            // The change itself has not been proposed.
            Err(Error::Unknown(_)) => Err(Error::NotDone(NotDone::Deadline)),
            recorded => recorded,
        }
    }

    async fn read_txn(
        &self,
        origin: &RequestOrigin,
        request: Txn,
        timeout: Duration,
    ) -> ServiceResult {
        raft_kv_store::validate_txn(&request)?;
        if !request.is_read_only() {
            return Err(Rejection::invalid(
                "transaction",
                "it contains writes; send it as a command",
            )
            .into());
        }
        let serializable = |op: &TxnOp| matches!(op, TxnOp::Range(range) if range.serializable);
        let linearizable = !request.success.iter().chain(&request.failure).all(serializable);
        self.member.ready_to_read(linearizable, timeout).await?;
        let _stage = StageInProgress::begin("read");
        let caller = origin.caller.clone();
        let read = move |view: &dyn StateView| {
            read_authorized(view, &caller, &AccessRequest::ReadTxn(&request), linearizable, || {
                raft_kv_store::read::txn_read_only(view, &request)
            })
        };
        let (revision, response) = match self
            .member
            .runtime
            .read_briefly(crate::limits::MAX_BRIEF_READ_KEYS, &read)?
        {
            Some(found) => found?,
            None => {
                read_state(&self.member.runtime, origin.node, origin.queue_timeout(timeout), read)
                    .await?
            }
        };
        Ok((self.member.header(revision), Response::Command(CommandResponse::Txn(response))))
    }

    async fn tree(
        &self,
        origin: &RequestOrigin,
        request: TreeRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let range = KeyRange::prefix(request.prefix.clone());
        let page = origin.read_latest(&self.member, timeout, move |view, caller| {
            let page = || raft_kv_store::read::tree(view, &request);
            read_authorized(view, caller, &AccessRequest::Range(&range), true, page)
        });
        page.await.map(|(header, page)| (header, Response::Tree(page)))
    }

    async fn command(
        &self,
        origin: &RequestOrigin,
        mut command: Command,
        idempotency_key: Option<raft_kv_types::IdempotencyKey>,
        mut timeout: Duration,
    ) -> ServiceResult {
        match &mut command {
            Command::Point(change) if !matches!(change, PointChange::ExpirePoints { .. }) => {
                change.stamp(&origin.author(&self.member)?, now_millis());
                if matches!(change, PointChange::Rollback { .. }) {
                    timeout = timeout.max(ROLLBACK_TIMEOUT);
                }
            }
            Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::LeaseGrant { .. }
            | Command::SessionLeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::Undo(_)
            | Command::Noop => {}
            _ => {
                return Err(Rejection::invalid("command", "clients can't send this command").into());
            }
        }
        let annotation = origin.annotation().map(Box::new);
        let logged = Origin { idempotency_key, annotation, ..origin.for_log(self.member.me) };
        logged.validate()?;
        // A repeated command gets the stored response, so the quota and disk space are not checked.
        if idempotency_key.is_none() {
            timeout = quota::check_space(&self.member, origin.node, &command, timeout).await?;
        }
        let (header, answer) = if raft_kv_store::read::depends_on_keys(&command) {
            Box::pin(self.costly_writes.apply(origin, logged, command, timeout)).await?
        } else {
            self.member.apply(NodeRequest::Command { command, origin: logged }, timeout).await?
        };
        Ok((header, Response::Command(answer)))
    }

    async fn compact(
        &self,
        origin: &RequestOrigin,
        revision: Revision,
        physical: bool,
        timeout: Duration,
    ) -> ServiceResult {
        let (header, _) =
            origin.apply(&self.member, Command::Compact { revision }, timeout).await?;
        if physical {
            let mut collected = self.member.runtime.collected();
            let done = collected.wait_for(|done| *done >= revision);
            match tokio::time::timeout(timeout, done).await {
                Ok(Ok(_)) => {}
                // The compaction is committed; only the removal on this member is not complete.
                Ok(Err(_)) => return Err(Error::Unknown(Unknown::ShuttingDown)),
                Err(_) => return Err(Error::Unknown(Unknown::Deadline)),
            }
        }
        Ok((header, Response::Done))
    }

    fn members(&self) -> ServiceResult {
        Ok((self.member.now()?, Response::Members(self.member.read(raft_kv_store::read::members)?)))
    }
}

/// Rejects a request that is only for members.
fn check_role(origin: &RequestOrigin, call: &Request) -> Result<(), Error> {
    if call.policy().role == Role::Manager && origin.caller != Caller::Internal {
        return Err(Rejection::NotAllowed { role: Role::Client.to_string() }.into());
    }
    Ok(())
}
