//! Writes a backup to a file, an object or a stream. Until the backup is complete and durable, the
//! file is named `NAME.part`, and the object does not exist.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use raft_kv_formats::backup::BackupWriter;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_net::PacedFile;
use raft_kv_pki::BackupKey;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;

use super::location::{BackupStream, Location, sync_parent};
#[cfg(feature = "cloud-storage")]
use super::object::{ObjectLocation, Upload};
use super::summary::BackupSummary;
use crate::error::BackupError;

/// Size of a write to the disk in bytes.
const WRITE_BYTES: usize = 256 * 1024;

fn refused(file: impl Into<Location>, why: impl Into<String>) -> BackupError {
    Rejection::invalid(format!("file {}", file.into()), why).into()
}

fn failed(
    file: impl Into<Location>,
    action: &'static str,
) -> impl FnOnce(io::Error) -> StorageFailure {
    let file = file.into().to_string();
    move |error| {
        StorageFailure::io(file, action, &error)
            .with_advice("check the free disk space, then make the backup again")
    }
}

/// A writer that also hashes the data.
struct HashingWriter<W> {
    out: W,
    digest: Context,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Rejects a backup without a key if it would leave this machine.
pub(crate) fn check_encrypted(
    location: &Location,
    key: Option<&BackupKey>,
) -> Result<(), BackupError> {
    if location.is_in_object_storage() && key.is_none() {
        let why = format!(
            "backups in object storage must be encrypted; create a key with {}, and pass it with \
             {}",
            Advice::NewBackupKey,
            Advice::BackupKey
        );
        return Err(Rejection::invalid(format!("location {location}"), why).into());
    }
    Ok(())
}

pub(crate) fn exists(file: &Location) -> Result<bool, BackupError> {
    match file {
        Location::Path(path) => Ok(fs::symlink_metadata(path).is_ok()),
        #[cfg(feature = "cloud-storage")]
        Location::Object(object) => object.exists(),
        Location::Stream(_) => Ok(false),
    }
}

/// A backup that does not have its final name yet. It is removed on drop unless it was finished.
/// All methods block, except [`named`](Self::named).
pub(crate) struct PartialFile {
    target: Target,
    /// Whether an existing file is replaced.
    force: bool,
}

/// The final name of the backup, and where its bytes are until it gets that name.
enum Target {
    File(PathBuf, TemporaryFile),
    /// The upload begins when the name and the size are known.
    #[cfg(feature = "cloud-storage")]
    Object(ObjectLocation, Option<Box<Upload>>),
    /// The bytes go directly to the reader, which recognizes an incomplete backup by its missing
    /// end.
    Stream(BackupStream),
}

impl PartialFile {
    pub(crate) fn create(file: Location, force: bool) -> Result<Self, BackupError> {
        match &file {
            Location::Path(path) if path.is_dir() => {
                return Err(refused(file, "it is a directory; use the name of a file"));
            }
            #[cfg(feature = "cloud-storage")]
            Location::Object(object) if object.is_root() => {
                return Err(refused(file, "it is a bucket; add the name of an object"));
            }
            _ if !force && exists(&file)? => {
                return Err(refused(
                    file,
                    format!(
                        "it already exists; choose another name, or replace it with {}",
                        Advice::Force
                    ),
                ));
            }
            _ => {}
        }

        let target = match file {
            Location::Path(path) => Target::File(path.clone(), TemporaryFile::create(&path)?),
            #[cfg(feature = "cloud-storage")]
            Location::Object(object) => Target::Object(object, None),
            Location::Stream(stream) => Target::Stream(stream),
        };
        Ok(Self { target, force })
    }

    /// The open file, for content that is not a backup. The caller must sync it. `None` for an
    /// object or a stream.
    pub(crate) fn file(&self) -> Option<&File> {
        match &self.target {
            Target::File(_, temporary) => Some(&temporary.open),
            #[cfg(feature = "cloud-storage")]
            Target::Object(..) => None,
            Target::Stream(_) => None,
        }
    }

    pub(crate) fn location(&self) -> Location {
        match &self.target {
            Target::File(path, _) => path.into(),
            #[cfg(feature = "cloud-storage")]
            Target::Object(object, _) => Location::Object(object.clone()),
            Target::Stream(stream) => Location::Stream(stream.clone()),
        }
    }

    /// Changes the final name within its directory, for names that depend on the content. Must be
    /// called before [`write`](Self::write).
    pub(crate) fn named(mut self, file: Location) -> Self {
        match (&mut self.target, file) {
            (Target::File(path, _), Location::Path(new)) => *path = new,
            #[cfg(feature = "cloud-storage")]
            (Target::Object(object, _), Location::Object(new)) => *object = new,
            _ => unreachable!("the new name is in the same directory"),
        }
        self
    }

