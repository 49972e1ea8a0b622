//! The current time, in the units that are stored and sent.

use std::time::SystemTime;

use raft_kv_types::time::{to_millis, to_seconds};

/// Seconds since 1970.
pub(crate) fn now_seconds() -> i64 {
    to_seconds(SystemTime::now())
}

/// Milliseconds since 1970.
pub(crate) fn now_millis() -> i64 {
    to_millis(SystemTime::now())
}
