//! The space on a host's disk, which its log and its state share, and the task that measures it.
//!
//! The state takes as much space as its records. RocksDB's files are not modeled, so deleting a
//! record frees its space immediately. The `small-disks` suite in `jepsen/` tests real files.

use std::io;

use raft_kv_engine::disk::DiskMeasurement;
use raft_kv_engine::engine::EngineInput;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use crate::HostId;
use crate::cluster::{Cluster, ScheduledEvent};
use crate::member::Host;

impl Host {
    /// Whether the size of its disk is limited.
    pub fn has_limited_space(&self) -> bool {
        self.disk_bytes != u64::MAX
    }

    /// The bytes that its log and its state take, including writes that are not flushed yet.
    pub fn used(&self) -> u64 {
        self.disk.used() + self.store.bytes()
    }

    /// Free bytes on its disk.
    pub fn free(&self) -> u64 {
        self.disk_bytes.saturating_sub(self.used())
    }

    /// Limits the log to the space that the state does not use.
    pub(crate) fn limit_log_space(&self) {
        self.disk.set_space(self.disk_bytes.saturating_sub(self.store.bytes()));
    }

    /// Fails if the state no longer fits on the disk.
    pub(crate) fn check_state_fits(&self) -> Result<(), StorageFailure> {
        if self.used() <= self.disk_bytes {
            return Ok(());
        }
        Err(StorageFailure::io("state", "flushing", &io::ErrorKind::StorageFull.into()))
    }

    pub(crate) fn measure_disk(&self, reserve: u64) -> DiskMeasurement {
        DiskMeasurement { available: self.free(), reserve }
    }
}

impl Cluster {
    /// Sets the space for a host's log and state, in bytes. `u64::MAX` removes the limit.
    pub fn set_disk_bytes(&mut self, host: HostId, bytes: u64) {
        self.hosts[host].has_had_limited_space |= bytes != u64::MAX;
        self.hosts[host].disk_bytes = bytes;
        self.hosts[host].limit_log_space();
    }

    /// Returns the number of free bytes below which a member's disk space counts as low.
    ///
    /// The space that is set aside for leases does not include the log. As in production, the part
    /// of the reserve that deletes may use must therefore be larger than the log's newest segments.
    pub fn disk_reserve(&self) -> u64 {
        self.options.log.segment_bytes * 32
    }

    /// Tells a member's engine how much space its disk has, and schedules the next measurement.
    pub(crate) fn measure_disk(&mut self, host: HostId, incarnation: u64) {
        // On hosts with unlimited space, old versions are collected only occasionally, which covers
        // more cases.
        if self.hosts[host].has_limited_space()
            && let Err(failed) = self.hosts[host].process_mut().applier.collect()
        {
            return self.failed(host, failed);
        }

        let measurement = self.hosts[host].measure_disk(self.disk_reserve());
        self.input(host, EngineInput::DiskMeasured(Some(measurement)));
        self.scheduler
            .after(measurement.interval(), ScheduledEvent::MeasureDisk(host, incarnation));
    }
}
