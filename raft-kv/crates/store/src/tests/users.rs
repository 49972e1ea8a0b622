//! Users, roles and permissions: the rules of etcd one by one, known security bugs of etcd by name,
//! and random requests compared with a simple check of each key.

use std::sync::atomic::AtomicU64;

use raft_kv_types::error::AuthRejection;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::costs::CountingView;
use super::*;
use crate::apply::error::split_rejection;
use crate::auth::{AccessRequest, Authorizer, authorize, still_authorized};
use crate::limits::{
    MAX_AUTH_NAME_BYTES, MAX_KEY_BYTES, MAX_ROLE_BYTES, MAX_USER_PERMISSION_BYTES,
};

const HASH: &str = "$2b$04$......................K6LxGZFnNZUnFDHWVFwL3W6KBEdHCZW";

/// A value that looks as if it were sealed with the first data key.
pub fn sealed(text: &str) -> SealedSecret {
    SealedSecret([&SealedSecret::head(1)[..], text.as_bytes()].concat().into())
}

fn hash() -> Option<PasswordHash> {
    Some(PasswordHash::Sealed(sealed(HASH)))
}

pub(super) fn enable() -> AuthChange {
    AuthChange::Enable { token_key: sealed("key") }
}

pub(super) fn user_add(name: &str) -> AuthChange {
    AuthChange::UserAdd { name: name.into(), password: None }
}

pub(super) fn user_grant(name: &str, role: &str) -> AuthChange {
    AuthChange::UserGrant { name: name.into(), role: role.into() }
}

pub(super) fn role_add(role: &str) -> AuthChange {
    AuthChange::RoleAdd { role: role.into() }
}

pub(super) fn role_grant(role: &str, kind: PermissionKind, range: KeyRange) -> AuthChange {
    AuthChange::RoleGrant { role: role.into(), permission: Permission { kind, range } }
}

impl Bench {
    fn auth(&mut self, change: AuthChange) -> Result<CommandResponse, Rejection> {
        self.ask(Command::Auth(change))
    }

    pub(super) fn auth_ok(&mut self, changes: impl IntoIterator<Item = AuthChange>) {
        for change in changes {
            assert_eq!(self.auth(change.clone()), Ok(CommandResponse::Done), "{change:?}");
        }
    }

    fn revision_of_auth(&self) -> u64 {
        self.view(auth::status).unwrap().revision
    }

    fn user(&self, name: &str) -> Caller {
        Caller::User { name: name.into(), revision: self.revision_of_auth() }
    }

    fn ask_as(&mut self, name: &str, command: Command) -> Result<CommandResponse, Rejection> {
        let caller = self.user(name);
        self.ask(by_caller(caller, command))
    }

    fn may(&self, name: &str, asked: &AccessRequest) -> Result<(), Rejection> {
        self.view(|view| authorize(view, &self.user(name), asked)).unwrap()
    }

    /// Enables authentication. `user` has a role with these permissions.
    fn with_permissions(permissions: &[(PermissionKind, KeyRange)]) -> Self {
        let mut bench = Self::new();
        bench.auth_ok([
            user_add("root"),
            user_grant("root", "root"),
            user_add("user"),
            role_add("r"),
        ]);
        bench.auth_ok([user_grant("user", "r")]);
        for (kind, range) in permissions {
            bench.auth_ok([role_grant("r", *kind, range.clone())]);
        }
        bench.auth_ok([enable()]);
        bench
    }
}

fn check(result: Result<CommandResponse, Rejection>, expect: AuthRejection) {
    assert_eq!(result, Err(Rejection::Auth(expect)));
}

fn key(text: &str) -> KeyRange {
    KeyRange::key(bytes(text))
}

fn span(from: &str, to: &str) -> KeyRange {
    KeyRange::span(bytes(from), bytes(to))
}

fn read(range: KeyRange) -> TxnOp {
    TxnOp::Range(RangeRequest::new(range))
}

fn write(key: &str) -> PutRequest {
    PutRequest::new(bytes(key), "v")
}

