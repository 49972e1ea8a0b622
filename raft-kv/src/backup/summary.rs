//! What users are told about a backup: its summary, or what is wrong with it.

use bytes::Bytes;
use raft_kv_formats::backup::FormatError;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use serde::Serialize;

use super::location::{Location, invalid_backup};
use crate::error::BackupError;

/// Summary of an undamaged backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct BackupSummary {
    /// Its description.
    #[serde(flatten)]
    pub info: BackupInfo,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// Size of the file in bytes.
    pub file_bytes: u64,
    /// SHA-256 of the file, without the checksum that etcd's clients append. The next file of an
    /// archive contains it.
    #[serde(skip)]
    pub digest: Bytes,
}

/// Converts the error of a reader into an error that names the backup `file`.
pub fn backup_error(error: FormatError, file: &Location) -> BackupError {
    match error {
        FormatError::NotABackup(why) if file.has_archive_name() => {
            backup_error(FormatError::Damaged { offset: 0, why: why.into() }, file)
        }
        FormatError::NotABackup(why) => invalid_backup(file, why),
        FormatError::Rejected(rejection) => BackupError::Rejected(rejection),
        FormatError::Damaged { offset, why } => damaged(
            file,
            format!("the backup is damaged at byte {offset}: {why}"),
            "use another copy of the file, or another backup",
        ),
        FormatError::Io(failure) if file.is_in_object_storage() => {
            BackupError::ObjectStorage { why: format!("backup {file}: {}", failure.why) }
        }
        FormatError::Io(mut failure) => {
            failure.file = file.to_string();
            failure.with_advice("check the path and the disk, and try again").into()
        }
    }
}

/// The error for a backup or an archive that is damaged or incomplete. `next` says what to do.
pub(crate) fn damaged(file: &Location, why: String, next: impl Into<String>) -> BackupError {
    BackupError::Damaged(StorageFailure::new(file.to_string(), why, next))
}
