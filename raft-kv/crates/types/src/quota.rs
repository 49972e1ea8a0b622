//! The quota on live bytes, which are the current versions of all keys and their values.

use serde::Serialize;

use crate::{wire_enum, wire_report};

/// The size of the live keys and the quota. Only the current version of each key counts. All
/// members have the same values at the same revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Usage {
    /// The size of all live keys and values, in bytes.
    #[serde(rename = "live_bytes")]
    pub bytes: u64,
    /// The number of live keys.
    #[serde(rename = "live_keys")]
    pub keys: u64,
    /// The quota for `bytes`; `None` for no quota.
    pub quota: Option<u64>,
}
wire_report!(Usage { bytes, keys, quota });

/// Reads or sets the quota.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QuotaRequest {
    /// Returns the usage and the quota.
    Show,
    /// Sets the quota, in bytes; `None` for no quota.
    Set(Option<u64>),
}
wire_enum!(QuotaRequest { 1 => Show, 2 => Set(quota) });

/// Whether writes that need space are accepted, according to the last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpaceStatus {
    /// The usage and the quota.
    pub usage: Usage,
    /// Whether an alarm is rejecting writes that need space. The alarm was either activated by an
    /// operator, or raised because a voter is low on disk space.
    pub space_low: bool,
}
