//! Streams a backup to a client. A remote client receives many responses to one QUIC request, and a
//! client in this process reads from a channel. Only a few blocks are held in memory, no matter how
//! slow the client is.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raft_kv_formats::backup::BlockWriter;
use raft_kv_formats::messages::{
    ArchivedRecords, BackupInfo, BackupPart, Request, Response, ServiceResult,
};
use raft_kv_net::RequestStream;
use raft_kv_store::archive::{Page, PageRequest};
use raft_kv_store::{Command, StateView};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{BackupReport, RootDigest};
use tokio::sync::mpsc;

use crate::backup::secrets::keyed_content;
use crate::backup::state_copy::{StateCopy, all_keys};
use crate::member::clock::now_millis;
use crate::member::read_limiter::read_large;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::connection::{origin, send_response};
use crate::requests::context::Service;

/// Size of a response in bytes.
const BLOCK_BYTES: usize = 256 * 1024;
/// Size of a page of archived records in bytes.
const RECORDS_PAGE_BYTES: usize = 8 * 1024 * 1024;
/// Number of blocks that are read ahead.
const READ_AHEAD_BLOCKS: usize = 4;

/// How far ahead the clock of the machine that created a backup key may be.
const MAX_CLOCK_LEAD_MILLIS: i64 = 60_000;

/// The blocks of a backup.
pub(crate) type BlockReceiver = mpsc::Receiver<Result<Bytes, Error>>;

impl Service {
    /// Starts a backup. The caller must be an administrator.
    pub(crate) async fn backup(
        &self,
        origin: &RequestOrigin,
        key_created: Option<i64>,
    ) -> Result<StartedBackup, Error> {
        let timeout = self.member.runtime.request_timeout();
        let origin = self.access.resolve_origin(origin, timeout).await?;
        let request = Request::Backup { key_created };
        let mut audit = self.audit.begin(&origin, &request);

        let started = async {
            self.access.admit(&origin, &request, timeout).await?;
            audit.authorized();

            self.member.barrier(timeout).await?;
            let copy =
                self.state_copies.copy(&self.member, origin.node, key_created.is_some()).await?;
            self.check_backup_key(key_created)?;

            let info = copy.info.clone();
            let (blocks, sent) = mpsc::channel(READ_AHEAD_BLOCKS);
            let member = self.member.clone();
            tokio::task::spawn_blocking(move || copy.stream(&member.disk, &blocks, write_blocks));
            Ok((info, sent))
        };

        let started = started.await;
        audit.end(&started);
        started
    }

    fn active_root(&self) -> Result<RootDigest, Error> {
        Ok(self.member.read(raft_kv_store::read::trusted)?.active_root().digest)
    }

    /// Rejects a backup key that predates the last purge, because an attacker may have it. Call
    /// this after reading the data keys, so that a purge in between cannot expose new keys.
    fn check_backup_key(&self, created: Option<i64>) -> Result<(), Error> {
        let purged = self.member.read(raft_kv_store::read::sealing)?.purged;
        let Some((created, purged)) = created.zip(purged) else { return Ok(()) };

        if (purged..now_millis() + MAX_CLOCK_LEAD_MILLIS).contains(&created) {
            return Ok(());
        }
        Err(Rejection::BackupKeyOutdated.into())
    }

    /// Serves a [`Request::ArchivedRecords`].
    pub(crate) async fn archived_records(
        &self,
        origin: &RequestOrigin,
        request: PageRequest,
        key_created: Option<i64>,
        timeout: Duration,
    ) -> ServiceResult {
        self.member.barrier(timeout).await?;
        // The records of a page take more memory than their encoding.
        let _reserved = self.responses.reserve(origin, 2 * RECORDS_PAGE_BYTES, timeout).await?;
        let root = self.active_root()?;
        let journal = self.member.runtime.journal().clone();
        let before = self.member.keyring.sealing_keys();

        let read = move |view: &dyn StateView| {
            let page = Page::read(&journal, view, &request, RECORDS_PAGE_BYTES)?;
            Ok(Ok((page, raft_kv_store::read::sealing(view)?, keyed_content(view)?)))
        };
        let (page, sealing, needs_key) =
            read_large(&self.member.runtime, origin.node, timeout, read).await?;

        let keys = key_created.map(|_| all_keys(before, self.member.keyring.sealing_keys()));
        self.check_backup_key(key_created)?;
        // A member that has been offline fetches a new key only after it has applied the rotation,
        // so it may not have the active key yet.
        if keys.as_ref().is_some_and(|keys| keys.keys.iter().all(|key| key.id != sealing.active)) {
            return Err(Error::NotDone(NotDone::Busy));
        }

        Ok((
            self.member.header(page.position.revision),
            Response::ArchivedRecords(ArchivedRecords {
                page,
                keys,
                needs_key,
                time: now_millis(),
                root,
            }),
        ))
    }

    /// Serves a [`Request::RecordBackup`].
    pub(crate) async fn record_backup(
        &self,
        origin: &RequestOrigin,
        report: BackupReport,
        timeout: Duration,
    ) -> ServiceResult {
        let command = Command::RecordBackup(report);
        let (header, _) = origin.propose(&self.member, command, timeout).await?;
        Ok((header, Response::Done))
    }
}

/// The description of a backup and its blocks.
pub(crate) type StartedBackup = (BackupInfo, BlockReceiver);

fn write_blocks(
    copy: &StateCopy,
    emit: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> Result<(), Error> {
    let mut out =
        BlockWriter { block: BytesMut::with_capacity(BLOCK_BYTES), size: BLOCK_BYTES, emit };
    copy.write(&mut out).and_then(|()| out.flush()).map_err(|error| {
        let why = format!("failed to read the backup: {error}; request a new backup");
        Error::NotDone(NotDone::StorageFailed(why))
    })
}

/// Handles a request for a backup.
pub(crate) async fn serve(
    service: &Arc<Service>,
    mut stream: RequestStream,
    key_created: Option<i64>,
) {
    let begun = async {
        let origin = origin(service, &stream)?;
        service.backup(&origin, key_created).await
    };
    let (info, mut blocks) = match begun.await {
        Ok(begun) => begun,
        Err(error) => return send_response(&mut stream, Err(error)).await,
    };

    let mut next = Ok(BackupPart::Begin(info));
    loop {
        let answered: ServiceResult =
            next.and_then(|part| Ok((service.member.current_header()?, Response::Backup(part))));
        if answered.is_err() {
            return send_response(&mut stream, answered).await;
        }
        if stream.send(answered.to_bytes()).await.is_err() {
            return;
        }

        next = match blocks.recv().await {
            Some(block) => block.map(BackupPart::Data),
            None => {
                let result = service.member.current_header().map(|header| (header, Response::Done));
                return send_response(&mut stream, result).await;
            }
        };
    }
}
