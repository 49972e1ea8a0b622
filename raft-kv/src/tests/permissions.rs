//! Users, tokens and permissions on real members. A change made through one member applies on all
//! of them.

use std::time::Duration;

use raft_kv_formats::messages::Request;
use raft_kv_net::ClientCertificate;
use raft_kv_store::Command;

use super::support::{
    cluster, config, eventually, issued, new_client, open, put, shut_down, value, wait_for_leader,
};
use crate::auth::{
    AuthChange, AuthQuery, AuthQueryResponse, AuthRejection, Caller, Permission, PermissionKind,
    hash_password,
};
use crate::certificates::{Identity, IssuedFor, NodeKey};
use crate::cluster::MemberRecord;
use crate::history::{DiffRequest, HistoryRequest, Moment, NewPoint, UndoRequest};
use crate::kv::TreeRequest;
use crate::quota::{AlarmKind, AlarmRequest};
use crate::{
    Client, DeleteRequest, Error, KeyRange, LocalMember, Node, NodeId, Rejection, Role,
    WatchRequest,
};

fn refused<T: std::fmt::Debug>(result: Result<T, Error>, expect: AuthRejection) {
    assert_eq!(result.unwrap_err(), Error::from(expect));
}

fn user(name: &str, password: Option<&str>) -> AuthChange {
    AuthChange::UserAdd {
        name: name.into(),
        password: password.map(|text| hash_password(text).unwrap().into()),
    }
}

fn grant(name: &str, role: &str) -> AuthChange {
    AuthChange::UserGrant { name: name.into(), role: role.into() }
}

/// Creates the users root, alice (with a password) and bob (with a certificate), and enables access
/// control. Alice can access the keys below `a/`, and bob those below `b/`.
async fn enable(client: &Client) {
    let role = |name: &str, prefix: &str| {
        let range = KeyRange::prefix(prefix.to_owned());
        let permission = Permission { kind: PermissionKind::ReadWrite, range };
        [
            AuthChange::RoleAdd { role: name.into() },
            AuthChange::RoleGrant { role: name.into(), permission },
        ]
    };

    let users = [
        user("root", Some("r")),
        grant("root", "root"),
        user("alice", Some("a")),
        user("bob", None),
    ];
    let roles = [role("ra", "a/"), role("rb", "b/")].into_iter().flatten();
    let grants = [grant("alice", "ra"), grant("bob", "rb"), AuthChange::enable()];

    for change in users.into_iter().chain(roles).chain(grants) {
        client.change_auth(change).await.unwrap();
    }
}

/// A client that acts for the owner of the token or certificate.
fn acting(
    node: &Node,
    token: Option<&str>,
    certificate: Option<&ClientCertificate>,
) -> LocalMember {
    let local = node.local();
    let caller = local.caller(token, certificate).unwrap();
    local.acting_as(caller)
}

