//! Verifies a full or an incremental backup.

use std::io::{self, Read};

use raft_kv_pki::BackupKey;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::contents::read_all;
use super::incremental::{ChangesReader, open_backup};
use super::location::Location;
use super::summary::BackupSummary;
use crate::error::BackupError;

/// Reads and checks the whole backup in `file`, in bounded memory. Changes nothing. It blocks, so
/// async code must call it with `spawn_blocking`.
///
/// # Errors
/// [`BackupError::Rejected`] if the file is missing or is not a backup, or if the key is missing or
/// wrong. [`BackupError::Damaged`] for damage, with its offset. [`BackupError::Storage`] if reading
/// the file fails. [`BackupError::ObjectStorage`] if the object storage fails.
pub fn verify_backup(
    file: impl Into<Location>,
    key: Option<&BackupKey>,
) -> Result<BackupSummary, BackupError> {
    let file = &file.into();

    // A stream can be opened only once, so it has to contain a full backup.
    let can_reopen = !matches!(file, Location::Stream(_));
    if can_reopen && open_backup(file, key)?.info().since > 0 {
        let mut reader = ChangesReader::open(file, key)?;
        while reader.next()?.is_some() {}
        return reader.finish();
    }

    let to_nowhere = |_: &str, _: u64, content: &mut dyn Read| {
        io::copy(content, &mut io::sink())
            .map(drop)
            .map_err(|error| StorageFailure::io(file.to_string(), "reading it", &error))
    };
    Ok(read_all(file, key, to_nowhere)?.0)
}
