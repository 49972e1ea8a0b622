//! The limits that this crate and its dependencies enforce.

pub use raft_kv_engine::limits::*;
pub use raft_kv_orchestration::limits::*;