#[test]
fn a_change_of_users_and_roles_follows_etcds_rules() {
    use AuthChange::*;
    let mut bench = Bench::new();
    let b = &mut bench;
    let (root, role) = (|| String::from("root"), || String::from("r"));
    assert_eq!(b.revision_of_auth(), 1);

    check(b.auth(enable()), AuthRejection::RootMissing);
    check(b.auth(user_add("")), AuthRejection::UserEmpty);
    check(b.auth(role_add("")), AuthRejection::RoleEmpty);

    b.auth_ok([user_add("root")]);
    check(b.auth(user_add("root")), AuthRejection::UserExists);
    check(b.auth(enable()), AuthRejection::RootRoleMissing);

    // The role `root` needs no record.
    b.auth_ok([user_grant("root", "root"), user_grant("root", "root"), role_add("r")]);
    assert_eq!(b.revision_of_auth(), 4, "a repeated grant changes nothing");

    check(b.auth(role_add("r")), AuthRejection::RoleExists);
    check(b.auth(user_grant("nobody", "r")), AuthRejection::UserNotFound);
    check(b.auth(user_grant("root", "none")), AuthRejection::RoleNotFound);
    check(b.auth(UserRevoke { name: root(), role: role() }), AuthRejection::RoleNotGranted);
    check(b.auth(UserRevoke { name: "x".into(), role: role() }), AuthRejection::UserNotFound);
    check(b.auth(UserDelete { name: "x".into() }), AuthRejection::UserNotFound);
    check(b.auth(UserPassword { name: "x".into(), password: None }), AuthRejection::UserNotFound);
    check(b.auth(RoleDelete { role: "x".into() }), AuthRejection::RoleNotFound);
    check(b.auth(role_grant("x", PermissionKind::Read, key("k"))), AuthRejection::RoleNotFound);
    check(
        b.auth(RoleRevoke { role: role(), range: key("k") }),
        AuthRejection::PermissionNotGranted,
    );

    for nothing in [span("b", "a"), span("a", "a"), span("", "b"), key("")] {
        check(
            b.auth(role_grant("r", PermissionKind::Read, nothing)),
            AuthRejection::InvalidAuthManagement,
        );
    }

    b.auth_ok([
        role_grant("r", PermissionKind::Read, span("b", "c")),
        role_grant("r", PermissionKind::Write, key("b")),
        role_grant("r", PermissionKind::Read, key("a")),
        role_grant("r", PermissionKind::ReadWrite, span("b", "c")),
    ]);
    let view = b.view(|view| auth::query(view, &AuthQuery::Role("r".into()))).unwrap().unwrap();
    let AuthQueryResponse::Permissions(held) = view else { panic!("{view:?}") };
    let permissions: Vec<_> =
        held.into_iter().map(|permission| (permission.kind, permission.range)).collect();
    let expect = [
        (PermissionKind::Read, key("a")),
        (PermissionKind::Write, key("b")),
        (PermissionKind::ReadWrite, span("b", "c")),
    ];
    assert_eq!(permissions, expect, "by range; the same range again replaces the kind");

    b.auth_ok([user_add("z"), user_add("a"), user_grant("a", "r"), enable(), enable()]);
    check(b.auth(UserDelete { name: root() }), AuthRejection::InvalidAuthManagement);
    check(b.auth(UserRevoke { name: root(), role: root() }), AuthRejection::InvalidAuthManagement);
    check(b.auth(RoleDelete { role: root() }), AuthRejection::InvalidAuthManagement);

    let ask = |b: &Bench, query: AuthQuery| b.view(|view| auth::query(view, &query)).unwrap();
    let names = |names: &[&str]| {
        Ok(AuthQueryResponse::Names(names.iter().map(ToString::to_string).collect()))
    };
    assert_eq!(ask(b, AuthQuery::Users), names(&["a", "root", "z"]));
    assert_eq!(ask(b, AuthQuery::Roles), names(&["r"]));
    assert_eq!(ask(b, AuthQuery::User("a".into())), names(&["r"]));

    b.auth_ok([RoleDelete { role: role() }]);
    assert_eq!(ask(b, AuthQuery::User("a".into())), names(&[]), "a role goes from its users too");
    assert_eq!(
        ask(b, AuthQuery::Role("r".into())),
        Err(Rejection::Auth(AuthRejection::RoleNotFound))
    );
    assert_eq!(
        ask(b, AuthQuery::User("x".into())),
        Err(Rejection::Auth(AuthRejection::UserNotFound))
    );

    b.auth_ok([Disable, Disable, UserDelete { name: root() }]);
    let revision = b.revision_of_auth();
    assert_eq!(
        ask(b, AuthQuery::Status),
        Ok(AuthQueryResponse::Status { enabled: false, revision })
    );

    b.reopen();
    assert_eq!(ask(b, AuthQuery::Users), names(&["a", "z"]));
}

#[test]
fn a_password_is_a_hash_and_a_user_without_one_stays_so() {
    let mut bench = Bench::new();
    let long = "x".repeat(MAX_AUTH_NAME_BYTES + 1);
    let clear = PasswordHash::Clear(HASH.to_owned());
    let unsealed = PasswordHash::Sealed(SealedSecret(bytes(HASH)));

    for bad in [clear, unsealed, PasswordHash::Sealed(sealed(&"x".repeat(300)))] {
        let change = AuthChange::UserAdd { name: "u".into(), password: Some(bad) };
        assert!(matches!(bench.auth(change), Err(Rejection::Invalid { .. })));
    }

    assert!(matches!(bench.auth(user_add(&long)), Err(Rejection::Invalid { .. })));
    let short = AuthChange::Enable { token_key: SealedSecret(bytes("short")) };
    assert!(matches!(bench.auth(short), Err(Rejection::Invalid { .. })));

    let password = |name: &str| AuthChange::UserPassword { name: name.into(), password: hash() };
    bench.auth_ok([AuthChange::UserAdd { name: "p".into(), password: hash() }, user_add("c")]);
    bench.auth_ok([password("p"), password("c")]);

    let user = |name| bench.view(|view| auth::user(view, name)).unwrap().unwrap();
    assert_eq!(user("p").password, Some(sealed(HASH)));
    assert_eq!(user("c").password, None);
    assert_eq!(user("p").password_revision, 4);
    assert_eq!(user("c").password_revision, 5);
}

#[test]
fn unknown_users_have_no_permissions() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, key("k"))]);
    let anonymous = |command| by_caller(Caller::Anonymous, command);
    check(bench.ask(anonymous(put("k", "v"))), AuthRejection::NoUser);
    check(bench.ask(anonymous(Command::Noop)), AuthRejection::NoUser);
    check(bench.ask_as("stranger", put("k", "v")), AuthRejection::Denied);
    check(bench.ask_as("stranger", Command::Noop), AuthRejection::Denied);
    assert!(bench.ask_as("user", put("k", "v")).is_ok());
    check(bench.ask_as("user", put("l", "v")), AuthRejection::Denied);
    assert!(bench.ask_as("root", put("l", "v")).is_ok());
    assert!(bench.ask(put("l", "v")).is_ok(), "the member itself may do everything");
    bench.auth_ok([AuthChange::Disable]);
    assert!(bench.ask(anonymous(put("l", "v"))).is_ok());
    assert!(bench.ask_as("stranger", put("l", "v")).is_ok());
}