/// A certificate as a listener sees it.
async fn certificate(node: &Node, issued_for: IssuedFor) -> ClientCertificate {
    ClientCertificate::from_leaf(&issued(node, "tool", issued_for).await.chain[0]).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_token_works_on_all_members_until_the_password_changes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let own = nodes[0].local();

    refused(own.authenticate("alice", "a").await, AuthRejection::NotEnabled);
    assert_eq!(
        own.caller(Some("rubbish"), None).unwrap(),
        Caller::Anonymous,
        "tokens are ignored before access control is enabled"
    );
    acting(&nodes[0], None, None).put("a/x", "0").await.unwrap();

    enable(&own).await;
    for (name, password) in [("alice", "b"), ("alice", ""), ("bob", ""), ("nobody", "a")] {
        refused(own.authenticate(name, password).await, AuthRejection::Failed);
    }

    for round in 0..3 {
        let token = nodes[round].local().authenticate("alice", "a").await.unwrap().body;
        for node in &nodes {
            // The token works immediately on all members.
            let alice = acting(node, Some(&token), None);
            alice.put("a/x", "1").await.unwrap();
            assert_eq!(value(&alice, "a/x").await.as_deref(), Some("1"));

            refused(alice.put("b/x", "1").await, AuthRejection::Denied);
            refused(alice.get("b/x").await, AuthRejection::Denied);
            refused(alice.query_auth(AuthQuery::Users).await, AuthRejection::Denied);
            refused(alice.remove_member(nodes[2].id(), false).await, AuthRejection::Denied);
            refused(alice.join_token(Role::Manager).await, AuthRejection::Denied);
            refused(alice.may_manage().await, AuthRejection::Denied);
            refused(alice.may_orchestrate().await, AuthRejection::Denied);
            refused(alice.may_watch(&KeyRange::key("b/x")), AuthRejection::Denied);

            alice.may_watch(&KeyRange::prefix("a/")).unwrap();
            node.local().may_manage().await.unwrap();
            alice.members().await.unwrap();
        }

        // Each round changes the password, which invalidates all tokens.
        let (name, password) = ("alice".into(), Some(hash_password("a").unwrap().into()));
        nodes[(round + 1) % 3]
            .local()
            .change_auth(AuthChange::UserPassword { name, password })
            .await
            .unwrap();
        for node in &nodes {
            // Members that have not applied the change yet must reject the token as well.
            let used = match node.local().caller(Some(&token), None) {
                Ok(caller) => node.local().acting_as(caller).put("a/x", "2").await.map(drop),
                Err(error) => Err(error),
            };
            let why = used.unwrap_err();
            let expect = [AuthRejection::InvalidToken, AuthRejection::OldRevision].map(Error::from);
            assert!(expect.contains(&why), "{why}");
        }
    }

    for node in &nodes {
        let bob = certificate(node, IssuedFor::user("bob")).await;
        let stranger = certificate(node, IssuedFor::Anyone).await;
        let by = |certificate: &ClientCertificate| acting(node, None, Some(certificate));

        by(&bob).put("b/x", "1").await.unwrap();
        refused(by(&bob).put("a/x", "1").await, AuthRejection::Denied);
        refused(by(&stranger).put("a/x", "1").await, AuthRejection::NoUser);
        refused(by(&stranger).get("a/x").await, AuthRejection::NoUser);
        refused(by(&stranger).members().await, AuthRejection::NoUser);
        let status = by(&stranger).query_auth(AuthQuery::Status).await.unwrap().body;
        assert!(matches!(status, AuthQueryResponse::Status { enabled: true, .. }));
    }

    let forged = own.caller(Some("raftkv1.AAAA.AAAA"), None);
    refused(forged, AuthRejection::InvalidToken);

    own.change_auth(AuthChange::Disable).await.unwrap();
    acting(&nodes[0], None, None).put("a/x", "1").await.unwrap();

    shut_down(nodes).await;
}

