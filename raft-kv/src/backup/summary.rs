//! What users are told about a backup: its summary, or what is wrong with it.

use bytes::Bytes;

use super::format::BackupError;
use super::location::Location;
use crate::error::{Error, NotDone, StorageFailure};
use crate::member::messages::BackupInfo;
use crate::member::start_error::StartError;

/// Summary of an undamaged backup.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupSummary {
    /// Its description.
    pub info: BackupInfo,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// Size of the file in bytes.
    pub file_bytes: u64,
    /// SHA-256 of the file, without the checksum that etcd's clients append. The next file of an
    /// archive contains it.
    pub digest: Bytes,
}

impl BackupError {
    /// The error for the user, with the name of the backup file.
    pub(crate) fn about(self, file: &Location) -> StartError {
        match self {
            Self::Rejected(rejection) => StartError::Rejected(rejection),
            Self::Damaged { offset, why } => StartError::Storage(StorageFailure {
                file: file.to_string(),
                why: format!("the backup is damaged at byte {offset}: {why}"),
                next: "nothing was restored from it; use another copy of the file, or another backup".into(),
            }),
            Self::Io(why) if matches!(file, Location::Object(_)) => {
                Error::NotDone(NotDone::Unreachable(format!("backup {file}: {why}"))).into()
            }
            Self::Io(why) => StartError::Storage(StorageFailure {
                file: file.to_string(),
                why,
                next: "nothing was restored from it; check the disk and try again".into(),
            }),
        }
    }
}
