//! Requests to the member in this process. Writes go through the Raft loop. Linearizable reads wait
//! for a confirmed index and are then served from the member's own state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_engine::request::NodeRequest;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_formats::node_config::check_name;
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::{Command, CommandResponse, Origin, StateView};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{
    Annotation, Caller, Header, IdempotencyKey, IssuedFor, KeyCollector, KeyRange, NodeId,
    PointChange, RangeRequest, RangeResponse, Revision, Role, TreeRequest, Txn, TxnOp,
};

use super::access::auth::read_authorized;
use super::access::origin::RequestOrigin;
use super::access::request_queue::{QueueTurn, RequestQueue};
use super::context::{Service, needs_connection};
use super::handlers::ranges::LargeRange;
use super::handlers::secret_objects::{open_secret, seal_secret};
use super::handlers::{
    alerts, history, info, leases, maintenance, quota, retention, rollback_points,
};
use crate::ca::issue::{CertificateSpec, IssuedCertificate};
use crate::internal_limits::{MAX_BRIEF_READ_KEYS, ROLLBACK_TIMEOUT, SMALL_RESPONSE_BYTES};
use crate::member::clock::now_millis;
use crate::member::context::Consistency;
use crate::member::context::random;
use crate::member::read_limiter::read_state;
use crate::threads::request_permit::RequestPermit;
use crate::threads::stages::StageInProgress;

/// The charge for a request that opens its own connections to other members, in bytes.
const MEMBER_CONNECTIONS_BYTES: usize = 1024 * 1024;

impl Service {
    /// Serves a request on behalf of a caller, from queueing it to writing its audit line.
    pub(crate) async fn call_as(
        &self,
        origin: &RequestOrigin,
        mut call: Request,
        mut timeout: Duration,
    ) -> ServiceResult {
        let reason = take_reason(&mut call);
        // Do this first, because validation would reject a missing ID.
        choose_lease_id(&mut call);

        // The time in the queue is taken off the timeout.
        let (queue, size) = self.queue_for(&call);
        let turn = queue.enter(origin, size, &mut timeout).await?;

        let mut origin = self.access.resolve_origin(origin, timeout).await?;
        origin.annotation = reason.or(origin.annotation);

        // Rejections are audited, too.
        let mut audit = self.audit.begin(&origin, &call);
        let response = match self.admit(&origin, &call, timeout).await {
            Ok(()) => {
                if call.policy().permission != AccessRequest::Open {
                    audit.authorized();
                }
                self.serve_until_unblocked(&origin, call, turn, timeout).await
            }
            Err(error) => Err(error),
        };
        audit.answered(&response);
        response
    }

    /// Serves a request that has its `turn`. If a job blocks it, the request gives up its turn,
    /// waits for the job, and starts over.
    async fn serve_until_unblocked(
        &self,
        origin: &RequestOrigin,
        call: Request,
        mut turn: QueueTurn,
        mut timeout: Duration,
    ) -> ServiceResult {
        // The turn must last for as long as the Raft thread has the request, even if it is cancelled.
        let serve = |turn, call, timeout| {
            RequestPermit::current().and(turn).scope(self.serve(origin, call, timeout))
        };
        if !matches!(call, Request::Command { .. } | Request::ResetFence(_)) {
            return serve(turn, call, timeout).await;
        }

        // This covers both the request's own job and the wait for an earlier one.
        if let Request::Command { command: command @ Command::Point(_), .. } = &call
            && command.must_apply_alone()
        {
            timeout = timeout.max(ROLLBACK_TIMEOUT);
        }

        loop {
            match serve(turn, call.clone(), timeout).await {
                Err(Error::NotDone(NotDone::Blocked)) => {}
                response => return response,
            }

            let (queue, size) = self.queue_for(&call);
            Box::pin(self.blocked_writes.wait(&self.member, origin, size, &mut timeout)).await?;
            turn = queue.enter(origin, size, &mut timeout).await?;
        }
    }

    /// Returns the queue in which a request waits, and the size that it is charged there.
    fn queue_for(&self, call: &Request) -> (&RequestQueue, usize) {
        match call {
            Request::LeaseKeepAlive(_) => (&self.renewals, 0),
            Request::Command { command, .. } => (&self.requests, command.size()),
            _ if call.policy().dials_members => (&self.requests, MEMBER_CONNECTIONS_BYTES),
            _ => (&self.requests, 0),
        }
    }

