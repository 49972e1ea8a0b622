//! The receiving side of a transfer. It announces which files it already has, receives the rest,
//! and reports success only if every file matches the sender's. It never writes outside the target
//! directory, and never writes more than was announced.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quinn::SendStream;
use raft_kv_types::NodeId;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, StorageFailure};

use super::decoder::{FileOperation, TransferDecoder};
use super::{
    BulkError, ExistingPart, ReceiverMessage, TransferHeader, blocking, connection_lost, digest,
    hash_file, is_plain_name, next, read, storage_error,
};
use crate::connections::RegisteredConnection;
use crate::frame::{FrameReader, write_frames};
use crate::limits::{MAX_BULK_FILES, MAX_BULK_FRAME_BYTES, REQUEST_READ_TIMEOUT};
use crate::paced_file::PacedFile;
use crate::transfer_progress::SnapshotTransfer;

/// An open file and its path.
type OpenFile = (PathBuf, PacedFile);

/// A connection from a member that sends one snapshot.
#[derive(Debug)]
pub struct BulkConn(pub(crate) Arc<RegisteredConnection>);

impl BulkConn {
    /// Waits for the header.
    ///
    /// # Errors
    /// [`BulkError::Transfer`] if the header does not arrive in time or is invalid.
    pub async fn incoming(self) -> Result<BulkIncoming, BulkError> {
        let from = self.0.identity().expect("only joining nodes are unverified").node;
        let read_header = async {
            let (send, recv) = self.0.quic.accept_bi().await.map_err(|_| connection_lost())?;
            let mut frames = FrameReader::new(recv, MAX_BULK_FRAME_BYTES);
            let head: TransferHeader = read(&mut frames).await?;
            Ok::<_, BulkError>((send, frames, head))
        };

        let timed_out = Error::NotDone(NotDone::Deadline);
        let (send, frames, head) = tokio::time::timeout(REQUEST_READ_TIMEOUT, read_header)
            .await
            .map_err(|_| BulkError::from(timed_out))??;

        let TransferHeader { header, files, bytes } = head;
        Ok(BulkIncoming { from, header, bytes, files, send, frames, connection: self.0 })
    }
}

/// A snapshot that has been announced. Use its header to decide whether to receive it or to
/// [`refuse`](Self::refuse) it.
pub struct BulkIncoming {
    /// The member that sends the snapshot.
    pub from: NodeId,
    /// Header that describes the snapshot.
    pub header: Bytes,
    /// Announced total size of the files in bytes.
    pub bytes: u64,
    files: u32,
    send: SendStream,
    frames: FrameReader,
    connection: Arc<RegisteredConnection>,
}

impl std::fmt::Debug for BulkIncoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { from, bytes, files, .. } = self;
        write!(f, "BulkIncoming({bytes} bytes in {files} files from {from})")
    }
}

impl BulkIncoming {
    /// Receives the files into `dir`, which is created if necessary, and confirms the transfer to
    /// the sender once all files have been verified and synced.
    ///
    /// Files left over from an interrupted transfer are reused as far as they match, and any other
    /// files are removed. A transfer larger than `max_bytes` is rejected. `on_file_complete` is
    /// called for each file as soon as it has been synced.
    ///
    /// # Errors
    /// [`BulkError::Storage`] if a file can't be written, [`BulkError::Transfer`] for everything
    /// else. The directory is then incomplete. [`BulkError::is_resumable`] tells whether another
    /// attempt can resume from it.
    pub async fn receive_into(
        mut self,
        dir: &Path,
        max_bytes: u64,
        transfer: &SnapshotTransfer,
        on_file_complete: &mut (dyn FnMut(&Path) + Send),
    ) -> Result<(), BulkError> {
        let received = self.receive(dir, max_bytes, transfer, on_file_complete).await;
        let response: Result<(), Error> = match &received {
            Ok(()) => Ok(()),
            Err(BulkError::Transfer(error)) => Err(error.clone()),
            Err(BulkError::Storage(_)) => Err(Error::Stopped("the receiver's disk failed".into())),
        };

        self.answer(response).await;
        received
    }

    /// Rejects the snapshot and sends the reason to the sender.
    pub async fn refuse(mut self, why: Error) {
        self.answer(Err(why)).await;
    }

    async fn answer(&mut self, response: Result<(), Error>) {
        if response.is_err() {
            self.frames.stop();
        }

        let replied = async {
            write_frames(&mut self.send, [ReceiverMessage::Finished(response).to_bytes()])
                .await
                .ok()?;
            self.send.finish().ok()?;
            // Dropping this value closes the connection. Wait until the sender has read the
            // response.
            self.connection.quic.closed().await;
            Some(())
        };

        let _ = tokio::time::timeout(REQUEST_READ_TIMEOUT, replied).await;
    }

