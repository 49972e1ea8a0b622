//! A measurement of a member's disk, and the thresholds that follow from it.
//!
//! As the available space shrinks, a member passes these thresholds in order:
//!
//! | Available space | Consequence |
//! |---|---|
//! | 3 reserves | The log keeps no extra entries for members that catch up from a snapshot. |
//! | 2 reserves | The history shrinks, and the log keeps fewer entries that no member lacks. |
//! | 1 reserve | The alarm rejects writes that need space. |
//! | [`growth_floor`](DiskMeasurement::growth_floor) | They are rejected even if the alarm is not yet active. |
//! | [`delete_floor`](DiskMeasurement::delete_floor) | Only a trickle of deletes is accepted. |
//! | [`change_floor`](DiskMeasurement::change_floor) | No key can be changed. |
//! | [`pause_floor`](DiskMeasurement::pause_floor) | The member pauses. |

use std::time::Duration;

use raft_kv_store::{DiskLimit, DiskPressure, DiskShare};
use raft_kv_types::{Index, wire_enum, wire_report};

use crate::limits::{
    DISK_CHECK_INTERVAL, LOW_DISK_CHECK_INTERVAL, MAX_AUTO_HISTORY_BYTES, MAX_PAUSE_FLOOR_BYTES,
    MIN_HISTORY_BYTES,
};

/// Even on a full disk, deletes may write this fraction of the reserve for each measurement. That
/// is enough to release locks, and slow enough for RocksDB to free the space again.
const TRICKLE_FRACTION: u64 = 4096;

/// The removal of old versions leaves this multiple of RocksDB's backlog free. If it could use all of
/// the space, RocksDB would stay behind, and spend its time on rewriting the same files instead of
/// freeing space.
const BACKLOG_WEIGHT: u64 = 4;

/// The result of measuring a member's disk. All sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskMeasurement {
    /// The free space, minus the applied writes that are not flushed yet.
    pub available: u64,
    /// The space that new data must leave free.
    pub reserve: u64,
    /// The space that the next compaction of RocksDB may need until it deletes its old files.
    pub compaction_bytes: u64,
    /// The part of that space that is needed only because RocksDB has fallen behind the writes.
    pub compaction_backlog: u64,
    /// The part of the disk that the history may use.
    pub history_share: u64,
}
wire_report!(DiskMeasurement {
    available,
    reserve,
    compaction_bytes,
    compaction_backlog,
    history_share
});

/// How much space a member's disk has, compared with its reserve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskSpace {
    /// The disk is nearly full. The log keeps little, and a learner is promoted only if a
    /// new or restored cluster cannot form without it.
    Low,
    /// Data that is only kept for convenience is given up, so that the disk does not become low.
    Short,
    /// The usual limits apply. This is assumed until the disk has been measured.
    #[default]
    Limited,
    /// The log may grow beyond its usual limits for a member that catches up from a snapshot.
    Ample,
}
wire_enum!(DiskSpace { 1 => Low, 2 => Short, 3 => Limited, 4 => Ample });

impl DiskMeasurement {
    /// The time after which the disk should be measured again.
    pub fn interval(&self) -> Duration {
        let can_fill_quickly = self.available < self.reserve.saturating_mul(4).max(1 << 30);
        if can_fill_quickly { LOW_DISK_CHECK_INTERVAL } else { DISK_CHECK_INTERVAL }
    }

    /// How many bytes the removal of old versions may write until the next measurement. It leaves
    /// room for the compaction that then frees their space.
    pub fn collection_credit(&self) -> u64 {
        if self.available < self.pause_floor() {
            return 0;
        }

        // Removing large values writes very little, so even a trickle can free a lot of space.
        let trickle = self.reserve.div_ceil(4 * TRICKLE_FRACTION);
        let for_backlog = self.compaction_backlog.saturating_mul(BACKLOG_WEIGHT);
        let for_compactions = self.compaction_bytes.saturating_add(for_backlog);
        let floor = self.change_floor().saturating_add(for_compactions);
        (self.available.saturating_sub(floor) / 4).max(trickle)
    }

    /// Below this, a single entry or a new log segment could fill the disk.
    pub(crate) fn pause_floor(&self) -> u64 {
        (self.reserve / 4).min(MAX_PAUSE_FLOOR_BYTES)
    }

    /// The space that no change of a key may use. Such a change must not make the member pause,
    /// because a paused member cannot apply the compaction that would free its space.
    pub(crate) fn change_floor(&self) -> u64 {
        self.pause_floor() + self.reserve / 16
    }

    /// Deletes leave room for the records that remove the history again, and for the compaction that
    /// finally frees the space.
    pub(crate) fn delete_floor(&self) -> u64 {
        (self.pause_floor() + self.reserve / 8).saturating_add(self.compaction_bytes)
    }

