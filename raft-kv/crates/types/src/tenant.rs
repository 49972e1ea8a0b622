//! Tenants: the prefixes, users and certificates that have limits of their own.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

use crate::{readable, setters, wire_enum, wire_report, wire_struct};

/// What limits apply to. A request must be within the limits of all its tenants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tenant {
    /// The keys with this prefix, and the requests for them. No prefix may begin with another one.
    Prefix(Bytes),
    /// The requests of this user, while authentication is enabled.
    User(String),
    /// The requests of clients whose certificate has this name.
    Certificate(String),
}
wire_enum!(Tenant { 1 => Prefix(prefix), 2 => User(name), 3 => Certificate(name) });

impl Tenant {
    /// `prefix`, `user` or `certificate`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Prefix(_) => "prefix",
            Self::User(_) => "user",
            Self::Certificate(_) => "certificate",
        }
    }

    /// The name, or the prefix with unprintable bytes escaped.
    pub fn name(&self) -> String {
        match self {
            Self::Prefix(prefix) => readable(prefix),
            Self::User(name) | Self::Certificate(name) => name.clone(),
        }
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}

/// The limits of a tenant. `None` means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct TenantLimits {
    /// The size of the live keys and values, in bytes. Only for prefixes.
    pub bytes: Option<u64>,
    /// The number of live keys. Only for prefixes.
    pub keys: Option<u64>,
    /// The number of leases. Only for users and certificates.
    pub leases: Option<u64>,
    /// Requests that read keys, per second at each member; at least 1.
    pub reads: Option<u64>,
    /// Requests that change keys or grant leases, per second at each member; at least 1.
    pub writes: Option<u64>,
}
wire_struct!(TenantLimits { bytes, keys, leases, reads, writes });

setters!(TenantLimits {
    bytes: impl Into<Option<u64>>,
    keys: impl Into<Option<u64>>,
    leases: impl Into<Option<u64>>,
    reads: impl Into<Option<u64>>,
    writes: impl Into<Option<u64>>,
});

/// What a tenant uses. All members have the same numbers after the same log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct TenantUsage {
    /// The size of a prefix's live keys and values, in bytes.
    pub bytes: u64,
    /// The number of a prefix's live keys.
    pub keys: u64,
    /// The leases that were granted to a user or certificate since it became a tenant.
    pub leases: u64,
    /// While the keys of a new prefix are being counted: the first key that is not included yet.
    pub uncounted: Option<Bytes>,
}
wire_struct!(TenantUsage { bytes, keys, leases, uncounted });

/// A tenant with its limits and its usage.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TenantStatus {
    /// A number that is never used for another tenant. The metrics have it instead of the name.
    pub id: u64,
    /// The tenant.
    pub tenant: Tenant,
    /// Its limits.
    pub limits: TenantLimits,
    /// What it uses.
    pub usage: TenantUsage,
}
wire_report!(TenantStatus { id, tenant, limits, usage });

impl TenantStatus {
    /// The status of the tenant with the number `id`.
    pub fn new(id: u64, tenant: Tenant, limits: TenantLimits, usage: TenantUsage) -> Self {
        Self { id, tenant, limits, usage }
    }
}

/// How a request uses a key, and thereby which rate of a tenant it counts for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum KeyAccess {
    /// In a range or a condition.
    Read,
    /// In a put or a delete.
    Write,
}

/// Changes the tenants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TenantChange {
    /// Adds a tenant or replaces its limits, and counts more of its keys.
    Set(Tenant, TenantLimits),
    /// Removes a tenant with its limits. Its keys and leases stay.
    Remove(Tenant),
}
wire_enum!(TenantChange { 1 => Set(tenant, limits), 2 => Remove(tenant) });

impl TenantChange {
    /// The tenant that it changes.
    pub fn tenant(&self) -> &Tenant {
        match self {
            Self::Set(tenant, _) | Self::Remove(tenant) => tenant,
        }
    }
}
