//! A measurement of a member's disk, and how much of its reserve each kind of write may use.
//!
//! | Write | Space that it must leave | With the default reserve |
//! |---|---|---|
//! | new data | the reserve | 1 GiB |
//! | deletes | room for RocksDB's largest merge, above the pause floor | 576 MiB |
//! | writes that keep an orchestrator running, and a trickle of deletes | a margin above the pause floor | 128 MiB |
//! | anything else in the log | the pause floor | 64 MiB |

use std::time::Duration;

use raft_kv_store::{DiskLimit, DiskPressure, DiskShare};
use raft_kv_types::{Index, wire_enum, wire_report};

use crate::limits::{
    DISK_CHECK_INTERVAL, LOW_DISK_CHECK_INTERVAL, MAX_AUTO_HISTORY_BYTES, MAX_PAUSE_FLOOR_BYTES,
    MIN_HISTORY_BYTES,
};

/// Even without room for a merge, deletes may write this fraction of the reserve for each
/// measurement. That is enough to release locks, and to delete large values.
const TRICKLE_FRACTION: u64 = 4096;

/// The result of measuring a member's disk. All sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskMeasurement {
    /// The free space, minus the applied writes that are not flushed yet.
    pub available: u64,
    /// The space that new data must leave free.
    pub reserve: u64,
}
wire_report!(DiskMeasurement { available, reserve });

/// How much space a member's disk has, compared with its reserve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskSpace {
    /// The reserve is not free.
    Low,
    /// Less than half a reserve is free beyond the reserve, so garbage is removed eagerly.
    Short,
    /// There is enough space. This is assumed until the disk has been measured.
    #[default]
    Ample,
}
wire_enum!(DiskSpace { 1 => Low, 2 => Short, 3 => Ample });

impl DiskMeasurement {
    /// The time after which the disk should be measured again.
    pub fn interval(&self) -> Duration {
        let can_fill_quickly = self.available < self.reserve.saturating_mul(4).max(1 << 30);
        if can_fill_quickly { LOW_DISK_CHECK_INTERVAL } else { DISK_CHECK_INTERVAL }
    }

    /// How many bytes deletes may write until the next measurement. This also applies to the removal
    /// of old versions.
    pub fn room_for_deletes(&self) -> u64 {
        self.available.saturating_sub(self.pause_floor() + self.reserve / 2).max(self.trickle())
    }

    fn trickle(&self) -> u64 {
        self.reserve.div_ceil(TRICKLE_FRACTION).min(self.room_before_pause())
    }

    /// How many bytes can be written without coming close to a pause. A paused member cannot apply
    /// the deletes that would free its space.
    fn room_before_pause(&self) -> u64 {
        self.available.saturating_sub(self.pause_floor() + self.margin())
    }

    /// Below this, a single flush could fill the disk.
    pub(crate) fn pause_floor(&self) -> u64 {
        (self.reserve / 4).min(MAX_PAUSE_FLOOR_BYTES)
    }

    /// The distance that keeps two limits apart: 64 MiB with the default reserve.
    pub(crate) fn margin(&self) -> u64 {
        self.reserve / 16
    }

    /// The space beyond the reserve, given the bytes that the expiry of all leases will need.
    pub(crate) fn surplus(&self, leased: u64) -> u64 {
        self.available.saturating_sub(self.reserve.saturating_add(leased))
    }

    /// Classifies the disk, given the `previous` result and the bytes that the expiry of all leases
    /// will need.
    pub(crate) fn space(&self, previous: DiskSpace, leased: u64) -> DiskSpace {
        // Recovering takes more space, so that the next write does not make the disk low again.
        let needed = if previous == DiskSpace::Low { self.margin() } else { 0 };

        match self.surplus(leased) {
            surplus if surplus <= needed => DiskSpace::Low,
            surplus if surplus < self.reserve / 2 => DiskSpace::Short,
            _ => DiskSpace::Ample,
        }
    }
}

/// A member's report to the voters about its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskReport {
    pub(crate) measurement: DiskMeasurement,
    pub(crate) space: DiskSpace,
    /// The last entry in the member's log.
    pub(crate) last_index: Index,
    /// The counter of written bytes in the member's applied state.
    pub(crate) written: u64,
    /// The bytes that the expiry of all leases in that state will need.
    pub(crate) leased: u64,
}
wire_report!(DiskReport { measurement, space, last_index, written, leased });

impl DiskReport {
    /// The limit up to which the member has room. `written` is the receiver's own counter.
    pub(crate) fn limit(&self, written: u64) -> DiskLimit {
        let disk = self.measurement;

        // New data may reach slightly into the reserve. Otherwise, writes would stop just before
        // the disk counts as low, and nothing would say why.
        let for_growth = disk.available.saturating_sub(disk.reserve - disk.margin());

        // The member still has to write what it has not applied. Small changes ignore this backlog,
        // so that they are not rejected just because a member lags.
        let after_backlog = |room: u64| self.written.saturating_add(room);
        let from_now = |room: u64| written.max(self.written).saturating_add(room);
        DiskLimit {
            growth: after_backlog(for_growth),
            deletes: after_backlog(disk.room_for_deletes()).max(from_now(disk.trickle())),
            essential: from_now(disk.room_before_pause()),
        }
    }

    /// Returns the disk space that the member can spare for the history. The history may be half as
    /// large as the space that it leaves free beyond the reserve. The other half is for the versions
    /// that have left the history, but are still in RocksDB's files.
    pub(crate) fn share(&self) -> DiskShare {
        let disk = self.measurement;
        let pressure = match self.space {
            DiskSpace::Low => DiskPressure::Low,
            DiskSpace::Short => DiskPressure::Short,
            DiskSpace::Ample => DiskPressure::None,
        };

        // Round down to a power of two, because every change of the share takes a log entry.
        let surplus = if self.space == DiskSpace::Low { 0 } else { disk.surplus(self.leased) };
        let rounded = (surplus / 2).checked_ilog2().map_or(0, |exponent| 1 << exponent);
        let bytes = rounded.max(MIN_HISTORY_BYTES.min(disk.reserve / 4));
        DiskShare { bytes: (bytes < MAX_AUTO_HISTORY_BYTES).then_some(bytes), pressure }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskSpace::*;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn with_free(mebibytes: u64) -> DiskMeasurement {
        DiskMeasurement { available: mebibytes * MIB, reserve: 1024 * MIB }
    }

    #[test]
    fn a_disk_is_low_unless_the_reserve_and_the_space_for_leases_are_free() {
        let check = |free, previous, leased, expected| {
            assert_eq!(with_free(free).space(previous, leased * MIB), expected, "{free}");
        };
        check(1025, Short, 0, Short);
        check(1024, Short, 0, Low);
        check(1088, Low, 0, Low);
        check(1089, Low, 0, Short);
        check(1536, Low, 0, Ample);
        check(1536, Ample, 512, Low);
    }

    #[test]
    fn deletes_leave_room_for_a_merge_and_no_write_causes_a_pause() {
        let room = |free| {
            let limit = DiskReport { measurement: with_free(free), ..Default::default() }.limit(0);
            (limit.growth, limit.deletes, limit.essential)
        };
        assert_eq!(room(1024), (64 * MIB, 448 * MIB, 896 * MIB));
        assert_eq!(room(576), (0, MIB / 4, 448 * MIB));
        assert_eq!(room(128), (0, 0, 0));
    }
}
