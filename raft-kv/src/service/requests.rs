//! The description of every request: what it does, who may send it, and where it is served.

use raft_kv_formats::messages::Request;
use raft_kv_store::auth::AccessRequest;
use raft_kv_types::{AlarmRequest, AuthQuery, CaRequest, PointQuery, QuotaRequest, Role};
use tracing::Level;

/// What a request does to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// It changes nothing.
    Read,
    /// It changes something, but a repeat has no further effect.
    RepeatableWrite,
    /// It must not be sent twice. After a lost response its outcome is unknown.
    Write,
}

/// The state that a request is authorized on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AuthorizeOn {
    /// This member's current state. The request is authorized again when it is applied, or it
    /// returns no data of keys.
    Current,
    /// A state that includes every write acknowledged before.
    UpToDate,
    /// The view that serves the request.
    Served,
}

/// The code that serves a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ServedBy {
    /// `dispatch`, for callers in this process and over QUIC.
    Dispatch,
    /// The connection, because the response is a stream or depends on the certificate.
    Connection,
    /// A connection without a certificate. The request contains a token instead.
    JoinConnection,
}

/// The description of a request.
pub(crate) struct RequestInfo<'a> {
    pub(crate) effect: Effect,
    /// The permission that its caller needs, whatever API it uses. Here it is decided which
    /// requests need an administrator.
    pub(crate) permission: AccessRequest<'a>,
    pub(crate) authorize_on: AuthorizeOn,
    /// The role with the fewest rights that may send it.
    pub(crate) role: Role,
    /// Whether it needs the current certificate of its node, because it grants access or reveals a
    /// secret.
    pub(crate) current_certificate: bool,
    pub(crate) served_by: ServedBy,
    /// The level of its line in the audit log, if it has one. All requests that need an
    /// administrator have one: at the level `info` if they change something, grant access or reveal
    /// a secret.
    pub(crate) audit: Option<Level>,
}

impl<'a> RequestInfo<'a> {
    fn new(effect: Effect, permission: AccessRequest<'a>, authorize_on: AuthorizeOn) -> Self {
        let level = if effect == Effect::Read { Level::DEBUG } else { Level::INFO };
        let audit = permission.is_privileged().then_some(level);
        let (role, current_certificate, served_by) = (Role::Client, false, ServedBy::Dispatch);
        Self { effect, permission, authorize_on, role, current_certificate, served_by, audit }
    }

    fn role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    fn current_certificate(self) -> Self {
        Self { current_certificate: true, ..self }.audit(Level::INFO)
    }

    fn audit(self, level: Level) -> Self {
        Self { audit: Some(level), ..self }
    }

    fn served_by(self, served_by: ServedBy) -> Self {
        Self { served_by, ..self }
    }
}

