//! The policy of a request: what it does, who may send it, and where it is served.

use raft_kv_store::auth::AccessRequest;
use raft_kv_types::Role;
use tracing::Level;

/// The effect of a request on the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The request changes nothing.
    Read,
    /// The request is idempotent: it changes something, but repeating it has no further effect.
    RepeatableWrite,
    /// The request must not be sent twice. If its response is lost, its outcome is unknown.
    Write,
}

/// The state against which a request is authorized.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthorizeOn {
    /// This member's current state. This is sufficient if the request is authorized again when it
    /// is applied, or if it returns no key data.
    Current,
    /// A state that includes every previously acknowledged write.
    UpToDate,
    /// The view that serves the request.
    Served,
}

/// The code that serves a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServedBy {
    /// `dispatch`, for callers in this process and over QUIC.
    Dispatch,
    /// The connection, because the response is a stream or depends on the certificate.
    Connection,
    /// A connection without a certificate. The request contains a token instead.
    JoinConnection,
}

/// The policy of a request.
pub struct RequestPolicy<'a> {
    /// Determines whether a client may retry the request.
    pub effect: Effect,
    /// The permission that the caller needs, regardless of the API that it uses. This field
    /// determines which requests require an administrator.
    pub permission: AccessRequest<'a>,
    /// The state on which the permission is checked.
    pub authorize_on: AuthorizeOn,
    /// The least privileged role that may send the request.
    pub role: Role,
    /// Whether the caller must use its node's newest certificate, because the request grants access
    /// or reveals a secret.
    pub current_certificate: bool,
    /// The code that serves the request.
    pub served_by: ServedBy,
    /// The level at which the request is written to the audit log, if at all. Every request that
    /// requires an administrator is logged, at the level `info` if it changes something, grants
    /// access or reveals a secret.
    pub audit: Option<Level>,
    /// Whether a member that has just joined holds the request until it has received its state.
    pub waits_for_state: bool,
    /// Whether a member that has just restarted holds the request until it has replayed its log.
    /// This is false for requests that members need to find each other and form a quorum.
    pub waits_for_replay: bool,
    /// Whether a new cluster holds the request until it has enough voters. This applies to every
    /// change except changes to the members and to the tokens that admit them.
    pub needs_voters: bool,
    /// Whether the handler opens its own connections to other members. The caller is charged for
    /// their memory.
    pub dials_members: bool,
}

/// The policy of a request that changes nothing.
pub(super) fn read(permission: AccessRequest<'_>, authorize_on: AuthorizeOn) -> RequestPolicy<'_> {
    let audit = permission.is_privileged().then_some(Level::DEBUG);
    RequestPolicy {
        effect: Effect::Read,
        audit,
        needs_voters: false,
        ..write(permission, authorize_on)
    }
}

/// The policy of a request that changes something, but can be sent again.
pub(super) fn repeatable_write(
    permission: AccessRequest<'_>,
    on: AuthorizeOn,
) -> RequestPolicy<'_> {
    RequestPolicy { effect: Effect::RepeatableWrite, ..write(permission, on) }
}

