//! `quota tenant`: sets the limits of prefixes, users and certificates, and shows what these use.

use raft_kv::Client;
use raft_kv::auth::{AuthQuery, AuthQueryResponse};
use raft_kv::quota::{Tenant, TenantLimits, TenantStatus};
use serde::Serialize;

use crate::args::{Limit, LimitCommand, LimitSetArgs, TenantArgs};
use crate::bytes_arg::escape;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, BytesField};
use crate::output::text::{size, table};

pub async fn run(client: &Client, command: &LimitCommand, output: &mut Output) -> Result<(), Failure> {
    match command {
        LimitCommand::Ls => list(client, output).await,
        LimitCommand::Set(args) => set(client, args, output).await,
        LimitCommand::Rm(args) => {
            let tenant = tenant(args)?;
            client.limit_remove(tenant.clone()).await?;
            output.print(|| tenant_json(&tenant), || format!("the {tenant} has no limits any more"))
        }
    }
}

async fn list(client: &Client, output: &mut Output) -> Result<(), Failure> {
    let (_, tenants) = client.tenants().await?;
    if tenants.is_empty() {
        output.advise(
            "there are no limits; `raft-kv quota tenant set --prefix PREFIX` counts the usage of a prefix",
        );
    }
    print(&tenants, output)
}

fn tenant(args: &TenantArgs) -> Result<Tenant, Failure> {
    match (&args.prefix, &args.user, &args.certificate) {
        (Some(prefix), ..) => Ok(Tenant::Prefix(args.encoding.parse("PREFIX", prefix)?)),
        (_, Some(user), _) => Ok(Tenant::User(user.clone())),
        (.., certificate) => Ok(Tenant::Certificate(certificate.clone().unwrap_or_default())),
    }
}

async fn set(client: &Client, args: &LimitSetArgs, output: &mut Output) -> Result<(), Failure> {
    let tenant = tenant(&args.tenant)?;
    let current =
        async || Ok::<_, Failure>(client.tenants().await?.1.into_iter().find(|it| it.tenant == tenant));
    let old = current().await?.map(|status| status.limits).unwrap_or_default();
    let or = |given: Option<Limit>, old| given.map_or(old, |given| given.0);
    let limits = TenantLimits {
        bytes: or(args.bytes, old.bytes),
        keys: or(args.keys, old.keys),
        leases: or(args.leases, old.leases),
        reads: or(args.reads, old.reads),
        writes: or(args.writes, old.writes),
    };
    client.limit_set(tenant.clone(), limits).await?;
    if let Tenant::User(name) = &tenant
        && let Some(why) = why_without_effect(client, name).await
    {
        output.advise(&format!("these limits have no effect yet, because {why}"));
    }
    print(current().await?.as_slice(), output)
}

/// Why no request is counted for this user, if that is known.
async fn why_without_effect(client: &Client, user: &str) -> Option<String> {
    if let AuthQueryResponse::Status { enabled: false, .. } =
        client.auth_query(AuthQuery::Status).await.ok()?.1
    {
        return Some("authentication is not enabled".to_owned());
    }
    let AuthQueryResponse::Names(users) = client.auth_query(AuthQuery::Users).await.ok()?.1 else {
        return None;
    };
    users.iter().all(|name| name != user).then(|| format!("there is no user {user}"))
}

fn print(tenants: &[TenantStatus], output: &mut Output) -> Result<(), Failure> {
    let header = ["ID", "KIND", "NAME", "BYTES", "KEYS", "LEASES", "READS", "WRITES"];
    output.print(
        || json::list("tenants", tenants.iter().map(status_json)),
        || table(header, tenants.iter().map(row)),
    )
}

/// The cells of a tenant: ID, kind, name, bytes, keys, leases, reads and writes.
pub fn row(TenantStatus { id, tenant, limits, usage, .. }: &TenantStatus) -> [String; 8] {
    let (name, is_prefix) = match tenant {
        Tenant::Prefix(prefix) => {
            (String::from_utf8(prefix.to_vec()).unwrap_or_else(|_| escape(prefix)), true)
        }
        Tenant::User(name) | Tenant::Certificate(name) => (name.clone(), false),
    };
    let partial = if usage.uncounted.is_some() { "at least " } else { "" };
    let of = |applies: bool, used: u64, limit: Option<u64>, show: fn(u64) -> String| match limit {
        _ if !applies => "-".to_owned(),
        Some(limit) => format!("{partial}{} of {}", show(used), show(limit)),
        None => format!("{partial}{}", show(used)),
    };
    let number = |number: u64| number.to_string();
    let rate = |limit: Option<u64>| limit.map_or_else(|| "-".to_owned(), |limit| format!("up to {limit}/s"));
    [
        id.to_string(),
        tenant.kind().to_owned(),
        name,
        of(is_prefix, usage.bytes, limits.bytes, size),
        of(is_prefix, usage.keys, limits.keys, number),
        of(!is_prefix, usage.leases, limits.leases, number),
        rate(limits.reads),
        rate(limits.writes),
    ]
}

fn tenant_json(tenant: &Tenant) -> BytesField {
    match tenant {
        Tenant::Prefix(prefix) => json::bytes(tenant.kind(), prefix),
        Tenant::User(name) | Tenant::Certificate(name) => json::bytes(tenant.kind(), name.as_bytes()),
    }
}

#[derive(Serialize)]
struct TenantJson {
    id: u64,
    #[serde(flatten)]
    tenant: BytesField,
    limits: TenantLimits,
    usage: UsageJson,
}

#[derive(Serialize)]
struct UsageJson {
    bytes: u64,
    keys: u64,
    leases: u64,
    complete: bool,
}

fn status_json(TenantStatus { id, tenant, limits, usage, .. }: &TenantStatus) -> TenantJson {
    let complete = usage.uncounted.is_none();
    let usage = UsageJson { bytes: usage.bytes, keys: usage.keys, leases: usage.leases, complete };
    TenantJson { id: *id, tenant: tenant_json(tenant), limits: *limits, usage }
}