    async fn receive(
        &mut self,
        dir: &Path,
        max_bytes: u64,
        transfer: &SnapshotTransfer,
        on_file_complete: &mut (dyn FnMut(&Path) + Send),
    ) -> Result<(), BulkError> {
        let mut decoder = TransferDecoder::new(self.files, self.bytes, max_bytes)?;
        transfer.set_total(self.bytes);
        self.offer(dir, &mut decoder).await?;

        let mut open = None;
        let mut unwritten = Bytes::new();
        while decoder.is_open() {
            let unwritten_len = unwritten.len() as u64;
            // Write the previous chunk while the next frame is being received. A file ends with a
            // trailer, so no chunk remains unwritten when the loop finishes.
            let (frame, written) =
                tokio::join!(next(&mut self.frames), write(open, mem::take(&mut unwritten)));
            open = written?;
            transfer.add_transferred(unwritten_len);

            match (decoder.take(frame?)?, open.take()) {
                (FileOperation::Open { name, from }, _) => {
                    transfer.add_reused(from);
                    let unneeded =
                        Vec::from_iter(decoder.take_unneeded().iter().map(|name| dir.join(name)));
                    let path = dir.join(name);
                    let begin_file = move || {
                        unneeded.iter().try_for_each(|path| remove(path))?;
                        open_at(&path, from).map(|file| (path, PacedFile::new(file)))
                    };
                    open = Some(blocking(begin_file).await?);
                }
                (FileOperation::Write(bytes), Some(file)) => {
                    open = Some(file);
                    unwritten = bytes;
                }
                (FileOperation::Close, Some((path, file))) => {
                    let synced = blocking(move || file.get_ref().sync_all()).await;
                    synced.map_err(|error| storage_error(&path, "syncing it", &error))?;
                    on_file_complete(&path);
                }
                (FileOperation::Write(_) | FileOperation::Close, None) => {
                    unreachable!("a file is always opened first")
                }
            }
        }

        let names = decoder.finish()?;
        let owned_dir = dir.to_owned();
        Ok(blocking(move || close(&owned_dir, &names)).await?)
    }

    /// Announces the files that `dir` already has.
    async fn offer(&mut self, dir: &Path, decoder: &mut TransferDecoder) -> Result<(), BulkError> {
        let owned_dir = dir.to_owned();
        for (name, len) in blocking(move || list(&owned_dir)).await? {
            let path = dir.join(&name);
            // Unreadable files are not announced and will be written again.
            let hashed = blocking(move || hash_file(&mut File::open(path)?, len)).await;
            let Ok(context) = hashed else { continue };

            let part = ExistingPart { name: name.clone(), len, digest: digest(&context) };
            write_frames(&mut self.send, [ReceiverMessage::Existing(part).to_bytes()])
                .await
                .map_err(|_| connection_lost())?;
            decoder.offer(name, len, context);
        }

        write_frames(&mut self.send, [ReceiverMessage::Start.to_bytes()])
            .await
            .map_err(|_| connection_lost())
    }
}

/// Appends `bytes` to the open file on a blocking thread, and hands the file back.
async fn write(open: Option<OpenFile>, bytes: Bytes) -> Result<Option<OpenFile>, StorageFailure> {
    match open {
        Some((path, mut file)) if !bytes.is_empty() => {
            let written = blocking(move || file.write_all(&bytes).map(|()| file)).await;
            written
                .map_err(|error| storage_error(&path, "writing it", &error))
                .map(|file| Some((path, file)))
        }
        open => Ok(open),
    }
}

/// Opens a file for writing at offset `from` and removes everything after it.
fn open_at(path: &Path, from: u64) -> Result<File, StorageFailure> {
    let opened = OpenOptions::new().write(true).create(true).truncate(from == 0).open(path);
    let opened = opened.and_then(|mut file| {
        file.set_len(from)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(file)
    });
    opened.map_err(|error| storage_error(path, "creating it", &error))
}

/// Creates the directory and returns the existing files with valid names and their lengths.
fn list(dir: &Path) -> Result<Vec<(String, u64)>, StorageFailure> {
    fs::create_dir_all(dir).map_err(|error| storage_error(dir, "creating it", &error))?;

    let mut files = Vec::new();
    for (name, meta) in entries(dir)? {
        if meta.is_file()
            && is_plain_name(&name)
            && meta.len() > 0
            && files.len() < MAX_BULK_FILES as usize
        {
            files.push((name, meta.len()));
        }
    }

    files.sort();
    Ok(files)
}

fn entries(dir: &Path) -> Result<Vec<(String, fs::Metadata)>, StorageFailure> {
    let listed = fs::read_dir(dir).and_then(|all| {
        all.map(|entry| {
            let entry = entry?;
            Ok((
                entry.file_name().to_string_lossy().into_owned(),
                fs::symlink_metadata(entry.path())?,
            ))
        })
        .collect()
    });
    listed.map_err(|error| storage_error(dir, "listing it", &error))
}

fn remove(path: &Path) -> Result<(), StorageFailure> {
    fs::remove_file(path).map_err(|error| storage_error(path, "removing it", &error))
}

/// Removes files that are not part of the transfer, and syncs the directory.
fn close(dir: &Path, names: &HashSet<String>) -> Result<(), StorageFailure> {
    for (name, _) in entries(dir)? {
        if !names.contains(&name) {
            remove(&dir.join(&name))?;
        }
    }

    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|error| storage_error(dir, "syncing it", &error))
}