/// The policy of a request that must not be sent twice.
pub(super) fn write(permission: AccessRequest<'_>, authorize_on: AuthorizeOn) -> RequestPolicy<'_> {
    RequestPolicy {
        effect: Effect::Write,
        audit: permission.is_privileged().then_some(Level::INFO),
        permission,
        authorize_on,
        role: Role::Client,
        current_certificate: false,
        served_by: ServedBy::Dispatch,
        waits_for_state: true,
        waits_for_replay: true,
        needs_voters: true,
        dials_members: false,
    }
}

impl RequestPolicy<'_> {
    /// Lets the handler decide how a member without a state responds.
    pub(super) fn served_without_state(self) -> Self {
        Self { waits_for_state: false, ..self }
    }

    /// The request is served as soon as the port is open, even before the log is replayed.
    pub(super) fn served_at_startup(self) -> Self {
        Self { waits_for_replay: false, ..self.served_without_state() }
    }

    /// Serves the request before the cluster has enough voters, because a restored cluster may need
    /// a token before its members can join.
    pub(super) fn admits_members(self) -> Self {
        Self { needs_voters: false, ..self }
    }

    pub(super) fn dials_members(self) -> Self {
        Self { dials_members: true, ..self }
    }

    pub(super) fn role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    pub(super) fn current_certificate(self) -> Self {
        Self { current_certificate: true, ..self }.audit(Level::INFO)
    }

    pub(super) fn audit(self, level: Level) -> Self {
        Self { audit: Some(level), ..self }
    }

    pub(super) fn served_by(self, served_by: ServedBy) -> Self {
        Self { served_by, ..self }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_store::Command;
    use raft_kv_store::auth::authorize;
    use raft_kv_store::bench::Bench;
    use raft_kv_types::{AuthChange, Caller, NodeId, SealedSecret};

    use super::*;
    use crate::messages::Request;
    use crate::messages::sample_requests::sample_requests;

    /// Who may send a request.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    enum Allowed {
        /// Everyone. Keys are checked when the request is served.
        All,
        /// Clients while authentication is disabled; otherwise users.
        Users,
        /// Clients while authentication is disabled; otherwise users with permission for the keys.
        KeyUsers,
        /// Administrators.
        Admins,
        /// Members.
        Members,
    }

    /// The beginning of the debug output of each request. The longest one that fits counts.
    const TABLE: &[(&str, Allowed)] = &[
        ("Range", Allowed::KeyUsers),
        ("Command", Allowed::KeyUsers),
        // The sample reads no keys.
        ("ReadTxn", Allowed::Users),
        ("Compact", Allowed::KeyUsers),
        ("LeaseKeepAlive", Allowed::Users),
        ("LeaseTimeToLive", Allowed::Users),
        ("Leases", Allowed::Users),
        ("Members", Allowed::Users),
        ("LocalMembers", Allowed::Users),
        ("MemberAdd", Allowed::Admins),
        ("MemberPromote", Allowed::Admins),
        ("MemberRemove", Allowed::Admins),
        ("Info", Allowed::Users),
        ("IssueCertificate", Allowed::Admins),
        ("MoveLeader", Allowed::Admins),
        ("Watch", Allowed::KeyUsers),
        // The next four are served only on connections without a certificate.
        ("Join", Allowed::Admins),
        ("Enroll", Allowed::Admins),
        ("Readmit", Allowed::Admins),
        ("FindCluster", Allowed::Admins),
        ("Rejoin", Allowed::Members),
        ("RejoinWithToken", Allowed::Admins),
        ("Auth(", Allowed::Admins),
        ("AuthQuery", Allowed::Admins),
        ("AuthQuery(Status", Allowed::All),
        ("Authenticate", Allowed::All),
        ("Alarm", Allowed::Admins),
        ("Alarm(List", Allowed::Users),
        ("HashKv", Allowed::Admins),
        ("MemberUpdate", Allowed::Admins),
        ("ResetFence", Allowed::Admins),
        ("Trust", Allowed::Admins),
        ("Trust(Renew", Allowed::All),
        ("Trust(Watch", Allowed::All),
        ("Trust(RevokeEarlier", Allowed::All),
        ("Trust(EarlierKeysInUse", Allowed::Members),
        ("Trust(Keys", Allowed::Members),
        ("Trust(FindMember", Allowed::Members),
        ("Points", Allowed::Users),
        ("History", Allowed::All),
        ("Diff", Allowed::All),
        ("UndoPreview", Allowed::All),
        ("RollbackCheck", Allowed::All),
        ("Tree", Allowed::All),
        ("Backup", Allowed::Admins),
        ("ArchivedRecords", Allowed::Admins),
        ("RecordBackup", Allowed::Admins),
        ("Quota(Show", Allowed::Users),
        ("Quota(Set", Allowed::Admins),
        ("HistoryLimits(None", Allowed::Users),
        ("HistoryLimits(Some", Allowed::Admins),
        ("MemberAddresses", Allowed::Members),
        ("Alerts", Allowed::Users),
        ("ExchangeAlerts", Allowed::Members),
        ("AskLeader", Allowed::Users),
        // Their handlers check the permission.
        ("Orchestrate", Allowed::All),
        ("SealSecret", Allowed::All),
        ("OpenSecret", Allowed::All),
    ];

    fn may(bench: &Bench, caller: &Caller, request: &Request) -> bool {
        let RequestPolicy { permission, role, .. } = request.policy();
        let authorized = bench.view(|view| authorize(view, caller, &permission)).unwrap().is_ok();
        authorized && (role != Role::Manager || *caller == Caller::Internal)
    }

    #[test]
    fn each_request_needs_the_right_certificate() {
        let mut bench = Bench::new();
        let user = |name: &str| AuthChange::UserAdd { name: name.into(), password: None };
        let root = AuthChange::UserGrant { name: "root".into(), role: "root".into() };
        for change in [user("root"), root, user("u")] {
            bench.ask(Command::Auth(change)).unwrap();
        }
        check(&bench, false);
        let token_key = SealedSecret([&SealedSecret::head(1)[..], b"key"].concat().into());
        bench.ask(Command::Auth(AuthChange::Enable { token_key })).unwrap();
        check(&bench, true);
    }

    /// Compares the table with the permissions of a plain client certificate, of users, of an
    /// administrator's certificate and of a member's.
    fn check(bench: &Bench, enabled: bool) {
        let revision = bench.view(raft_kv_store::auth::status).unwrap().revision;
        let user = |name: &str| Caller::User { name: name.into(), revision };

        let mut used = vec![false; TABLE.len()];
        for request in sample_requests(NodeId(2), "s") {
            let text = format!("{request:?}");
            let fits = (0..TABLE.len()).filter(|row| text.starts_with(TABLE[*row].0));
            let row = fits
                .max_by_key(|row| TABLE[*row].0.len())
                .unwrap_or_else(|| panic!("no row for {text}"));
            used[row] = true;
            let allowed = TABLE[row].1;

            let expect = |caller: &Caller| match (allowed, caller) {
                (Allowed::All, _) | (_, Caller::Internal) => true,
                (Allowed::Members, _) => false,
                (_, Caller::Administrator) => true,
                (Allowed::Admins, Caller::User { name, .. }) => enabled && name == "root",
                (Allowed::Admins, _) => false,
                (Allowed::Users | Allowed::KeyUsers, _) if !enabled => true,
                (_, Caller::User { name, .. }) => allowed == Allowed::Users || name == "root",
                _ => false,
            };
            let callers = [
                Caller::Anonymous,
                user("u"),
                user("root"),
                Caller::Administrator,
                Caller::Internal,
            ];
            for caller in callers {
                let actual = may(bench, &caller, &request);
                assert_eq!(actual, expect(&caller), "{text} from {caller:?}, enabled: {enabled}");
            }
        }

        assert_eq!(used.iter().position(|used| !used), None, "a row of the table is not used");
    }
}
