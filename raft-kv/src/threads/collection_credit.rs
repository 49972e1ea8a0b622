//! Paces the removal of old versions by the free disk space.
//!
//! RocksDB removes a record by writing a tombstone, and frees both only when it compacts them. With
//! small values, the tombstones are about as large as the history itself. On a nearly full disk, the
//! removal therefore has to take turns with the compactions of `member/disk/reclaim.rs`.

use parking_lot::Mutex;
use raft_kv_engine::disk::DiskMeasurement;

/// The bytes that the removal may write until the disk is measured again. The size of a step is
/// known only afterwards, so this can become negative.
#[derive(Default)]
pub(super) struct CollectionCredit(Mutex<i64>);

impl CollectionCredit {
    /// Grants the credit for a new measurement. Unused credit expires, but a debt is carried over.
    pub(super) fn renew(&self, measurement: Option<DiskMeasurement>) {
        let granted = measurement.map_or(u64::MAX, |disk| disk.room_for_deletes());
        let mut credit = self.0.lock();
        *credit = (*credit).min(0).saturating_add_unsigned(granted);
    }

    pub(super) fn spend(&self, bytes: u64) {
        let mut credit = self.0.lock();
        *credit = credit.saturating_sub_unsigned(bytes);
    }

    pub(super) fn is_used_up(&self) -> bool {
        *self.0.lock() <= 0
    }
}
