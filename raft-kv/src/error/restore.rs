//! Why a backup was not restored.

use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::{BackupError, DataDirError, StartError};

/// Why a backup was not restored. A failed restore never leaves a partial member behind, so it can
/// be repeated in the same directory.
///
/// ```no_run
/// # async fn example(config: raft_kv::Config) {
/// use raft_kv::backups::{BackupError, RestoreError, RestorePlan, restore_backup};
///
/// match restore_backup(config, "nightly.rkb", &RestorePlan::default()).await {
///     Ok(restored) => println!("restored revision {}", restored.from),
///     Err(RestoreError::Backup(BackupError::Damaged(_))) => eprintln!("try an older backup"),
///     Err(error) => eprintln!("{error}"),
/// }
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The plan or the configuration is invalid, or does not suit the backup. For example, the key
    /// is wrong, or the restore would lose a secret object or undo a revocation.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The backup is damaged, or could not be downloaded from object storage.
    #[error(transparent)]
    Backup(BackupError),
    /// The data directory is occupied, is in use, or cannot be accessed.
    #[error(transparent)]
    DataDir(DataDirError),
    /// A local file could not be read or written, for example because the disk is full.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// Something that the restore depends on, such as an external signer, did not respond. It is
    /// safe to try again later.
    #[error(transparent)]
    Unavailable(Error),
}

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Rejected(rejection) => Self::Rejected(rejection),
            BackupError::Storage(failure) => Self::Storage(failure),
            BackupError::Cluster(error) => Self::Unavailable(error),
            BackupError::Damaged(_) | BackupError::ObjectStorage { .. } => Self::Backup(error),
        }
    }
}

impl From<StartError> for RestoreError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Rejected(rejection) => Self::Rejected(rejection),
            StartError::DataDir(error) => Self::DataDir(error),
            StartError::Storage(failure) => Self::Storage(failure),
            StartError::Cluster(error) => Self::Unavailable(error),
        }
    }
}

impl From<DataDirError> for RestoreError {
    fn from(error: DataDirError) -> Self {
        StartError::from(error).into()
    }
}

impl From<Error> for RestoreError {
    fn from(error: Error) -> Self {
        StartError::from(error).into()
    }
}
