//! Backups: consistent copies of one member's state, made while the cluster is running. They can be
//! verified offline and restored as the first member of a new cluster.
//!
//! A backup contains the files of a checkpoint, with the cluster's secrets in encrypted form. The
//! data keys that decrypt them are included only if the backup itself is encrypted. Nothing is
//! restored from a backup before all of it was checked.

#[cfg(feature = "node")]
pub(crate) mod archive;
#[cfg(feature = "node")]
pub(crate) mod contents;
#[doc(hidden)]
pub mod format;
#[cfg(feature = "node")]
pub(crate) mod incremental;
#[cfg(feature = "node")]
pub(crate) mod location;
#[cfg(feature = "node")]
pub(crate) mod object;
#[cfg(feature = "node")]
pub(crate) mod partial_file;
#[cfg(feature = "node")]
pub(crate) mod restore;
#[cfg(feature = "node")]
pub(crate) mod state_copy;
#[cfg(feature = "node")]
pub(crate) mod summary;
#[cfg(feature = "node")]
pub(crate) mod verify;
