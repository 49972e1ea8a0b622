//! x

pub mod check;
pub mod files;
pub mod limits;
pub mod log;
pub mod mutation;
pub mod raft;

pub(crate) use raft_kv_types::is_mutated as mutation;
