//! The snapshot that clients of the etcd API get. It has etcd's format, and is made while it is
//! sent.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raft_kv_formats::backup::BlockWriter;
use raft_kv_formats::messages::Request;
use raft_kv_pki::Keyring;
use raft_kv_rocks::checkpoint::inspect_checkpoint;
use raft_kv_store::Command;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::time::to_millis;
use raft_kv_types::{BackupReport, Header};
use tokio::sync::mpsc;

use crate::backup::export::{Export, outlives_cluster};
use crate::backup::state_copy::StateCopy;
use crate::error::BackupError;
use crate::member::context::MemberContext;
use crate::member::disk::disk_monitor::DiskMonitor;
use crate::service::access::origin::RequestOrigin;
use crate::service::context::Service;

/// Number of blocks that are made ahead.
const READ_AHEAD: usize = 16;
/// A snapshot waits this many election timeouts for a leader, before it concludes that there is no
/// quorum.
const ELECTIONS_TO_AWAIT: u32 = 3;

/// A part of a [`Snapshot`].
#[derive(Debug)]
pub struct SnapshotBlock {
    /// At most [`Snapshot::BLOCK_BYTES`]. The last block is the SHA-256 of all others.
    pub bytes: Bytes,
    /// The size of the following blocks in bytes, without the last one.
    pub remaining: u64,
}

/// A snapshot for `etcdutl` that is being read. It is not encrypted, and has the hashes of the
/// passwords. Dropping it removes its files.
#[derive(Debug)]
pub struct Snapshot(mpsc::Receiver<Result<SnapshotBlock, Error>>);

impl Snapshot {
    /// Size of a block in bytes, as in etcd.
    pub const BLOCK_BYTES: usize = 32 * 1024;

    /// The next block, or `None` after the last one. The first one takes a pass over all keys.
    /// Cancel safe.
    ///
    /// # Errors
    /// [`Error::NotDone`] if the state could not be read completely.
    pub async fn next(&mut self) -> Option<Result<SnapshotBlock, Error>> {
        self.0.recv().await
    }
}

/// Records a snapshot as the cluster's last backup. etcd's clients do not report whether they have
/// stored it, so it counts as soon as it has been sent.
async fn record_snapshot(member: &MemberContext, time: i64) {
    let report = BackupReport::Completed { time, root: None, due: None };
    let timeout = member.runtime.request_timeout();

    if let Err(error) = member.propose(Command::RecordBackup(report), timeout).await {
        tracing::warn!(%error, "failed to record the snapshot as the cluster's last backup");
    }
}

impl Service {
    /// Starts to send a snapshot. The caller must be an administrator.
    pub(crate) async fn snapshot_as(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
    ) -> Result<(Header, Snapshot), Error> {
        let request = Request::Backup { key_created: None };
        self.access.may_send(origin, &request, timeout).await?;
        let mut audit =
            self.audit.begin(&self.access.resolve_origin(origin, timeout).await?, &request);
        audit.authorized();
        let started = async {
            self.catch_up_for_snapshot(timeout).await?;
            let copy = self.state_copies.copy(&self.member, origin.node, false).await?;
            if copy.info.needs_key.secrets > 0 {
                let why = "the cluster has objects of the kind `secret`, which etcd's format can't \
                           protect; use `raft-kv backup create` with a key";
                return Err(Rejection::invalid("snapshot", why).into());
            }
            let header = self.member.header(copy.info.revision);
            let (keyring, disk) = (self.member.keyring.clone(), self.member.disk.clone());
            let (blocks, received) = mpsc::channel(READ_AHEAD);
            let member = self.member.clone();
            let runtime = tokio::runtime::Handle::current();
            tokio::task::spawn_blocking(move || {
                let time = to_millis(copy.info.made);
                let may_continue = |sorted_bytes| match blocks.is_closed() {
                    true => Err(Error::NotDone(NotDone::Deadline)),
                    false => check_room_to_sort(&disk, sorted_bytes),
                };
                let is_complete = copy.stream(&disk, &blocks, |copy, emit| {
                    write_blocks(copy, &keyring, may_continue, emit).map_err(for_client)
                });

                // The client must not wait for the record, which needs a quorum.
                drop(blocks);
                if is_complete {
                    runtime.block_on(record_snapshot(&member, time));
                }
            });
            Ok((header, Snapshot(received)))
        };
        let started = started.await;
        audit.end(&started);
        started
    }

    /// Waits until the state has all acknowledged writes. Without a quorum that is impossible, but
    /// saving the last state of a surviving member is how users of etcd recover a cluster.
    async fn catch_up_for_snapshot(&self, timeout: Duration) -> Result<(), Error> {
        let runtime = &self.member.runtime;
        let time_to_elect = runtime.election_timeout() * ELECTIONS_TO_AWAIT;

        match runtime.barrier(time_to_elect).await {
            Err(Error::NotDone(NotDone::NoLeader)) => {
                tracing::warn!(
                    "sending a snapshot without a quorum; it may lack the latest writes"
                );
                Ok(())
            }
            // There is a leader, so this member is merely behind.
            Err(Error::NotDone(NotDone::Deadline)) => runtime.barrier(timeout).await,
            result => result,
        }
    }
}

fn for_client(error: BackupError) -> Error {
    match error {
        BackupError::Rejected(rejection) => rejection.into(),
        other => {
            Error::NotDone(NotDone::StorageFailed(format!("failed to make the snapshot: {other}")))
        }
    }
}

fn write_blocks(
    copy: &StateCopy,
    keyring: &Keyring,
    may_continue: impl Fn(u64) -> Result<(), Error>,
    emit: &mut dyn FnMut(SnapshotBlock) -> io::Result<()>,
) -> Result<(), BackupError> {
    inspect_checkpoint(copy.folder(), |view| {
        let scratch = copy.folder().join("sorted");
        let export =
            Export::prepare(view, Some(keyring), &scratch, outlives_cluster, may_continue)?;

        let layout = export.write(None)?;
        let mut remaining = layout.bytes();
        let emit = |bytes: Bytes| {
            remaining = remaining.saturating_sub(bytes.len() as u64);
            emit(SnapshotBlock { bytes, remaining })
        };
        let mut out = BlockWriter { block: BytesMut::new(), size: Snapshot::BLOCK_BYTES, emit };
        export.write(Some((&mut out, layout))).map(drop)
    })?
}

/// Keeps the sorting of the keys out of the disk's reserve. Merging the files that have been sorted
/// so far can take their size again.
fn check_room_to_sort(disk: &DiskMonitor, sorted_bytes: u64) -> Result<(), Error> {
    // A background task reports a disk that cannot be measured.
    let Ok(status) = disk.measure() else { return Ok(()) };
    if status.free >= status.reserve.saturating_add(sorted_bytes) {
        return Ok(());
    }

    let why = "sorting the keys needs more disk space than this member can spare; free some space, \
               or use `raft-kv backup create`, which does not copy them";
    Err(Rejection::invalid("snapshot", why).into())
}
