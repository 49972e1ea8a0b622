//! The errors of operations that work on files. Requests to a cluster return
//! [`Error`](crate::Error) instead.

mod backup;
mod data_dir;
mod restore;
mod start;

pub use backup::BackupError;
pub use data_dir::DataDirError;
pub use restore::RestoreError;
pub use start::StartError;
