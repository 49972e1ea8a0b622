//! How much of the history of keys a cluster keeps.

use std::time::Duration;

use crate::error::Rejection;
use crate::limits::{MAX_AUTO_HISTORY_BYTES, MIN_HISTORY_BYTES};
use crate::{setters, wire_enum, wire_report, wire_struct};

/// How long a new cluster keeps its history.
const DEFAULT_HISTORY_AGE: Duration = Duration::from_secs(7 * 24 * 3600);

/// The cluster's limits on its history. A revision is compacted once it exceeds any one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// How long a revision is kept, in whole seconds. Time during which the cluster has no leader
    /// does not count.
    pub age: Option<Duration>,
    /// How many revisions are kept. As in etcd, this limit is enforced only every five minutes.
    pub revisions: Option<u64>,
    /// How large the history may be.
    pub bytes: HistoryBytes,
}
wire_struct!(Retention { age as seconds_or_none, revisions, bytes });

setters!(Retention { age: impl Into<Option<Duration>>, revisions: impl Into<Option<u64>>, bytes: HistoryBytes });

/// The limit on the size of the history. If a single revision is larger than the limit, the history
/// may exceed the limit for an hour, so that the revision can still be rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryBytes {
    /// The same size as the quota, or less if the disk is small or nearly full. The limit is always
    /// between [`MIN_HISTORY_BYTES`] and [`MAX_AUTO_HISTORY_BYTES`].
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
    /// Returns [`Rejection::Invalid`] if the age is below one second, the number of revisions is 0,
    /// or the size is below [`MIN_HISTORY_BYTES`].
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

/// The size of the history, its limits, and the rollback points that keep data beyond those limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HistoryUsage {
    /// The size of the readable history in bytes: replaced and deleted values, and a record of each
    /// change.
    pub bytes: u64,
    /// The cluster's retention setting.
    pub retention: Retention,
    /// The limit on `bytes` with the current quota and disks.
    pub max_bytes: Option<u64>,
    /// The number of rollback points that are older than the oldest readable revision. The versions
    /// that these points preserve are not included in `bytes`.
    pub holding_points: u64,
}
wire_report!(HistoryUsage + Default { bytes, retention, max_bytes, holding_points });
