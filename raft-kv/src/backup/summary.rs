//! What users are told about a backup: its summary, or what is wrong with it.

use bytes::Bytes;
use raft_kv_formats::backup::BackupError;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use serde::Serialize;

use super::location::{Location, invalid_backup};
use crate::member::start_error::StartError;

/// Summary of an undamaged backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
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

/// The error for the user, with the name of the backup file.
pub(crate) fn backup_error(error: BackupError, file: &Location) -> StartError {
    match error {
        BackupError::NotABackup(why) if file.has_archive_name() => {
            backup_error(BackupError::Damaged { offset: 0, why: why.into() }, file)
        }
        BackupError::NotABackup(why) => invalid_backup(file, why),
        BackupError::Rejected(rejection) => StartError::Rejected(rejection),
        BackupError::Damaged { offset, why } => StartError::Storage(StorageFailure {
            file: file.to_string(),
            why: format!("the backup is damaged at byte {offset}: {why}"),
            next: "nothing was restored from it; use another copy of the file, or another backup"
                .into(),
            is_damage: false,
        }),
        BackupError::Io(why) if file.is_in_object_storage() => {
            Error::NotDone(NotDone::Unreachable(format!("backup {file}: {why}"))).into()
        }
        BackupError::Io(why) => StartError::Storage(StorageFailure {
            file: file.to_string(),
            why,
            next: "nothing was restored from it; check the disk and try again".into(),
            is_damage: false,
        }),
    }
}
