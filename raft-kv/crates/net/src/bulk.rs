//! Transfers a directory of files (a snapshot) from one member to another. The transfer uses a
//! dedicated connection, so that it never delays heartbeats.
//!
//! All frames use one stream, in this order:
//!
//! 1. The sender sends a header and the total size.
//! 2. The receiver lists the files that it kept from an interrupted transfer, with length and
//!    SHA-256.
//! 3. For each file the sender sends its name, its length and the offset where the data starts,
//!    then the chunks, then the SHA-256 of the whole file. Each chunk is preceded by a CRC32C of
//!    file number, offset and data. The files that the receiver has listed come first, so that the
//!    receiver can remove its other files before new ones take up space.
//! 4. The receiver responds after all files are verified and synced.
//!
//! The sender skips existing data only if its own file has the same SHA-256, so it does not matter
//! which member originally sent that data. The receiver never reports unverified data as complete.

mod decoder;
mod receive;
mod send;

use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
pub use decoder::{FileOperation, TransferDecoder};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure, Unknown};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{wire_enum, wire_struct};
pub use receive::{BulkConn, BulkIncoming};

use crate::frame::{FrameError, FrameReader};

/// A snapshot transfer is aborted if its sender has sent nothing for this long.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a file name in bytes.
const MAX_FILE_NAME: usize = 255;
/// Buffer size for hashing files.
const HASH_BUFFER_BYTES: usize = 256 * 1024;

/// Why a transfer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BulkError {
    /// The connection failed, or the peer sent invalid data. The directory is incomplete; try
    /// again.
    #[error(transparent)]
    Transfer(#[from] Error),
    /// The local disk failed.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
}

impl BulkError {
    /// Whether another attempt can resume from the files received so far. This is the case if only
    /// the connection failed.
    pub fn is_resumable(&self) -> bool {
        !matches!(self, Self::Transfer(Error::Rejected(_)) | Self::Storage(_))
    }
}

impl From<Rejection> for BulkError {
    fn from(rejection: Rejection) -> Self {
        Self::Transfer(rejection.into())
    }
}

/// The first frame of a transfer: the caller's header, the number of files and their total size.
struct TransferHeader {
    header: Bytes,
    files: u32,
    bytes: u64,
}
wire_struct!(TransferHeader { header, files, bytes });

/// A file, or the start of one, that the receiver already has.
struct ExistingPart {
    name: String,
    len: u64,
    digest: Bytes,
}
wire_struct!(ExistingPart { name, len, digest });

/// Messages from the receiver.
enum ReceiverMessage {
    /// The receiver already has this part of a file.
    Existing(ExistingPart),
    /// The list is complete; the sender can start.
    Start,
    /// The transfer is complete, or was rejected.
    Finished(Result<(), Error>),
}
wire_enum!(ReceiverMessage { 0 => Existing(part), 1 => Start, 2 => Finished(result) });

/// The frame that precedes the chunks of a file.
struct FileHeader {
    name: String,
    len: u64,
    /// Offset of the first chunk. The receiver already has everything before it.
    from: u64,
}
wire_struct!(FileHeader { name, len, from });

/// Sent after the chunks of a file.
struct FileTrailer {
    digest: Bytes,
}
wire_struct!(FileTrailer { digest });

/// Returns the CRC32C of a chunk. It covers the file number and the offset, so that a chunk that is
/// intact but in the wrong position is detected too.
fn checksum(file: u32, offset: u64, data: &[u8]) -> u32 {
    let position_crc =
        crc32c::crc32c_append(crc32c::crc32c(&file.to_le_bytes()), &offset.to_le_bytes());
    crc32c::crc32c_append(position_crc, data)
}

fn malformed(what: impl Into<String>) -> BulkError {
    Rejection::Malformed { what: what.into() }.into()
}

fn connection_lost() -> BulkError {
    Error::Unknown(Unknown::ConnectionLost).into()
}

fn storage_error(path: &Path, action: &str, error: &std::io::Error) -> StorageFailure {
    StorageFailure::io(path.display().to_string(), action, error)
}

/// Runs `work` on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("file operations do not panic")
}

/// Hashes the next `len` bytes of `file`.
fn hash_file(file: &mut impl std::io::Read, mut len: u64) -> std::io::Result<Context> {
    let mut context = Context::new(&SHA256);
    let mut buffer =
        vec![0; HASH_BUFFER_BYTES.min(usize::try_from(len).unwrap_or(HASH_BUFFER_BYTES))];

    while len > 0 {
        let read_len = buffer.len().min(usize::try_from(len).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..read_len])?;
        context.update(&buffer[..read_len]);
        len -= read_len as u64;
    }

    Ok(context)
}

fn digest(context: &Context) -> Bytes {
    Bytes::copy_from_slice(context.clone().finish().as_ref())
}

/// Whether `name` is a plain file name, which cannot point outside its directory.
fn is_plain_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !name.is_empty()
        && name.len() <= MAX_FILE_NAME
        && !name.starts_with('.')
        && name.chars().all(allowed)
}

/// Reads the next frame, and fails if the peer stalls or closes the stream.
async fn next(frames: &mut FrameReader) -> Result<Bytes, BulkError> {
    let timed_out = Error::NotDone(NotDone::Deadline);
    match tokio::time::timeout(SNAPSHOT_STALL_TIMEOUT, frames.next())
        .await
        .map_err(|_| timed_out)?
    {
        Ok(Some(frame)) => Ok(frame),
        Ok(None) | Err(FrameError::Lost(_)) => Err(connection_lost()),
        Err(FrameError::Truncated) => Err(malformed("a frame is truncated")),
        Err(FrameError::TooLarge { .. }) => Err(malformed("a frame is too large")),
    }
}

async fn read<T: Wire>(frames: &mut FrameReader) -> Result<T, BulkError> {
    T::from_bytes(next(frames).await?).map_err(|error| malformed(error.what))
}

/// The frames that transfer one small file, for tests that corrupt them.
#[cfg(test)]
pub(crate) fn transfer_frames(name: &str, from: u64, content: &[u8]) -> Vec<Bytes> {
    let head = TransferHeader { header: Bytes::new(), files: 1, bytes: content.len() as u64 };

    let file = FileHeader { name: name.into(), len: content.len() as u64, from };
    let sent = &content[usize::try_from(from).unwrap()..];
    let sum = checksum(0, from, sent).to_le_bytes();
    let end = FileTrailer {
        digest: digest(&hash_file(&mut &content[..], content.len() as u64).unwrap()),
    };

    vec![head.to_bytes(), file.to_bytes(), [&sum, sent].concat().into(), end.to_bytes()]
}
