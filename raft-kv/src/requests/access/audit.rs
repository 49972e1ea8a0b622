//! The audit log contains one line for each administrative request, each failed login, and each
//! certificate that is issued. `docs/src/operate/monitoring.md` describes it for operators.
//!
//! A request's policy determines whether the request is logged. The member that receives the
//! request writes the line once the outcome is known. The store's `audit` module adds the lines
//! that every member writes. A line never contains a password, a token or a key.

use std::sync::Arc;

use raft_kv_formats::messages::policy::Effect;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_pki::Identity;
use raft_kv_store::Command;
use raft_kv_store::audit::auth_action;
use raft_kv_types::error::{AuthRejection, Error};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{
    AlarmRequest, AuthQuery, BackupReport, CLUSTER_TOKEN_ID, CaRequest, CaResponse, Caller,
    HistoryBytes, IssuedFor, MemberKind, NodeId, PointChange, QuotaRequest, Retention, Role,
};
use tracing::Level;

use super::origin::RequestOrigin;
use crate::member::context::MemberContext;
use crate::text::shortened;

/// Maximum length of a field in the audit log, in bytes. The rest of a longer one is omitted.
const MAX_AUDIT_FIELD_BYTES: usize = 512;

/// The audit line for a request, if the request is logged. The line is written when this value is
/// dropped, so a caller cannot avoid it by cancelling the request.
#[must_use = "the line needs the result of the request"]
pub(crate) struct AuditEntry<'a>(Option<Box<AuditLine<'a>>>);

struct AuditLine<'a> {
    log: &'a AuditLog,
    level: Level,
    action: &'static str,
    caller: String,
    from: String,
    object: String,
    /// Rate-limits the lines about failed requests from callers without permission.
    limit: &'a LogLimit,
    authorized: bool,
    is_rejected: bool,
    /// Whether the request may have changed something.
    is_change: bool,
    result: String,
}

impl AuditEntry<'_> {
    /// Notes that the caller has permission for the request, which exempts the line from the rate
    /// limit.
    pub(crate) fn authorized(&mut self) {
        if let Some(line) = &mut self.0 {
            line.authorized = true;
        }
    }

    /// Writes the line with the request's result.
    pub(crate) fn end<T>(mut self, result: &Result<T, Error>) {
        let Some(line) = &mut self.0 else { return };
        match result {
            Ok(_) => {
                line.authorized = true;
                line.result = "ok".into();
            }
            Err(Error::Unknown(_)) => {}
            Err(error) => {
                line.is_rejected = matches!(error, Error::Rejected(_));
                line.is_change &= matches!(error, Error::Stopped(_));
                line.result = error.to_string();
            }
        }
    }

    /// Writes the line, naming the token or the node that the request created.
    pub(crate) fn answered(mut self, answered: &ServiceResult) {
        if let (Some(line), Ok((_, response))) = (&mut self.0, answered) {
            line.add_created(response);
        }
        self.end(answered);
    }
}

impl AuditLine<'_> {
    fn add_created(&mut self, response: &Response) {
        let node = match response {
            // For all other token requests, the object already is the token's ID.
            Response::Trust(CaResponse::Token { id, .. }) if self.object != *id => {
                self.object = format!("{id} ({})", self.object);
                return;
            }
            Response::Joined(joined) => Some(joined.node),
            Response::Certificate { chain, .. }
            | Response::Trust(CaResponse::Certificate { chain, .. }) => chain
                .first()
                .and_then(|leaf| Identity::from_cert(leaf).ok())
                .map(|identity| identity.node),
            _ => None,
        };

        let Some(node) = node else { return };
        self.object = self.log.node_label(node, None);

        if let Ok((_, Some(record))) = self.log.member.node_records(node)
            && self.caller == JOINING_NODE
        {
            // A client's record has no token ID if the client enrolled with the cluster token.
            let is_cluster_token = record.token.is_empty() && self.action == "enroll";
            let token = if is_cluster_token { CLUSTER_TOKEN_ID } else { record.token.as_str() };
            if !token.is_empty() {
                self.caller = format!("token {token}");
            }
        }
    }
}

impl Drop for AuditLine<'_> {
    fn drop(&mut self) {
        let level = if self.is_rejected && !self.authorized { Level::INFO } else { self.level };
        let mut omitted = None;
        if !self.authorized && level == Level::INFO {
            match self.limit.admit() {
                Some(earlier) => omitted = Some(earlier).filter(|earlier| *earlier > 0),
                None => return,
            }
        }

        // Record the fields as strings instead of with `%`, because only strings are escaped, and
        // names can contain line breaks.
        let action = self.action;
        let from = self.from.as_str();
        let [caller, object, result] = [&self.caller, &self.object, &self.result]
            .map(|text| shortened(text, MAX_AUDIT_FIELD_BYTES));
        let object = Some(object).filter(|object| !object.is_empty());

        if level == Level::INFO && self.authorized && self.is_change {
            // The missing `omitted` field tells the log to keep this line even when it drops
            // others.
            tracing::info!(target: "audit", action, caller, from, object, result);
        } else if level == Level::INFO {
            tracing::info!(target: "audit", action, caller, from, object, result, omitted);
        } else {
            tracing::debug!(target: "audit", action, caller, from, object, result, omitted);
        }
    }
}

