//! The limits on space: the quota and alarms.

pub(crate) mod active_alarms;
pub(crate) mod alarm;
pub(crate) mod live_usage;
mod total;

pub use total::{check, check_rollback, set};
