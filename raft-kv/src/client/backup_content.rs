//! Receives the content of a backup from a member.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{BackupInfo, BackupPart, Request, Response};
use raft_kv_pki::BackupKey;
use raft_kv_remote::connection::OpenStream;
use raft_kv_remote::outgoing::{decode_response, unexpected};
use raft_kv_types::error::{Error, NotDone, Unknown};
use tokio::time::{Instant, timeout};

use super::client::{Client, ClientBackend};
use crate::requests::handlers::backup::BlockReceiver;

/// A transfer without progress for this long is aborted.
const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// The timeout for the first response. It is long because the member must first flush its state.
const START_TIMEOUT: Duration = Duration::from_secs(120);

enum BackupSource {
    Local(BlockReceiver),
    Remote(Box<OpenStream>),
}

/// The content of a backup that is being received.
pub(crate) struct BackupContent {
    pub(crate) info: BackupInfo,
    source: BackupSource,
    /// The number of announced bytes that have not arrived yet.
    left: u64,
}

impl BackupContent {
    /// Returns the next block, or `None` at the end of the backup.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let lost = Error::NotDone(NotDone::Unreachable(
            "the connection broke before the backup was complete; create a new backup".into(),
        ));

        let block = match &mut self.source {
            BackupSource::Local(sent) => sent.recv().await.transpose()?,
            BackupSource::Remote(opened) => {
                let frame = match timeout(STALL_TIMEOUT, opened.stream.next()).await {
                    Ok(Ok(Some(frame))) => frame,
                    _ => return Err(lost),
                };
                match decode_response(frame) {
                    Ok((_, Response::Backup(BackupPart::Data(block)))) => Some(block),
                    Ok((_, Response::Done)) => None,
                    Ok((_, other)) => return Err(unexpected(&other)),
                    Err(Error::Unknown(Unknown::ConnectionLost)) => return Err(lost),
                    Err(error) => return Err(error),
                }
            }
        };

        // A backup that is longer or shorter than announced must not be mistaken for a complete
        // one.
        let len = block.as_ref().map_or(0, |block| block.len() as u64);
        match self.left.checked_sub(len) {
            Some(left) if block.is_some() || left == 0 => self.left = left,
            _ => return Err(lost),
        }
        Ok(block)
    }
}

impl Client {
    /// Requests the contents of a backup from a member. If a `key` is given, the contents include
    /// the data keys, so the caller must encrypt them with it.
    pub(crate) async fn backup_stream(
        &self,
        key: Option<&BackupKey>,
    ) -> Result<BackupContent, Error> {
        let key_created = key.map(BackupKey::created);
        match self.backend() {
            ClientBackend::Local(here) => {
                let (info, sent) = here.service()?.backup(self.origin(), key_created).await?;
                Ok(BackupContent { left: info.bytes, info, source: BackupSource::Local(sent) })
            }
            ClientBackend::Remote(remote) => {
                let mut opened = remote
                    .open(&Request::Backup { key_created }, Instant::now() + START_TIMEOUT)
                    .await?;
                match std::mem::replace(&mut opened.first, Response::Done) {
                    Response::Backup(BackupPart::Begin(info)) => {
                        let source = BackupSource::Remote(Box::new(opened));
                        Ok(BackupContent { left: info.bytes, info, source })
                    }
                    other => Err(unexpected(&other)),
                }
            }
        }
    }
}
