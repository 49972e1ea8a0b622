//! Unix sockets in the data directory, for commands on the same machine. Only the owner of the
//! directory can connect.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};

/// The socket on which a running member serves public pages, for `raft-kv ready`.
pub const MONITORING_SOCKET: &str = "monitoring";

/// Where Linux lists the open files of this process.
const OPEN_FILES: &str = "/proc/self/fd";

/// A short name for a directory, which is valid as long as this value exists. The path of a socket
/// is limited to about 100 bytes, but the path of a data directory is not.
enum DirAlias {
    /// The directory is open, and has an entry in [`OPEN_FILES`].
    Descriptor(File),
    /// A private temporary directory contains a link to the directory.
    Link(TempDir),
}

impl DirAlias {
    fn new(dir: &Path) -> io::Result<Self> {
        // A descriptor is preferred, because a container may have no writable temporary directory.
        if Path::new(OPEN_FILES).is_dir() {
            return File::open(dir).map(Self::Descriptor);
        }
        Self::link(dir)
    }

    fn link(dir: &Path) -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let parent = tempfile::Builder::new().permissions(private).tempdir()?;
        symlink(dir.canonicalize()?, parent.path().join("dir"))?;
        Ok(Self::Link(parent))
    }

    fn join(&self, name: &str) -> PathBuf {
        match self {
            Self::Descriptor(dir) => format!("{OPEN_FILES}/{}/{name}", dir.as_raw_fd()).into(),
            Self::Link(parent) => parent.path().join("dir").join(name),
        }
    }
}

/// Listens on the socket `name` in `dir`. It replaces the socket of an earlier process, so this
/// process must hold the directory's lock.
///
/// # Errors
/// The file system does not support sockets, or the directory can't be written.
pub fn listen(dir: &Path, name: &str) -> io::Result<UnixListener> {
    let alias = DirAlias::new(dir)?;
    let path = alias.join(name);

    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Connects to the socket `name` in `dir`.
///
/// # Errors
/// No process listens there, or this user has no access to it.
pub async fn connect(dir: &Path, name: &str) -> io::Result<UnixStream> {
    let alias = DirAlias::new(dir)?;
    UnixStream::connect(alias.join(name)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_with_a_long_path_is_reachable_without_proc() {
        let root = TempDir::new().unwrap();
        let dir = root.path().join("long".repeat(40));
        std::fs::create_dir(&dir).unwrap();
        UnixListener::bind(dir.join("socket")).unwrap_err();

        // The socket outlives the link through which it was created.
        let alias = DirAlias::link(&dir).unwrap();
        let _listener = UnixListener::bind(alias.join("socket")).unwrap();
        drop(alias);

        let alias = DirAlias::link(&dir).unwrap();
        UnixStream::connect(alias.join("socket")).await.unwrap();
    }
}