/// A client that can administer the cluster could give itself all permissions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_administrators_can_administer_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "a")).await.unwrap();
    wait_for_leader(&node).await;

    let plain = new_client(&node, "root", IssuedFor::Anyone).await;
    let admin = new_client(&node, "admin", IssuedFor::Administrator).await;

    for client in [&plain, &admin] {
        client.put("k", "v").await.unwrap();
        client.members().await.unwrap();
        client.info().await.unwrap();
    }

    let root = [user("root", Some("r")), grant("root", "root"), AuthChange::enable()];
    for change in root.clone() {
        refused(plain.change_auth(change).await, AuthRejection::NotAdministrator);
    }
    refused(plain.join_token(Role::Manager).await, AuthRejection::NotAdministrator);
    refused(plain.remove_member(node.id(), true).await, AuthRejection::NotAdministrator);

    node.client().put("_rk/o/x/1", "v").await.unwrap();
    let tasks_and_state = DeleteRequest::prefix("_rk/");
    refused(plain.delete_with(tasks_and_state.clone()).await, AuthRejection::ReservedKeys);
    admin.delete_with(tasks_and_state).await.unwrap();

    admin.join_token(Role::Manager).await.unwrap();
    for change in root {
        admin.change_auth(change).await.unwrap();
    }

    refused(plain.get("k").await, AuthRejection::NoUser);
    refused(plain.join_token(Role::Manager).await, AuthRejection::NoUser);
    assert_eq!(value(&admin, "k").await.as_deref(), Some("v"));
    admin.change_auth(AuthChange::Disable).await.unwrap();

    // The rights come from the record of the node, so they survive a restart.
    node.shutdown().await.unwrap();
    let node = open(&dir.path().join("a")).await;
    eventually("the administrator can connect again", async || {
        admin.join_token(Role::Worker).await.ok()
    })
    .await;
    refused(plain.join_token(Role::Worker).await, AuthRejection::NotAdministrator);

    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_certificate_acts_only_as_the_user_it_was_issued_for() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "a")).await.unwrap();
    let own = node.local();
    eventually("the member leads", async || own.get("x").await.ok()).await;

    // It is named after a user who does not exist yet.
    let stranger = new_client(&node, "bob", IssuedFor::Anyone).await;
    let unknown = own
        .issue_certificate("bob", Role::Client, IssuedFor::user("bob"), Default::default())
        .await;
    assert!(
        matches!(unknown, Err(Error::Rejected(Rejection::ObjectNotFound { .. }))),
        "{unknown:?}"
    );

    stranger.put("a/x", "0").await.unwrap();
    let watch = |prefix: &str| WatchRequest::prefix(prefix.to_owned());
    let mut early = stranger.watch(watch("a/")).await.unwrap();

    let mut changes = own.auth_changes();
    changes.mark_unchanged();
    enable(&own).await;
    assert!(changes.has_changed().unwrap());

    // The watch was opened before access control was enabled. Now it must end.
    own.put("a/x", "1").await.unwrap();
    let next = tokio::time::timeout(Duration::from_secs(10), early.next()).await.unwrap();
    refused(next, AuthRejection::NoUser);

    let bob = new_client(&node, "tool", IssuedFor::user("bob")).await;
    let mut allowed = bob.watch(watch("b/")).await.unwrap();
    bob.put("b/x", "1").await.unwrap();
    assert!(
        tokio::time::timeout(Duration::from_secs(10), allowed.next())
            .await
            .unwrap()
            .unwrap()
            .is_some()
    );
    refused(bob.put("a/x", "2").await, AuthRejection::Denied);
    refused(bob.get("a/x").await, AuthRejection::Denied);
    refused(stranger.put("b/x", "2").await, AuthRejection::NoUser);
    refused(bob.watch(watch("a/")).await.map(drop), AuthRejection::Denied);

    let request = NodeKey::generate().request().into();
    let admin = bob.issue_certificate("x", Role::Client, IssuedFor::Administrator, request).await;
    refused(admin, AuthRejection::Denied);
    assert_eq!(value(&own, "a/x").await.as_deref(), Some("1"), "a member may do everything");

    // The certificate of a deleted user does not act as the next one with the same name.
    for change in
        [AuthChange::UserDelete { name: "bob".into() }, user("bob", None), grant("bob", "rb")]
    {
        own.change_auth(change).await.unwrap();
    }
    refused(bob.get("b/x").await, AuthRejection::NoUser);
    let next = new_client(&node, "tool", IssuedFor::user("bob")).await;
    assert_eq!(value(&next, "b/x").await.as_deref(), Some("1"));

    // The role root makes an administrator while access control is enabled.
    let root = new_client(&node, "tool", IssuedFor::user("root")).await;
    root.change_auth(AuthChange::Disable).await.unwrap();
    refused(root.change_auth(AuthChange::enable()).await, AuthRejection::NotAdministrator);
    stranger.put("a/x", "2").await.unwrap();

    node.shutdown().await.unwrap();
}

