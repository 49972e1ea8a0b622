//! The limits that this crate enforces, together with the limits of its dependencies.

pub use raft_kv_consensus::limits::*;
pub use raft_kv_store::limits::*;

// Data on disk

/// Maximum number of files that the database of a member keeps open. Others are opened again when
/// they are read.
pub const MAX_DATABASE_FILES: i32 = 512;
