//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_orchestration::mutation::*;
pub use raft_kv_replica::mutation::*;

raft_kv_types::mutations! {
    /// The remaining time of leases and requests depends on a clock that can be set.
    UseAdjustableClock,
}
