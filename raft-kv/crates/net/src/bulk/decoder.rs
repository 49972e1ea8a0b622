//! Validates the frames of a file transfer without a stream or a disk. Each frame is either
//! rejected or translated into an operation on the receiving directory.
//!
//! A sender must never be able to write outside the directory or send more than it announced. A
//! file must never be reported as complete if its content differs from the sender's.

use std::collections::{HashMap, HashSet};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, Bytes};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;

use super::{BulkError, FileHeader, FileTrailer, checksum, digest, is_plain_name, malformed};
use crate::limits::MAX_BULK_FILES;

/// An operation on the receiving directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileOperation {
    /// Open the file `name` and continue at the offset `from`. Everything after that offset is
    /// removed.
    Open {
        /// A plain file name, unique in the transfer.
        name: String,
        /// 0, or the length of the existing part.
        from: u64,
    },
    /// Append these bytes.
    Write(Bytes),
    /// The file is complete.
    Close,
}

/// Position in the current file.
struct FilePosition {
    len: u64,
    offset: u64,
    context: Context,
}

/// The validation state of a transfer.
pub struct TransferDecoder {
    /// Parts that the receiver already has: length and digest for each file name.
    offered: HashMap<String, (u64, Context)>,
    /// Whether a file that was not offered has been opened.
    has_new_file: bool,
    /// The files that have been opened so far.
    names: HashSet<String>,
    /// The number of files that the sender announced.
    files: u32,
    /// Announced bytes that are not yet assigned to a file.
    left: u64,
    file: Option<FilePosition>,
}

impl std::fmt::Debug for TransferDecoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "TransferDecoder(file {} of {}, {} bytes left)",
            self.names.len(),
            self.files,
            self.left
        )
    }
}

impl TransferDecoder {
    /// Starts a transfer of `files` files with a total size of `bytes`.
    ///
    /// # Errors
    /// Fails if the transfer is larger than `max_bytes` or contains more than [`MAX_BULK_FILES`]
    /// files.
    pub fn new(files: u32, bytes: u64, max_bytes: u64) -> Result<Self, BulkError> {
        if bytes > max_bytes || files > MAX_BULK_FILES {
            let why = format!("{bytes} bytes in {files} files exceed the receiver's limit");
            return Err(Rejection::invalid("snapshot", why).into());
        }

        Ok(Self {
            offered: HashMap::new(),
            has_new_file: false,
            names: HashSet::new(),
            files,
            left: bytes,
            file: None,
        })
    }

    /// Declares that the receiver already has the first `len` bytes of a file and has announced
    /// this to the sender.
    pub fn offer(&mut self, name: String, len: u64, digest: Context) {
        self.offered.insert(name, (len, digest));
    }

    /// Withdraws the offers that the sender has passed over, and returns the names of their files.
    /// The sender cannot resume from these files afterwards, so they can be removed.
    pub fn take_unneeded(&mut self) -> Vec<String> {
        if !self.has_new_file {
            return Vec::new();
        }
        self.offered.drain().map(|(name, _)| name).collect()
    }

    /// Whether more frames are expected.
    pub fn is_open(&self) -> bool {
        self.file.is_some() || self.names.len() < self.files as usize
    }

    /// Processes the next frame.
    ///
    /// # Errors
    /// Fails if the frame is invalid at this point. In that case, no part of the transfer may be
    /// used.
    pub fn take(&mut self, frame: Bytes) -> Result<FileOperation, BulkError> {
        match &mut self.file {
            None => {
                self.begin(FileHeader::from_bytes(frame).map_err(|error| malformed(error.what))?)
            }
            Some(position) if position.offset < position.len => {
                let number = self.names.len() as u32 - 1;
                position.chunk(number, frame).map(FileOperation::Write)
            }
            Some(position) => {
                let end = FileTrailer::from_bytes(frame).map_err(|error| malformed(error.what))?;
                if end.digest != digest(&position.context) {
                    return Err(malformed("the checksum of a file does not match"));
                }
                self.file = None;
                Ok(FileOperation::Close)
            }
        }
    }

    fn begin(&mut self, head: FileHeader) -> Result<FileOperation, BulkError> {
        let FileHeader { name, len, from } = head;
        if !is_plain_name(&name) {
            return Err(malformed("a file name is invalid"));
        }
        if !self.names.insert(name.clone()) {
            return Err(malformed("a file was sent twice"));
        }

        self.left = self
            .left
            .checked_sub(len)
            .ok_or_else(|| malformed("there are more bytes than announced"))?;

        let offered = self.offered.remove(&name);
        self.has_new_file |= offered.is_none();
        let context = match offered {
            _ if from == 0 => Context::new(&SHA256),
            Some((offered_len, context)) if offered_len == from && from <= len => context,
            _ => return Err(malformed("a file resumes at an offset that was not offered")),
        };

        self.file = Some(FilePosition { len, offset: from, context });
        Ok(FileOperation::Open { name, from })
    }

    /// Returns the names of all files after the transfer is complete.
    ///
    /// # Errors
    /// Fails if fewer bytes arrived than were announced.
    pub fn finish(self) -> Result<HashSet<String>, BulkError> {
        assert!(!self.is_open(), "the transfer is complete");
        if self.left == 0 {
            Ok(self.names)
        } else {
            Err(malformed("there are fewer bytes than announced"))
        }
    }
}

impl FilePosition {
    /// Verifies the next chunk of file `number` and returns its data. A chunk consists of a
    /// four-byte checksum and at least one byte of data.
    fn chunk(&mut self, number: u32, mut chunk: Bytes) -> Result<Bytes, BulkError> {
        if chunk.len() < 5 || (chunk.len() - 4) as u64 > self.len - self.offset {
            return Err(malformed("a chunk has an invalid length"));
        }

        let expected_checksum = chunk.get_u32_le();
        if expected_checksum != checksum(number, self.offset, &chunk) {
            return Err(malformed("the checksum of a chunk does not match"));
        }

        self.offset += chunk.len() as u64;
        self.context.update(&chunk);
        Ok(chunk)
    }
}
