//! The errors of operations that work on files. Requests to a cluster return
//! [`Error`](crate::Error) instead.

mod backup;
mod start;

pub use backup::BackupError;
pub use start::StartError;
