//! Unix sockets in the data directory, for commands on the same machine. Only the owner of the
//! directory can connect.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

/// The socket on which a running member serves public pages, for `raft-kv ready`.
pub const MONITORING_SOCKET: &str = "monitoring";

/// A short path to the socket `name` in `dir`, because the length of socket paths is limited. It is
/// valid as long as the directory is open.
fn short_path(dir: &Path, name: &str) -> io::Result<(File, PathBuf)> {
    let folder = File::open(dir)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", folder.as_raw_fd()));
    Ok((folder, path))
}

/// Listens on the socket `name` in `dir`. It replaces the socket of an earlier process, so this
/// process must hold the directory's lock.
///
/// # Errors
/// The file system does not support sockets, or the directory can't be written.
pub fn listen(dir: &Path, name: &str) -> io::Result<UnixListener> {
    let (_folder, path) = short_path(dir, name)?;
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
    let (_folder, path) = short_path(dir, name)?;
    UnixStream::connect(&path).await
}
