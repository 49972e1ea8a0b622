//! Why a node did not start.

use std::path::Path;

use raft_kv_types::error::{Error, Rejection, StorageFailure};

/// Why a node did not start. Its data directory is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration, the token or the certificate is invalid.
    #[error("{0}")]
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
    #[error("{0}")]
    Storage(#[from] StorageFailure),
    /// The cluster did not accept the node, or the address can't be used.
    #[error("{0}")]
    Cluster(Error),
}

impl StartError {
    pub(crate) fn data_dir(dir: &Path, why: impl Into<String>) -> Self {
        Self::DataDir { dir: dir.display().to_string(), why: why.into() }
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
