//! Changes of tenants, and their limits on bytes, keys and leases.
//!
//! As with the quota, a command is rejected only if it increases a number and the result exceeds its
//! limit. Of a rollback, only the bytes are checked, and only for users. Rates depend on time, so each member
//! enforces them by itself, in `service/access/rate_limits.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{KeyRange, PointChange, Tenant, TenantChange, TenantLimits, TenantUsage, report};

use super::tenant_usage::{TenantId, TenantRecord, Tenants, usage, usage_key};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::field_limits::text;
use crate::command::proposal::Origin;
use crate::command::{Command, CommandResponse};
use crate::history::points::growth;
use crate::limits::{MAX_AUTH_NAME_BYTES, MAX_TENANT_PREFIX_BYTES, MAX_TENANTS, TENANT_COUNT_STEPS};
use crate::tables::format::{LeaseRecord, VersionRecord, decode, load, meta};
use crate::tables::{StateView, Table};
use crate::{mutation, trust};

/// Rejects an invalid change.
pub fn validate(change: &TenantChange) -> Result<(), Rejection> {
    match change.tenant() {
        Tenant::Prefix(prefix) if prefix.is_empty() => {
            return Err(Rejection::invalid("prefix", "it is empty; to limit all keys, set the quota"));
        }
        Tenant::Prefix(prefix) if prefix.len() > MAX_TENANT_PREFIX_BYTES => {
            let why = format!("it has {} bytes, the limit is {MAX_TENANT_PREFIX_BYTES}", prefix.len());
            return Err(Rejection::invalid("prefix", why));
        }
        Tenant::Prefix(_) => {}
        Tenant::User(name) | Tenant::Certificate(name) => text("name", name, MAX_AUTH_NAME_BYTES)?,
    }
    let TenantChange::Set(tenant, limits) = change else { return Ok(()) };
    let is_prefix = matches!(tenant, Tenant::Prefix(_));
    let why = if is_prefix && limits.leases.is_some() {
        "leases do not belong to a prefix; limit those of a user or certificate"
    } else if !is_prefix && limits.bytes.or(limits.keys).is_some() {
        "keys do not belong to a user or certificate; limit the bytes and keys of a prefix"
    } else if [limits.reads, limits.writes].contains(&Some(0)) {
        "a rate is 0; use at least 1 per second, or revoke the permission instead"
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("limit", why))
}

/// Adds, changes or removes a tenant.
pub fn change(batch: &mut ApplyBatch, change: &TenantChange) -> Result<CommandResponse, ApplyError> {
    let mut tenants = Tenants::clone(&batch.state.tenants);
    match change {
        TenantChange::Set(tenant, limits) => set(batch, &mut tenants, tenant, *limits)?,
        TenantChange::Remove(tenant) => {
            let what = format!("limit for the {tenant}; `raft-kv quota tenant ls` lists the limits");
            let at = tenants.position(tenant).map_err(|_| Rejection::ObjectNotFound { what })?;
            let (_, TenantRecord { id, .. }) = tenants.all.remove(at);
            batch.overlay.remove(Table::Meta, usage_key(id));
            batch.prefix_usage.forget(id);
        }
    }
    // A rejection would not revert this, so there is none from here on.
    if tenants != *batch.state.tenants {
        batch.overlay.put(Table::Meta, meta::TENANTS, &tenants);
        batch.state.tenants = Arc::new(tenants);
    }
    Ok(CommandResponse::Done)
}

fn set(
    batch: &mut ApplyBatch,
    tenants: &mut Tenants,
    tenant: &Tenant,
    limits: TenantLimits,
) -> Result<(), ApplyError> {
    let prefix = if let Tenant::Prefix(prefix) = tenant { Some(prefix) } else { None };
    let (id, mut used) = match tenants.position(tenant) {
        Ok(at) => {
            let (_, record) = &mut tenants.all[at];
            record.limits = limits;
            (record.id, batch.prefix_usage.get(batch.view(), record.id)?)
        }
        Err(at) => {
            check_new(tenants, prefix)?;
            let id = tenants.added;
            tenants.added += 1;
            tenants.all.insert(at, (tenant.clone(), TenantRecord { id, limits }));
            (id, report!(TenantUsage { uncounted: prefix.cloned() }))
        }
    };
    if let Some(prefix) = prefix {
        count_more(batch.view(), prefix, &mut used, TENANT_COUNT_STEPS * batch.options.step_keys)?;
    }
    batch.overlay.put(Table::Meta, usage_key(id), &used);
    batch.prefix_usage.forget(id);
    Ok(())
}

