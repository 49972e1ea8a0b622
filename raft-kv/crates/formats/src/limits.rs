//! The limits of this crate's dependencies.

pub use raft_kv_net::limits::*;
pub use raft_kv_store::limits::*;