    /// Checks that the caller may send the request, and waits until this member can serve it.
    async fn admit(
        &self,
        origin: &RequestOrigin,
        call: &Request,
        timeout: Duration,
    ) -> Result<(), Error> {
        self.access.admit(origin, call, timeout).await?;

        if !self.member.has_state() && call.policy().waits_for_state {
            Box::pin(self.member.ready_to_read(Consistency::Linearizable, timeout)).await?;
        }

        // Only the state says whether the cluster has enough voters, so this check comes second.
        if !self.member.accepts_changes() && call.policy().needs_voters {
            Box::pin(self.member.wait_for_voters(timeout)).await?;
        }

        if call.policy().role == Role::Manager && origin.caller != Caller::Internal {
            return Err(Rejection::NotAllowed { role: Role::Client.to_string() }.into());
        }
        Ok(())
    }

    /// Serves a [`Request::Range`] for a caller that can stream it, collecting the keys in a `K`.
    /// The caller's permissions are checked against the view that serves the read. Reads are not
    /// audited.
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
            return Box::pin(self.range(&origin, request, LargeRange::Streamed, timeout)).await;
        }
        self.range(origin, request, LargeRange::Streamed, timeout).await
    }

    /// Serves a request that was admitted.
    ///
    /// A future is as large as its largest branch, and is moved for each request. The most frequent
    /// requests therefore take a shortcut, so that only the others pay for the large future of
    /// [`Self::dispatch`].
    async fn serve(
        &self,
        origin: &RequestOrigin,
        call: Request,
        timeout: Duration,
    ) -> ServiceResult {
        match call {
            Request::Range(request) => self.range_response(origin, request, timeout).await,
            Request::Command { command, idempotency_key, .. } => {
                self.command(origin, command, idempotency_key, timeout).await
            }
            Request::ReadTxn(txn) => Box::pin(self.read_txn(origin, txn, timeout)).await,
            Request::LeaseKeepAlive(id) => {
                Box::pin(leases::keep_alive(&self.member, id, timeout)).await
            }
            other => Box::pin(self.dispatch(origin, other, timeout)).await,
        }
    }

    /// Calls the handler for a request. This table is complete, even though [`Self::serve`] handles
    /// some requests directly.
    async fn dispatch(
        &self,
        origin: &RequestOrigin,
        call: Request,
        timeout: Duration,
    ) -> ServiceResult {
        use Request::*;
        let Self { member, ca, access, .. } = self;

        match call {
            // Keys
            Range(request) => self.range_response(origin, request, timeout).await,
            ReadTxn(txn) => self.read_txn(origin, txn, timeout).await,
            Tree(request) => self.tree(origin, request, timeout).await,
            Command { command, idempotency_key, .. } => {
                self.command(origin, command, idempotency_key, timeout).await
            }
            Compact { revision, physical } => {
                self.compact(origin, revision, physical, timeout).await
            }
            ResetFence(key) => self.reset_fence(origin, key, timeout).await,

            // Leases
            LeaseKeepAlive(id) => leases::keep_alive(member, id, timeout).await,
            LeaseTimeToLive { id, keys } => {
                leases::time_to_live(member, &self.responses, origin, id, keys, timeout).await
            }
            Leases => leases::list(member, &self.responses, origin, timeout).await,

            // History and rollback points
            History(request) => history::history(member, origin, request, timeout).await,
            Diff(request) => history::diff(member, origin, request, timeout).await,
            UndoPreview(request) => history::preview_undo(member, origin, request, timeout).await,
            HistoryLimits(limits) => retention::retention(member, origin, limits, timeout).await,
            Points => rollback_points::points(member, &origin.caller, timeout).await,
            RollbackCheck { point, prefix, secrets } => {
                history::check_rollback(member, origin, point, prefix, secrets, timeout).await
            }

            // Members
            Members => self.members(timeout).await,
            LocalMembers => self.local_members(),
            MemberAdd { addr, is_learner } => {
                self.add_member(origin, addr, is_learner, timeout).await
            }
            MemberPromote(id) => self.promote_member(origin, id, timeout).await,
            MemberRemove { id, force } => self.remove_member(origin, id, force, timeout).await,
            MemberUpdate(new) => maintenance::update_member(member, origin, new, timeout).await,
            MemberAddresses(addresses) => maintenance::member_addresses(member, origin, addresses),
            MoveLeader(to) => self.move_leader(to, timeout).await,

            // Maintenance
            Info => self.info(origin).await,
            Alerts => alerts::list(member, &origin.caller).await,
            ExchangeAlerts(received) => alerts::receive(member, origin, received),
            AskLeader => self.leader_report(origin).await,
            Alarm(request) => maintenance::alarm(member, origin, request, timeout).await,
            HashKv(revision) => maintenance::hash_kv(member, origin, revision, timeout).await,
            Quota(request) => quota::quota(member, origin, request, timeout).await,
            ArchivedRecords { page, key_created } => {
                self.archived_records(origin, page, key_created, timeout).await
            }
            RecordBackup(report) => self.record_backup(origin, report, timeout).await,

            // Users, certificates and secrets
            Auth(change) => access.change_auth(origin, change, timeout).await,
            AuthQuery(query) => access.query_auth(query, timeout).await,
            Authenticate { name, password } => {
                access.authenticate(origin, name, password.0, timeout).await
            }
            Trust(request) => self.trust_call(origin, request, timeout).await,
            IssueCertificate { name, role, issued_for, request } => {
                self.issue_certificate(origin, name, role, issued_for, request, timeout).await
            }
            SealSecret { id, plain } => {
                seal_secret(ca, access, origin, &id, &plain.bytes, timeout).await
            }
            OpenSecret { id, sealed } => {
                open_secret(ca, access, origin, &id, sealed.bytes, timeout).await
            }

            // These need the connection or a client; see `listener.rs`.
            Backup { .. } | Watch { .. } | FindCluster { .. } | Orchestrate(_) => {
                Err(needs_connection())
            }
            Join(_) | Rejoin { .. } | RejoinWithToken { .. } | Enroll(_) | Readmit(_) => {
                Err(needs_connection())
            }
        }
    }

    async fn range_response(
        &self,
        origin: &RequestOrigin,
        request: RangeRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let (header, response) = self.range(origin, request, LargeRange::Whole, timeout).await?;
        Ok((header, Response::Range(response)))
    }

    async fn reset_fence(
        &self,
        origin: &RequestOrigin,
        key: Bytes,
        timeout: Duration,
    ) -> ServiceResult {
        let (header, _) =
            origin.propose(&self.member, Command::ResetFence { key }, timeout).await?;
        Ok((header, Response::Done))
    }

    async fn info(&self, origin: &RequestOrigin) -> ServiceResult {
        let info = info::info(self, &origin.caller).await?;
        Ok((self.member.header(info.revision), Response::Info(Box::new(info))))
    }

    async fn leader_report(&self, origin: &RequestOrigin) -> ServiceResult {
        let reserved =
            raft_kv_types::KeyRange::prefix(crate::internal_limits::ORCHESTRATION_PREFIX);
        self.member
            .read(|view| authorize(view, &origin.caller, &AccessRequest::Range(&reserved)))??;

        let report = self.member.report_of_leader().await?;
        Ok((self.member.current_header()?, Response::LeaderReport(report)))
    }

    async fn issue_certificate(
        &self,
        origin: &RequestOrigin,
        name: String,
        role: Role,
        issued_for: IssuedFor,
        request: Bytes,
        timeout: Duration,
    ) -> ServiceResult {
        self.member.barrier(timeout).await?;
        check_name(&name)?;
        if role != Role::Client {
            let why = format!(
                "certificates of the role {role} are not issued by name; use the role client"
            );
            return Err(Rejection::invalid("role", why).into());
        }
        let issued_for = self.ca.check_issued_for(role, issued_for)?;

        let wanted =
            CertificateSpec { issued_for, ..CertificateSpec::new(NodeId(random()), role, name) };
        let IssuedCertificate { chain, roots } =
            self.ca_for(origin).issue_request(&wanted, &request).await?;
        Ok((self.member.current_header()?, Response::Certificate { chain, roots }))
    }

    async fn read_txn(
        &self,
        origin: &RequestOrigin,
        request: Txn,
        timeout: Duration,
    ) -> ServiceResult {
        raft_kv_store::validate_txn(&request)?;
        if !request.is_read_only() {
            let why = "it contains writes; send it as a command";
            return Err(Rejection::invalid("transaction", why).into());
        }

        // As in etcd, it is serializable only if all its operations are.
        let serializable = |op: &TxnOp| matches!(op, TxnOp::Range(range) if range.serializable);
        let consistency = if request.success.iter().chain(&request.failure).all(serializable) {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        };
        self.member.ready_to_read(consistency, timeout).await?;

        let _stage = StageInProgress::begin("read");
        let request = Arc::new(request);
        let read_within = |max_bytes| {
            let (caller, request) = (origin.caller.clone(), request.clone());
            let read = move |view: &dyn StateView| {
                let read = || raft_kv_store::read::txn_read_only(view, &request, max_bytes);
                read_authorized(view, &caller, &AccessRequest::ReadTxn(&request), consistency, read)
            };

            // A short read runs immediately on this thread. A long read is moved to a thread that
            // may block.
            let runtime = &self.member.runtime;
            async move {
                match runtime.read_briefly(MAX_BRIEF_READ_KEYS, &read)? {
                    Some(found) => Ok(found?),
                    None => {
                        read_state(runtime, origin.node, origin.queue_timeout(timeout), read).await
                    }
                }
            }
        };

        let (revision, response) = self.responses.read(origin, timeout, read_within).await?;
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
            read_authorized(
                view,
                caller,
                &AccessRequest::Range(&range),
                Consistency::Linearizable,
                page,
            )
        });
        page.await.map(|(header, page)| (header, Response::Tree(page)))
    }

    /// Proposes a command, and waits until it is applied here.
    async fn command(
        &self,
        origin: &RequestOrigin,
        mut command: Command,
        idempotency_key: Option<IdempotencyKey>,
        mut timeout: Duration,
    ) -> ServiceResult {
        match &mut command {
            // Only the leader expires points, by its own clock.
            Command::Point(change) if !matches!(change, PointChange::ExpirePoints { .. }) => {
                // The state machine has no clock, so the command carries the time.
                change.stamp(&origin.author(&self.member)?, now_millis());
            }
            Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::LeaseGrant { .. }
            | Command::SessionLeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::Undo { .. }
            | Command::Noop => {}
            _ => {
                return Err(Rejection::invalid("command", "clients can't send this command").into());
            }
        }

        // The state machine knows no member's settings, so the command carries this one.
        if let Command::Point(PointChange::Rollback { kubernetes_prefix, .. })
        | Command::Undo { kubernetes_prefix, .. } = &mut command
        {
            kubernetes_prefix.clone_from(&self.kubernetes_prefix);
        }

        // A read can safely be repeated. Storing its response would let readers use up disk space.
        let is_read = matches!(&command, Command::Txn(txn) if !txn.has_writes());
        let idempotency_key = if is_read { None } else { idempotency_key };

        let annotation = origin.annotation().map(Box::new);
        let logged = Origin { idempotency_key, annotation, ..origin.for_log(self.member.me) };
        logged.validate()?;

        // A command with an idempotency key may be a retry, which must receive the stored response.
        // Its quota is therefore checked only when it is applied.
        if idempotency_key.is_none() {
            timeout = quota::check_space(&self.member, origin.node, &command, timeout).await?;
        }

        // Some commands have a cost that depends on the stored keys, and must be checked first.
        let loaded = self.costly_writes.loaded_bytes(origin, &command, timeout).await?;
        let is_costly =
            loaded > SMALL_RESPONSE_BYTES || raft_kv_store::read::depends_on_keys(&command);
        let (header, response) = if is_costly {
            Box::pin(self.costly_writes.apply(origin, logged, command, loaded, timeout)).await?
        } else {
            self.member.propose(NodeRequest::Command { command, origin: logged }, timeout).await?
        };
        Ok((header, Response::Command(response)))
    }

    async fn compact(
        &self,
        origin: &RequestOrigin,
        revision: Revision,
        physical: bool,
        timeout: Duration,
    ) -> ServiceResult {
        let (header, _) =
            origin.propose(&self.member, Command::Compact { revision }, timeout).await?;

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
}

/// Removes the reason from a command, so that it can be logged together with the author.
fn take_reason(call: &mut Request) -> Option<Arc<Annotation>> {
    match call {
        Request::Command { reason, .. } if !reason.is_empty() => {
            Some(Arc::new(Annotation { reason: std::mem::take(reason), ..Annotation::default() }))
        }
        _ => None,
    }
}

/// Gives a new lease a random, positive ID if its client has not chosen one. The state machine
/// cannot do this, because it must be deterministic.
fn choose_lease_id(call: &mut Request) {
    let Request::Command { command, .. } = call else { return };
    if let Command::LeaseGrant { id, .. } | Command::SessionLeaseGrant { id, .. } = command
        && *id == 0
    {
        *id = (random::<u64>() as i64 & i64::MAX) | 1;
    }
}
