//! How much of the history of keys a cluster keeps.

use std::time::Duration;

use crate::error::Rejection;
use crate::limits::{DEFAULT_HISTORY_AGE, MAX_AUTO_HISTORY_BYTES, MIN_HISTORY_BYTES};
use crate::{setters, wire_enum, wire_report, wire_struct};

/// The limits on the history, a setting of the cluster. A revision is compacted when it exceeds any
/// of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// How long a revision is kept, in whole seconds. Only the time in which the cluster has a
    /// leader counts.
    pub age: Option<Duration>,
    /// How many revisions are kept.
    pub revisions: Option<u64>,
    /// How large the history may be.
    pub bytes: HistoryBytes,
}
wire_struct!(Retention { age as seconds_or_none, revisions, bytes });

setters!(Retention { age: impl Into<Option<Duration>>, revisions: impl Into<Option<u64>>, bytes: HistoryBytes });

/// The limit on the size of the history. After a single revision that is larger than this limit,
/// the history exceeds the limit for an hour, so that this revision can still be rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryBytes {
    /// As much as the quota, or less if the disk is small or nearly full; within
    /// [`MIN_HISTORY_BYTES`] and [`MAX_AUTO_HISTORY_BYTES`].
    Auto,
    /// This many bytes; at least [`MIN_HISTORY_BYTES`].
    AtMost(u64),
    /// No limit.
    Unlimited,
}
wire_enum!(HistoryBytes { 1 => Auto, 2 => AtMost(bytes), 3 => Unlimited });

impl Default for Retention {
    fn default() -> Self {
        Self { age: Some(DEFAULT_HISTORY_AGE), revisions: None, bytes: HistoryBytes::Auto }
    }
}

impl Retention {
    /// Keeps everything until a client compacts it, as etcd does by default.
    pub const UNLIMITED: Self = Self { age: None, revisions: None, bytes: HistoryBytes::Unlimited };

    /// The limit on the size of the history in a cluster with this quota, in bytes.
    pub fn max_bytes(&self, quota: Option<u64>) -> Option<u64> {
        match self.bytes {
            HistoryBytes::Auto => {
                Some(quota.unwrap_or(u64::MAX).clamp(MIN_HISTORY_BYTES, MAX_AUTO_HISTORY_BYTES))
            }
            HistoryBytes::AtMost(bytes) => Some(bytes),
            HistoryBytes::Unlimited => None,
        }
    }

    /// Checks that no limit is too small.
    ///
    /// # Errors
    /// [`Rejection::Invalid`].
    pub fn validate(&self) -> Result<(), Rejection> {
        if self.age.is_some_and(|age| age.as_secs() == 0) {
            return Err(Rejection::invalid("age of the history", "it must be at least 1 second"));
        }
        if self.revisions == Some(0) {
            return Err(Rejection::invalid("number of revisions", "it must be at least 1"));
        }
        if matches!(self.bytes, HistoryBytes::AtMost(bytes) if bytes < MIN_HISTORY_BYTES) {
            let least = MIN_HISTORY_BYTES >> 20;
            let why =
                format!("it must be at least {least} MiB, so that watches can follow large values");
            return Err(Rejection::invalid("size of the history", why));
        }
        Ok(())
    }
}

/// The size of the history, its limits, and what keeps more than they allow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryUsage {
    /// The size of the readable history in bytes: replaced and deleted values, and a record of each
    /// change.
    pub bytes: u64,
    /// The setting of the cluster.
    pub retention: Retention,
    /// The limit on `bytes` with the current quota and disks.
    pub max_bytes: Option<u64>,
    /// The number of rollback points before the oldest readable revision. The versions that they
    /// keep are not part of `bytes`.
    pub holding_points: u64,
}
wire_report!(HistoryUsage + Default { bytes, retention, max_bytes, holding_points });
