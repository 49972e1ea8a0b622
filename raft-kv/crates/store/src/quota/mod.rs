//! The limits on space: the quota of the whole store, those of tenants, and alarms.

pub(crate) mod active_alarms;
pub(crate) mod alarm;
pub(crate) mod live_usage;
pub(crate) mod tenant_usage;
pub(crate) mod tenants;
mod total;

pub use total::{check, check_rollback, set};
