//! The limits that this crate enforces, and those of the crates below it.

pub use raft_kv_net::limits::*;
pub use raft_kv_store::limits::*;
