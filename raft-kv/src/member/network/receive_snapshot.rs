//! Receives the snapshots that other members send.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_kv_consensus::check::{Problem, Severity};
use raft_kv_consensus::raft::PeerMessage;
use raft_kv_net::{BulkConn, BulkError, BulkIncoming};
use raft_kv_rocks::check::{check_files, is_data_file};
use raft_kv_types::Index;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::internal_limits;
use crate::member::context::MemberContext;
use crate::threads::{IncomingSnapshot, PartialFiles};

/// Maximum size of a snapshot.
const MAX_SNAPSHOT_BYTES: u64 = 1 << 40;
/// Files of a snapshot that are verified concurrently.
const MAX_CONCURRENT_CHECKS: usize = 2;

/// Receives a snapshot, checks it and installs it.
pub(crate) async fn receive_snapshot(member: Arc<MemberContext>, connection: BulkConn) {
    let Ok(incoming) = connection.incoming().await else {
        return;
    };
    let from = incoming.from;
    let message =
        PeerMessage::from_bytes(incoming.header.clone()).ok().filter(PeerMessage::is_snapshot);
    let Some(message) = message else {
        let rejection = Rejection::invalid("header", "it is not a snapshot message");
        return incoming.refuse(rejection.into()).await;
    };

    let Some(dir) = member.runtime.incoming().start() else {
        return incoming.refuse(Error::NotDone(NotDone::Busy)).await;
    };
    let index = message.snapshot_meta().map_or(0, |meta| meta.index);
    if let Err(rejection) = check_disk_space(&member, incoming.bytes, dir.clone()).await {
        tracing::warn!(%from, index, bytes = incoming.bytes, %rejection, "rejected a snapshot");
        // Files of an earlier attempt are kept, so that the next one transfers less.
        let cleanup = abort_transfer(&member, PartialFiles::Keep);
        incoming.refuse(rejection.into()).await;
        drop(member);
        return cleanup.await;
    }

    // Each file is verified while the next one is transferred.
    let mut checks = SstChecks::default();
    if let Err(error) = receive_files(&member, incoming, index, &dir, &mut checks).await {
        let files = if error.is_resumable() { PartialFiles::Keep } else { PartialFiles::Remove };
        let cleanup = abort_transfer(&member, files);
        drop(member);
        return cleanup.await;
    }

    if let Some(damage) = checks.found().await {
        // Raft sends another snapshot, because this member's progress is unchanged. The sender's
        // scrub will find the damage there.
        tracing::error!(
            %from, index, %damage,
            "rejected a damaged snapshot; the sender's disk is damaged"
        );
        member.runtime.incoming().abort(PartialFiles::Remove);
        return;
    }
    member.runtime.snapshot_arrived(from, message, dir);
}

/// Receives the files of the snapshot that ends at `index`, starts their checks, and logs the
/// outcome.
async fn receive_files(
    member: &MemberContext,
    incoming: BulkIncoming,
    index: Index,
    dir: &Path,
    checks: &mut SstChecks,
) -> Result<(), BulkError> {
    let from = incoming.from;
    tracing::info!(%from, index, bytes = incoming.bytes, "receiving a snapshot");

    let transfer = member.transfers.receive(from);
    let mut runtime_ended = member.runtime.ended();
    let mut check_file = |file: &Path| checks.at(file);
    let receive = incoming.receive_into(dir, MAX_SNAPSHOT_BYTES, &transfer, &mut check_file);
    let received = tokio::select! {
        received = receive => received,
        // The member has ended and can't install the snapshot. Dropping the connection stops the
        // transfer.
        _ = runtime_ended.wait_for(Option::is_some) => Err(Error::NotDone(NotDone::ShuttingDown).into()),
    };

    let (bytes, reused, took) = transfer.totals();
    drop(transfer);
    if let Some(others) = member.others.upgrade() {
        others.peers.count_received(from, bytes);
    }

    match &received {
        Ok(()) => tracing::info!(%from, index, bytes, reused, ?took, "received a snapshot"),
        Err(error) => tracing::warn!(
            %from, index, bytes, reused, ?took, %error,
            "failed to receive a snapshot"
        ),
    }
    received
}

/// Makes room for the next transfer at once. The returned future removes the kept files much later,
/// so the caller must not hold the member while it waits.
fn abort_transfer(member: &MemberContext, files: PartialFiles) -> impl Future<Output = ()> + use<> {
    let incoming = member.runtime.incoming();
    let counter = incoming.abort(files);
    remove_partial_snapshot_later(incoming, counter)
}

/// Whether a snapshot of `bytes` fits on the disk, given the part that an earlier attempt has left
/// in `dir`.
async fn check_disk_space(
    member: &Arc<MemberContext>,
    bytes: u64,
    dir: PathBuf,
) -> Result<(), Rejection> {
    let disk = member.disk.clone();
    let look = move || {
        let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let received: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        disk.check_space(bytes.saturating_sub(received))
    };
    let result = tokio::task::spawn_blocking(look).await.expect("the check does not panic");

    member.runtime.snapshot_offered(result.is_ok());
    result
}

/// Verifies received files. They are byte-for-byte copies, so they include any corruption on the
/// sender's disk.
#[derive(Default)]
struct SstChecks(JoinSet<Option<Problem>>);

impl SstChecks {
    fn at(&mut self, file: &Path) {
        static PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_CHECKS);
        let file = file.to_owned();
        #[expect(clippy::disallowed_methods, reason = "the receiver waits for the results")]
        self.0.spawn(async move {
            let _permit = PERMITS.acquire().await;
            tokio::task::spawn_blocking(move || damage_in(&file))
                .await
                .expect("the check does not panic")
        });
    }

    /// One of the problems found, if there are any.
    async fn found(self) -> Option<Problem> {
        self.0.join_all().await.into_iter().flatten().next()
    }
}

/// The damage in a received file, if it is a data file.
fn damage_in(file: &Path) -> Option<Problem> {
    if !is_data_file(file) {
        return None;
    }
    let problems = check_files(&[file.to_owned()], &mut |_| true).unwrap_or_default();
    problems.into_iter().find(|problem| problem.severity >= Severity::Unseen)
}

/// Removes a partly received snapshot after [`internal_limits::PARTIAL_SNAPSHOT_RETENTION`], unless another
/// attempt has continued it.
pub(crate) fn remove_partial_snapshot_later(
    incoming: &Arc<IncomingSnapshot>,
    counter: u64,
) -> impl Future<Output = ()> + use<> {
    let incoming = Arc::downgrade(incoming);
    async move {
        tokio::time::sleep(internal_limits::PARTIAL_SNAPSHOT_RETENTION).await;
        if let Some(incoming) = incoming.upgrade() {
            incoming.forget(counter);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problem found in a directory with these files.
    async fn found(files: &[(&str, &[u8])]) -> Option<Problem> {
        let (temp_dir, mut checks) = (tempfile::tempdir().unwrap(), SstChecks::default());
        for (name, content) in files {
            let file = temp_dir.path().join(name);
            std::fs::write(&file, content).unwrap();
            checks.at(&file);
        }
        checks.found().await
    }

    #[tokio::test]
    async fn damaged_tables_are_detected() {
        let current = ("CURRENT", &b"what is no table is RocksDB's to open"[..]);
        assert_eq!(found(&[current]).await, None);
        let damage =
            found(&[("000007.sst", &[7; 4096]), current]).await.expect("it is not a valid table");
        assert!(damage.file.ends_with("000007.sst"), "{damage}");
    }
}
