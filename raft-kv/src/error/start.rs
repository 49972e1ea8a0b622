//! Why a node did not start.

use std::path::Path;

use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::BackupError;

/// Why a node did not start. Its data directory is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration, the token or the certificate is invalid.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The data directory can't be used in its current state.
    #[error("data directory {dir}: {why}")]
    DataDir {
        /// The directory.
        dir: String,
        /// The problem and its solution.
        why: String,
    },
    /// The disk is locked: the cluster's unlock key is needed.
    #[error(
        "data directory {dir} is locked{}; set RAFT_KV_UNLOCK_KEY to the unlock key",
        if *.wrong { ", and the given unlock key is wrong" } else { "" }
    )]
    Locked {
        /// The directory.
        dir: String,
        /// Whether a key was given that is not the unlock key.
        wrong: bool,
    },
    /// The disk failed, or its content is damaged.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The cluster did not accept the node, or the address can't be used.
    #[error(transparent)]
    Cluster(Error),
    /// The data from which the member was to be restored or converted is damaged, or cannot be
    /// downloaded.
    #[error(transparent)]
    Backup(BackupError),
}

impl StartError {
    pub(crate) fn data_dir(dir: &Path, why: impl Into<String>) -> Self {
        Self::DataDir { dir: dir.display().to_string(), why: why.into() }
    }
}

impl From<BackupError> for StartError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Rejected(rejection) => Self::Rejected(rejection),
            BackupError::Storage(failure) => Self::Storage(failure),
            BackupError::Cluster(error) => Self::Cluster(error),
            BackupError::Damaged(_) | BackupError::ObjectStorage { .. } => Self::Backup(error),
        }
    }
}

impl From<Error> for StartError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(rejection) => Self::Rejected(rejection),
            other => Self::Cluster(other),
        }
    }
}