/// As in etcd, the common name is the user. Nobody becomes an administrator in this way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_certificate_of_the_client_ca_acts_as_the_user_that_it_names() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "a")).await.unwrap();
    wait_for_leader(&node).await;

    let by = |name: &str| {
        let identity = Identity { cluster: node.cluster(), node: NodeId(77), role: Role::Client };
        let certificate = ClientCertificate::of_client_ca(identity, name.into());
        acting(&node, None, Some(&certificate)).with_certificate(&certificate)
    };

    for name in ["alice", "root", ""] {
        by(name).put("b/x", "1").await.unwrap();
        by(name).members().await.unwrap();
        refused(by(name).join_token(Role::Manager).await, AuthRejection::NotAdministrator);
        refused(by(name).may_manage().await, AuthRejection::NotAdministrator);
        refused(by(name).may_orchestrate().await, AuthRejection::NotOrchestrator);
        let reserved = by(name).put("_rk/x", "1").await.unwrap_err();
        assert_eq!(reserved, Error::from(Rejection::ReservedPrefix));
    }

    enable(&node.client()).await;
    by("alice").put("a/x", "1").await.unwrap();
    assert_eq!(value(&by("alice"), "a/x").await.as_deref(), Some("1"));
    by("alice").members().await.unwrap();

    refused(by("alice").put("b/x", "1").await, AuthRejection::Denied);
    refused(by("alice").join_token(Role::Manager).await, AuthRejection::Denied);
    refused(by("nobody").get("a/x").await, AuthRejection::Denied);
    for name in ["root", ""] {
        refused(by(name).get("a/x").await, AuthRejection::NoUser);
        refused(by(name).may_manage().await, AuthRejection::NoUser);
    }

    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn alarms_and_member_records_can_be_changed_through_any_member() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let (one, two) = (nodes[0].local(), nodes[1].local());

    let alarm = (nodes[0].id(), AlarmKind::NoSpace);
    let raised = two.alarm(AlarmRequest::Activate(alarm.0, alarm.1)).await.unwrap().body;
    assert_eq!(raised, [alarm]);
    let full = Error::from(Rejection::AlarmActive { kind: AlarmKind::NoSpace });
    assert_eq!(one.put("k", "v").await.unwrap_err(), full);

    assert_eq!(one.alarm(AlarmRequest::List(Some(AlarmKind::Corrupt))).await.unwrap().body, []);
    assert_eq!(one.alarm(AlarmRequest::Deactivate(alarm.0, alarm.1)).await.unwrap().body, []);
    one.put("k", "v").await.unwrap();

    two.alarm(AlarmRequest::Activate(alarm.0, AlarmKind::Corrupt)).await.unwrap();
    let corrupt = Error::from(Rejection::AlarmActive { kind: AlarmKind::Corrupt });
    assert_eq!(one.get("k").await.unwrap_err(), corrupt);

    let record = MemberRecord {
        id: nodes[1].id(),
        name: "renamed".into(),
        addr: nodes[1].addr().into(),
        client_url: String::new(),
    };
    let members = one.update_member(record.clone()).await.unwrap().body;
    assert!(members.iter().any(|member| member.record == record), "{members:?}");

    two.alarm(AlarmRequest::Deactivate(alarm.0, AlarmKind::Corrupt)).await.unwrap();
    assert_eq!(value(&one, "k").await.as_deref(), Some("v"));
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn long_lived_clients_continue_after_user_changes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let own = nodes[0].local();
    enable(&own).await;

    let lease = own.grant_lease(Duration::from_secs(60)).await.unwrap();
    let bob = acting(&nodes[0], None, Some(&certificate(&nodes[0], IssuedFor::user("bob")).await));

    own.change_auth(AuthChange::RoleAdd { role: "later".into() }).await.unwrap();
    refused(bob.put("b/x", "1").await, AuthRejection::OldRevision);
    bob.keep_lease_alive(lease).await.unwrap();
    bob.refresh_caller().unwrap().put("b/x", "1").await.unwrap();
    refused(bob.refresh_caller().unwrap().put("a/x", "1").await, AuthRejection::Denied);

    own.change_auth(AuthChange::UserDelete { name: "bob".into() }).await.unwrap();
    refused(bob.keep_lease_alive(lease).await, AuthRejection::Denied);
    refused(bob.refresh_caller().unwrap().put("b/x", "1").await, AuthRejection::Denied);

    // The caller is not the new user with the same name.
    for change in [user("bob", None), grant("bob", "rb")] {
        own.change_auth(change).await.unwrap();
    }
    refused(bob.keep_lease_alive(lease).await, AuthRejection::OldRevision);
    refused(bob.refresh_caller().unwrap().put("b/x", "1").await, AuthRejection::OldRevision);

    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_history_shows_only_what_a_user_may_read() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let own = nodes[0].local();
    enable(&own).await;
    let token = own.authenticate("alice", "a").await.unwrap().body;
    let alice = acting(&nodes[0], Some(&token), None);
    let hers = alice.put("a/x", "1").await.unwrap();
    let other = own.put("b/x", "secret").await.unwrap();

    let diff = |range| DiffRequest::new(Moment::Revision(1), Moment::Now).range(range);
    for range in [KeyRange::all(), KeyRange::prefix("b/"), KeyRange::key("b/x")] {
        refused(alice.history(HistoryRequest::new(range.clone())).await, AuthRejection::Denied);
        refused(alice.diff(diff(range.clone())).await, AuthRejection::Denied);
        let undo = UndoRequest::new(other).range(range);
        refused(alice.preview_undo(undo.clone()).await, AuthRejection::Denied);
        refused(alice.undo(undo).await, AuthRejection::Denied);
    }
    own.create_point("p", NewPoint::default()).await.unwrap();
    refused(alice.check_rollback("p", None, Default::default()).await, AuthRejection::Denied);
    alice.check_rollback("p", Some("a/".into()), Default::default()).await.unwrap();
    refused(alice.tree(TreeRequest::default()).await, AuthRejection::Denied);
    assert_eq!(
        alice.tree(TreeRequest::default().prefix("a/")).await.unwrap().body.entries.len(),
        1
    );
    assert_eq!(alice.diff(diff(KeyRange::prefix("a/"))).await.unwrap().body.changes.len(), 1);
    assert_eq!(
        alice.undo(UndoRequest::new(hers).range(KeyRange::prefix("a/"))).await.unwrap().body,
        1
    );

    // A request has a field for the reason, but none for the author.
    let command = Command::Put(put("a/x", "2"));
    alice
        .call(Request::Command { command, idempotency_key: None, reason: "why".into() })
        .await
        .unwrap();
    // A write that a server makes for her is hers, too.
    alice.unrestricted().put("a/x", "3").await.unwrap();
    let page = alice.history(HistoryRequest::new(KeyRange::prefix("a/"))).await.unwrap().body;
    let authors: Vec<_> =
        page.changes.into_iter().map(|change| change.by.unwrap().author).collect();
    assert_eq!(
        Vec::from_iter(authors.iter().map(ToString::to_string)),
        ["user alice on member a"; 4]
    );
    assert_eq!(authors[1].reason, "why");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_orchestrator_changes_tasks_and_state_but_administers_nothing() {
    use raft_kv_orchestration::KeyValueStore;

    use crate::tests::support::new_client;

    let cluster = crate::testing::cluster(1).await.unwrap();
    let own = cluster.node(0).client();
    let manager = new_client(cluster.node(0), "manager", IssuedFor::Orchestrator).await;
    let plain = new_client(cluster.node(0), "app", IssuedFor::Anyone).await;
    // Sealing a secret needs the same permission as each change through the services.
    manager.seal_secret("db", "text".into()).await.unwrap();
    refused(plain.seal_secret("db", "text".into()).await, AuthRejection::NotOrchestrator);
    refused(manager.join_token(Role::Worker).await, AuthRejection::NotAdministrator);

    let session = own.grant_session_lease(std::time::Duration::from_secs(60)).await.unwrap();
    own.put_with(crate::PutRequest::new("_rk/a/5", "").with_lease(session)).await.unwrap();
    refused(plain.keep_lease_alive(session).await, AuthRejection::ReservedKeys);
    let (denied, allowed) =
        tokio::join!(plain.revoke_lease(session), manager.revoke_lease(session));
    assert!(denied.is_err() && allowed.is_ok(), "{denied:?} {allowed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_user_sees_neither_the_prefixes_of_other_rollbacks_nor_the_archivers_error() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let own = nodes[0].client();
    enable(&own).await;
    let bob = new_client(&nodes[0], "tool", IssuedFor::user("bob")).await;

    own.create_point("everything", NewPoint::default()).await.unwrap();
    for prefix in ["a/", "b/"] {
        own.put(format!("{prefix}key"), "bad").await.unwrap();
        own.rollback("everything", Some(prefix.into())).await.unwrap();
    }
    let points = bob.points().await.unwrap().body.points;
    let mut prefixes: Vec<_> = points.iter().map(|point| point.prefix()).collect();
    prefixes.sort();
    assert_eq!(prefixes, ["", "b/"]);

    let problem = "s3://private-bucket is full";
    let report = raft_kv_types::BackupReport::ArchiverFailed { problem: problem.into() };
    own.call(Request::RecordBackup(report)).await.unwrap();
    let shown_to =
        async |client: &Client| client.info().await.unwrap().body.backups.problem.unwrap();
    assert_eq!(shown_to(&own).await, problem);
    assert_ne!(shown_to(&bob).await, problem);
    shut_down(nodes).await;
}
