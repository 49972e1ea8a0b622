//! The limits of the crates below this one.

pub use raft_kv_net::limits::*;
pub use raft_kv_store::limits::*;
