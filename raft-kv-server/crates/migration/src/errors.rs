//! Creates the errors that several modules of this crate return.

use std::io;
use std::path::Path;

use raft_kv::backups::{BackupError, Location, RestoreError};
use raft_kv::repair::StorageFailure;
use raft_kv::{DataDirError, Rejection};
use raft_kv_types::ext::StorageFailureExt;

/// Returns a function that describes the failure of `action` on `path`.
pub(crate) fn failed(path: &Path, action: &str) -> impl Fn(io::Error) -> StorageFailure {
    move |error| StorageFailure::io(path.display().to_string(), action, &error)
}

/// The error for a file that is intact, but cannot be used.
pub(crate) fn invalid_backup(file: &Location, why: impl Into<String>) -> BackupError {
    Rejection::invalid(format!("backup {file}"), why).into()
}

/// The error for a data directory that cannot be converted in its current state.
pub(crate) fn unusable(dir: &Path, why: impl Into<String>) -> RestoreError {
    DataDirError::Unusable { dir: dir.into(), why: why.into() }.into()
}
