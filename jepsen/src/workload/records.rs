//! Reads and changes the state of a cluster that is no key, as an administrator does.

use raft_kv::{
    AuthChange, AuthQuery, AuthQueryResponse, Client, Error, Header, IssuedFor, NodeKey, Role, Tenant,
    TenantLimits,
};

use crate::checker::workloads::Records;

/// The name of the clients and the label of the tokens that [`replace`] creates.
const GUEST: &str = "guest";
/// The keys of the workload `rollback`, of which there can be 40.
const LIMITED: &str = "z/few/";
/// A quota that no run reaches.
const QUOTA: u64 = 1 << 30;
/// The record that says whether the root is being replaced: `true` or `false`.
pub const ROTATION: &str = "rotation";

/// Reads the records. Members and their tokens are left out, because a restore replaces them.
pub async fn read(client: &Client) -> Result<(Header, Records), Error> {
    let mut records = Records::new();
    let (header, usage) = client.quota().await?;
    records.insert("quota".to_owned(), format!("{:?}", usage.quota));
    let trust = client.ca_status().await?;
    records.insert(ROTATION.to_owned(), trust.rotation.is_some().to_string());
    records.extend(trust.digests.iter().map(|digest| (format!("root {digest}"), String::new())));
    for node in trust.nodes.iter().filter(|node| node.role != Role::Manager) {
        // A restore keeps later renewals, so the certificate may differ.
        let description = (&node.name, node.role, &node.issued_for);
        records.insert(format!("node {}", node.id), format!("{description:?}"));
    }
    for (id, token) in client.tokens().await?.iter().filter(|(_, token)| token.role != Role::Manager) {
        records.insert(format!("token {id}"), format!("{:?}", (&token.label, token.created, token.uses)));
    }
    records.extend(users(client).await?.iter().map(|name| (format!("user {name}"), String::new())));
    for tenant in client.tenants().await?.1 {
        records.insert(format!("limits {}", tenant.tenant), format!("{:?}", tenant.limits));
    }
    for feed in client.feeds().await?.1.feeds {
        records.insert(format!("feed {}", feed.name), format!("{:?}", (feed.id, feed.prefix, feed.max_lag)));
    }
    Ok((header, records))
}

async fn users(client: &Client) -> Result<Vec<String>, Error> {
    match client.auth_query(AuthQuery::Users).await?.1 {
        AuthQueryResponse::Names(names) => Ok(names),
        other => unreachable!("the users are {other:?}"),
    }
}

/// Revokes the clients, tokens and users of earlier calls, creates new ones, and changes the limits.
/// `round` is never the same.
pub async fn replace(client: &Client, round: u64) -> Result<(), Error> {
    for node in client.ca_status().await?.nodes.iter().filter(|node| node.name == GUEST) {
        client.node_remove(node.id).await?;
    }
    for (id, _) in client.tokens().await?.iter().filter(|(_, token)| token.label == GUEST) {
        client.token_revoke(id).await?;
    }
    for name in users(client).await? {
        client.auth_change(AuthChange::UserDelete { name }).await?;
    }
    let request = NodeKey::generate().request().into();
    client.issue_certificate(GUEST, Role::Client, IssuedFor::Anyone, request).await?;
    client.token_create(Role::Client, IssuedFor::Anyone, GUEST, None, None).await?;
    client.auth_change(AuthChange::UserAdd { name: format!("u{round:05}"), password: None }).await?;
    let limits = TenantLimits { keys: Some(25 + round % 15), ..TenantLimits::default() };
    client.limit_set(Tenant::Prefix(LIMITED.into()), limits).await?;
    client.quota_set(Some(QUOTA + round)).await.map(drop)
}
