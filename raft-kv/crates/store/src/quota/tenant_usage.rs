//! The stored tenants, and what they use.
//!
//! The usage of a prefix is updated with each change of a key, and that of a user or certificate with
//! each lease. The numbers of a prefix must always equal the size of its live keys before
//! [`TenantUsage::uncounted`].

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Tenant, TenantLimits, TenantStatus, TenantUsage, wire_struct};

use crate::apply::overlay::Overlay;
use crate::mutation;
use crate::tables::format::{damaged, load, load_meta, meta};
use crate::tables::{StateView, Table};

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
    /// The current ones in ascending order: prefixes, users, certificates.
    pub all: Vec<(Tenant, TenantRecord)>,
}
wire_struct!(Tenants { added, all });

impl Tenants {
    fn id_at(&self, position: usize) -> TenantId {
        let (_, record) = &self.all[position];
        record.id
    }

    /// Reads them from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        let tenants: Self = load(view, Table::Meta, meta::TENANTS)?.unwrap_or_default();
        // A search would miss tenants, whose limits would then not apply.
        if !tenants.all.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(damaged(Table::Meta, "the tenants are not in ascending order"));
        }
        Ok(tenants)
    }

    /// The position of a tenant in [`all`](Self::all), or where it would have to be inserted.
    pub fn position(&self, tenant: &Tenant) -> Result<usize, usize> {
        self.all.binary_search_by(|(other, _)| other.cmp(tenant))
    }

    /// The position of the tenant whose prefix this key has.
    fn position_of_key(&self, key: &[u8]) -> Option<usize> {
        // No prefix begins with another one, so at most one is equal to the start of the key.
        let compare = |(tenant, _): &(Tenant, _)| match tenant {
            Tenant::Prefix(prefix) => prefix.iter().cmp(key.iter().take(prefix.len())),
            Tenant::User(_) | Tenant::Certificate(_) => Ordering::Greater,
        };
        self.all.binary_search_by(compare).ok()
    }

    /// The tenant whose prefix this key has.
    pub fn of_key(&self, key: &[u8]) -> Option<&(Tenant, TenantRecord)> {
        self.position_of_key(key).map(|at| &self.all[at])
    }

    /// The prefixes that begin in a range, after its first key.
    pub fn beginning_in(&self, range: &KeyRange) -> &[(Tenant, TenantRecord)] {
        let count = |all: &[(Tenant, TenantRecord)], is_counted: &dyn Fn(&Bytes) -> bool| {
            all.partition_point(|(tenant, _)| matches!(tenant, Tenant::Prefix(prefix) if is_counted(prefix)))
        };
        let later = &self.all[count(&self.all, &|prefix| *prefix <= range.key)..];
        &later[..count(later, &|prefix| range.contains(prefix))]
    }

    /// Whether any tenant is a certificate.
    pub fn has_certificates(&self) -> bool {
        matches!(self.all.last(), Some((Tenant::Certificate(_), _)))
    }

    /// The tenants of a caller with this user, and with this name in its certificate.
    pub fn of_caller(
        &self,
        user: Option<&str>,
        certificate: Option<&str>,
    ) -> [Option<&(Tenant, TenantRecord)>; 2] {
        let find = |tenant| self.position(&tenant).ok().map(|at| &self.all[at]);
        [
            user.and_then(|name| find(Tenant::User(name.into()))),
            certificate.and_then(|name| find(Tenant::Certificate(name.into()))),
        ]
    }
}

/// The key in [`Table::Meta`] of a tenant's usage.
pub fn usage_key(id: TenantId) -> Vec<u8> {
    [meta::TENANT_USAGE, &id.to_be_bytes()].concat()
}

/// Returns the usage of a tenant that exists.
pub fn usage(view: &dyn StateView, id: TenantId) -> Result<TenantUsage, StorageFailure> {
    load_meta(view, &usage_key(id))
}