/// While authentication is disabled, a client's certificate allows everything with keys, leases and
/// watches, but does not make an administrator.
#[test]
fn clients_are_no_administrators() {
    let mut bench = Bench::new();
    bench.put("k", "1").unwrap();
    bench.auth_ok([user_add("root"), user_grant("root", "root")]);
    let by = |caller: Caller, command: &Command| by_caller(caller, command.clone());

    for command in [
        Command::Auth(user_add("x")),
        Command::Auth(enable()),
        Command::Trust(TrustChange::TokenRevoke { id: "t1".into() }),
        Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::Corrupt)),
        Command::MemberUpdate(genesis().member),
        Command::Quota { bytes: Some(1) },
        Command::Point(PointChange::Remove { name: "p".into() }),
    ] {
        // The role root counts only while authentication is enabled.
        for caller in [Caller::Anonymous, bench.user("root")] {
            check(bench.ask(by(caller, &command)), AuthRejection::NotAdministrator);
        }
    }

    for command in [
        put("k", "2"),
        delete(key("k")),
        txn(vec![TxnOp::Put(write("k"))]),
        Command::LeaseGrant { id: 1, ttl: 60 },
        Command::LeaseRevoke { id: 1 },
        points::create("p", None, 1),
        points::rollback("p", None, 2),
        Command::Compact { revision: 2 },
    ] {
        let result = bench.ask(by(Caller::Anonymous, &command));
        assert!(result.is_ok(), "{command:?}: {result:?}");
    }

    assert!(bench.ask(by(Caller::Administrator, &Command::Auth(user_add("x")))).is_ok());
}

/// While authentication is disabled, only administrators and members can delete tasks and state, or
/// roll them back.
#[test]
fn clients_cannot_remove_tasks_and_state() {
    let mut bench = Bench::new();
    let by = |caller: Caller, command: &Command| by_caller(caller, command.clone());

    bench.ask(points::create("before", None, 1)).unwrap();
    for (lease, key) in [(1, "_rk/a/7"), (2, "k")] {
        bench.ask(Command::LeaseGrant { id: lease, ttl: 60 }).unwrap();
        bench.ask(put_leased(key, lease)).unwrap();
    }
    bench.put("_rk/o/service/1", "v").unwrap();
    bench.ask(points::create("with", None, 1)).unwrap();

    let everything = DeleteRequest::new(KeyRange::all());
    let inner = Txn { failure: vec![TxnOp::Delete(everything)], ..Txn::default() };
    for command in [
        delete(KeyRange::all()),
        delete(KeyRange::prefix("_rk/")),
        delete(span("A", "z")),
        txn(vec![TxnOp::Txn(inner)]),
        Command::LeaseRevoke { id: 1 },
        points::rollback("before", None, 2),
        points::rollback("before", Some(bytes("_rk/")), 2),
    ] {
        for caller in [Caller::Anonymous, bench.user("root")] {
            check(bench.ask(by(caller, &command)), AuthRejection::ReservedKeys);
        }
    }

    for command in [
        points::rollback("before", Some(bytes("k")), 2),
        delete(span("a", "z")),
        delete(key("_rk")),
        Command::LeaseRevoke { id: 2 },
    ] {
        let result = bench.ask(by(Caller::Anonymous, &command));
        assert!(result.is_ok(), "{command:?}: {result:?}");
    }
    assert!(bench.get("_rk/a/7", 0).is_some());
    assert!(bench.ask(by(Caller::Administrator, &delete(KeyRange::all()))).is_ok());

    // Without tasks and state, clients can delete everything, but not restore old tasks and state.
    bench.put("k", "v").unwrap();
    check(
        bench.ask(by(Caller::Anonymous, &points::rollback("with", None, 3))),
        AuthRejection::ReservedKeys,
    );
    for command in [delete(KeyRange::all()), points::rollback("before", None, 3)] {
        let result = bench.ask(by(Caller::Anonymous, &command));
        assert!(result.is_ok(), "{command:?}: {result:?}");
    }

    // While authentication is enabled, permissions decide.
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, KeyRange::all())]);
    bench.put("_rk/t/1", "v").unwrap();
    assert!(bench.ask_as("user", delete(KeyRange::prefix("_rk/"))).is_ok());
}

/// A certificate acts as the user that it was issued for, and as no other one with the same name.
#[test]
fn a_certificate_acts_only_as_its_own_user() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, key("k"))]);

    let issue = |bench: &Bench, name: &str| {
        bench.view(|view| auth::issued_for(view, IssuedFor::user(name))).unwrap()
    };

    assert!(matches!(issue(&bench, "nobody"), Err(Rejection::ObjectNotFound { .. })));
    let Ok(IssuedFor::User { name, created }) = issue(&bench, "user") else {
        panic!("the user exists")
    };

    let caller =
        |bench: &Bench| bench.view(|view| auth::certificate_user(view, &name, created)).unwrap();
    let before = bench.user("user");
    assert_eq!(caller(&bench), before);

    bench.auth_ok([AuthChange::UserPassword { name: name.clone(), password: None }]);
    assert_eq!(caller(&bench), bench.user("user"), "it is still the same user");

    bench.auth_ok([AuthChange::UserDelete { name: name.clone() }]);
    assert_eq!(caller(&bench), Caller::Anonymous);
    bench.auth_ok([user_add("user"), user_grant("user", "r")]);
    assert_eq!(caller(&bench), Caller::Anonymous);

    // The same applies to a caller that was authenticated before.
    let range = key("k");
    let watch =
        bench.view(|view| still_authorized(view, &before, &AccessRequest::Watch(&range))).unwrap();
    assert_eq!(watch, Err(Rejection::Auth(AuthRejection::OldRevision)));
}

