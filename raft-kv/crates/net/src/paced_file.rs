//! Writes a large file without holding up the Raft log.
//!
//! A sync of the log waits for everything that is already on its way to the same disk. A snapshot or
//! a backup that was synced only at its end would therefore stop all writes for as long as the disk
//! needs for the whole file.

use std::borrow::Borrow;
use std::fs::File;
use std::io::{self, Write};

/// The maximum number of bytes that are written without a sync.
const MAX_UNSYNCED_BYTES: usize = 1024 * 1024;

/// A regular file that is synced after each mebibyte. The caller must still sync it at the end.
#[derive(Debug)]
pub struct PacedFile<F = File> {
    file: F,
    unsynced_bytes: usize,
}

impl<F: Borrow<File>> PacedFile<F> {
    /// Wraps a file that is open for writing, or a reference to it.
    pub fn new(file: F) -> Self {
        Self { file, unsynced_bytes: 0 }
    }

    /// The underlying file.
    pub fn get_ref(&self) -> &File {
        self.file.borrow()
    }
}

impl<F: Borrow<File>> Write for PacedFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced_bytes == MAX_UNSYNCED_BYTES {
            self.get_ref().sync_data()?;
            self.unsynced_bytes = 0;
        }

        let room = MAX_UNSYNCED_BYTES - self.unsynced_bytes;
        let written = self.get_ref().write(&bytes[..bytes.len().min(room)])?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.get_ref().flush()
    }
}
