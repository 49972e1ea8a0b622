//! Keeps the cluster's own data from filling the disk of any member.
//!
//! Each member measures its disk regularly, and sends the result to all voters, so that a new leader
//! already knows it. From these reports, the leader derives three things:
//!
//! - the [`DiskLimit`] in each entry, by which every member rejects a command that is too large;
//! - an alarm for each member that is low on space, which rejects all writes that need space;
//! - how much history the cluster keeps.
//!
//! This cannot protect a member that was stopped in the meantime, or whose disk another program has
//! filled. So each member also limits what it writes between two measurements, and pauses when it
//! runs out of space.
//!
//! | Module | Contents |
//! |---|---|
//! | `measurement` | a measurement, and the thresholds that follow from it |
//! | `own_disk` | how much this member may still write |
//! | `reports` | what is known about all disks, and what the leader concludes from it |
//!
//! The engine's part is in `disk_space.rs`.

mod measurement;
pub(crate) mod own_disk;
pub(crate) mod reports;

pub use measurement::{DiskMeasurement, DiskReport, DiskSpace};
use raft_kv_store::DiskLimit;

/// The engine's conclusions from the latest disk measurements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskOutlook {
    /// The state of this member's disk.
    pub space: DiskSpace,
    /// How many bytes this member can spare temporarily for rewriting files. Using them neither
    /// causes writes to be rejected, nor fills the disk.
    pub spare_bytes: u64,
    /// Whether the disk has room for the writes that are still in memory.
    pub can_flush: bool,
    /// The limit that the next entry would get. Only voters know it; on others, there is no limit.
    pub limit: DiskLimit,
}
