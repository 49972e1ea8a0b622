//! Checks whether the files on disk are what was written. It covers every byte that matters, and
//! reports the location of damage.
//!
//! It reads and never writes. An undamaged file is never reported as damaged, because a member acts
//! on the result.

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

/// The format of SST files that this check supports, and therefore the one that is written.
pub(crate) const TABLE_FORMAT: i32 = sst::FORMAT as i32;

#[cfg(test)]
mod tests;