/// A certificate of the client CA acts as the user that it names, but never as an administrator.
#[test]
fn a_certificate_of_the_client_ca_never_administers() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, key("k"))]);
    let caller =
        |bench: &Bench, name: &str| bench.view(|view| auth::named_user(view, name)).unwrap();
    assert_eq!(caller(&bench, "user"), bench.user("user"));
    assert_eq!(caller(&bench, "nobody"), bench.user("nobody"));
    check(bench.ask_as("nobody", put("k", "v")), AuthRejection::Denied);
    assert_eq!(caller(&bench, ""), Caller::Anonymous);
    assert_eq!(caller(&bench, "root"), Caller::Anonymous);
    bench.auth_ok([AuthChange::Disable]);
    assert_eq!(caller(&bench, "user"), Caller::Anonymous);
}

/// A member that has not applied `auth enable` yet still proposes its commands.
#[test]
fn the_rights_of_etcd_end_when_authentication_is_enabled() {
    let mut bench = Bench::with_permissions(&[]);
    let administer = |bench: &mut Bench| {
        let callers = [Caller::EtcdClient, Caller::Anonymous];
        let entry =
            callers.map(|caller| by_caller(caller, Command::Quota { bytes: None })).to_vec();
        bench
            .entries(&[entry])
            .outcomes
            .iter()
            .map(|outcome| outcome.result.is_ok())
            .collect::<Vec<_>>()
    };
    assert_eq!(administer(&mut bench), [false, false]);
    bench.auth_ok([AuthChange::Disable]);
    assert_eq!(administer(&mut bench), [true, false]);
}

#[test]
fn a_command_checked_against_older_users_and_roles_is_rejected() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, key("k"))]);
    let old = bench.user("user");
    let by_old = |command| by_caller(old.clone(), command);
    let revoke = Command::Auth(AuthChange::RoleRevoke { role: "r".into(), range: key("k") });

    // All in one batch, so the cached permissions must be cleared in the middle of it.
    let applied =
        bench.entries(&[vec![by_old(put("k", "1")), revoke.into()], vec![by_old(put("k", "2"))]]);
    let results: Vec<_> =
        applied.outcomes.into_iter().map(|outcome| outcome.result.err()).collect();
    assert_eq!(results, [None, None, Some(Rejection::Auth(AuthRejection::OldRevision))]);
    assert_eq!(applied.auth_changed, Some(bench.revision_of_auth()));
    assert_eq!(bench.get("k", 0).unwrap().value, "1");

    check(bench.ask_as("user", put("k", "3")), AuthRejection::Denied);

    let range = key("k");
    let watch = |bench: &Bench| {
        bench
            .view(|view| still_authorized(view, &old, &AccessRequest::Watch(&range)))
            .unwrap()
            .is_ok()
    };
    assert!(!watch(&bench));

    bench.auth_ok([role_grant("r", PermissionKind::Read, key("k"))]);
    assert!(watch(&bench), "a watcher is asked by what counts now");
}

#[test]
fn unchecked_tokens_and_internal_commands_are_rejected() {
    let mut bench = Bench::with_permissions(&[]);
    let bearer = Caller::Bearer { token: "t".into() };
    assert!(by_caller(bearer.clone(), Command::Noop).origin.validate().is_err());
    check(bench.ask(by_caller(bearer, put("k", "v"))), AuthRejection::InvalidToken);
    let expire = Command::LeaseExpire { ids: vec![1], term: 1 };
    check(bench.ask_as("user", expire), AuthRejection::Denied);
    for command in [
        Command::Trust(TrustChange::TokenRevoke { id: "t1".into() }),
        Command::Auth(user_add("x")),
        Command::Auth(AuthChange::Disable),
        Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::Corrupt)),
        Command::MemberUpdate(genesis().member),
        Command::Compact { revision: 1 },
    ] {
        check(bench.ask_as("user", command), AuthRejection::Denied);
    }
}

#[test]
fn a_stored_response_is_returned_only_to_its_user() {
    let all = (PermissionKind::ReadWrite, KeyRange::all());
    let mut bench = Bench::with_permissions(&[all]);
    let command = Command::Put(PutRequest { prev_kv: true, ..write("k") });
    let by = |bench: &Bench, name: &str| by_caller(bench.user(name), command.clone());
    let (user, root) = (by(&bench, "user"), by(&bench, "root"));
    let first = bench.ask_with_key(1, 1, user.clone());
    assert!(first.is_ok());
    assert_eq!(bench.ask_with_key(1, 1, user.clone()), first);
    check(bench.ask_with_key(1, 1, root), AuthRejection::Denied);
    check(bench.ask_with_key(1, 1, command.clone()), AuthRejection::Denied);
    bench.auth_ok([AuthChange::RoleRevoke { role: "r".into(), range: KeyRange::all() }]);
    check(bench.ask_with_key(1, 1, user), AuthRejection::OldRevision);
    let again = by(&bench, "user");
    check(bench.ask_with_key(1, 1, again), AuthRejection::Denied);
}

/// The search for the keys of a lease can take long, and a transaction can name a lease very often.
#[test]
fn a_transaction_checks_the_keys_of_a_lease_once() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, KeyRange::prefix("k"))]);
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.ask(put_leased("k", 1)).unwrap();
    let user = bench.user("user");
    let records = |puts: usize| {
        let put = |number| TxnOp::Put(PutRequest { lease: 1, ..write(&format!("k{number}")) });
        let command = txn((0..puts).map(put).collect());
        let count = AtomicU64::new(0);
        let may = bench.view(|view| {
            let view = CountingView { view, read: &count };
            authorize(&view, &user, &AccessRequest::Command(&command))
        });
        assert_eq!(may.unwrap(), Ok(()));
        count.into_inner()
    };
    assert_eq!(records(100), records(1));
}