/// Describes a request. The match is exhaustive, so each new request must be added here. Tests send
/// one of every kind; see `member/messages/sample_requests`.
pub(crate) fn describe(request: &Request) -> RequestInfo<'_> {
    use AccessRequest::{Admin, Everything, LeaseKeys, LeaseRenewal, Named, Open};
    use AuthorizeOn::{Current, Served, UpToDate};
    use Effect::{Read, RepeatableWrite, Write};
    let info = RequestInfo::new;
    match request {
        Request::Range(request) => info(Read, AccessRequest::Range(&request.range), Served),
        Request::ReadTxn(request) => info(Read, AccessRequest::ReadTxn(request), Served),
        Request::Command { command, .. } => info(Write, AccessRequest::Command(command), Current),
        Request::Compact { .. } => info(Write, Everything, Current),
        Request::LeaseKeepAlive(id) => info(RepeatableWrite, LeaseRenewal(*id), Current),
        Request::LeaseTimeToLive { id, keys: true } => info(Read, LeaseKeys(*id), Served),
        Request::LeaseTimeToLive { keys: false, .. } => info(Read, Named, Current),
        Request::Leases => info(Read, AccessRequest::Leases, Served),
        Request::Members => info(Read, Named, UpToDate),
        // These must also work without a leader.
        Request::Info
        | Request::LocalMembers
        | Request::Placements
        | Request::RevisionTimes { .. }
        | Request::ClusterVersions => info(Read, Named, Current),
        Request::HashKv(_) | Request::UnstoredAlerts => info(Read, Admin, Current),
        Request::MemberUpdate(_) => info(Write, Admin, Current),
        // Members without a leader repeat it.
        Request::MemberAddresses(_) => {
            info(RepeatableWrite, Admin, Current).role(Role::Manager).audit(Level::DEBUG)
        }
        Request::MemberPromote(_)
        | Request::MemberRemove { .. }
        | Request::MoveLeader(_)
        | Request::RaiseRevision(_) => info(Write, Admin, UpToDate),
        Request::Alarm(AlarmRequest::List(_)) => info(Read, Named, UpToDate),
        Request::Alarm(AlarmRequest::Activate(..) | AlarmRequest::Deactivate(..)) => {
            info(Write, Admin, Current)
        }
        // It returns only totals, no keys.
        Request::Quota(QuotaRequest::Show) => info(Read, Named, UpToDate),
        Request::Quota(QuotaRequest::Set(_)) => info(Write, Admin, Current),
        // It returns only names and times, no keys.
        Request::Points(PointQuery::List) => info(Read, Named, UpToDate),
        // Authorized with its range on the view that serves it.
        Request::Points(PointQuery::Diff(_)) => info(Read, Open, Served),
        // Authorized with its keys on the view that serves it.
        Request::History(_) | Request::Tree(_) => info(Read, Open, Served),
        // It returns only the feeds of the caller.
        Request::Feeds => info(Read, Named, Served),
        Request::Tenants => info(Read, Admin, UpToDate),
        Request::ChangeTenant(_) => info(Write, Admin, Current),
        Request::Auth(_) => info(Write, Admin, Current).current_certificate(),
        Request::AuthQuery(AuthQuery::Status) => info(Read, Open, Current),
        Request::AuthQuery(AuthQuery::User(name)) => info(Read, AccessRequest::User(name), UpToDate),
        Request::AuthQuery(AuthQuery::Role(role)) => info(Read, AccessRequest::Role(role), UpToDate),
        Request::AuthQuery(AuthQuery::Users | AuthQuery::Roles) => info(Read, Admin, UpToDate),
        // It creates a token, but changes no state.
        Request::Authenticate { .. } => info(Read, Open, Current).audit(Level::DEBUG),
        Request::IssueCertificate { .. } => info(Write, Admin, UpToDate).current_certificate(),
        Request::Trust(request) => match request {
            CaRequest::Status => info(Read, Admin, UpToDate).role(Role::Worker),
            CaRequest::Tokens | CaRequest::AutolockStatus => info(Read, Admin, UpToDate),
            CaRequest::Token(_) | CaRequest::UnlockKey => info(Read, Admin, UpToDate).current_certificate(),
            CaRequest::Keys => info(Read, Admin, UpToDate).role(Role::Manager).current_certificate(),
            CaRequest::FindMember(_) => info(Read, Admin, UpToDate).role(Role::Manager),
            CaRequest::Rotate { .. }
            | CaRequest::Abort
            | CaRequest::TokenAdd(_)
            | CaRequest::TokenRotate(_)
            | CaRequest::TokenRevoke(_)
            | CaRequest::NodeRemove(_)
            | CaRequest::NodeReadmit(_)
            | CaRequest::Autolock(_)
            | CaRequest::UnlockKeyRotate => info(Write, Admin, UpToDate).current_certificate(),
            // If the response was lost, nobody has the secret of the first token.
            CaRequest::TokenCreate { .. } => info(RepeatableWrite, Admin, UpToDate).current_certificate(),
            // It checks the key of the certificate itself. A repeat with the same new key gets
            // another certificate for that key.
            CaRequest::Renew { .. } => {
                let renewal = info(RepeatableWrite, Open, Current).audit(Level::DEBUG);
                renewal.role(Role::Worker).served_by(ServedBy::Connection)
            }
            CaRequest::Watch => info(Read, Open, Current).role(Role::Worker).served_by(ServedBy::Connection),
        },
        Request::Watch(request) => {
            info(Read, AccessRequest::Watch(&request.range), Current).served_by(ServedBy::Connection)
        }
        // A backup with the keys can decrypt all of the cluster's secrets.
        Request::Backup { keys: true } => {
            info(Read, Admin, UpToDate).current_certificate().served_by(ServedBy::Connection)
        }
        // It contains all keys and values.
        Request::Backup { keys: false } => {
            info(Read, Admin, UpToDate).audit(Level::INFO).served_by(ServedBy::Connection)
        }
        // The certificate of the member is its permission.
        Request::Rejoin { .. } => info(Write, Admin, Current)
            .role(Role::Manager)
            .current_certificate()
            .served_by(ServedBy::Connection),
        Request::Join(_) | Request::JoinAs(..) | Request::Enroll(_) | Request::Readmit(_) => {
            info(Write, Admin, Current).served_by(ServedBy::JoinConnection)
        }
        Request::FindCluster { .. } => info(Read, Admin, Current).served_by(ServedBy::JoinConnection),
    }
}

