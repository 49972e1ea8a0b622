//! The deliberate bugs in this crate and in the crates below it. Each proves that a checker can
//! fail.

pub use raft_kv_consensus::mutation::*;
pub use raft_kv_store::mutation::*;

raft_kv_types::mutations! {
    /// A linearizable read is served before its index has been applied.
    ReadBeforeApplied,
    /// A request that times out while it is in progress is reported as not executed.
    UnknownAsNotDone,
    /// A new leader expires all leases immediately.
    ExpireLeasesImmediately,
    /// A renewal waits until all earlier entries are applied.
    RenewAfterApply,
    /// A read replica becomes a voter when it has caught up.
    PromoteReplica,
    /// A leader stays in office although its disk, its state machine or its client threads are
    /// stuck.
    StalledLeaderStays,
}
