//! Where a backup or an archive is: in the file system, in object storage, or at the other end of a
//! pipe. All methods that read or change something block.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;

#[cfg(feature = "cloud-storage")]
use super::object::ObjectLocation;
use crate::error::BackupError;

/// Size of a read from the disk in bytes.
const READ_BYTES: usize = 256 * 1024;

/// The file in which an archiver records that it is alive. Its name comes first in alphabetical
/// order, so a copy of the archive includes all the files that it refers to.
pub(crate) const ALIVE: &str = "alive.rkb";

/// The name of a backup or an archive. Functions that take one also take a path.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Location {
    /// A file, or the directory of an archive.
    Path(PathBuf),
    /// An object, or the prefix of an archive. Only encrypted backups are written there. Needs the
    /// feature `cloud-storage`.
    #[cfg(feature = "cloud-storage")]
    Object(ObjectLocation),
    /// A pipe or another open file, which carries a single full backup.
    Stream(BackupStream),
}

/// An open file that a backup is written to or read from sequentially, such as standard output.
///
/// A stream can be used for only one operation. If writing a backup fails, the stream may already
/// have received part of it; verifying or restoring such a backup fails.
#[derive(Clone, Debug)]
pub struct BackupStream {
    name: String,
    pub(crate) file: Arc<File>,
}

impl BackupStream {
    /// Wraps `file`. Messages refer to it by `name`.
    pub fn new(name: impl Into<String>, file: impl Into<OwnedFd>) -> Self {
        Self { name: name.into(), file: Arc::new(file.into().into()) }
    }
}

impl PartialEq for BackupStream {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.file, &other.file)
    }
}

impl Eq for BackupStream {}

impl<P: AsRef<Path> + ?Sized> From<&P> for Location {
    fn from(path: &P) -> Self {
        Self::Path(path.as_ref().into())
    }
}

impl From<PathBuf> for Location {
    fn from(path: PathBuf) -> Self {
        Self::Path(path)
    }
}

impl From<String> for Location {
    fn from(path: String) -> Self {
        Self::Path(path.into())
    }
}

impl From<&Location> for Location {
    fn from(location: &Location) -> Self {
        location.clone()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => path.display().fmt(f),
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => object.fmt(f),
            Self::Stream(stream) => f.write_str(&stream.name),
        }
    }
}

impl Location {
    /// Whether this is a directory or a prefix, and so can only be an archive.
    ///
    /// # Errors
    /// The object storage can't be reached or denies access.
    pub async fn is_dir(&self) -> Result<bool, BackupError> {
        match self.clone() {
            Self::Path(path) => Ok(path.is_dir()),
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => Ok(!blocking(move || object.exists()).await?),
            Self::Stream(_) => Ok(false),
        }
    }

    pub(crate) fn is_in_object_storage(&self) -> bool {
        !matches!(self, Self::Path(_) | Self::Stream(_))
    }

    /// The file with this name in the directory.
    pub(crate) fn join(&self, name: &str) -> Self {
        match self {
            Self::Path(path) => Self::Path(path.join(name)),
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => Self::Object(object.join(name)),
            // Every operation on a directory then fails.
            Self::Stream(_) => self.clone(),
        }
    }

    /// Whether the file is named like a file of an archive, in which case it was once a backup,
    /// whatever it contains now.
    pub(crate) fn has_archive_name(&self) -> bool {
        let text = self.to_string();
        let name = text.rsplit('/').next().unwrap_or_default();
        let position = name.strip_prefix("full-").or(name.strip_prefix("changes-"));
        let revision = position.and_then(|position| position.get(..20));
        name == ALIVE || revision.is_some_and(|revision| revision.parse::<u64>().is_ok())
    }

    /// Opens the file for reading.
    pub(crate) fn open(&self) -> Result<Box<dyn Read>, BackupError> {
        match self {
            Self::Path(path) => {
                let file = File::open(path).map_err(cannot_open(path))?;
                Ok(Box::new(BufReader::with_capacity(READ_BYTES, file)))
            }
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => Ok(Box::new(object.open()?)),
            Self::Stream(stream) => {
                Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream.file.clone())))
            }
        }
    }

    /// The names of the files in the directory, in any order.
    pub(crate) fn list(&self) -> Result<Vec<String>, BackupError> {
        match self {
            Self::Path(path) => {
                let name =
                    |file: io::Result<fs::DirEntry>| Ok(file?.file_name().to_string_lossy().into());
                let names = fs::read_dir(path).and_then(|files| files.map(name).collect());
                names.map_err(failed(path, "listing it"))
            }
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => object.list(),
            Self::Stream(_) => Err(self.not_an_archive()),
        }
    }

    /// Durably removes these files from the directory.
    pub(crate) fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        match self {
            Self::Path(path) => {
                for file in names.iter().map(|name| path.join(name)) {
                    fs::remove_file(&file).map_err(failed(&file, "removing it"))?;
                    raft_kv_types::crash_point!(ArchivePruning);
                }
                sync_dir(path)
            }
            #[cfg(feature = "cloud-storage")]
            Self::Object(object) => object.remove(names),
            Self::Stream(_) => Err(self.not_an_archive()),
        }
    }

    /// The error for a stream that is used as an archive.
    pub(crate) fn not_an_archive(&self) -> BackupError {
        invalid_backup(self, "an archive consists of many files; name a directory instead")
    }
}

/// The error for a path that leads to no readable file. It says nothing about the backup itself.
fn cannot_open(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    move |error| {
        let why = format!("it can't be opened: {error}; check the path and its permissions");
        Rejection::invalid(format!("location {}", path.display()), why).into()
    }
}

/// The error for a backup that can't be used.
pub(crate) fn invalid_backup(file: &Location, why: impl Into<String>) -> BackupError {
    Rejection::invalid(format!("backup {file}"), why).into()
}

/// Runs `work` on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("reading and writing backups does not panic")
}

/// Makes the name of a file or directory durable.
pub(crate) fn sync_parent(path: &Path) -> Result<(), BackupError> {
    sync_dir(
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")),
    )
}

fn sync_dir(dir: &Path) -> Result<(), BackupError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir, "syncing it"))
}

fn failed(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> BackupError {
    let file = path.display().to_string();
    move |error| {
        let next = "check the disk and the permissions of the directory";
        StorageFailure::io(file, action, &error).with_advice(next).into()
    }
}
