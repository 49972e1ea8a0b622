//! What an attacker gets from a token, a replaced certificate or a login, and a client from a
//! secret object.

use raft_kv_net::ClientCertificate;
use raft_kv_types::error::{AuthRejection, Error};
use raft_kv_types::{AuthChange, IssuedFor, RangeRequest, Role, TrustChange};

use super::support::{block_on, cluster, config, issued, new_client, until};
use crate::auth::hash_password;
use crate::certificates::{
    ClusterToken, UnlockKey, enroll_unlocked, read_credentials_in, renew_once, write_credentials,
};
use crate::orchestration::{
    KeyValueStore, Object, ObjectBy, ObjectKey, Orchestrator, Page, SystemClock,
};
use crate::{Client, Node, enroll};

/// Whether the cluster token enrolls an administrator without the unlock key, although autolock is
/// on.
async fn the_token_alone_enrolls() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (own, token, endpoints) =
        (nodes[0].client(), ClusterToken::generate(), [nodes[0].addr().to_owned()]);
    own.add_token(&token).await.unwrap();
    let key: UnlockKey = own.autolock(true).await.unwrap().key.unwrap().0.parse().unwrap();
    let token = token.to_string();
    if enroll(&token, &endpoints, "attacker").await.is_ok() {
        return true;
    }
    let wrong = enroll_unlocked(&token, Some(&UnlockKey::generate()), &endpoints, "attacker")
        .await
        .unwrap_err();
    assert!(wrong.to_string().contains("not the current one"), "{wrong}");
    enroll_unlocked(&token, Some(&key), &endpoints, "operator").await.unwrap();
    enroll(&own.join_token(Role::Client).await.unwrap(), &endpoints, "client").await.unwrap();

    let rejected =
        Node::join(config(dir.path(), "b"), &token, &endpoints).await.map(drop).unwrap_err();
    assert!(rejected.to_string().contains("autolock is on"), "{rejected}");
    assert_eq!(own.members().await.unwrap().body.len(), 1);
    Node::join(config(dir.path(), "b").unlock_key(key), &token, &endpoints).await.unwrap();
    false
}

#[test]
#[ignore = "slow"]
fn with_autolock_a_token_for_members_needs_the_unlock_key() {
    assert!(!block_on(the_token_alone_enrolls()));
}

/// The services for gRPC and JSON use a member in this way.
#[tokio::test]
#[ignore = "slow"]
async fn a_replaced_certificate_grants_nothing_through_any_protocol() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (old, endpoints) =
        (issued(&nodes[0], "laptop", IssuedFor::Administrator).await, [nodes[0].addr().to_owned()]);

    write_credentials(dir.path(), &old).unwrap();
    renew_once(&endpoints, dir.path()).await.unwrap();
    let new = read_credentials_in(dir.path()).unwrap();

    Client::connect(&endpoints, new.clone()).await.unwrap().members().await.unwrap();
    until("the new key is recorded as used", async || {
        let status = nodes[0].client().ca_status().await.unwrap();
        status.nodes.iter().any(|node| node.name == "laptop" && node.replaced.is_some())
    })
    .await;

    for (credentials, is_current) in [(old, false), (new, true)] {
        let certificate = ClientCertificate::from_leaf(&credentials.chain[0]).unwrap();
        let caller = nodes[0].local().caller(None, Some(&certificate)).unwrap();
        let member = nodes[0].local().acting_as(caller).with_certificate(&certificate);

        member.put("k", "v").await.unwrap();
        let result =
            member.change_auth(AuthChange::UserAdd { name: "u".into(), password: None }).await;
        assert_eq!(result.is_ok(), is_current, "{result:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_data_key_ends_all_logins() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let own = nodes[0].local();
    let add = AuthChange::UserAdd {
        name: "root".into(),
        password: Some(hash_password("p").unwrap().into()),
    };
    let grant = AuthChange::UserGrant { name: "root".into(), role: "root".into() };
    for change in [add, grant, AuthChange::enable()] {
        own.change_auth(change).await.unwrap();
    }
    let old = own.authenticate("root", "p").await.unwrap().body;
    assert!(own.autolock(true).await.unwrap().settled);
    assert_eq!(own.caller(Some(&old), None), Err(Error::from(AuthRejection::InvalidToken)));
    let new = own.authenticate("root", "p").await.unwrap().body;
    own.caller(Some(&new), None).unwrap();
}

fn secret(spec: &'static str) -> Object {
    Object::new(ObjectKey::new("secret", "db"), "db", spec)
}

/// Whether a secret can be found in the stored keys or their history.
async fn a_secret_is_readable() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = new_client(&nodes[0], "app", IssuedFor::Anyone).await;
    let manager = Orchestrator::new(nodes[0].client(), SystemClock);

    let first = manager.create(secret("hunter2")).await.unwrap();
    // An update without a spec keeps it, also across a new data key.
    manager
        .update(Object { version: first.version, name: "database".into(), ..secret("") })
        .await
        .unwrap();

    for revision in [first.version, 0] {
        let request = RangeRequest { revision, ..RangeRequest::prefix("_rk/o/") };
        let stored = client.range(request).await.unwrap().body.kvs;
        assert!(!stored.is_empty());
        if stored.iter().any(|kv| kv.value.windows(7).any(|part| part == b"hunter2")) {
            return true;
        }
    }

    assert!(nodes[0].client().autolock(true).await.unwrap().settled);
    let admin = new_client(&nodes[0], "manager", IssuedFor::Administrator).await;
    for (reader, expect) in
        [(nodes[0].client(), "hunter2"), (admin, "hunter2"), (client.clone(), "")]
    {
        let reader = Orchestrator::new(reader, SystemClock);
        assert_eq!(reader.object(&first.key).await.unwrap().unwrap().spec, expect);
        assert_eq!(
            reader.objects("secret", ObjectBy::All, Page::all()).await.unwrap().items[0].spec,
            expect
        );
    }

    client.seal_secret("db", "forged".into()).await.unwrap_err();
    let sealed = nodes[0].client().seal_secret("db", "text".into()).await.unwrap();
    assert_eq!(
        nodes[0].client().open_secret("other", sealed).await.unwrap(),
        Err(raft_kv_types::Unreadable::Lost)
    );
    false
}

#[test]
#[ignore = "slow"]
fn only_managers_read_a_secret() {
    assert!(!block_on(a_secret_is_readable()));
}

/// Clients retry a request that fails as "busy", which would never help here.
#[tokio::test]
#[ignore = "slow"]
async fn a_damaged_object_key_is_reported_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let service = nodes[0].service();

    // A key that was sealed for another purpose fails authentication, as a damaged key does.
    let key = service.member.keyring.seal("another purpose", &[7; 32]);
    service.ca.propose_trust(TrustChange::ObjectKey { number: 0, key }).await.unwrap();

    let error = nodes[0].client().seal_secret("db", "text".into()).await.unwrap_err();
    assert!(error.to_string().contains("object key: it was modified"), "{error}");
}
