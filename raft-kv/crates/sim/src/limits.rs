//! The limits that this crate enforces, and those of the crates below it.

pub use raft_kv_engine::limits::*;
pub use raft_kv_orchestration::limits::*;
