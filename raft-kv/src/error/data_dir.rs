//! Why a member's data directory could not be opened, checked or recovered.

use std::io;
use std::path::{Path, PathBuf};

use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Rejection, StorageFailure};

/// Why a member's data directory could not be opened, checked or recovered.
///
/// ```no_run
/// use raft_kv::DataDirError;
/// use raft_kv::repair::check_data_dir;
///
/// match check_data_dir("data/manager-1", None) {
///     Ok(report) => println!("found {} problems", report.problems.len()),
///     Err(DataDirError::InUse { .. }) => eprintln!("stop the manager first"),
///     Err(error) => eprintln!("{error}"),
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    /// Another process, or another [`Node`](crate::Node) in this process, has locked the directory.
    #[error(
        "data directory {dir}: another process uses it; stop that process, or choose another \
         directory"
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// The operation needs an existing member, but the directory is missing or contains no member.
    #[error("data directory {dir}: {why}")]
    NoMember {
        /// The data directory.
        dir: PathBuf,
        /// What was found instead, and what to do.
        why: String,
    },
    /// The operation would create a member, but the directory already contains a member, or other
    /// files that the new member would overwrite.
    #[error("data directory {dir}: {why}")]
    Occupied {
        /// The data directory.
        dir: PathBuf,
        /// What is in the way, and what to do.
        why: String,
    },
    /// A restore into the directory did not finish. No member starts there until the restore has
    /// been repeated, because the member would otherwise bootstrap an empty cluster.
    #[error(
        "data directory {dir}: a restore into it was interrupted; run {} again",
        Advice::Restore
    )]
    InterruptedRestore {
        /// The data directory.
        dir: PathBuf,
    },
    /// Autolock is enabled, and the cluster's unlock key is missing or wrong.
    #[error(
        "data directory {dir} is locked{}; set {} to the unlock key",
        if *.wrong { ", and the given unlock key is wrong" } else { "" },
        Advice::UnlockKey
    )]
    Locked {
        /// The data directory.
        dir: PathBuf,
        /// Whether a key was given, but is not the unlock key.
        wrong: bool,
    },
    /// The operating system refused access to the directory or to one of its files, usually because
    /// they belong to another user.
    #[error("data directory {dir}: {why}")]
    Inaccessible {
        /// The data directory.
        dir: PathBuf,
        /// What failed, and what to do.
        why: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The directory's contents do not allow the operation. For example, they were written by a
    /// newer version, or belong to a member with another name.
    #[error("data directory {dir}: {why}")]
    Unusable {
        /// The data directory.
        dir: PathBuf,
        /// What is wrong, and what to do.
        why: String,
    },
    /// An option, a key or a certificate is invalid.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The disk failed, or the data on it is damaged.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
}

impl DataDirError {
    pub(crate) fn unusable(dir: &Path, why: impl Into<String>) -> Self {
        Self::Unusable { dir: dir.into(), why: why.into() }
    }

    pub(crate) fn no_member(dir: &Path, why: impl Into<String>) -> Self {
        Self::NoMember { dir: dir.into(), why: why.into() }
    }

    pub(crate) fn occupied(dir: &Path, why: impl Into<String>) -> Self {
        Self::Occupied { dir: dir.into(), why: why.into() }
    }

    /// Returns a function that wraps an I/O error. `what` says what failed, such as "it can't be
    /// read", and `advice` says what to do.
    pub(crate) fn inaccessible(
        dir: &Path,
        what: &str,
        advice: &str,
    ) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Inaccessible {
            dir: dir.into(),
            why: format!("{what}: {source}; {advice}"),
            source,
        }
    }
}
