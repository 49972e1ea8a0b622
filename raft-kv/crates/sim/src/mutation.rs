//! The deliberate bugs of this crate and its dependencies. Each one proves that a check can fail.

pub use raft_kv_engine::mutation::*;
pub use raft_kv_orchestration::mutation::*;

raft_kv_types::mutations! {
    /// The remaining time of leases and requests depends on a clock that can be set.
    UseAdjustableClock,
}
