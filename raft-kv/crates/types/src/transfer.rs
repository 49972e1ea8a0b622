//! The progress of snapshot transfers between members.

use crate::{NodeId, wire_report};

/// The progress of one snapshot transfer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransferStatus {
    /// The other member.
    pub member: NodeId,
    /// Size of the snapshot, in bytes.
    pub bytes: u64,
    /// Bytes that the receiver already has.
    pub done: u64,
    /// Average transfer rate since the start, in bytes per second.
    pub rate: u64,
}
wire_report!(TransferStatus { member, bytes, done, rate });

impl TransferStatus {
    /// The progress in whole percent; 0 until the size is known.
    pub fn percent(&self) -> u64 {
        (self.done.min(self.bytes).saturating_mul(100)).checked_div(self.bytes).unwrap_or(0)
    }
}

/// Statistics about the snapshots that a member has sent and received.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransferCounts {
    /// Checkpoints created for transfers since the start.
    pub made: u64,
    /// Snapshot bytes sent since the start.
    pub sent: u64,
    /// Snapshot bytes received since the start.
    pub received: u64,
    /// Bytes that were reused from an interrupted transfer and therefore not sent again.
    pub reused: u64,
    /// Transfers in progress from this member.
    pub sending: Vec<TransferStatus>,
    /// Transfers in progress to this member.
    pub receiving: Vec<TransferStatus>,
}
wire_report!(TransferCounts { made, sent, received, reused, sending, receiving });
