//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_consensus::mutation::*;
pub use raft_kv_store::mutation::*;

raft_kv_types::mutations! {
    /// A cached record is never updated.
    ServeStaleRecords,
    /// A removed key can be read until its removal is flushed.
    ReadRemovedKeys,
}
