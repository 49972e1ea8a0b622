//! The sending side of a transfer. Data that the receiver already has is skipped only if it is
//! identical to the local file. The source directory is never modified.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quinn::SendStream;
use raft_kv_pki::ConnectionPurpose;
use raft_kv_types::NodeId;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::{
    BulkError, ExistingPart, FileHeader, FileTrailer, ReceiverMessage, TransferHeader, blocking,
    checksum, connection_lost, digest, hash_file, is_plain_name, malformed, read, storage_error,
};
use crate::endpoint::Endpoint;
use crate::frame::{FrameReader, write_frames};
use crate::limits::{MAX_BULK_FILES, MAX_BULK_FRAME_BYTES};
use crate::transfer_progress::{SnapshotTransfer, TransferRateLimit};

/// Size of the checksum before each chunk.
const SUM_BYTES: usize = 4;

impl Endpoint {
    /// Sends `header` and the files in `dir` to the member `to` at `addr` (`host:port`), and
    /// returns once the receiver has verified and synced everything.
    ///
    /// `pace` limits the transfer rate, and `transfer` tracks the progress. The directory must
    /// contain only regular files, and must not change during the transfer.
    ///
    /// # Errors
    /// [`BulkError::Storage`] if a file can't be read, [`BulkError::Transfer`] for everything else.
    pub async fn send_snapshot(
        &self,
        to: NodeId,
        addr: &str,
        header: Bytes,
        dir: &Path,
        (pace, transfer): (&TransferRateLimit, &SnapshotTransfer),
    ) -> Result<(), BulkError> {
        let owned_dir = dir.to_owned();
        let files = blocking(move || list(&owned_dir)).await?;
        let bytes = files.iter().map(|file| file.len).sum();
        transfer.set_total(bytes);

        let connection = self.dial(ConnectionPurpose::Bulk, addr, Some(to)).await?;
        let (mut send, recv) = connection.quic.open_bi().await.map_err(|_| connection_lost())?;
        let mut messages = FrameReader::new(recv, MAX_BULK_FRAME_BYTES);
        let _ = send.set_priority(-1);

        let count = u32::try_from(files.len()).expect("the number of files fits 32 bits");
        let head = TransferHeader { header, files: count, bytes };
        write_frames(&mut send, [head.to_bytes()]).await.map_err(|_| connection_lost())?;
        let Some(mut parts) = offered(&mut messages).await? else {
            return Ok(());
        };

        let sent = send_all(&mut send, files, &mut parts, (pace, transfer)).await;
        if let Err(error @ BulkError::Storage(_)) = sent {
            let _ = send.reset(0u32.into());
            return Err(error);
        }
        let _ = send.finish();

        // The receiver may have rejected the transfer. Its response contains the reason, unlike the
        // stream error.
        match read(&mut messages).await? {
            ReceiverMessage::Finished(response) => Ok(response?),
            ReceiverMessage::Existing(_) | ReceiverMessage::Start => {
                Err(malformed("the receiver sent an unexpected message"))
            }
        }
    }
}

/// Returns the parts that the receiver already has, by file name; `None` if it needs no data.
async fn offered(
    messages: &mut FrameReader,
) -> Result<Option<HashMap<String, ExistingPart>>, BulkError> {
    let mut parts = HashMap::new();
    loop {
        match read(messages).await? {
            ReceiverMessage::Existing(part) if parts.len() < MAX_BULK_FILES as usize => {
                parts.insert(part.name.clone(), part);
            }
            ReceiverMessage::Existing(_) => {
                return Err(malformed("the receiver offers more files than a snapshot can have"));
            }
            ReceiverMessage::Start => return Ok(Some(parts)),
            ReceiverMessage::Finished(response) => return Ok(response.map(|()| None)?),
        }
    }
}

struct ListedFile {
    path: PathBuf,
    name: String,
    len: u64,
}