    /// Writes the blocks up to an empty one, which marks the end. Returns the file and its summary.
    pub(crate) fn write(
        mut self,
        info: BackupInfo,
        key: Option<&BackupKey>,
        blocks: impl IntoIterator<Item = Bytes>,
    ) -> Result<(Self, BackupSummary), BackupError> {
        let file = self.location();
        check_encrypted(&file, key)?;

        let summary = match &mut self.target {
            #[cfg(feature = "cloud-storage")]
            Target::Object(object, written) => {
                let mut upload = object.upload(info.bytes);
                let summary = match seal(&mut upload, &file, info, key, blocks) {
                    Ok(summary) => summary,
                    Err(error) => return upload.abort().and(Err(error)),
                };
                *written = Some(Box::new(upload));
                summary
            }
            Target::File(_, TemporaryFile { open, path, .. }) => {
                let summary =
                    seal(PacedFile::new(&*open), &path.as_path().into(), info, key, blocks)?;
                open.sync_all().map_err(failed(path.as_path(), "syncing it"))?;
                summary
            }
            Target::Stream(stream) => {
                let summary = seal(&*stream.file, &file, info, key, blocks)?;
                // The stream may have been redirected to a file. A pipe cannot be synced.
                if stream.file.metadata().is_ok_and(|found| found.is_file()) {
                    stream.file.sync_all().map_err(failed(&file, "syncing it"))?;
                }
                summary
            }
        };

        Ok((self, summary))
    }

    /// Gives the file its final name.
    pub(crate) fn finish(self) -> Result<(), BackupError> {
        if !self.force && exists(&self.location())? {
            let why = "another process has created it in the meantime; choose another name";
            return Err(refused(self.location(), why));
        }

        match self.target {
            Target::File(path, temporary) => temporary.rename(&path),
            #[cfg(feature = "cloud-storage")]
            Target::Object(_, upload) => upload.expect("it was written").finish(),
            Target::Stream(_) => Ok(()),
        }
    }
}

/// The locked file `NAME.part`. It is removed on drop unless it was renamed.
struct TemporaryFile {
    path: PathBuf,
    open: File,
    is_renamed: bool,
}

impl TemporaryFile {
    fn create(file: &Path) -> Result<Self, BackupError> {
        let mut path = file.as_os_str().to_owned();
        path.push(".part");
        let path = PathBuf::from(path);
        let open = File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .mode(0o600)
            .open(&path);
        let open = open.map_err(|error| refused(&path, format!("it can't be created: {error}")))?;

        match open.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(refused(&path, "another process is writing to it"));
            }
            Err(TryLockError::Error(error)) => {
                return Err(refused(&path, format!("it can't be locked: {error}")));
            }
        }

        // A file left by a killed process may have another mode and content.
        let blank =
            open.set_permissions(Permissions::from_mode(0o600)).and_then(|()| open.set_len(0));
        blank.map_err(failed(&path, "emptying it"))?;
        Ok(Self { path, open, is_renamed: false })
    }

    fn rename(mut self, file: &Path) -> Result<(), BackupError> {
        fs::rename(&self.path, file).map_err(failed(file, "renaming it"))?;
        self.is_renamed = true;
        sync_parent(file)
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Writes `blocks` to `out` in the backup format. An empty block marks the end, so that a broken
/// download is never mistaken for a complete backup.
fn seal(
    out: impl Write,
    file: &Location,
    info: BackupInfo,
    key: Option<&BackupKey>,
    blocks: impl IntoIterator<Item = Bytes>,
) -> Result<BackupSummary, BackupError> {
    let fail = |error| failed(file, "writing it")(error);
    let out = HashingWriter {
        out: BufWriter::with_capacity(WRITE_BYTES, out),
        digest: Context::new(&SHA256),
    };

    let mut sealer = BackupWriter::new(out, &info, key).map_err(fail)?;
    let mut is_complete = false;
    for block in blocks {
        is_complete = block.is_empty();
        sealer.write_all(&block).map_err(fail)?;
    }
    if !is_complete {
        let why = "the backup is incomplete; create a new backup".into();
        return Err(Error::NotDone(NotDone::Unreachable(why)).into());
    }

    let (HashingWriter { mut out, digest }, file_bytes) = sealer.finish().map_err(fail)?;
    out.flush().map_err(fail)?;
    let digest = Bytes::copy_from_slice(digest.finish().as_ref());
    Ok(BackupSummary { info, encrypted: key.is_some(), file_bytes, digest })
}