/// Continues with the tenants of an archive, and counts all keys of the new ones.
pub fn replace(batch: &mut ApplyBatch, new: Tenants) -> Result<(), StorageFailure> {
    let has = |tenants: &Tenants, id| tenants.all.iter().any(|(_, record)| record.id == id);
    for (_, old) in batch.state.tenants.all.iter().filter(|(_, old)| !has(&new, old.id)) {
        batch.overlay.remove(Table::Meta, usage_key(old.id));
    }
    for (tenant, TenantRecord { id, .. }) in &new.all {
        let prefix = if let Tenant::Prefix(prefix) = tenant { Some(prefix) } else { None };
        let known = load(batch.view(), Table::Meta, &usage_key(*id))?;
        let mut used = known.unwrap_or(report!(TenantUsage { uncounted: prefix.cloned() }));
        if let Some(prefix) = prefix {
            count_more(batch.view(), prefix, &mut used, usize::MAX)?;
        }
        batch.overlay.put(Table::Meta, usage_key(*id), &used);
    }
    batch.state.tenants = Arc::new(new);
    Ok(())
}

/// Counts the leases of all tenants again, after an archive has added and removed some.
pub fn recount_leases(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let mut leases = BTreeMap::<TenantId, u64>::new();
    for pair in batch.view().scan(Table::Lease, b"", None) {
        for id in decode::<LeaseRecord>(Table::Lease, pair?.1)?.tenants {
            *leases.entry(id).or_default() += 1;
        }
    }
    for (_, TenantRecord { id, .. }) in &batch.state.tenants.all {
        let used =
            report!(TenantUsage { leases: leases.remove(id).unwrap_or(0), ..usage(batch.view(), *id)? });
        batch.overlay.put(Table::Meta, usage_key(*id), &used);
    }
    Ok(())
}

/// Rejects one tenant too many, and a prefix that shares keys with another one.
fn check_new(tenants: &Tenants, prefix: Option<&Bytes>) -> Result<(), Rejection> {
    if tenants.all.len() >= MAX_TENANTS {
        let why = format!("{MAX_TENANTS} prefixes, users and certificates have limits already; remove some");
        return Err(Rejection::invalid("limit", why));
    }
    let overlaps = |other: &&Tenant| match (prefix, other) {
        (Some(new), Tenant::Prefix(other)) => new.starts_with(other) || other.starts_with(new),
        _ => false,
    };
    tenants.all.iter().map(|(other, _)| other).find(overlaps).map_or(Ok(()), |other| {
        let why = format!("it shares keys with the {other}, which has limits; remove those first");
        Err(Rejection::invalid("prefix", why))
    })
}

/// Adds up to `most` keys to the usage of a prefix. Counting all at once could block other writes for
/// minutes.
fn count_more(
    view: &dyn StateView,
    prefix: &Bytes,
    used: &mut TenantUsage,
    most: usize,
) -> Result<(), StorageFailure> {
    let Some(from) = used.uncounted.take() else { return Ok(()) };
    let end = KeyRange::prefix(prefix.clone()).upper();
    for (counted, pair) in view.scan(Table::Live, &from, end.as_deref()).enumerate() {
        let (key, value) = pair?;
        if counted == most {
            used.uncounted = Some(key);
            break;
        }
        used.keys += 1;
        used.bytes += (key.len() + decode::<VersionRecord>(Table::Live, value)?.value_len()) as u64;
    }
    Ok(())
}

/// Rejects a command whose changes exceed the limits of a prefix; the caller reverts them.
pub fn check(batch: &ApplyBatch) -> Result<(), ApplyError> {
    let changes =
        batch.prefix_usage.changes(&batch.state.tenants).filter(|_| !mutation!(SkipTenantLimitsOnApply));
    for ((tenant, TenantRecord { limits, .. }), before, after) in changes {
        check_growth(tenant, "bytes", (before.bytes, after.bytes), limits.bytes)?;
        check_growth(tenant, "keys", (before.keys, after.keys), limits.keys)?;
    }
    Ok(())
}