/// Whether a request needs a part of the state that a witness does not have. Ranges and read-only transactions
/// check that themselves.
pub(crate) fn needs_keys(request: &Request) -> bool {
    match request {
        Request::Command { .. }
        | Request::Compact { .. }
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive { .. }
        | Request::Leases
        | Request::Watch(_)
        | Request::HashKv(_)
        | Request::RaiseRevision(_)
        | Request::Points(_)
        | Request::Quota(_)
        | Request::Backup { .. }
        | Request::RevisionTimes { .. }
        | Request::History(_)
        | Request::Tree(_)
        | Request::Feeds
        | Request::Tenants
        | Request::ChangeTenant(_) => true,
        Request::Range(_)
        | Request::ReadTxn(_)
        | Request::Members
        | Request::LocalMembers
        | Request::Placements
        | Request::MemberPromote(_)
        | Request::MemberRemove { .. }
        | Request::MemberUpdate(_)
        | Request::MemberAddresses(_)
        | Request::MoveLeader(_)
        | Request::Info
        | Request::ClusterVersions
        | Request::UnstoredAlerts
        | Request::IssueCertificate { .. }
        | Request::Trust(_)
        | Request::Auth(_)
        | Request::AuthQuery(_)
        | Request::Authenticate { .. }
        | Request::Alarm(_)
        | Request::Join(_)
        | Request::JoinAs(..)
        | Request::Rejoin { .. }
        | Request::Enroll(_)
        | Request::Readmit(_)
        | Request::FindCluster { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_formats::messages::sample_requests::sample_requests;
    use raft_kv_store::auth::authorize;
    use raft_kv_store::bench::Bench;
    use raft_kv_store::command::Command;
    use raft_kv_types::{AuthChange, Caller, NodeId, SealedSecret};

    use super::*;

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
        ("Auth(", Allowed::Admins),
        ("AuthQuery", Allowed::Admins),
        ("AuthQuery(Status", Allowed::All),
        ("Authenticate", Allowed::All),
        ("Alarm", Allowed::Admins),
        ("Alarm(List", Allowed::Users),
        ("HashKv", Allowed::Admins),
        ("MemberUpdate", Allowed::Admins),
        ("RaiseRevision", Allowed::Admins),
        ("Trust", Allowed::Admins),
        ("Trust(Renew", Allowed::All),
        ("Trust(Watch", Allowed::All),
        ("Trust(Keys", Allowed::Members),
        ("Trust(FindMember", Allowed::Members),
        ("Points(List", Allowed::Users),
        ("Points(Diff", Allowed::All),
        ("History", Allowed::All),
        ("Tree", Allowed::All),
        ("Feeds", Allowed::Users),
        ("Placements", Allowed::Users),
        ("Tenants", Allowed::Admins),
        ("ChangeTenant", Allowed::Admins),
        ("Backup", Allowed::Admins),
        ("Quota(Show", Allowed::Users),
        ("Quota(Set", Allowed::Admins),
        ("RevisionTimes", Allowed::Users),
        ("ClusterVersions", Allowed::Users),
        ("MemberAddresses", Allowed::Members),
        ("UnstoredAlerts", Allowed::Admins),
    ];

    fn may(bench: &Bench, caller: &Caller, request: &Request) -> bool {
        let RequestInfo { permission, role, .. } = describe(request);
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
            let row =
                fits.max_by_key(|row| TABLE[*row].0.len()).unwrap_or_else(|| panic!("no row for {text}"));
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
            let callers =
                [Caller::Anonymous, user("u"), user("root"), Caller::Administrator, Caller::Internal];
            for caller in callers {
                let actual = may(bench, &caller, &request);
                assert_eq!(actual, expect(&caller), "{text} from {caller:?}, enabled: {enabled}");
            }
        }
        assert_eq!(used.iter().position(|used| !used), None, "a row of the table is not used");
    }
}
