//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

pub use raft_kv_consensus::limits::*;
pub use raft_kv_store::limits::*;

// Data on disk

/// Maximum number of files that the database of a member keeps open. Others are opened again when
/// they are read.
pub const MAX_DATABASE_FILES: i32 = 512;
/// Maximum size of the files that one of RocksDB's compactions writes before it deletes the old
/// files, in bytes. Writes slow down if compactions would otherwise become larger.
pub const MAX_MERGE_BYTES: u64 = 512 * 1024 * 1024;
