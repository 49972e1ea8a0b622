//! The files below the Raft log. There are two implementations: a real directory ([`FolderFiles`]),
//! and the simulator's disk. The latter loses what was not synced, tears writes, fails, fills up
//! and flips bits. Both pass [`files_conformance`].

use std::io;

#[cfg(any(test, feature = "test-hooks"))]
mod conformance;
mod folder;
#[cfg(any(test, feature = "test-hooks"))]
pub mod sim_disk;

#[cfg(any(test, feature = "test-hooks"))]
pub use conformance::files_conformance;
pub use folder::{FolderFile, FolderFiles};

/// A flat directory of files.
pub trait Files: Send + Sync + 'static {
    /// An open file.
    type File: File + 'static;

    /// The names of all files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Creates a file of `len` zero bytes that are allocated and written, not sparse. Fails if the
    /// file exists. Content and name survive a crash after [`File::sync`] and
    /// [`sync_folder`](Self::sync_folder).
    fn create(&self, name: &str, len: u64) -> io::Result<Self::File>;
    /// Renames a file, replacing the target.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes earlier calls of `create`, `rename` and `remove` survive a crash.
    fn sync_folder(&self) -> io::Result<()>;
    /// The directory's name for messages.
    fn describe(&self) -> String;
}

/// An open file. One file may have several open handles, of which one writes.
#[allow(clippy::len_without_is_empty)] // Nobody asks whether a file is empty.
pub trait File: Send + Sync {
    /// Its length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Reads exactly `buf.len()` bytes at `offset`.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes writes so far survive a crash (`fdatasync`). After an error the caller must not write
    /// again, and must stop the process.
    fn sync(&self) -> io::Result<()>;
}