/// A rollback requires read and write permission for all keys that it may change. Other changes of
/// points affect all users.
#[test]
fn a_rollback_requires_read_and_write_permission() {
    let read_write = (PermissionKind::ReadWrite, KeyRange::prefix("mine/"));
    let mut bench =
        Bench::with_permissions(&[read_write, (PermissionKind::Read, KeyRange::prefix("ours/"))]);
    bench.put("mine/k", "1").unwrap();
    bench.ask(points::create("p", None, 1)).unwrap();
    bench.put("mine/k", "2").unwrap();

    let roll_back = |prefix: Option<&str>| points::rollback("p", prefix.map(bytes), 2);
    for rejected in [
        roll_back(None),
        roll_back(Some("")),
        roll_back(Some("min")),
        roll_back(Some("ours/")),
        roll_back(Some("theirs/")),
    ] {
        check(bench.ask_as("user", rejected), AuthRejection::Denied);
    }
    for rejected in [
        points::create("q", None, 1),
        Command::Point(PointChange::Remove { name: "p".into() }),
        Command::Point(PointChange::ExpirePoints { now: 1 }),
    ] {
        check(bench.ask_as("user", rejected), AuthRejection::Denied);
    }

    assert!(bench.ask_as("user", roll_back(Some("mine/k"))).is_ok());
    assert_eq!(bench.get("mine/k", 0).unwrap().value, "1");
    assert!(bench.ask_as("root", roll_back(None)).is_ok());
}

#[test]
fn cve_2026_33343_nested_transactions_are_checked() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::ReadWrite, key("mine"))]);
    bench.put("secret", "s").unwrap();

    let inner = |op: TxnOp| TxnOp::Txn(Txn { failure: vec![op], ..Txn::default() });
    let range = KeyRange::key(bytes("secret"));

    for op in [
        read(range.clone()),
        TxnOp::Put(write("secret")),
        TxnOp::Delete(DeleteRequest { range, prev_kv: false }),
    ] {
        check(bench.ask_as("user", txn(vec![op.clone()])), AuthRejection::Denied);
        check(bench.ask_as("user", txn(vec![inner(op.clone())])), AuthRejection::Denied);
        check(bench.ask_as("user", txn(vec![inner(inner(op))])), AuthRejection::Denied);
    }

    let compare = Compare {
        range: key("secret"),
        op: CompareOp::Equal,
        target: CompareTarget::Value(bytes("s")),
    };
    let nested = Txn { compares: vec![compare], ..Txn::default() };
    check(bench.ask_as("user", txn(vec![TxnOp::Txn(nested)])), AuthRejection::Denied);

    assert!(bench.ask_as("user", txn(vec![inner(TxnOp::Put(write("mine")))])).is_ok());
}

#[test]
fn cve_2026_44283_prev_kv_and_leases_in_a_transaction_are_checked() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::Write, key("mine"))]);
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.ask(Command::LeaseGrant { id: 2, ttl: 60 }).unwrap();
    bench.ask(put_leased("theirs", 1)).unwrap();

    let put = |change: fn(&mut PutRequest)| {
        let mut request = write("mine");
        change(&mut request);
        request
    };
    let rejected = [put(|request| request.prev_kv = true), put(|request| request.lease = 1)];
    for request in rejected {
        check(bench.ask_as("user", Command::Put(request.clone())), AuthRejection::Denied);
        check(bench.ask_as("user", txn(vec![TxnOp::Put(request)])), AuthRejection::Denied);
    }

    let delete = |prev_kv| DeleteRequest { range: key("mine"), prev_kv };
    check(bench.ask_as("user", Command::Delete(delete(true))), AuthRejection::Denied);
    check(bench.ask_as("user", txn(vec![TxnOp::Delete(delete(true))])), AuthRejection::Denied);

    assert!(bench.ask_as("user", txn(vec![TxnOp::Put(put(|request| request.lease = 2))])).is_ok());
    check(bench.ask_as("user", Command::LeaseRevoke { id: 1 }), AuthRejection::Denied);
    assert_eq!(
        bench.may("user", &AccessRequest::LeaseKeys(2)),
        Err(Rejection::Auth(AuthRejection::Denied))
    );
    assert!(bench.ask_as("user", Command::LeaseRevoke { id: 2 }).is_ok());
}

#[test]
fn cve_2026_33413_maintenance_and_leases_need_a_user() {
    let bench = Bench::with_permissions(&[]);

    let anonymous = |asked: &AccessRequest| {
        bench.view(|view| authorize(view, &Caller::Anonymous, asked)).unwrap()
    };
    let range = KeyRange::all();

    for asked in [
        AccessRequest::Named,
        AccessRequest::Admin,
        AccessRequest::Range(&range),
        AccessRequest::LeaseKeys(1),
        AccessRequest::LeaseRenewal(1),
        AccessRequest::Leases,
        AccessRequest::User("user"),
    ] {
        assert_eq!(anonymous(&asked), Err(Rejection::Auth(AuthRejection::NoUser)), "{asked:?}");
    }
    assert_eq!(anonymous(&AccessRequest::Open), Ok(()));

    assert_eq!(bench.may("user", &AccessRequest::Named), Ok(()));
    assert_eq!(bench.may("root", &AccessRequest::Admin), Ok(()));
    assert_eq!(bench.may("user", &AccessRequest::User("user")), Ok(()));
    assert_eq!(bench.may("user", &AccessRequest::Role("r")), Ok(()));
    for asked in [
        AccessRequest::Admin,
        AccessRequest::User("root"),
        AccessRequest::Role("root"),
        AccessRequest::Range(&range),
    ] {
        assert_eq!(
            bench.may("user", &asked),
            Err(Rejection::Auth(AuthRejection::Denied)),
            "{asked:?}"
        );
    }
}

