//! The file system interface of the Raft log. It has two implementations: a real directory
//! ([`DirFiles`]), and the simulator's disk, which loses unsynced data, tears writes, fails,
//! fills up and flips bits. Both pass [`files_conformance`].

use std::io;

#[cfg(any(test, feature = "test-hooks"))]
mod conformance;
mod dir;
#[cfg(any(test, feature = "test-hooks"))]
pub mod sim_disk;

#[cfg(any(test, feature = "test-hooks"))]
pub use conformance::files_conformance;
pub use dir::{DirFile, DirFiles};

/// A flat directory of files.
pub trait Files: Send + Sync + 'static {
    /// An open file.
    type File: File + 'static;

    /// Returns the names of all files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Creates a file that consists of `len` zero bytes and is not sparse. Fails if the file
    /// exists. The content is durable after [`File::sync`], and the name after
    /// [`sync_dir`](Self::sync_dir).
    fn create(&self, name: &str, len: u64) -> io::Result<Self::File>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes earlier calls of `create`, `rename` and `remove` survive a crash.
    fn sync_dir(&self) -> io::Result<()>;
    /// Returns the directory's name, for use in error messages.
    fn describe(&self) -> String;
}

/// An open file. A file may have several open handles, but only one of them writes.
#[allow(clippy::len_without_is_empty)] // Nobody asks whether a file is empty.
pub trait File: Send + Sync {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Reads exactly `buf.len()` bytes at `offset`.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes all previous writes durable (`fdatasync`). If this fails, the caller must stop writing
    /// and exit, because the kernel may have dropped the dirty pages, so that a retry would falsely
    /// succeed.
    fn sync(&self) -> io::Result<()>;
}