/// The caller of a request with a join token, until the token is known.
const JOINING_NODE: &str = "joining node";

/// Describes the owner of a certificate, for example `administrator laptop` or `user alice, client
/// laptop`.
fn owner(issued_for: &IssuedFor, kind: &str, name: &str) -> String {
    let owner = match issued_for {
        IssuedFor::Anyone => kind.to_owned(),
        IssuedFor::Orchestrator => "orchestrator".to_owned(),
        IssuedFor::Administrator => "administrator".to_owned(),
        IssuedFor::User { name, .. } => format!("user {name}, {kind}"),
    };
    if name.is_empty() { owner } else { format!("{owner} {name}") }
}

/// Writes the audit lines for the requests that this member receives.
pub(crate) struct AuditLog {
    member: Arc<MemberContext>,
    pub(crate) limits: AuditLimits,
}

/// Separate rate limits for each kind of audit line that a caller without permission can trigger.
pub(crate) struct AuditLimits {
    /// Wrong passwords.
    logins: LogLimit,
    /// Invalid login tokens.
    tokens: LogLimit,
    /// Rejected join tokens, and other failed joins.
    joins: LogLimit,
    /// Requests that the caller may not send.
    requests: LogLimit,
}

impl AuditLimits {
    fn new() -> Self {
        let [logins, tokens, joins, requests] = std::array::from_fn(|_| LogLimit::new());
        Self { logins, tokens, joins, requests }
    }

    /// Forgets all earlier lines.
    #[cfg(test)]
    pub(crate) fn reset(&self) {
        [&self.logins, &self.tokens, &self.joins, &self.requests]
            .into_iter()
            .for_each(LogLimit::reset);
    }
}

