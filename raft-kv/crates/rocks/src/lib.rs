//! Everything on disk: the Raft log, the state machine's tables on RocksDB, and checkpoints.

pub mod check;
pub mod checkpoint;
mod database;
mod generations;
pub mod limits;
pub mod mutation;
pub mod scrub;
mod shared_snapshot;
pub mod state;
mod state_version;

pub(crate) use raft_kv_types::is_mutated as mutation;