/// Rejects a rollback before it begins if a prefix would then have more bytes than its limit.
pub fn check_rollback(batch: &ApplyBatch, change: &PointChange) -> Result<(), ApplyError> {
    let PointChange::Rollback { point, prefix: rolled, secrets, .. } = change else { return Ok(()) };
    let rolled = rolled.clone().unwrap_or_default();
    for (tenant, record) in batch.state.tenants.all.iter().filter(|(_, record)| record.limits.bytes.is_some())
    {
        let both = match tenant {
            Tenant::Prefix(prefix) if prefix.starts_with(&rolled) => prefix,
            Tenant::Prefix(prefix) if rolled.starts_with(prefix) => &rolled,
            _ => continue,
        };
        let part = PointChange::Rollback {
            point: point.clone(),
            prefix: Some(both.clone()),
            author: String::new(),
            now: 0,
            secrets: *secrets,
        };
        let grown = u64::try_from(growth(batch.view(), &part)?).unwrap_or(0);
        let before = batch.prefix_usage.get(batch.view(), record.id)?.bytes;
        check_growth(tenant, "bytes", (before, before.saturating_add(grown)), record.limits.bytes)?;
    }
    Ok(())
}

fn check_growth(
    tenant: &Tenant,
    what: &str,
    (before, after): (u64, u64),
    limit: Option<u64>,
) -> Result<(), Rejection> {
    match limit.filter(|limit| after > before && after > *limit) {
        Some(limit) => {
            Err(Rejection::LimitExceeded { tenant: Box::new(tenant.clone()), what: what.into(), limit })
        }
        None => Ok(()),
    }
}

/// The tenants of a command's caller, if the command grants a lease.
pub fn lease_holders(
    view: &dyn StateView,
    tenants: &Tenants,
    origin: &Origin,
    command: &Command,
) -> Result<Vec<(Tenant, TenantRecord)>, StorageFailure> {
    if tenants.all.is_empty() || !matches!(command, Command::LeaseGrant { .. }) {
        return Ok(Vec::new());
    }
    let certificate = match (&origin.annotation, origin.node) {
        (Some(annotation), _) if !annotation.common_name.is_empty() => Some(annotation.common_name.clone()),
        (_, Some(node)) => trust::node(view, node)?.map(|node| node.name),
        (_, None) => None,
    };
    Ok(tenants.of_caller(origin.user(), certificate.as_deref()).into_iter().flatten().cloned().collect())
}

/// Counts a new lease for the tenants of the current command, unless it exceeds a limit. Returns their IDs.
pub fn hold_lease(batch: &mut ApplyBatch) -> Result<Vec<TenantId>, ApplyError> {
    let mut ids = Vec::new();
    for (tenant, TenantRecord { id, limits }) in std::mem::take(&mut batch.command.lease_holders) {
        let before = usage(batch.view(), id)?;
        let leases = before.leases + 1;
        check_growth(&tenant, "leases", (before.leases, leases), limits.leases)?;
        batch.overlay.put(Table::Meta, usage_key(id), &report!(TenantUsage { leases, ..before }));
        ids.push(id);
    }
    Ok(ids)
}

/// Whether a command might exceed a limit. This is much cheaper than executing it.
pub fn is_near_limit(
    view: &dyn StateView,
    tenants: &Tenants,
    origin: &Origin,
    command: &Command,
) -> Result<bool, StorageFailure> {
    let over =
        |used: u64, more: usize, limit: Option<u64>| limit.is_some_and(|limit| used + more as u64 > limit);
    // The state may be newer or older than `tenants`.
    let used = |id| load::<TenantUsage>(view, Table::Meta, &usage_key(id));
    for (_, TenantRecord { id, limits }) in lease_holders(view, tenants, origin, command)? {
        if used(id)?.is_some_and(|used| over(used.leases, 1, limits.leases)) {
            return Ok(true);
        }
    }
    let mut limited = Vec::new();
    let mut keys = 0;
    command.for_each_range(&mut |_, range| {
        keys += 1;
        let record = tenants.of_key(range.tenant_key()).map(|(_, record)| record);
        limited.extend(
            record.filter(|it| it.limits.bytes.or(it.limits.keys).is_some() && !limited.contains(it)),
        );
    });
    for TenantRecord { id, limits } in limited {
        let near = |it: TenantUsage| {
            over(it.bytes, command.size(), limits.bytes) || over(it.keys, keys, limits.keys)
        };
        if used(*id)?.is_some_and(near) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns a prefix whose stored usage differs from that of its keys. For checks only.
pub fn miscounted_tenant(view: &dyn StateView) -> Result<Option<Tenant>, StorageFailure> {
    for (tenant, record) in Tenants::load(view)?.all {
        let Tenant::Prefix(prefix) = &tenant else { continue };
        let mut stored = usage(view, record.id)?;
        let mut found = report!(TenantUsage { uncounted: Some(prefix.clone()) });
        count_more(view, prefix, &mut stored, usize::MAX)?;
        count_more(view, prefix, &mut found, usize::MAX)?;
        if stored != found {
            return Ok(Some(tenant));
        }
    }
    Ok(None)
}
