//! Backups: consistent copies of one member's state, made while the cluster is running. They can be
//! verified offline and restored as the first member of a new cluster.
//!
//! A backup contains the files of a checkpoint, with the cluster's secrets in encrypted form. The
//! data keys that decrypt them are included only if the backup itself is encrypted. Nothing is
//! restored from a backup before all of it was checked.

pub(crate) mod archive;
pub(crate) mod clocks;
pub(crate) mod contents;
pub(crate) mod export;
pub(crate) mod incremental;
pub(crate) mod location;
#[cfg(feature = "cloud-storage")]
pub(crate) mod object;
pub(crate) mod partial_file;
pub(crate) mod provisional;
mod replay;
pub(crate) mod restore;
pub(crate) mod secrets;
pub(crate) mod state_copy;
pub(crate) mod summary;
pub(crate) mod verify;
