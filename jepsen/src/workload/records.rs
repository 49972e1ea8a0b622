//! Reads and changes the state of a cluster other than its keys, as an administrator does.

use raft_kv::auth::{
    AuthChange, AuthQuery, AuthQueryResponse, PasswordHash, Permission, PermissionKind,
    hash_password,
};
use raft_kv::certificates::{IssuedFor, NodeKey};
use raft_kv::{Client, Error, Header, KeyRange, Reply, Role};
use tokio::task::block_in_place;

use crate::checker::workloads::Records;

/// The name of the clients and the label of the tokens that [`replace`] creates.
const GUEST: &str = "guest";
/// A quota that no run reaches.
const QUOTA: u64 = 1 << 30;
/// The record that says whether the root is being replaced: `true` or `false`.
pub const ROTATION: &str = "rotation";

/// Reads the records. Members and their tokens are left out, because a restore replaces them.
pub async fn read(client: &Client) -> Result<(Header, Records), Error> {
    let mut records = Records::new();
    let Reply { header, body: usage } = client.quota().await?;
    records.insert("quota".to_owned(), format!("{:?}", usage.quota));

    let trust = client.ca_status().await?;
    records.insert(ROTATION.to_owned(), trust.rotation.is_some().to_string());
    records.extend(trust.digests.iter().map(|digest| (format!("root {digest}"), String::new())));
    for node in trust.nodes.iter().filter(|node| !node.role.is_member()) {
        // A restore keeps later renewals, so the certificate may differ.
        let description = (&node.name, node.role, &node.issued_for);
        records.insert(format!("node {}", node.id), format!("{description:?}"));
    }

    for (id, token) in client.tokens().await?.iter().filter(|(_, token)| !token.role.is_member()) {
        records.insert(
            format!("token {id}"),
            format!("{:?}", (&token.label, token.created, token.uses)),
        );
    }

    for name in names(client, AuthQuery::Users).await? {
        // Each grant is a separate record, because it can be revoked while the user remains.
        let roles = names(client, AuthQuery::User(name.clone())).await?;
        records.extend(roles.iter().map(|role| (format!("grant {role}"), name.clone())));
        records.insert(format!("user {name}"), String::new());
    }

    for role in names(client, AuthQuery::Roles).await? {
        let permissions = client.query_auth(AuthQuery::Role(role.clone())).await?.body;
        records.insert(format!("role {role}"), format!("{permissions:?}"));
    }
    Ok((header, records))
}

async fn names(client: &Client, query: AuthQuery) -> Result<Vec<String>, Error> {
    match client.query_auth(query).await?.body {
        AuthQueryResponse::Names(names) => Ok(names),
        other => unreachable!("the names are {other:?}"),
    }
}

/// Returns the users created by [`replace`] whose password is rejected. This enables
/// authentication, because a login needs it.
pub async fn locked_out(client: &Client) -> Result<Vec<String>, Error> {
    let (users, root) = (names(client, AuthQuery::Users).await?, || "root".to_owned());
    client.change_auth(AuthChange::UserAdd { name: root(), password: None }).await?;
    client.change_auth(AuthChange::UserGrant { name: root(), role: root() }).await?;
    client.change_auth(AuthChange::enable()).await?;

    let mut rejected = Vec::new();
    for name in users {
        match client.authenticate(&name, &name).await {
            Err(Error::Rejected(_)) => rejected.push(name),
            done => drop(done?),
        }
    }
    Ok(rejected)
}

/// Revokes the clients, tokens, users and roles of earlier calls, creates new ones, and changes the
/// quota. The first user and the first role are kept, so that some remain after a restore that
/// keeps the revocations. `round` must differ in each call.
pub async fn replace(client: &Client, round: u64) -> Result<(), Error> {
    for node in client.ca_status().await?.nodes.iter().filter(|node| node.name == GUEST) {
        client.remove_node(node.id).await?;
    }
    for (id, _) in client.tokens().await?.iter().filter(|(_, token)| token.label == GUEST) {
        client.revoke_token(id).await?;
    }
    for name in names(client, AuthQuery::Users).await?.into_iter().skip(1) {
        client.change_auth(AuthChange::UserDelete { name }).await?;
    }
    for role in names(client, AuthQuery::Roles).await?.into_iter().skip(1) {
        client.change_auth(AuthChange::RoleDelete { role }).await?;
    }

    let request = NodeKey::generate().request().into();
    client.issue_certificate(GUEST, Role::Client, IssuedFor::Anyone, request).await?;
    client.create_token(Role::Client, IssuedFor::Anyone, GUEST, None, None).await?;
    add_user(client, format!("u{round:05}")).await?;
    client.set_quota(Some(QUOTA + round)).await.map(drop)
}

/// Adds a user with a role. `name` is also the password, and the name and the prefix of the role.
async fn add_user(client: &Client, name: String) -> Result<(), Error> {
    let password = Some(PasswordHash::Clear(block_in_place(|| hash_password(&name))?));
    let permission =
        Permission { kind: PermissionKind::Read, range: KeyRange::prefix(name.clone()) };
    for change in [
        AuthChange::RoleAdd { role: name.clone() },
        AuthChange::RoleGrant { role: name.clone(), permission },
        AuthChange::UserAdd { name: name.clone(), password },
        AuthChange::UserGrant { name: name.clone(), role: name },
    ] {
        client.change_auth(change).await?;
    }
    Ok(())
}
