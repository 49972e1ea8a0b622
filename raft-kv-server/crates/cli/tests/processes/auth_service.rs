//! The Auth service as a client uses it: all requests, in the order in which authentication is set
//! up.

use base64::Engine;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use raft_kv::auth::hash_password;
use raft_kv::certificates::{IssuedFor, NodeKey};
use raft_kv::{Config, Node, PutRequest, Reply, Role, Tuning};
use raft_kv_grpc::authpb::{self, Permission, UserAddOptions};
use raft_kv_grpc::etcdserverpb::auth_server::Auth;
use raft_kv_grpc::etcdserverpb::*;
use raft_kv_net::ClientCertificate;
use raft_kv_server::api::EtcdApi;
use raft_kv_server::etcd::auth::AuthService;
use tonic::{Code, Request};

async fn member(dir: &std::path::Path) -> Node {
    let listen_addr = test_kit::free_addr().unwrap();
    let tuning = Tuning::default().log_segment_bytes(1024 * 1024);
    let node =
        Node::create(Config::new(dir.join("a"), "a", listen_addr).tuning(tuning)).await.unwrap();
    node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();
    node
}

/// A new client certificate, as the listener sees it.
async fn certificate(node: &Node, issued_for: IssuedFor) -> ClientCertificate {
    let (own, request) = (node.client(), NodeKey::generate().request().into());
    let (chain, _) = own.issue_certificate("x", Role::Client, issued_for, request).await.unwrap();
    ClientCertificate::from_leaf(&chain[0]).unwrap()
}

/// A request with the certificate of its connection.
fn by<T>(certificate: &ClientCertificate, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(certificate.clone());
    request
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

fn add(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: "p".into(), ..Default::default() }
}

fn grant(
    name: &str,
    key: &'static str,
    kind: authpb::permission::Type,
) -> AuthRoleGrantPermissionRequest {
    let perm =
        Permission { perm_type: kind.into(), key: key.into(), range_end: Default::default() };
    AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(perm) }
}

fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_roles_and_logins() {
    use authpb::permission::Type::{Read, Readwrite, Write};
    let temp_dir = tempfile::tempdir().unwrap();
    let node = member(temp_dir.path()).await;
    let Reply { header, body: info } = node.client().info().await.unwrap();
    let etcd = EtcdApi::new(node.local(), header.cluster, info.member);
    let service = AuthService::new(etcd.clone());
    let admin = certificate(&node, IssuedFor::Administrator).await;
    let plain = certificate(&node, IssuedFor::Anyone).await;

    assert!(
        service.auth_enable(by(&admin, AuthEnableRequest {})).await.is_err(),
        "the user root does not exist"
    );
    let hashed_password =
        base64::engine::general_purpose::STANDARD.encode(hash_password("prepared").unwrap());
    let prepared =
        AuthUserAddRequest { name: "prepared".into(), hashed_password, ..Default::default() };
    let rubbish = AuthUserAddRequest { hashed_password: "x".into(), ..prepared.clone() };
    assert!(service.user_add(by(&admin, rubbish)).await.is_err());
    let options = Some(UserAddOptions { no_password: true });
    let bob = AuthUserAddRequest { name: "bob".into(), options, ..Default::default() };
    for user in [add("root"), add("alice"), prepared, bob] {
        let error = service.user_add(by(&plain, user.clone())).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
        assert!(error.message().contains("--admin"), "{error}");
        service.user_add(by(&admin, user)).await.unwrap();
    }
    let bob = certificate(&node, IssuedFor::user("bob")).await;
    assert!(service.user_add(by(&admin, add(""))).await.is_err());
    for role in ["root", "r"] {
        service.role_add(by(&admin, AuthRoleAddRequest { name: role.into() })).await.unwrap();
    }
    for (key, kind) in [("k", Read), ("b", Write), ("k", Readwrite)] {
        service.role_grant_permission(by(&admin, grant("r", key, kind))).await.unwrap();
    }
    let nothing = AuthRoleGrantPermissionRequest { name: "r".into(), perm: None };
    for (caller, code) in [(&plain, Code::PermissionDenied), (&admin, Code::InvalidArgument)] {
        let error = service.role_grant_permission(by(caller, nothing.clone())).await.unwrap_err();
        assert_eq!(error.code(), code, "{error}");
    }
    for (user, role) in [("root", "root"), ("alice", "r"), ("bob", "r")] {
        service.user_grant_role(by(&admin, grant_role(user, role))).await.unwrap();
    }
    let login = |name: &str, password: &str| {
        Request::new(AuthenticateRequest { name: name.into(), password: password.into() })
    };
    assert!(
        service.authenticate(login("alice", "p")).await.is_err(),
        "authentication is not enabled"
    );
    service.auth_enable(by(&admin, AuthEnableRequest {})).await.unwrap();
    let status = service.auth_status(by(&admin, AuthStatusRequest {})).await.unwrap().into_inner();
    assert!(status.enabled && status.auth_revision > 1);

    assert!(service.authenticate(login("alice", "q")).await.is_err());
    assert!(service.authenticate(login("bob", "")).await.is_err());
    service.authenticate(login("prepared", "prepared")).await.unwrap();
    let root = service.authenticate(login("root", "p")).await.unwrap().into_inner().token;
    let alice = service.authenticate(login("alice", "p")).await.unwrap().into_inner().token;
    let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
    let as_alice = etcd.client_of(&with_token(&alice, ())).unwrap();
    as_alice.put_with(put("k")).await.unwrap();
    assert!(as_alice.put_with(put("l")).await.is_err());
    etcd.client_of(&by(&bob, ())).unwrap().put_with(put("b")).await.unwrap();
    let mut both = with_token("rubbish", ());
    both.extensions_mut().insert(bob);
    assert!(etcd.client_of(&both).is_err(), "a token has priority over the certificate");

    let list =
        service.user_list(with_token(&root, AuthUserListRequest {})).await.unwrap().into_inner();
    assert_eq!(list.users, ["alice", "bob", "prepared", "root"]);
    let list =
        service.role_list(with_token(&root, AuthRoleListRequest {})).await.unwrap().into_inner();
    assert_eq!(list.roles, ["r", "root"]);

    // Each of these outdates the permission checks of the others.
    let add_and_delete = async |name: &str| {
        service.role_add(with_token(&root, AuthRoleAddRequest { name: name.into() })).await?;
        service.role_delete(with_token(&root, AuthRoleDeleteRequest { role: name.into() })).await
    };
    try_join_all(["a", "b", "c", "d"].map(&add_and_delete)).await.unwrap();

    assert!(service.user_list(with_token(&alice, AuthUserListRequest {})).await.is_err());
    let get = |name: &str| AuthUserGetRequest { name: name.into() };
    assert_eq!(
        service.user_get(with_token(&alice, get("alice"))).await.unwrap().into_inner().roles,
        ["r"]
    );
    assert!(service.user_get(with_token(&alice, get("bob"))).await.is_err());
    let held = service
        .role_get(with_token(&alice, AuthRoleGetRequest { role: "r".into() }))
        .await
        .unwrap();
    let permissions: Vec<_> = held
        .into_inner()
        .perm
        .into_iter()
        .map(|permission| (permission.key.clone(), permission.perm_type()))
        .collect();
    assert_eq!(permissions, [("b".into(), Write), ("k".into(), Readwrite)]);

    let by_root = |key: &'static str| AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: key.into(),
        range_end: Default::default(),
    };
    service.role_revoke_permission(with_token(&root, by_root("k"))).await.unwrap();
    assert!(service.role_revoke_permission(with_token(&root, by_root("k"))).await.is_err());
    let other = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "new".into(),
        ..Default::default()
    };
    service.user_change_password(with_token(&root, other)).await.unwrap();
    assert!(etcd.client_of(&with_token(&alice, ())).is_err(), "the token has expired");
    service.authenticate(login("alice", "new")).await.unwrap();
    let revoke = AuthUserRevokeRoleRequest { name: "bob".into(), role: "r".into() };
    service.user_revoke_role(with_token(&root, revoke)).await.unwrap();
    service
        .role_delete(with_token(&root, AuthRoleDeleteRequest { role: "r".into() }))
        .await
        .unwrap();
    let delete = |name: &str| AuthUserDeleteRequest { name: name.into() };
    service.user_delete(with_token(&root, delete("bob"))).await.unwrap();
    assert!(service.user_delete(with_token(&root, delete("root"))).await.is_err());
    assert!(service.auth_disable(by(&plain, AuthDisableRequest {})).await.is_err());
    service.auth_disable(with_token(&root, AuthDisableRequest {})).await.unwrap();
    service.user_delete(by(&admin, delete("root"))).await.unwrap();
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_of_objects_ends_only_when_its_own_user_loses_access() {
    use raft_kv_grpc::orchestration_messages::apply_one;
    use raft_kv_grpc::raftkv::change::Change::Create;
    use raft_kv_grpc::raftkv::state_service_server::StateService;
    use raft_kv_grpc::raftkv::{StateObject, StateRef, WatchObjectsRequest};

    let temp_dir = tempfile::tempdir().unwrap();
    let node = member(temp_dir.path()).await;
    let etcd = EtcdApi::new(node.local(), node.cluster(), node.id());
    let service = AuthService::new(etcd.clone());
    let admin = certificate(&node, IssuedFor::Administrator).await;
    for user in ["root", "alice"] {
        service.user_add(by(&admin, add(user))).await.unwrap();
        service.user_grant_role(by(&admin, grant_role(user, "root"))).await.unwrap();
    }
    service.auth_enable(by(&admin, AuthEnableRequest {})).await.unwrap();
    let login = async |name: &str| {
        let login = AuthenticateRequest { name: name.into(), password: "p".into() };
        service.authenticate(by(&admin, login)).await.unwrap().into_inner().token
    };
    let root = login("root").await;
    let create = async |id: &str| {
        let key = Some(StateRef { kind: "service".into(), id: id.into() });
        let object = StateObject { key, name: id.into(), ..Default::default() };
        etcd.apply(with_token(&root, apply_one(Create(object)))).await.unwrap();
    };
    let watch = WatchObjectsRequest { kind: "service".into(), after_revision: 0 };
    let mut steps =
        etcd.watch_objects(with_token(&login("alice").await, watch)).await.unwrap().into_inner();
    steps.next().await.unwrap().unwrap();

    service.user_add(with_token(&root, add("bob"))).await.unwrap();
    create("first").await;
    assert_eq!(steps.next().await.unwrap().unwrap().objects.len(), 1);

    let revoke = AuthUserRevokeRoleRequest { name: "alice".into(), role: "root".into() };
    service.user_revoke_role(with_token(&root, revoke)).await.unwrap();
    create("second").await;
    assert_eq!(steps.next().await.unwrap().unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_a_manager_claims_is_no_login() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = member(temp_dir.path()).await;
    node.local().on_behalf_of("root").put("k", "v").await.unwrap();

    let history = crate::process::cli_on(node.data_dir(), &["history", "k"]).success().unwrap();
    let change: serde_json::Value = serde_json::from_str(history.lines().next().unwrap()).unwrap();
    let author = &change["author"];
    assert_eq!(author["user"].as_str(), None, "{history}");
    assert_eq!(author["on_behalf_of"].as_str(), Some("root"), "{history}");
}
