//! Why an operation on a backup or an archive failed.

use raft_kv_types::error::{Error, Rejection, StorageFailure};

/// Why a backup or an archive could not be written, verified or exported.
///
/// A failed operation never leaves an incomplete file under its final name.
///
/// ```no_run
/// use raft_kv::backups::{BackupError, verify_backup};
///
/// match verify_backup("nightly.rkb", None) {
///     Ok(summary) => println!("it holds revision {}", summary.info.revision),
///     Err(BackupError::Damaged(damage)) => eprintln!("use another copy of {}", damage.file),
///     Err(error) => eprintln!("it could not be checked: {error}"),
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The request is invalid or not allowed. For example, the key is missing or wrong, the file is
    /// not a backup, or the destination already exists. Repeating the request does not help.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// A backup is damaged or truncated, or an archive lacks some of its files. Use another copy.
    #[error(transparent)]
    Damaged(StorageFailure),
    /// A local file could not be read or written. The [`std::io::Error`] is the
    /// [source](std::error::Error::source) of this error.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The object storage did not respond, or reported a failure. It is safe to try again later.
    #[error("{why}")]
    ObjectStorage {
        /// What failed, including the object's URL.
        why: String,
    },
    /// The cluster did not deliver the data, for example because it has no leader. It is safe to
    /// try again later.
    #[error(transparent)]
    Cluster(Error),
}

impl From<Error> for BackupError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(rejection) => Self::Rejected(rejection),
            other => Self::Cluster(other),
        }
    }
}
