//! Writes backups of the cluster to files: full ones, and incremental ones with the changes since
//! another.

use bytes::Bytes;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::time::from_seconds;
use raft_kv_types::{KeyRange, WatchRequest};
use tokio::sync::mpsc;

use super::backup_content::BackupContent;
use super::client::Client;
use crate::backup::archive::catalog::Catalog;
use crate::backup::incremental::{
    Assembled, RevisionAssembler, StoredRevision, current_revision_request, encode_revision, open_backup,
};
use crate::backup::location::{Location, blocking, invalid_backup};
use crate::backup::partial_file::{PartialFile, check_encrypted};
use crate::backup::summary::BackupSummary;
use crate::member::clock::{now_millis, now_seconds};
use crate::member::start_error::StartError;

/// Number of blocks in the queue of the writer.
const QUEUED_BLOCKS: usize = 4;

impl Client {
    /// Writes a backup of the cluster to a file with mode 0600, or to an object. It includes every write
    /// that was acknowledged before the call.
    ///
    /// With a key the backup is encrypted and includes the data keys, so that a restored cluster
    /// keeps its root CA. Every backup requires an administrator. An existing file is replaced only
    /// with `force`.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::path::Path;
    ///
    /// use raft_kv::{BackupKey, Config, Node, RestorePlan, restore_backup};
    ///
    /// let (file, key) = (Path::new("cluster.backup"), BackupKey::generate());
    /// client.backup(file, Some(&key), false).await?;
    ///
    /// // Later, on a new machine:
    /// let config = Config::new("data/restored", "manager-1", "192.0.2.1:2380".parse()?);
    /// restore_backup(config.clone(), file, &RestorePlan::default().key(key)).await?;
    /// let node = Node::start(config).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StartError::Rejected`] without permission, if the file exists, or for an object without a key;
    /// [`StartError::Cluster`] if no member could send the complete backup or the object storage fails;
    /// [`StartError::Storage`] if the file can't be written. No file is left behind.
    pub async fn backup(
        &self,
        file: impl Into<Location>,
        key: Option<&BackupKey>,
        force: bool,
    ) -> Result<BackupSummary, StartError> {
        let part = create(file.into(), key, force).await?;
        let (part, summary) = write_full(part, self.backup_stream(key.is_some()).await?, key).await?;
        blocking(|| part.finish()).await?;
        Ok(summary)
    }

    /// Writes the changes of keys since the backup in `base` to `file`. `base` is a full or an
    /// incremental backup. Otherwise like [`backup`](Self::backup). Requires permission to read all
    /// keys.
    ///
    /// # Errors
    /// Those of [`backup`](Self::backup). [`StartError::Rejected`] also if `base` belongs to
    /// another cluster, or if the cluster has compacted the changes; a full backup is needed then.
    pub async fn backup_since(
        &self,
        base: impl Into<Location>,
        file: impl Into<Location>,
        key: Option<&BackupKey>,
        force: bool,
    ) -> Result<BackupSummary, StartError> {
        let base = &base.into();
        let part = create(file.into(), key, force).await?;
        let (opened, owned) = (base.clone(), key.cloned());
        let since =
            blocking(move || open_backup(&opened, owned.as_ref()).map(|it| it.info().clone())).await?;
        // A linearizable read, so that every acknowledged write is included.
        let (header, _) = self.range(current_revision_request()).await?;
        if header.cluster != since.cluster || header.revision < since.revision {
            return Err(invalid_backup(
                base,
                "it belongs to another cluster; after a restore, start with a full backup",
            ));
        }
        let info = BackupInfo {
            cluster: header.cluster,
            member: header.member,
            revision: header.revision,
            term: header.term,
            made: from_seconds(now_seconds()),
            version: env!("CARGO_PKG_VERSION").into(),
            since: since.revision,
            ..BackupInfo::default()
        };
        let send = |blocks| self.changes(&info, base, blocks);
        let (part, summary) = write(part, info.clone(), key, send).await?;
        blocking(|| part.finish()).await?;
        Ok(summary)
    }

    async fn changes(
        &self,
        info: &BackupInfo,
        base: &Location,
        blocks: mpsc::Sender<Bytes>,
    ) -> Result<(), StartError> {
        let (mut at, range) = (info.since, KeyRange::all());
        if at == info.revision {
            return Ok(());
        }
        let request = WatchRequest { start_revision: at + 1, ..WatchRequest::new(range) };
        let mut watch = self.watch(request).await?;
        let (mut assembler, made) = (RevisionAssembler::default(), now_millis());
        while at < info.revision {
            let whole = match assembler.take(watch.next().await?) {
                Assembled::Whole(whole) => whole,
                Assembled::Gone => {
                    return Err(invalid_backup(
                        base,
                        "the changes since then were compacted; make a full backup",
                    ));
                }
                Assembled::TooLarge => {
                    return Err(invalid_backup(
                        base,
                        "a later revision has too many changes; make a full backup",
                    ));
                }
            };
            for change in whole.into_iter().filter(|change| change.revision <= info.revision) {
                at = change.revision;
                if blocks.send(encode_revision(&StoredRevision { at: made, change })).await.is_err() {
                    // The writer returns the reason.
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

async fn create(file: Location, key: Option<&BackupKey>, force: bool) -> Result<PartialFile, StartError> {
    check_encrypted(&file, key)?;
    blocking(move || {
        // The object would hide the archive.
        if matches!(file, Location::Object(_)) && !Catalog::read(&file)?.is_empty() {
            return Err(invalid_backup(&file, "it is an archive; choose another name"));
        }
        PartialFile::create(file, force)
    })
    .await
}

/// Writes a full backup to a partial file.
pub(super) async fn write_full(
    part: PartialFile,
    mut content: BackupContent,
    key: Option<&BackupKey>,
) -> Result<(PartialFile, BackupSummary), StartError> {
    let info = content.info.clone();
    let send = |blocks: mpsc::Sender<Bytes>| async move {
        while let Some(block) = content.next().await? {
            if blocks.send(block).await.is_err() {
                // The writer returns the reason.
                break;
            }
        }
        Ok(())
    };
    write(part, info, key, send).await
}

/// Writes the blocks that `send` produces, on another thread.
async fn write<F: Future<Output = Result<(), StartError>>>(
    part: PartialFile,
    info: BackupInfo,
    key: Option<&BackupKey>,
    send: impl FnOnce(mpsc::Sender<Bytes>) -> F,
) -> Result<(PartialFile, BackupSummary), StartError> {
    let (blocks, mut waiting) = mpsc::channel(QUEUED_BLOCKS);
    let key = key.cloned();
    let writer =
        blocking(move || part.write(info, key.as_ref(), std::iter::from_fn(|| waiting.blocking_recv())));
    let sender = async move {
        send(blocks.clone()).await?;
        // An empty block marks the end.
        let _ = blocks.send(Bytes::new()).await;
        Ok::<_, StartError>(())
    };
    let (written, sent) = tokio::join!(writer, sender);
    sent.and(written)
}