impl AuditLog {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, limits: AuditLimits::new() }
    }

    /// Begins the audit line for a request. The caller's token must already have been resolved to a
    /// user.
    pub(crate) fn begin(&self, origin: &RequestOrigin, request: &Request) -> AuditEntry<'_> {
        let policy = request.policy();
        let Some(level) = policy.audit else { return AuditEntry(None) };

        // Skip this process's own reads. It reads constantly, for example to check for alerts.
        let is_internal = origin.from.is_none() && origin.caller == Caller::Internal;
        if is_internal && level == Level::DEBUG && policy.permission.is_privileged() {
            return AuditEntry(None);
        }

        let is_root = |name| {
            let user = self.member.read(|view| raft_kv_store::auth::user(view, name));
            matches!(user, Ok(Some(user)) if user.is_root())
        };
        let level = match request {
            Request::Authenticate { name, .. } if is_root(name) => Level::INFO,
            _ => level,
        };

        let (action, object) = self.action(request);
        let limit = match request {
            Request::Authenticate { .. } => &self.limits.logins,
            Request::Join(_)
            | Request::Enroll(_)
            | Request::Readmit(_)
            | Request::RejoinWithToken { .. }
            | Request::FindCluster { .. } => &self.limits.joins,
            _ => &self.limits.requests,
        };

        let is_change =
            policy.effect != Effect::Read && !matches!(request, Request::Authenticate { .. });
        self.entry(origin, level, (action, object), limit, is_change)
    }

    /// Serves a request and writes its line.
    pub(crate) async fn record(
        &self,
        origin: &RequestOrigin,
        request: &Request,
        work: impl Future<Output = ServiceResult>,
    ) -> ServiceResult {
        let entry = self.begin(origin, request);
        let answered = work.await;
        entry.answered(&answered);
        answered
    }

    /// Writes a line if `error` means that a user's token is invalid.
    pub(crate) fn invalid_token(&self, origin: &RequestOrigin, error: &Error) {
        if *error == Error::from(AuthRejection::InvalidToken) {
            let action = ("login", "token".into());
            let limit = &self.limits.tokens;
            self.entry(origin, Level::INFO, action, limit, false).end(&Err::<(), _>(error.clone()));
        }
    }

    fn entry<'a>(
        &'a self,
        origin: &RequestOrigin,
        level: Level,
        (action, object): (&'static str, String),
        limit: &'a LogLimit,
        is_change: bool,
    ) -> AuditEntry<'a> {
        AuditEntry(Some(Box::new(AuditLine {
            log: self,
            level,
            action,
            caller: self.caller_label(origin),
            from: origin.from.map_or_else(|| "local".into(), |from| from.to_string()),
            object,
            limit,
            authorized: false,
            // If the caller cancels the request, the outcome remains unknown.
            result: "unknown".into(),
            is_rejected: false,
            is_change,
        })))
    }

    fn caller_label(&self, origin: &RequestOrigin) -> String {
        let acts_for = match &origin.caller {
            Caller::User { name, .. } => IssuedFor::user(name),
            Caller::Administrator => IssuedFor::Administrator,
            Caller::Orchestrator => IssuedFor::Orchestrator,
            Caller::Internal | Caller::Anonymous | Caller::EtcdClient | Caller::Bearer { .. } => {
                IssuedFor::Anyone
            }
        };

        if let Some(name) = &origin.common_name {
            let source = if name.is_empty() { "no common name" } else { "client CA" };
            return format!("{} ({source})", owner(&acts_for, Role::Client.as_str(), name));
        }

        match (origin.node, origin.from) {
            (Some(node), _) => self.node_label(node, Some(&acts_for)),
            (None, Some(_)) => JOINING_NODE.into(),
            (None, None) if origin.caller == Caller::Internal => "this member".into(),
            (None, None) => owner(&acts_for, Role::Client.as_str(), ""),
        }
    }

    /// Describes a node, for example `member node2 (a068a3c116c41a72)`. If `acts_for` is given, it
    /// is shown instead of the rights that the node's certificate was issued for.
    fn node_label(&self, id: NodeId, acts_for: Option<&IssuedFor>) -> String {
        let (issued_for, kind, name) = match self.member.node_records(id) {
            Ok((Some(member), _)) => (IssuedFor::Anyone, "member", member.name),
            Ok((None, Some(node))) => (node.issued_for, node.role.as_str(), node.name),
            Ok((None, None)) | Err(_) => (IssuedFor::Anyone, "node", String::new()),
        };
        format!("{} ({id})", owner(acts_for.unwrap_or(&issued_for), kind, &name))
    }

    /// Returns the name of a request, and the object that it affects. The object is empty if the
    /// request affects the whole cluster.
    fn action(&self, request: &Request) -> (&'static str, String) {
        let node = |id: &NodeId| self.node_label(*id, None);
        let none = String::new;
        match request {
            Request::Command { command, .. } => match command {
                Command::Point(PointChange::Remove { name }) => ("rollback-point-rm", name.clone()),
                Command::Point(PointChange::SetSchedule(schedule)) => {
                    ("rollback-point-schedule", schedule.name.clone())
                }
                Command::Point(PointChange::RemoveSchedule { name }) => {
                    ("rollback-point-unschedule", name.clone())
                }
                // Clients can't send the other administrative commands.
                _ => ("command", none()),
            },
            Request::MemberAdd { addr, .. } => ("member-add", addr.clone()),
            Request::MemberPromote(id) => ("member-promote", node(id)),
            Request::MemberRemove { id, .. } => ("member-rm", node(id)),
            Request::MemberUpdate(record) => {
                ("member-update", format!("{}, new address {}", node(&record.id), record.addr))
            }
            Request::MemberAddresses(_) => ("member-addresses", none()),
            Request::ExchangeAlerts(_) => ("exchange-alerts", none()),
            Request::MoveLeader(to) => ("move-leader", to.as_ref().map_or_else(none, node)),
            Request::IssueCertificate { name, role, issued_for, .. } => {
                ("cert-issue", owner(issued_for, role.as_str(), name))
            }
            Request::Join(request) => {
                let kind = match request.kind {
                    None | Some(MemberKind::Learner) => "member",
                    Some(MemberKind::Replica) => "read replica",
                };
                ("join", owner(&IssuedFor::Anyone, kind, &request.name))
            }
            Request::Rejoin { name, .. } | Request::RejoinWithToken { name, .. } => {
                ("rejoin", owner(&IssuedFor::Anyone, "member", name))
            }
            Request::Enroll(request) => ("enroll", request.name.clone()),
            Request::Readmit(_) => ("readmit", none()),
            Request::FindCluster { .. } => ("cluster-find", none()),
            Request::Auth(change) => auth_action(change),
            Request::AuthQuery(query) => match query {
                AuthQuery::Status => ("auth-status", none()),
                AuthQuery::User(name) => ("user-get", name.clone()),
                AuthQuery::Users => ("user-list", none()),
                AuthQuery::Role(name) => ("role-get", name.clone()),
                AuthQuery::Roles => ("role-list", none()),
            },
            Request::Authenticate { name, .. } => ("login", self.user_label(name)),
            Request::Alarm(request) => match request {
                AlarmRequest::List(_) => ("alarm-list", none()),
                AlarmRequest::Activate(id, kind) => {
                    ("alarm-activate", format!("{kind:?}, {}", node(id)))
                }
                AlarmRequest::Deactivate(id, kind) => {
                    ("alarm-disarm", format!("{kind:?}, {}", node(id)))
                }
            },
            Request::HashKv(_) => ("hash-kv", none()),
            Request::RecordBackup(BackupReport::ArchiverRetired) => {
                ("backup-retire-archiver", none())
            }
            Request::RecordBackup(_) => ("backup-report", none()),
            Request::ResetFence(key) => ("reset-fence", raft_kv_types::readable(key)),
            Request::Quota(QuotaRequest::Show) => ("quota-show", none()),
            Request::Quota(QuotaRequest::Set(bytes)) => {
                ("quota-set", bytes.map_or_else(|| "none".into(), |bytes| bytes.to_string()))
            }
            Request::HistoryLimits(None) => ("retention-show", none()),
            Request::HistoryLimits(Some(Retention { age, revisions, bytes })) => {
                let limit = |limit: Option<u64>| {
                    limit.map_or_else(|| "off".into(), |limit| limit.to_string())
                };
                let seconds = limit(age.map(|age| age.as_secs()));
                let revisions = limit(*revisions);
                let bytes = match *bytes {
                    HistoryBytes::Auto => "auto".into(),
                    HistoryBytes::AtMost(bytes) => limit(Some(bytes)),
                    HistoryBytes::Unlimited => limit(None),
                };
                (
                    "retention-set",
                    format!("seconds {seconds}, revisions {revisions}, bytes {bytes}"),
                )
            }
            Request::Backup { key_created } => {
                ("backup", if key_created.is_some() { "with data keys".into() } else { none() })
            }
            Request::ArchivedRecords { key_created, .. } => (
                "backup-changes",
                if key_created.is_some() { "with data keys".into() } else { none() },
            ),
            Request::Trust(request) => self.ca_action(request),
            // The other requests are not logged, which a test verifies.
            _ => ("request", none()),
        }
    }

    fn ca_action(&self, request: &CaRequest) -> (&'static str, String) {
        let node = |id: &NodeId| self.node_label(*id, None);
        let none = String::new;
        match request {
            CaRequest::Status => ("ca-status", none()),
            CaRequest::Rotate { stolen, .. } => {
                ("ca-rotate", if *stolen { "the old key was stolen".into() } else { none() })
            }
            CaRequest::Purge(purge) => ("purge", purge.remove.join(", ")),
            CaRequest::PurgePlan { .. } => ("purge-plan", none()),
            CaRequest::Abort => ("ca-abort", none()),
            CaRequest::StopWaiting(_) => ("ca-stop-waiting", none()),
            CaRequest::Tokens => ("token-ls", none()),
            CaRequest::TokenCreate { role, issued_for, .. } => {
                ("token-create", owner(issued_for, role.as_str(), ""))
            }
            CaRequest::TokenAdd(_) => ("token-add", CLUSTER_TOKEN_ID.into()),
            CaRequest::TokenRotate(id) => ("token-rotate", id.clone()),
            CaRequest::TokenRevoke(id) => ("token-revoke", id.clone()),
            CaRequest::Token(id) => ("token-show", id.clone()),
            CaRequest::NodeRemove(id) => ("node-rm", node(id)),
            CaRequest::NodeReadmit(id) => ("node-readmit", node(id)),
            CaRequest::Renew { .. } => ("cert-renew", none()),
            CaRequest::RevokeEarlier => ("cert-revoke-old", none()),
            CaRequest::EarlierKeysInUse => ("cert-in-use", none()),
            CaRequest::Watch => ("ca-watch", none()),
            CaRequest::FindMember(id) => ("member-find", node(id)),
            CaRequest::AutolockStatus => ("autolock-status", none()),
            CaRequest::Autolock(true) => ("autolock-on", none()),
            CaRequest::Autolock(false) => ("autolock-off", none()),
            CaRequest::UnlockKey => ("unlock-key-show", none()),
            CaRequest::UnlockKeyRotate(_) => ("unlock-key-rotate", none()),
            CaRequest::Keys => ("data-keys", none()),
        }
    }

    /// Returns the name to log for a login attempt. Unknown names are not logged, because people
    /// sometimes type their password in place of their name.
    fn user_label(&self, name: &str) -> String {
        let user = self.member.read(|view| raft_kv_store::auth::user(view, name));
        if matches!(user, Ok(Some(_))) { name.to_owned() } else { "unknown user".into() }
    }
}
