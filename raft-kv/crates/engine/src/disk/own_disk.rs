//! Limits what this member writes until its disk is measured again.
//!
//! Each measurement grants a credit, which appended and applied entries use up. Without credit, the
//! member neither appends nor applies entries. With plenty of space, that never happens. With little
//! space, it slows the member down. Below the pause floor, the credit is no longer renewed, so the
//! member pauses until there is space again.

use std::time::Duration;

use raft_kv_store::DiskUsage;

use super::measurement::{DiskMeasurement, DiskSpace};
use crate::limits::APPLY_STEP_BYTES;

/// One measurement grants this fraction of the space above the pause floor. The rest covers writes
/// that are still on their way to the disk.
const CREDIT_FRACTION: u64 = 4;
/// Below the pause floor, this fraction of the remaining space can still be written, but only once.
/// It is for elections, alarms and changes of the membership.
const LAST_CREDIT_FRACTION: u64 = 8;

#[derive(Debug)]
pub(crate) struct OwnDisk {
    /// The last measurement, unless the disk cannot be measured.
    pub(crate) measurement: Option<DiskMeasurement>,
    pub(crate) space: DiskSpace,
    /// The usage of the applied state.
    pub(crate) usage: DiskUsage,
    /// The bytes that may still be written.
    credit: u64,
    paused_since: Option<Duration>,
}

impl OwnDisk {
    pub(crate) fn new(usage: DiskUsage) -> Self {
        let space = DiskSpace::default();
        Self { measurement: None, space, usage, credit: u64::MAX, paused_since: None }
    }

    /// Records a new measurement, and logs any change of state.
    pub(crate) fn measured(&mut self, now: Duration, measurement: Option<DiskMeasurement>) {
        let Some(disk) = measurement else {
            *self = Self::new(self.usage);
            return;
        };
        let (was_low, was_paused) = (self.is_low(), self.paused_since.is_some());

        let floor = disk.pause_floor();
        let last_credit = disk.available.clamp(floor / 16, floor) / LAST_CREDIT_FRACTION;
        self.credit = match disk.available.checked_sub(floor) {
            Some(above) => last_credit + above / CREDIT_FRACTION,
            None => self.credit.min(last_credit),
        };
        self.paused_since = (self.credit == 0).then(|| self.paused_since.unwrap_or(now));
        self.space = disk.space(self.space, self.usage.leased);
        self.measurement = measurement;

        let DiskMeasurement { available, reserve, .. } = disk;
        match (was_low, self.is_low()) {
            (false, true) => tracing::error!(
                available,
                reserve,
                reserved_for_leases = self.usage.leased,
                "disk space is low; the cluster rejects new data unless a quorum of other voters \
                 has room for it"
            ),
            (true, false) => tracing::info!(available, reserve, "disk space is sufficient again"),
            _ => {}
        }
        match (was_paused, self.paused_since.is_some()) {
            (false, true) => tracing::error!(
                available,
                "this member has paused because its disk has no room for more entries; free some \
                 space, and it will resume automatically"
            ),
            (true, false) => tracing::info!(available, "this member has resumed"),
            _ => {}
        }
    }

    /// Uses up credit for as many of the entries with these `sizes` as fit, and returns their
    /// number.
    pub(crate) fn take_entries(&mut self, sizes: impl Iterator<Item = usize>) -> usize {
        // An entry can be larger than a whole credit. The pause floor leaves room for one of these.
        let is_above_floor =
            self.measurement.is_none_or(|disk| disk.available >= disk.pause_floor());
        let may_overdraw = is_above_floor && self.credit > 0;

        let mut count = 0;
        for size in sizes {
            let fits = (size as u64) < self.credit || (count == 0 && may_overdraw);
            self.append(size);
            if !fits {
                break;
            }
            count += 1;
        }
        count
    }

    /// Uses credit for entries that are appended to the log.
    pub(crate) fn append(&mut self, bytes: usize) {
        self.credit = self.credit.saturating_sub(bytes as u64);
    }

    /// Uses credit for entries that have been applied.
    pub(crate) fn applied(&mut self, usage: DiskUsage) {
        self.credit = self.credit.saturating_sub(usage.written.saturating_sub(self.usage.written));
        self.usage = usage;
    }

    /// How many entries may be on their way to the state machine. The amount that an entry writes
    /// is known only afterwards, so each entry is assumed to write as much as a step of a job.
    pub(crate) fn window(&self) -> u64 {
        self.credit.div_ceil(APPLY_STEP_BYTES as u64)
    }

    pub(crate) fn is_low(&self) -> bool {
        self.space == DiskSpace::Low
    }

    /// For how long this member has been paused; `None` if it is not paused.
    pub(crate) fn pause(&self, now: Duration) -> Option<Duration> {
        self.paused_since.map(|since| now.saturating_sub(since))
    }

    /// Whether the disk has room for the writes that are in memory.
    pub(crate) fn can_flush(&self) -> bool {
        self.measurement.is_none_or(|disk| disk.available > 0)
    }

    /// The most bytes that the log may keep for other members. It may be as large as the space
    /// that it leaves free beyond the reserve.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.measurement.map_or(u64::MAX, |disk| disk.surplus(self.usage.leased).max(disk.margin()))
    }

    /// See [`DiskOutlook::spare_bytes`](super::DiskOutlook::spare_bytes).
    pub(crate) fn spare_bytes(&self) -> u64 {
        let Some(disk) = self.measurement else { return 0 };
        if self.is_low() {
            return disk.available.saturating_sub(disk.pause_floor());
        }
        // Clients keep writing in the meantime, so they get the other half.
        disk.surplus(self.usage.leased) / 2
    }
}