/// Returns all tenants: prefixes, users and certificates, each in ascending order.
pub fn tenants(view: &dyn StateView) -> Result<Vec<TenantStatus>, StorageFailure> {
    let status =
        |(tenant, TenantRecord { id, limits })| Ok(TenantStatus::new(id, tenant, limits, usage(view, id)?));
    Tenants::load(view)?.all.into_iter().map(status).collect()
}

/// The usage of the prefixes whose keys a batch changes. Each is read and stored once for the whole batch.
#[derive(Default)]
pub struct PrefixUsage {
    /// The numbers that replace the stored ones.
    current: BTreeMap<TenantId, TenantUsage>,
    /// The prefixes that the current command has changed, by position, with their usage before.
    before: Vec<(usize, TenantUsage)>,
}

impl PrefixUsage {
    /// The usage of a tenant that exists.
    pub fn get(&self, view: &dyn StateView, id: TenantId) -> Result<TenantUsage, StorageFailure> {
        self.current.get(&id).map_or_else(|| usage(view, id), |used| Ok(used.clone()))
    }

    /// Drops the numbers of a tenant whose stored usage was just replaced or removed.
    pub fn forget(&mut self, id: TenantId) {
        self.current.remove(&id);
    }

    /// Counts a change of a key. `before` and `after` are the sizes of its value, if it has one.
    pub fn count_key(
        &mut self,
        view: &dyn StateView,
        tenants: &Tenants,
        key: &Bytes,
        before: Option<usize>,
        after: Option<usize>,
    ) -> Result<(), StorageFailure> {
        if before == after {
            return Ok(());
        }
        let Some(at) = tenants.position_of_key(key) else { return Ok(()) };
        let id = tenants.id_at(at);
        let used = match self.current.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(usage(view, id)?),
        };
        if used.uncounted.as_ref().is_some_and(|first| key >= first) && !mutation!(CountKeysTwice) {
            return Ok(());
        }
        if !self.before.iter().rev().any(|(changed, _)| *changed == at) {
            self.before.push((at, used.clone()));
        }
        let size = |value: Option<usize>| value.map_or(0, |value| (key.len() + value) as u64);
        let bytes = (used.bytes + size(after)).checked_sub(size(before));
        let keys = (used.keys + u64::from(after.is_some())).checked_sub(u64::from(before.is_some()));
        let too_small = || damaged(Table::Meta, "the stored usage of a tenant is smaller than a single key");
        (used.bytes, used.keys) = bytes.zip(keys).ok_or_else(too_small)?;
        Ok(())
    }

    /// The prefixes that the current command has changed, each with its usage before and after.
    pub fn changes<'a>(
        &'a self,
        tenants: &'a Tenants,
    ) -> impl Iterator<Item = (&'a (Tenant, TenantRecord), &'a TenantUsage, &'a TenantUsage)> {
        self.before.iter().map(|(at, before)| (&tenants.all[*at], before, &self.current[&tenants.id_at(*at)]))
    }

    /// Keeps the changes of the current command.
    pub fn settle(&mut self) {
        self.before.clear();
    }

    /// Reverts the changes of the current command.
    pub fn revert(&mut self, tenants: &Tenants) {
        self.current.extend(self.before.drain(..).map(|(at, before)| (tenants.id_at(at), before)));
    }

    /// Adds the numbers to the writes of the batch.
    pub fn store(self, overlay: &mut Overlay) {
        for (id, used) in self.current {
            overlay.put(Table::Meta, usage_key(id), &used);
        }
    }
}

/// Counts the end of a lease of the tenant `id`, which may have been removed since.
pub fn release_lease(state: &mut Overlay, id: TenantId) -> Result<(), StorageFailure> {
    if let Some(mut usage) = load::<TenantUsage>(state, Table::Meta, &usage_key(id))? {
        usage.leases = usage.leases.saturating_sub(1);
        state.put(Table::Meta, usage_key(id), &usage);
    }
    Ok(())
}