/// Lists the files in the directory, sorted by name.
fn list(dir: &Path) -> Result<Vec<ListedFile>, StorageFailure> {
    let fail = |error| storage_error(dir, "listing it", &error);
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(fail)? {
        let entry = entry.map_err(fail)?;
        let meta = entry.metadata().map_err(fail)?;
        let name = entry.file_name().into_string().ok();
        match name.filter(|name| meta.is_file() && is_plain_name(name)) {
            Some(name) => files.push(ListedFile { path: entry.path(), name, len: meta.len() }),
            None => {
                let file = entry.path().display().to_string();
                return Err(StorageFailure::damaged(
                    file,
                    "a snapshot may contain only plain files",
                ));
            }
        }
    }

    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

async fn send_all(
    send: &mut SendStream,
    mut files: Vec<ListedFile>,
    parts: &mut HashMap<String, ExistingPart>,
    (pace, transfer): (&TransferRateLimit, &SnapshotTransfer),
) -> Result<(), BulkError> {
    // The first new file tells the receiver that its remaining parts are not needed.
    let is_new = |file: &ListedFile| !parts.contains_key(&file.name);
    files.sort_by_key(is_new);

    for (number, ListedFile { path, name, len }) in (0u32..).zip(files) {
        let part = parts.remove(&name);
        let opened = blocking(move || FileSource::open(path, len, part)).await;
        let mut source = opened?;
        let mut offset = source.from;
        transfer.add_reused(offset);

        let head = FileHeader { name, len, from: offset };
        write_frames(send, [head.to_bytes()]).await.map_err(|_| connection_lost())?;

        while offset < len {
            let chunk_len = pace.chunk().min(usize::try_from(len - offset).unwrap_or(usize::MAX));

            // The source moves to the blocking thread and back for each chunk.
            let (returned_source, frame) = blocking(move || {
                let frame = source.next(number, offset, chunk_len);
                (source, frame)
            })
            .await;
            source = returned_source;
            let frame = frame?;

            pace.acquire(chunk_len).await;
            write_frames(send, [frame]).await.map_err(|_| connection_lost())?;
            offset += chunk_len as u64;
            transfer.add_transferred(chunk_len as u64);
        }

        let end = FileTrailer { digest: digest(&source.context) };
        write_frames(send, [end.to_bytes()]).await.map_err(|_| connection_lost())?;
    }
    Ok(())
}

/// A file that is being sent, and the digest of everything before the read position.
struct FileSource {
    path: PathBuf,
    file: File,
    context: Context,
    from: u64,
}

impl FileSource {
    /// Opens a file of `len` bytes. If the receiver's `part` matches the beginning of the file,
    /// reading starts after it; otherwise it starts at offset 0.
    fn open(path: PathBuf, len: u64, part: Option<ExistingPart>) -> Result<Self, StorageFailure> {
        let mut file =
            File::open(&path).map_err(|error| storage_error(&path, "opening it", &error))?;
        let read_error = |error| storage_error(&path, "reading it", &error);

        if let Some(part) = part.filter(|part| part.len <= len) {
            let context = hash_file(&mut file, part.len).map_err(read_error)?;
            if digest(&context) == part.digest {
                return Ok(Self { path, file, context, from: part.len });
            }
            file.rewind().map_err(read_error)?;
        }

        Ok(Self { path, file, context: Context::new(&SHA256), from: 0 })
    }

    /// Returns the frame with the next `len` bytes, which start at `offset` in file `number`.
    fn next(&mut self, number: u32, offset: u64, len: usize) -> Result<Bytes, StorageFailure> {
        let mut frame = vec![0; SUM_BYTES + len];
        let (sum, data) = frame.split_at_mut(SUM_BYTES);
        self.file
            .read_exact(data)
            .map_err(|error| storage_error(&self.path, "reading it", &error))?;

        self.context.update(data);
        sum.copy_from_slice(&checksum(number, offset, data).to_le_bytes());
        Ok(frame.into())
    }
}