#[test]
fn cve_2026_33413_leases_are_protected_by_their_keys() {
    let permissions =
        [(PermissionKind::Write, span("a", "c")), (PermissionKind::Read, span("b", "e"))];
    let mut bench = Bench::with_permissions(&permissions);

    // For each lease with its keys: whether the user may renew it, list its keys, and then still
    // list all leases.
    let leases: [(&[&str], [bool; 3]); 4] = [
        (&[], [true, true, true]),
        (&["b", "bz"], [true, true, true]),
        (&["b1", "d"], [false, true, true]),
        (&["a"], [true, false, false]),
    ];
    for (id, (keys, expect)) in (1..).zip(leases) {
        bench.ask(Command::LeaseGrant { id, ttl: 60 }).unwrap();
        for key in keys {
            bench.ask(put_leased(key, id)).unwrap();
        }

        let requests =
            [AccessRequest::LeaseRenewal(id), AccessRequest::LeaseKeys(id), AccessRequest::Leases];
        assert_eq!(
            requests.each_ref().map(|asked| bench.may("user", asked).is_ok()),
            expect,
            "{keys:?}"
        );
        assert!(requests.iter().all(|asked| bench.may("root", asked).is_ok()));
    }
}

#[test]
fn ghsa_xg4h_a_watch_of_one_key_stays_one_key() {
    let bench = Bench::with_permissions(&[(PermissionKind::Read, key("k"))]);
    let is_allowed = |range: &KeyRange| bench.may("user", &AccessRequest::Watch(range)).is_ok();
    assert!(is_allowed(&key("k")));
    for more in
        [span("k", "\0"), span("k", "l"), span("k", "k\0\0"), KeyRange::prefix("k"), key("ka")]
    {
        assert!(!is_allowed(&more), "{more:?}");
    }
}

#[test]
fn compaction_requires_permission_for_all_keys() {
    let may_read = (PermissionKind::Read, KeyRange::all());
    let mut bench = Bench::with_permissions(&[may_read]);
    bench.put("k", "1").unwrap();
    check(bench.ask_as("user", Command::Compact { revision: 2 }), AuthRejection::Denied);
    bench.auth_ok([role_grant("r", PermissionKind::Write, KeyRange::all())]);
    check(bench.ask_as("user", Command::Compact { revision: 2 }), AuthRejection::Denied);
    bench.auth_ok([role_grant("r", PermissionKind::ReadWrite, KeyRange::all())]);
    assert!(bench.ask_as("user", Command::Compact { revision: 2 }).is_ok());
}

/// Checks the permissions of each caller that is not a user, before and after authentication is
/// enabled.
#[test]
fn callers_without_a_name() {
    use AccessRequest::{Admin, Everything, Open, Orchestration};
    use AuthRejection::{NoUser, NotAdministrator, NotOrchestrator};

    let check = |bench: &Bench, caller: Caller, expect: [Option<AuthRejection>; 4]| {
        let found = [Open, Everything, Orchestration, Admin].map(|request| {
            let check = |view: &dyn StateView| {
                split_rejection(
                    Authorizer::of(view, &caller)
                        .and_then(|authorizer| authorizer.check(view, &request)),
                )
            };
            bench.view(check).unwrap().err()
        });
        assert_eq!(found, expect.map(|why| why.map(Rejection::Auth)), "{caller:?}");
    };

    let disabled = Bench::new();
    check(
        &disabled,
        Caller::Anonymous,
        [None, None, Some(NotOrchestrator), Some(NotAdministrator)],
    );
    check(&disabled, Caller::Orchestrator, [None, None, None, Some(NotAdministrator)]);
    check(&disabled, Caller::EtcdClient, [None, None, None, None]);

    let enabled = Bench::with_permissions(&[]);
    for caller in [Caller::Anonymous, Caller::Orchestrator, Caller::EtcdClient] {
        check(&enabled, caller, [None, Some(NoUser), Some(NoUser), Some(NoUser)]);
    }
}

/// The permissions of a user are read once for a batch, but each command has its own revision.
#[test]
fn an_outdated_caller_gains_nothing_from_a_current_one_in_the_same_entry() {
    let mut bench = Bench::with_permissions(&[(PermissionKind::Write, KeyRange::all())]);
    let outdated = bench.user("user");
    bench.auth_ok([role_add("other")]);

    let entry = [bench.user("user"), outdated].map(|caller| by_caller(caller, put("k", "v")));
    let mut outcomes = bench.entries(&[entry.to_vec()]).outcomes;
    check(outcomes.remove(1).result, AuthRejection::OldRevision);
    assert!(outcomes[0].result.is_ok());
}

#[test]
fn a_certificate_administers_only_for_the_root_user_that_it_was_issued_for() {
    let bench = Bench::with_permissions(&[]);
    let administers = |name: &str, later: u64| {
        let created = bench.view(|view| auth::user(view, name)).unwrap().unwrap().created + later;
        let issued_for = IssuedFor::User { name: name.into(), created };
        bench.view(|view| auth::administers(view, &issued_for)).unwrap()
    };
    assert!(administers("root", 0));
    assert!(!administers("user", 0));
    assert!(!administers("root", 1), "another user of that name");
}

#[test]
fn a_caller_does_not_become_a_new_user_of_its_name() {
    let mut bench = Bench::with_permissions(&[]);
    bench.auth_ok([AuthChange::UserDelete { name: "user".into() }]);
    let before = bench.user("user");
    bench.auth_ok([user_add("user")]);
    let after = bench.user("user");
    bench.auth_ok([role_add("other")]);

    let is_allowed =
        |caller| bench.view(|view| still_authorized(view, caller, &AccessRequest::Named));
    assert_eq!(is_allowed(&before).unwrap(), Err(Rejection::Auth(AuthRejection::OldRevision)));
    assert_eq!(is_allowed(&after).unwrap(), Ok(()));
}

