//! Errors of the state machine: a rejected request or a failed store.

use raft_kv_types::error::{Rejection, StorageFailure};

/// An error while a command is applied. A rejection leaves the state unchanged; a failed store
/// stops the process.
#[derive(Debug)]
pub enum ApplyError {
    /// The request was rejected.
    Rejected(Rejection),
    /// The store failed.
    Storage(StorageFailure),
}

impl From<Rejection> for ApplyError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<StorageFailure> for ApplyError {
    fn from(failed: StorageFailure) -> Self {
        Self::Storage(failed)
    }
}

/// The result type of this crate's public functions. The outer error is a storage failure, and the
/// inner error is a rejected request.
pub type StateResult<T> = Result<Result<T, Rejection>, StorageFailure>;

/// Separates rejections from failures of the store.
pub fn split_rejection<T>(result: Result<T, ApplyError>) -> StateResult<T> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(ApplyError::Rejected(rejection)) => Ok(Err(rejection)),
        Err(ApplyError::Storage(failed)) => Err(failed),
    }
}
