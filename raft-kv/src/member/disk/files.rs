//! Directories in a data directory, with errors that name the path.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

/// Describes the error of `action` on `path`.
pub(crate) fn failed(path: &Path, action: &str) -> impl Fn(io::Error) -> StorageFailure {
    move |error| StorageFailure::io(path.display().to_string(), action, &error)
}

/// Treats a missing file as a success, because there was then nothing to remove or move.
pub(crate) fn unless_missing(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Creates a directory with mode 0700 if it does not exist.
pub(crate) fn make_dir(path: &Path) -> Result<(), StorageFailure> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(failed(path, "making the directory"))
}

/// Removes a directory if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<(), StorageFailure> {
    unless_missing(fs::remove_dir_all(path)).map_err(failed(path, "removing it"))
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<(), StorageFailure> {
    unless_missing(fs::remove_file(path)).map_err(failed(path, "removing it"))
}

/// Makes the names of a directory's entries durable.
pub(crate) fn sync_dir(path: &Path) -> Result<(), StorageFailure> {
    fs::File::open(path).and_then(|dir| dir.sync_all()).map_err(failed(path, "syncing it"))
}
