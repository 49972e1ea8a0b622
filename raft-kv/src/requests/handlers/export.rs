//! Streams a member's state to a client in another store's format, while it is being encoded.

use std::io;
use std::time::Duration;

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
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::Service;

/// The number of blocks that are encoded before the reader asks for them.
const READ_AHEAD: usize = 16;
/// A snapshot waits this many election timeouts for a leader, before it concludes that there is no
/// quorum.
const ELECTIONS_TO_AWAIT: u32 = 3;

/// The function with which an encoder sends its next block. It blocks while the reader is behind.
pub type SendBlock<'a, T> = &'a mut dyn FnMut(T) -> io::Result<()>;

/// The blocks of an export that is in progress. An export is not encrypted, and contains the hashes
/// of the users' passwords. Dropping this value cancels the export and removes its files.
#[derive(Debug)]
pub struct ExportStream<T>(mpsc::Receiver<Result<T, Error>>);

impl<T> ExportStream<T> {
    /// Returns the next block, or `None` after the last block. The first block is delayed by a pass
    /// over all keys. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`Error::NotDone`] if the state could not be read completely.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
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
    /// Starts an export, which `encode` turns into blocks. The caller must be an administrator.
    pub(crate) async fn export_as<T: Send + 'static>(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
        encode: impl FnOnce(&Export, SendBlock<T>) -> Result<(), BackupError> + Send + 'static,
    ) -> Result<(Header, ExportStream<T>), Error> {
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
                let may_continue = |sorted_bytes| {
                    if blocks.is_closed() {
                        return Err(Error::NotDone(NotDone::Deadline));
                    }
                    check_room_to_sort(&disk, sorted_bytes)
                };
                let is_complete = copy.stream(&disk, &blocks, |copy, emit| {
                    let encode = |export: &Export| encode(export, emit);
                    export_copy(copy, &keyring, may_continue, encode).map_err(for_client)
                });

                // The client must not wait for the record, which needs a quorum.
                drop(blocks);
                if is_complete {
                    runtime.block_on(record_snapshot(&member, time));
                }
            });
            Ok((header, ExportStream(received)))
        };

        let started = started.await;
        audit.end(&started);
        started
    }

    /// Waits until the state contains all acknowledged writes. Without a quorum that is impossible,
    /// but the snapshot is taken anyway, because saving a surviving member's last state is how
    /// etcd's users recover a cluster.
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

fn export_copy(
    copy: &StateCopy,
    keyring: &Keyring,
    may_continue: impl Fn(u64) -> Result<(), Error>,
    encode: impl FnOnce(&Export) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    inspect_checkpoint(copy.dir(), |view| {
        let scratch = copy.dir().join("sorted");
        let export =
            Export::prepare(view, Some(keyring), &scratch, outlives_cluster, may_continue)?;
        encode(&export)
    })?
}

/// Stops the sorting before it uses up the disk's reserve. Merging the files that have been sorted
/// so far can take as much space again.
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
