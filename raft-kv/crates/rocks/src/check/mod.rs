//! Checks whether the files on disk still contain what was written. The check covers every byte
//! that matters, and reports the location of any damage.
//!
//! It only reads. It must never report an undamaged file as damaged, because a member acts on the
//! result.

mod blob;
mod files;
mod manifest;
mod paced_reader;
mod sst;
mod state;

pub(crate) use blob::BLOB_FRAME_BYTES;
pub(crate) use files::missing;
pub use files::{check_ends, check_files, is_data_file, verify_files};
pub use raft_kv_consensus::log::verify as check_log;
pub(crate) use state::check_manifest;
pub use state::{StateSummary, check_state, locate, verify_state};

/// The SST format version that this check supports, and therefore the version that is written.
pub(crate) const TABLE_FORMAT: i32 = sst::FORMAT as i32;

#[cfg(test)]
mod tests;