    /// The space that new data may not use. It is a little below the alarm threshold, because
    /// writes would otherwise stop just short of raising the alarm.
    pub(crate) fn growth_floor(&self) -> u64 {
        self.alarm_threshold() - self.reserve / 8
    }

    /// Normally the reserve, but more if a large compaction would leave no room for deletes.
    pub(crate) fn alarm_threshold(&self) -> u64 {
        self.reserve.max(self.delete_floor().saturating_add(self.reserve / 4))
    }

    /// Classifies the disk, given the `previous` result and the bytes that the expiry of all leases
    /// will need.
    pub(crate) fn space(&self, previous: DiskSpace, leased: u64) -> DiskSpace {
        // Clearing the alarm takes more space, so that the next writes do not raise it again.
        let margin = if previous == DiskSpace::Low { self.reserve / 4 } else { 0 };

        match self.available.checked_sub(self.alarm_threshold().saturating_add(leased)) {
            Some(above) if above >= self.reserve.saturating_mul(2) => DiskSpace::Ample,
            Some(above) if above >= self.reserve => DiskSpace::Limited,
            Some(above) if above >= margin => DiskSpace::Short,
            _ => DiskSpace::Low,
        }
    }
}

/// A member's report to the voters about its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskReport {
    pub(crate) measurement: DiskMeasurement,
    pub(crate) space: DiskSpace,
    pub(crate) is_paused: bool,
    /// The last entry in the member's log.
    pub(crate) last_index: Index,
    /// The counter of written bytes in the member's applied state.
    pub(crate) written: u64,
}
wire_report!(DiskReport { measurement, space, is_paused, last_index, written });

impl DiskReport {
    /// The limit up to which the member has room. `written` is the receiver's own counter.
    pub(crate) fn limit(&self, written: u64) -> DiskLimit {
        let disk = self.measurement;
        let until = |floor| self.written.saturating_add(disk.available).saturating_sub(floor);

        // Small changes ignore the member's backlog, so that a lagging member cannot block them.
        let newest = written.max(self.written);
        let trickle = newest.saturating_add(disk.reserve / TRICKLE_FRACTION);

        // Below the pause floor, it is too late to protect the member, so the others carry on.
        let essential = match disk.available < disk.pause_floor() {
            true => u64::MAX,
            false => newest.saturating_add(disk.available.saturating_sub(disk.change_floor())),
        };
        let deletes = match self.is_paused {
            true => u64::MAX,
            false => until(disk.delete_floor()).max(trickle.min(essential)),
        };
        DiskLimit { growth: until(disk.growth_floor()), deletes, essential }
    }

    /// Returns the disk space that the member can spare for the history.
    pub(crate) fn share(&self) -> DiskShare {
        let DiskMeasurement { reserve, history_share, .. } = self.measurement;
        let pressure = match self.space {
            DiskSpace::Low => DiskPressure::Low,
            DiskSpace::Short => DiskPressure::Short,
            DiskSpace::Limited | DiskSpace::Ample => DiskPressure::None,
        };

        // Round down to a power of two, because some file systems report a size that changes all
        // the time.
        let rounded = history_share.checked_ilog2().map_or(0, |exponent| 1 << exponent);
        let least = MIN_HISTORY_BYTES.min(reserve / 4);
        let bytes = if pressure == DiskPressure::None { least.max(rounded) } else { least };
        DiskShare { bytes: (bytes < MAX_AUTO_HISTORY_BYTES).then_some(bytes), pressure }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskSpace::*;
    use super::*;

    #[test]
    fn the_alarm_has_two_thresholds_and_leaves_room_for_leases() {
        let check = |available, previous, leased, expected| {
            let disk = DiskMeasurement { available, reserve: 100, ..DiskMeasurement::default() };
            assert_eq!(disk.space(previous, leased), expected, "{available}");
        };
        check(100, Short, 0, Short);
        check(99, Short, 0, Low);
        check(124, Low, 0, Low);
        check(125, Low, 0, Short);
        check(200, Low, 0, Limited);
        check(300, Low, 0, Ample);
        check(300, Ample, 201, Low);
    }

    #[test]
    fn small_changes_stop_before_they_would_make_a_member_pause() {
        const MIB: u64 = 1 << 20;
        let room = |available| {
            let measurement =
                DiskMeasurement { available, reserve: 32 * MIB, ..Default::default() };
            let limit = DiskReport { measurement, ..DiskReport::default() }.limit(0);
            (limit.deletes, limit.essential)
        };
        assert_eq!(room(13 * MIB), (MIB, 3 * MIB));
        assert_eq!(room(11 * MIB), (8192, MIB));
        assert_eq!(room(9 * MIB), (0, 0));
        assert_eq!(room(MIB), (8192, u64::MAX), "another program has filled the disk");
    }
}