#[test]
fn only_those_who_may_change_tasks_renew_the_lease_of_a_worker() {
    let mut bench = Bench::new();
    bench.ask(Command::LeaseGrant { id: 1, ttl: 9 }).unwrap();
    bench.ask(put_leased("_rk/s/worker", 1)).unwrap();

    let renew = AccessRequest::LeaseRenewal(1);
    let is_allowed = |caller| bench.view(|view| authorize(view, &caller, &renew)).unwrap();
    assert_eq!(is_allowed(Caller::Anonymous), Err(Rejection::Auth(AuthRejection::ReservedKeys)));
    assert_eq!(is_allowed(Caller::Orchestrator), Ok(()));
}

#[test]
fn any_user_grants_leases_but_a_point_needs_all_keys() {
    let point = || super::points::create("p", None, 1);

    let mut bench = Bench::with_permissions(&[]);
    assert!(bench.ask_as("user", Command::LeaseGrant { id: 1, ttl: 9 }).is_ok());
    check(bench.ask_as("user", point()), AuthRejection::Denied);

    bench.auth_ok([role_grant("r", PermissionKind::ReadWrite, KeyRange::all())]);
    assert!(bench.ask_as("user", point()).is_ok());
}

#[test]
fn the_keys_of_a_permission_are_limited_in_length() {
    let mut bench = Bench::with_permissions(&[]);
    let mut grant = |len| bench.auth(role_grant("r", PermissionKind::Read, key(&"k".repeat(len))));
    assert!(grant(MAX_KEY_BYTES).is_ok());
    assert!(matches!(grant(MAX_KEY_BYTES + 1), Err(Rejection::KeyTooLarge { .. })));
}

/// All strings of one to `longest` letters. They include every position where two ranges with
/// shorter ends can differ.
fn universe(longest: usize) -> Vec<String> {
    let mut all = vec![String::new()];
    let mut from = 0;
    for _ in 0..longest {
        let to = all.len();
        for at in from..to {
            for letter in ['\0', 'a', 'b'] {
                all.push(format!("{}{letter}", all[at]));
            }
        }
        from = to;
    }
    all.split_off(1)
}

struct RequestGenerator {
    random: StdRng,
    texts: Vec<String>,
}

impl RequestGenerator {
    fn text(&mut self) -> String {
        self.texts[self.random.random_range(0..self.texts.len())].clone()
    }

    fn range(&mut self) -> KeyRange {
        let key = self.text();
        match self.random.random_range(0..4) {
            0 => KeyRange::key(key),
            1 => KeyRange::span(key, "\0"),
            2 => KeyRange::span(key, self.text()),
            _ => span("a", "b\0"),
        }
    }

    fn permission(&mut self) -> Permission {
        use PermissionKind::{Read, ReadWrite, Write};
        loop {
            let range = self.range();
            if range.is_single() || range.end.as_ref() == b"\0" || range.key < range.end {
                return Permission {
                    kind: [Read, Write, ReadWrite][self.random.random_range(0..3)],
                    range,
                };
            }
        }
    }

    fn put(&mut self) -> PutRequest {
        let lease = [0, 0, 1, 2, 3][self.random.random_range(0..5)];
        PutRequest { lease, prev_kv: self.random.random_bool(0.3), ..write(&self.text()) }
    }

    fn delete(&mut self) -> DeleteRequest {
        DeleteRequest { range: self.range(), prev_kv: self.random.random_bool(0.3) }
    }

    fn txn(&mut self, depth: usize) -> Txn {
        let mut request = Txn::default();
        if self.random.random_bool(0.3) {
            let (op, target) = (CompareOp::Equal, CompareTarget::Version(0));
            request.compares.push(Compare { range: self.range(), op, target });
        }

        for _ in 0..self.random.random_range(0..3) {
            let op = match self.random.random_range(0..if depth == 0 { 3 } else { 5 }) {
                0 => TxnOp::Range(RangeRequest::new(self.range())),
                1 => TxnOp::Put(self.put()),
                2 => TxnOp::Delete(self.delete()),
                _ => TxnOp::Txn(self.txn(depth - 1)),
            };
            let ops = if self.random.random_bool(0.5) {
                &mut request.success
            } else {
                &mut request.failure
            };
            ops.push(op);
        }

        request
    }

    fn command(&mut self) -> Command {
        match self.random.random_range(0..8) {
            0 => Command::Put(self.put()),
            1 => Command::Delete(self.delete()),
            2 => Command::LeaseRevoke { id: self.random.random_range(1..4) },
            3 => Command::Compact { revision: 0 },
            _ => Command::Txn(self.txn(3)),
        }
    }
}

/// Records every key that a request reads or writes.
struct AccessedKeys<'a> {
    universe: &'a [String],
    leases: &'a [(LeaseId, String)],
    all: Vec<(bool, String)>,
}

