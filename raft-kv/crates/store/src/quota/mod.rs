//! The limits on space: the quota, the room on the disks, and alarms.

pub(crate) mod active_alarms;
pub(crate) mod alarm;
pub(crate) mod disk;
pub(crate) mod disk_limit;
pub(crate) mod live_usage;
mod total;

pub use total::{check, check_rollback, set};
