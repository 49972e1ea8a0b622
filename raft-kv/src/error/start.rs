//! Why a member did not start.

use std::path::Path;

use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::DataDirError;

/// Why a member did not start. After fixing the cause, it is safe to start the member again.
///
/// ```no_run
/// # async fn example(config: raft_kv::Config) {
/// use raft_kv::{DataDirError, Node, StartError};
///
/// match Node::start(config).await {
///     Ok(node) => println!("{} is running", node.name()),
///     Err(StartError::DataDir(DataDirError::Locked { .. })) => eprintln!("the unlock key, please"),
///     Err(error) => eprintln!("{error}"),
/// }
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration, the token or the certificate is invalid, or an address is already in use.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The data directory cannot be used in its current state. Invalid settings and disk failures
    /// are reported as [`Rejected`](Self::Rejected) and [`Storage`](Self::Storage) instead.
    #[error(transparent)]
    DataDir(DataDirError),
    /// The disk failed, or the data on it is damaged.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The cluster could not be reached, or could not add the member at the moment. This variant
    /// also reports a listen address that the machine does not have, because the network may still
    /// be starting.
    #[error(transparent)]
    Cluster(Error),
}

impl StartError {
    pub(crate) fn data_dir(dir: &Path, why: impl Into<String>) -> Self {
        Self::DataDir(DataDirError::unusable(dir, why))
    }
}

impl From<DataDirError> for StartError {
    fn from(error: DataDirError) -> Self {
        match error {
            DataDirError::Rejected(rejection) => Self::Rejected(rejection),
            DataDirError::Storage(failure) => Self::Storage(failure),
            other => Self::DataDir(other),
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
