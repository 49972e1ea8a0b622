//! The levels of access that a node can have to this member.

/// The level of access that an admitted node is granted. Each level includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    /// The node may exchange Raft messages and snapshots with this member, but not send it requests.
    Replication,
    /// The node may do everything that its role allows.
    Full,
}