impl AccessedKeys<'_> {
    fn range(&mut self, writes: bool, range: &KeyRange) {
        let within = self.universe.iter().filter(|key| range.contains(key.as_bytes()));
        self.all.extend(within.map(|key| (writes, key.clone())));
    }

    fn lease(&mut self, id: LeaseId) {
        let keys = self.leases.iter().filter(|(lease, _)| *lease == id);
        self.all.extend(keys.map(|(_, key)| (true, key.clone())));
    }

    fn put(&mut self, request: &PutRequest) {
        let key = KeyRange::key(request.key.clone());
        self.range(true, &key);
        if request.prev_kv {
            self.range(false, &key);
        }
        self.lease(request.lease);
    }

    fn delete(&mut self, request: &DeleteRequest) {
        self.range(true, &request.range);
        if request.prev_kv {
            self.range(false, &request.range);
        }
    }

    fn txn(&mut self, request: &Txn) {
        for compare in &request.compares {
            self.range(false, &compare.range);
        }
        for op in request.success.iter().chain(&request.failure) {
            match op {
                TxnOp::Range(request) => self.range(false, &request.range),
                TxnOp::Put(request) => self.put(request),
                TxnOp::Delete(request) => self.delete(request),
                TxnOp::Txn(request) => self.txn(request),
            }
        }
    }

    fn command(&mut self, command: &Command) {
        match command {
            Command::Put(request) => self.put(request),
            Command::Delete(request) => self.delete(request),
            Command::Txn(request) => self.txn(request),
            Command::LeaseRevoke { id } => self.lease(*id),
            Command::Compact { .. } => {
                self.range(true, &KeyRange::all());
                self.range(false, &KeyRange::all());
            }
            other => panic!("{other:?} is not drawn"),
        }
    }
}

/// Generates random roles and requests. A request must be accepted exactly if every key that it
/// reads or writes is allowed.
pub fn run(seed: u64) {
    let universe = universe(3);
    let mut draw =
        RequestGenerator { random: StdRng::seed_from_u64(seed), texts: self::universe(2) };
    let permissions: Vec<_> =
        (0..draw.random.random_range(0..6)).map(|_| draw.permission()).collect();

    let mut bench = Bench::with_permissions(&[]);
    bench.auth_ok([role_add("s"), user_grant("user", "s")]);
    for permission in &permissions {
        let role = if draw.random.random_bool(0.5) { "r" } else { "s" };
        bench
            .auth_ok([AuthChange::RoleGrant { role: role.into(), permission: permission.clone() }]);
    }

    // As in roles, the same range again replaces the kind of permission.
    let permissions: Vec<Permission> = ["r", "s"]
        .into_iter()
        .flat_map(|role| {
            match bench.view(|view| auth::query(view, &AuthQuery::Role(role.into()))) {
                Ok(Ok(AuthQueryResponse::Permissions(held))) => held,
                other => panic!("{other:?}"),
            }
        })
        .collect();

    let allowed = |writes: bool, key: &String| {
        let unfit = if writes { PermissionKind::Read } else { PermissionKind::Write };
        permissions
            .iter()
            .any(|permission| permission.kind != unfit && permission.range.contains(key.as_bytes()))
    };

    let mut leases = Vec::new();
    for id in 1..3 {
        bench.ask(Command::LeaseGrant { id, ttl: 60 }).unwrap();
        for _ in 0..id - draw.random.random_range(0..2) {
            let key = draw.text();
            bench.ask(put_leased(&key, id)).unwrap();
            leases.retain(|(_, leased)| *leased != key);
            leases.push((id, key));
        }
    }

    let before = bench.hash_of_keys();
    for _ in 0..20 {
        let command = draw.command();
        let mut touched = AccessedKeys { universe: &universe, leases: &leases, all: Vec::new() };
        touched.command(&command);

        let expect = touched.all.iter().all(|(writes, key)| allowed(*writes, key));
        let permitted = bench.may("user", &AccessRequest::Command(&command));
        if let Command::Txn(request) = &command {
            assert_eq!(bench.may("user", &AccessRequest::ReadTxn(request)), permitted);
        }
        if let Command::LeaseRevoke { id } = &command {
            assert_eq!(bench.may("user", &AccessRequest::LeaseRenewal(*id)), permitted);
        }

        // Applying the command may also fail for other reasons.
        let caller = bench.user("user");
        let as_user = by_caller(caller, command.clone());
        let store = bench.machine.store().snapshot();
        let mut aside = Bench::open(store);
        let denied = aside.ask(as_user) == Err(Rejection::Auth(AuthRejection::Denied));

        assert_eq!(
            (permitted.is_ok(), !denied),
            (expect, expect),
            "{command:?} with {permissions:?} and {leases:?}"
        );
        assert!(!denied || aside.hash_of_keys() == before, "what is refused changes nothing");
    }
}

impl Bench {
    fn hash_of_keys(&self) -> u64 {
        self.hash() >> 32
    }
}

pub const SEEDS: u64 = 400;

#[test]
fn a_request_is_accepted_exactly_if_every_key_is_allowed() {
    for seed in 0..SEEDS {
        run(seed);
    }
}

#[test]
fn a_role_has_few_long_keys() {
    let grant = |number: usize| {
        role_grant("r", PermissionKind::Read, KeyRange::key(vec![number as u8; MAX_KEY_BYTES]))
    };
    let mut bench = Bench::new();
    bench.auth_ok([role_add("r")]);
    bench.auth_ok((1..=MAX_ROLE_BYTES / MAX_KEY_BYTES).map(grant));

    let rejected = bench.auth(grant(0)).unwrap_err();
    assert!(rejected.to_string().contains("grant prefixes"), "{rejected}");
}

#[test]
fn the_roles_of_a_user_are_limited_together() {
    let long_key =
        |role: &str| role_grant(role, PermissionKind::Read, KeyRange::key(vec![1; MAX_KEY_BYTES]));
    let to_user = |role: &str| AuthChange::UserGrant { name: "u".into(), role: role.into() };
    let mut bench = Bench::new();
    bench.auth_ok([user_add("u"), role_add("held"), to_user("held")]);
    bench.auth_ok([role_add("other"), long_key("other")]);
    for role in (1..MAX_USER_PERMISSION_BYTES / MAX_KEY_BYTES).map(|number| number.to_string()) {
        bench.auth_ok([role_add(&role), long_key(&role), to_user(&role)]);
    }

    for change in [to_user("other"), long_key("held")] {
        let rejected = bench.auth(change).unwrap_err();
        assert!(rejected.to_string().contains("of the user u"), "{rejected}");
    }
}
