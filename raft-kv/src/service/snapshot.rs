//! The snapshot that clients of the etcd API get: a backup that is neither compressed nor
//! encrypted, followed by its SHA-256. Its length is a multiple of 512 plus 32 bytes, which etcd's
//! clients require.

use std::io;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::{Bytes, BytesMut};
use raft_kv_formats::backup::{BackupEncoding, BackupWriter, BlockWriter, plain_len};
use raft_kv_formats::messages::Request;
use raft_kv_types::Header;
use raft_kv_types::error::{Error, NotDone};
use tokio::sync::mpsc;

use super::context::Service;
use super::origin::RequestOrigin;
use crate::backup::state_copy::StateCopy;

/// Number of blocks of [`BLOCK`] bytes that are read ahead.
const READ_AHEAD: usize = 8;
/// Size of a block in bytes.
const BLOCK: usize = 64 * 1024;

/// A copy that is being read. Dropping it removes its files.
pub struct Snapshot {
    len: u64,
    blocks: mpsc::Receiver<io::Result<Bytes>>,
    rest: BytesMut,
}

impl Snapshot {
    /// Size of the checksum at the end, which is returned separately.
    pub const CHECKSUM_BYTES: u64 = SHA256_OUTPUT_LEN as u64;

    /// Total size in bytes, including the checksum.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Always false, because even an empty state has files.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The next `bytes` bytes. The last part of the archive may be shorter, the checksum follows
    /// separately, then `None`. Cancel safe.
    ///
    /// # Errors
    /// [`Error::NotDone`] if the files could not be read completely.
    pub async fn next(&mut self, bytes: usize) -> Result<Option<Bytes>, Error> {
        while self.rest.len() < bytes {
            match self.blocks.recv().await {
                // Return the checksum separately.
                Some(Ok(block)) if block.len() == SHA256_OUTPUT_LEN && !self.rest.is_empty() => {
                    let before = self.rest.split().freeze();
                    self.rest.extend_from_slice(&block);
                    return Ok(Some(before));
                }
                Some(Ok(block)) => self.rest.extend_from_slice(&block),
                Some(Err(error)) => {
                    let why = format!("failed to read the snapshot: {error}; request another one");
                    return Err(Error::NotDone(NotDone::Unreachable(why)));
                }
                None if self.rest.is_empty() => return Ok(None),
                None => return Ok(Some(self.rest.split().freeze())),
            }
        }
        Ok(Some(self.rest.split_to(bytes).freeze()))
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot").field("len", &self.len).finish_non_exhaustive()
    }
}

impl Service {
    /// Starts to send a copy. The caller must be an administrator.
    pub(crate) async fn snapshot_as(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
    ) -> Result<(Header, Snapshot), Error> {
        let request = Request::Backup { keys: false };
        self.access.may_send(origin, &request, timeout).await?;
        let mut audit = self.audit.begin(&self.access.resolve_origin(origin, timeout).await?, &request);
        audit.authorized();
        let started = async {
            let header = self.member.now()?;
            let copy = self.state_copies.copy(&self.member, origin.node, false).await?;
            let len = plain_len(&copy.info) + SHA256_OUTPUT_LEN as u64;
            let (blocks, received) = mpsc::channel(READ_AHEAD);
            tokio::task::spawn_blocking(move || send(&copy, &blocks));
            Ok((header, Snapshot { len, blocks: received, rest: BytesMut::new() }))
        };
        let started = started.await;
        audit.end(&started);
        started
    }
}

fn send(copy: &StateCopy, blocks: &mpsc::Sender<io::Result<Bytes>>) {
    let emit = |block| {
        let gone = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the reader has gone");
        blocks.blocking_send(Ok(block)).map_err(gone)
    };
    let mut digest = Context::new(&SHA256);
    let sent = (|| {
        let hash_and_hand_on = |block: Bytes| {
            digest.update(&block);
            emit(block)
        };
        let out = BlockWriter { block: BytesMut::with_capacity(BLOCK), size: BLOCK, emit: hash_and_hand_on };
        let mut sealer = BackupWriter::new(out, &copy.info, BackupEncoding::Plain)?;
        copy.write(&mut sealer)?;
        sealer.finish().map(drop)
    })();
    let sent = sent.and_then(|()| emit(Bytes::copy_from_slice(digest.finish().as_ref())));
    if let Err(error) = sent {
        // If the reader was dropped, this fails and is ignored.
        let _ = blocks.blocking_send(Err(error));
    }
}
