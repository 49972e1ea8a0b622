//! The limits of the crates that the simulator runs.

pub use raft_kv_engine::limits::*;
pub use raft_kv_orchestration::limits::*;
