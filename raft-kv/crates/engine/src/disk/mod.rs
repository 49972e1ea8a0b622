//! Keeps the cluster's own data from filling the disks of a quorum. There are three rules:
//!
//! 1. The cluster rejects new data unless the voters that have their reserve free form a quorum.
//! 2. A member that runs out of space anyway pauses.
//! 3. A large operation is checked once, before it starts. Deletes may use the reserve, but leave
//!    room for RocksDB's largest merge.
//!
//! Each member measures its disk regularly, and sends the result to all voters, so that a new leader
//! already knows it. From the reports of the quorum that has the most space, the leader derives:
//!
//! - the [`DiskLimit`] in each entry, by which every member rejects a command that is too large;
//! - the alarms that reject all new data;
//! - how much history the cluster keeps.
//!
//! | Module | Contents |
//! |---|---|
//! | `measurement` | a measurement, and how much of the reserve each kind of write may use |
//! | `own_disk` | how much this member may still write |
//! | `reports` | what is known about all disks, and what the leader concludes from it |
//!
//! The engine's part is in `disk_space.rs`.

mod measurement;
pub(crate) mod own_disk;
pub(crate) mod reports;

pub use measurement::{DiskMeasurement, DiskReport, DiskSpace};
use raft_kv_store::DiskLimit;
use raft_kv_types::NodeId;

/// The engine's conclusions from the latest disk measurements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskOutlook {
    /// The state of this member's disk.
    pub space: DiskSpace,
    /// How many bytes this member can spare temporarily for rewriting files. Using them neither
    /// causes writes to be rejected, nor fills the disk.
    pub spare_bytes: u64,
    /// Whether this member can make no progress with its current files, because it has no room to
    /// remove old versions, or no room for the snapshot that it needs.
    pub is_stuck: bool,
    /// The members that report low disk space. A voter hears from all voters, the leader also from
    /// the learners, and a learner only knows its own disk.
    pub low_members: Vec<NodeId>,
    /// Whether the disk has room for the writes that are still in memory.
    pub can_flush: bool,
    /// The limit that the next entry would get. Only voters know it; on others, there is no limit.
    pub limit: DiskLimit,
}
