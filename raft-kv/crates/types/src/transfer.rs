//! The progress of snapshot transfers between members, and why a member may fail to catch up.

use std::fmt;

use crate::{NodeId, wire_enum, wire_report};

/// Why a member that responds to the leader will not catch up unless something changes.
///
/// It is displayed as the cause followed by the remedy, to complete "member X cannot catch up: …".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CatchUpProblem {
    /// The member needs a snapshot, but has no room for the snapshot in addition to its old state.
    DiskTooSmall {
        /// The free space that the snapshot needs, in bytes.
        needed: u64,
        /// The member's free space, in bytes.
        free: u64,
    },
    /// The member receives log entries more slowly than clients write them.
    SlowerThanWrites,
    /// Clients wrote so much while the member was catching up from a snapshot that the leader had to
    /// discard entries that the member still needed.
    LogDiscarded,
}
wire_enum!(CatchUpProblem {
    0 => DiskTooSmall { needed, free }, 1 => SlowerThanWrites, 2 => LogDiscarded,
});

impl CatchUpProblem {
    /// The name of the problem on command lines and in JSON, such as `disk-too-small`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DiskTooSmall { .. } => "disk-too-small",
            Self::SlowerThanWrites => "slower-than-writes",
            Self::LogDiscarded => "log-discarded",
        }
    }
}

impl fmt::Display for CatchUpProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MIB: u64 = 1024 * 1024;
        match *self {
            Self::DiskTooSmall { needed, free } => write!(
                f,
                "its disk has {} MiB free, but a snapshot needs {} MiB; enlarge the disk or, if its \
                 old data takes up the difference and all other members are healthy, empty its \
                 data directory and let it join again",
                free / MIB,
                needed.div_ceil(MIB)
            ),
            Self::SlowerThanWrites => f.write_str(
                "clients write faster than it receives the log; give it a faster link or disk, or \
                 reduce the write rate",
            ),
            Self::LogDiscarded => f.write_str(
                "the leader has no room for the log that is written during a snapshot transfer; \
                 speed up the transfer, give the leader more disk space and memory, or reduce the \
                 write rate",
            ),
        }
    }
}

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
