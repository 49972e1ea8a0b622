//! What the state machine and the leader tell each other about disk space. [`disk`](super::disk)
//! explains how it is used.

use raft_kv_types::wire_struct;

/// The values of [`DiskUsage::written`] up to which a quorum has room. By default, there is no
/// limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskLimit {
    /// The limit for commands that add data.
    pub growth: u64,
    /// The limit for commands that delete data. It is higher, because they may use part of the
    /// reserve: a delete takes space until the history is compacted.
    pub deletes: u64,
    /// The limit for the writes that keep an orchestrator running. It is the highest of the three.
    pub essential: u64,
}
wire_struct!(DiskLimit { growth, deletes, essential });

impl Default for DiskLimit {
    fn default() -> Self {
        Self { growth: u64::MAX, deletes: u64::MAX, essential: u64::MAX }
    }
}

/// The bytes that a state has written to disk, and the bytes that it still has to write. The sizes
/// are estimates in bytes, before compression. They include the staged changes of a running job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskUsage {
    /// The total bytes that changes to keys have ever written. It does not decrease when space is
    /// freed.
    pub written: u64,
    /// The bytes that the expiry of all leases will write.
    pub leased: u64,
}
