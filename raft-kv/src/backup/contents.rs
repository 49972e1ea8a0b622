//! Reads and checks the content of a backup: a tar archive with the files of a checkpoint, preceded
//! by the data keys if the backup is encrypted. File names that lead out of the target directory
//! are rejected as damage.

use std::io::{self, Read};

use bytes::Bytes;
use raft_kv_formats::backup::{BackupReader, FormatError};
use raft_kv_formats::messages::BackupInfo;
use raft_kv_pki::BackupKey;
use raft_kv_types::SealingKeys;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};

use super::incremental::open_backup;
use super::location::Location;
use super::summary::{BackupSummary, backup_error};
use crate::error::BackupError;

/// The name of the file with the data keys.
pub(crate) const KEYS: &str = "keys";
/// The directory with the files of the state.
pub(crate) const STATE: &str = "state/";
/// Maximum size of the data keys' file.
const MAX_KEYS_BYTES: u64 = 64 * 1024;

/// Whether a file name is guaranteed to stay within its directory.
fn is_plain_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !name.is_empty() && name.len() <= 255 && !name.starts_with('.') && name.chars().all(allowed)
}

/// Reads the whole backup in `file` and passes each file of the state to `take`, with its name and
/// length. Returns the data keys as well, if there are any.
///
/// # Errors
/// [`BackupError::Rejected`] if the file is not a backup, or if the key is missing or wrong.
/// [`BackupError::Damaged`] for damage, with its offset, and for errors of `take`.
pub(crate) fn read_all(
    file: &Location,
    key: Option<&BackupKey>,
    mut take: impl FnMut(&str, u64, &mut dyn Read) -> Result<(), StorageFailure>,
) -> Result<(BackupSummary, Option<SealingKeys>), BackupError> {
    let mut opener = open_backup(file, key)?;
    let info = opener.info().clone();
    let encrypted = opener.encrypted();

    if info.since > 0 {
        let why = format!(
            "it is one file of an archive, with only the changes after revision {}; name the \
             archive's directory instead",
            info.since
        );
        return Err(Rejection::invalid(format!("backup {file}"), why).into());
    }

    let mut found = ContentCheck::default();
    if let Err(failed) = read_entries(&mut opener, &mut found, &mut take) {
        return Err(match (failed, opener.take_error()) {
            (BackupReadError::Take(failed), _) => failed.into(),
            (_, Some(fault)) => backup_error(fault, file),
            (BackupReadError::Content(why), None) => {
                backup_error(FormatError::Damaged { offset: 0, why }, file)
            }
        });
    }

    let totals = opener.finish().map_err(|fault| backup_error(fault, file))?;
    found
        .check(&info, totals.content)
        .map_err(|why| backup_error(FormatError::Damaged { offset: 0, why }, file))?;
    let summary = BackupSummary { info, encrypted, file_bytes: totals.file, digest: totals.digest };
    Ok((summary, found.keys))
}

#[derive(Default)]
struct ContentCheck {
    files: u64,
    current: bool,
    manifest: bool,
    keys: Option<SealingKeys>,
}

impl ContentCheck {
    fn check(&self, info: &BackupInfo, content: u64) -> Result<(), String> {
        if !self.current || !self.manifest || self.files != info.files || content != info.bytes {
            return Err("required files are missing in it".into());
        }
        if self.keys.is_some() != info.keys {
            return Err("its header is wrong about data keys".into());
        }
        Ok(())
    }
}

enum BackupReadError {
    Content(String),
    Take(StorageFailure),
}

impl From<io::Error> for BackupReadError {
    fn from(error: io::Error) -> Self {
        Self::Content(format!("its content is not a valid tar archive ({error})"))
    }
}

fn read_entries<R: Read>(
    opener: &mut BackupReader<R>,
    found: &mut ContentCheck,
    take: &mut impl FnMut(&str, u64, &mut dyn Read) -> Result<(), StorageFailure>,
) -> Result<(), BackupReadError> {
    let mut tar = tar::Archive::new(&mut *opener);
    for entry in tar.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.to_str().unwrap_or_default().to_owned();
        let len = entry.size();
        if !entry.header().entry_type().is_file() {
            return Err(BackupReadError::Content(format!("{path:?} in it is not a regular file")));
        }

        if path == KEYS && len <= MAX_KEYS_BYTES {
            let mut bytes = zeroize::Zeroizing::new(Vec::new());
            entry.read_to_end(&mut bytes)?;
            let keys = SealingKeys::from_bytes(Bytes::copy_from_slice(&bytes));
            found.keys = Some(
                keys.map_err(|_| BackupReadError::Content("its data keys can't be read".into()))?,
            );
            continue;
        }

        let Some(name) = path.strip_prefix(STATE).filter(|name| is_plain_name(name)) else {
            return Err(BackupReadError::Content(format!(
                "it contains an unexpected file {path:?}"
            )));
        };

        found.files += 1;
        found.current |= name == "CURRENT";
        found.manifest |= name.starts_with("MANIFEST-");

        let mut counted = CountedReader { inner: &mut entry, read: 0, failed: None };
        let result = take(name, len, &mut counted);
        // Report read errors of the backup first, because an error from `take` may merely be their
        // consequence.
        if let Some(error) = counted.failed {
            return Err(error.into());
        }
        result.map_err(BackupReadError::Take)?;
        if counted.read != len {
            return Err(BackupReadError::Content(format!("{path:?} in it is truncated")));
        }
    }
    Ok(())
}

struct CountedReader<'a, R> {
    inner: &'a mut R,
    read: u64,
    failed: Option<io::Error>,
}

impl<R: Read> Read for CountedReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.inner.read(out) {
            Ok(len) => {
                self.read += len as u64;
                Ok(len)
            }
            Err(error) => {
                let copy = io::Error::new(error.kind(), error.to_string());
                self.failed = Some(error);
                Err(copy)
            }
        }
    }
}
