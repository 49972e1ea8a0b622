//! The stored tenants, and what they use.
//!
//! The usage of a prefix is updated with each change of a key, and that of a user or certificate with
//! each lease. It is a record of the pending writes, so it is reverted with them. The numbers of a prefix
//! must always equal the size of its live keys before [`TenantUsage::uncounted`].

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::format::{damaged, load, load_meta, meta};
use super::overlay::Overlay;
use super::store::{StateView, Table};
use crate::codec::wire_struct;
use crate::error::StorageFailure;
use crate::mutation;
use crate::types::{Tenant, TenantLimits, TenantStatus, TenantUsage};

/// Identifies a tenant until it is removed. It is never used again.
pub type TenantId = u64;

/// The stored settings of a tenant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TenantRecord {
    /// Its ID.
    pub id: TenantId,
    /// Its limits.
    pub limits: TenantLimits,
}
wire_struct!(TenantRecord { id, limits });

/// All tenants.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tenants {
    /// The number of tenants that were ever added, which is the ID of the next one.
    pub added: TenantId,
    /// The current ones.
    pub all: BTreeMap<Tenant, TenantRecord>,
}
wire_struct!(Tenants { added, all });

impl Tenants {
    /// Reads them from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(load(view, Table::Meta, meta::TENANTS)?.unwrap_or_default())
    }

    /// The tenant whose prefix this key has.
    pub fn of_key(&self, key: &Bytes) -> Option<(&Tenant, &TenantRecord)> {
        if self.all.is_empty() {
            return None;
        }
        // No prefix begins with another one, so only the last one up to the key can match.
        let before = (Bound::Unbounded, Bound::Included(Tenant::Prefix(key.clone())));
        let last = self.all.range(before).next_back();
        last.filter(|(tenant, _)| matches!(tenant, Tenant::Prefix(prefix) if key.starts_with(prefix)))
    }

    /// Whether any tenant is a certificate. They come last.
    pub fn has_certificates(&self) -> bool {
        matches!(self.all.last_key_value(), Some((Tenant::Certificate(_), _)))
    }

    /// The tenants of a caller with this user, and with this name in its certificate.
    pub fn of_caller(
        &self,
        user: Option<&str>,
        certificate: Option<&str>,
    ) -> impl Iterator<Item = (&Tenant, &TenantRecord)> + use<'_> {
        let user = user.and_then(|name| self.all.get_key_value(&Tenant::User(name.into())));
        let certificate =
            certificate.and_then(|name| self.all.get_key_value(&Tenant::Certificate(name.into())));
        user.into_iter().chain(certificate)
    }
}

/// The key in [`Table::Meta`] of a tenant's usage.
pub fn usage_key(id: TenantId) -> Bytes {
    [meta::TENANT_USAGE, &id.to_be_bytes()].concat().into()
}

/// Returns the usage of a tenant that exists.
pub fn usage(view: &dyn StateView, id: TenantId) -> Result<TenantUsage, StorageFailure> {
    load_meta(view, &usage_key(id))
}

/// Returns all tenants: prefixes, users and certificates, each in ascending order.
pub fn tenants(view: &dyn StateView) -> Result<Vec<TenantStatus>, StorageFailure> {
    let status = |(tenant, TenantRecord { id, limits })| {
        Ok(TenantStatus { id, tenant, limits, usage: usage(view, id)? })
    };
    Tenants::load(view)?.all.into_iter().map(status).collect()
}

/// Counts a change of a key of the tenant `id`. `before` and `after` are the sizes of its value, if it
/// has one. Returns the usage before the change, unless it stays the same.
pub fn count_key(
    state: &mut Overlay,
    id: TenantId,
    key: &Bytes,
    before: Option<usize>,
    after: Option<usize>,
) -> Result<Option<TenantUsage>, StorageFailure> {
    if before == after {
        return Ok(None);
    }
    let old = usage(state, id)?;
    if old.uncounted.as_ref().is_some_and(|first| key >= first) && !mutation!(CountKeysTwice) {
        return Ok(None);
    }
    let size = |value: Option<usize>| value.map_or(0, |value| (key.len() + value) as u64);
    let bytes = (old.bytes + size(after)).checked_sub(size(before));
    let keys = (old.keys + u64::from(after.is_some())).checked_sub(u64::from(before.is_some()));
    let too_small = || damaged(Table::Meta, "the stored usage of a tenant is smaller than a single key");
    let (bytes, keys) = bytes.zip(keys).ok_or_else(too_small)?;
    state.put(Table::Meta, usage_key(id), &TenantUsage { bytes, keys, ..old.clone() });
    Ok(Some(old))
}

/// Counts the end of a lease of the tenant `id`, which may have been removed since.
pub fn release_lease(state: &mut Overlay, id: TenantId) -> Result<(), StorageFailure> {
    if let Some(old) = load::<TenantUsage>(state, Table::Meta, &usage_key(id))? {
        state.put(Table::Meta, usage_key(id), &TenantUsage { leases: old.leases.saturating_sub(1), ..old });
    }
    Ok(())
}
