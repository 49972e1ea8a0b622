//! Writes backups of the cluster to files: full ones, and incremental ones with the changes since
//! another.

use bytes::Bytes;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::{KeyRange, Revision, RevisionEvents, WatchRequest};
use tokio::sync::mpsc;

use super::backup_changes::Target;
use super::backup_content::BackupContent;
use super::client::Client;
use crate::backup::archive::catalog::Catalog;
use crate::backup::incremental::{Assembled, RevisionAssembler, StoredChange, open_backup};
use crate::backup::location::{Location, blocking, invalid_backup};
use crate::backup::partial_file::{PartialFile, check_encrypted};
use crate::backup::secrets::Encryption;
use crate::backup::summary::BackupSummary;
use crate::member::start_error::StartError;

/// Number of blocks in the queue of the writer.
const QUEUED_BLOCKS: usize = 4;

impl Client {
    /// Writes a backup of the cluster to a file with mode 0600, or to an object. It includes every
    /// write that was acknowledged before the call.
    ///
    /// With a key the backup is encrypted and includes the data keys, so that a restored cluster
    /// keeps its root CA. Every backup requires an administrator. An existing file is replaced only
    /// with `force`.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::path::Path;
    ///
    /// use raft_kv::backups::{BackupKey, RestorePlan, restore_backup};
    /// use raft_kv::{Config, Node};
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
    /// [`StartError::Rejected`] without permission, if the file exists, or if the object storage or
    /// the [content](Encryption::None) needs a key; [`StartError::Cluster`] if no member could send
    /// the complete backup or the object storage fails; [`StartError::Storage`] if the file can't
    /// be written. No file is left behind. If it is cancelled, the backup is either complete or
    /// missing.
    pub async fn backup(
        &self,
        file: impl Into<Location>,
        encryption: impl Into<Encryption<'_>>,
        force: bool,
    ) -> Result<BackupSummary, StartError> {
        let encryption = encryption.into();
        let key = encryption.key();
        let part = create(file.into(), key, force).await?;
        let content = self.backup_stream(key).await?;
        encryption.check(content.info.needs_key)?;
        let (part, summary) = write_full(part, content, key).await?;
        blocking(|| part.finish()).await?;
        Ok(summary)
    }

    /// Writes all changes since the backup in `base` to `file`. `base` is a full or an incremental
    /// backup. Otherwise like [`backup`](Self::backup).
    ///
    /// # Errors
    /// Those of [`backup`](Self::backup). [`StartError::Rejected`] also if `base` belongs to
    /// another cluster, or if the cluster has compacted the changes; a full backup is needed then.
    /// If it is cancelled, the backup is either complete or missing.
    pub async fn backup_since(
        &self,
        base: impl Into<Location>,
        file: impl Into<Location>,
        encryption: impl Into<Encryption<'_>>,
        force: bool,
    ) -> Result<BackupSummary, StartError> {
        let encryption = encryption.into();
        let key = encryption.key();
        let base = &base.into();
        let part = create(file.into(), key, force).await?;
        let opened = base.clone();
        let owned = key.cloned();
        let since =
            blocking(move || open_backup(&opened, owned.as_ref()).map(|it| it.info().clone()))
                .await?;
        let target = self.target(since.cluster, since.position(), key).await?;
        encryption.check(target.needs_key)?;
        let info = target.info(since.position(), target.position, target.time);
        let send = |blocks| self.changes(target, (since.revision, base), blocks);
        let (part, summary) = write(part, info, key, send).await?;
        blocking(|| part.finish()).await?;
        Ok(summary)
    }

    /// Sends the changes from the revision `since` of the backup `base` to `target`.
    async fn changes(
        &self,
        mut target: Target,
        (since, base): (Revision, &Location),
        blocks: mpsc::Sender<Bytes>,
    ) -> Result<(), StartError> {
        // If the writer has ended, it returns the reason.
        let send = |block| async { drop(blocks.send(block).await) };
        if let Some(keys) = target.keys() {
            send(keys).await;
        }

        let request =
            WatchRequest { start_revision: since + 1, ..WatchRequest::new(KeyRange::all()) };
        let mut watch = self.open_watch(request, true).await?;
        let mut assembler = RevisionAssembler::default();

        let last = target.position.revision;
        let mut reached = since;
        while reached < last && !blocks.is_closed() {
            let batch = watch.next_with_authors().await?;
            let revisions = whole_revisions(assembler.take(batch, target.time), base)?;

            // The watch goes on with changes that came after the target.
            let wanted = revisions.into_iter().filter(|(events, _)| events.revision <= last);
            for (events, time) in wanted {
                reached = events.revision;
                let at = time.min(target.time);
                for block in target.records_before(reached, at) {
                    send(block).await;
                }
                send(StoredChange::Revision { at, events }.block()).await;
            }
        }

        for block in target.last_records() {
            send(block).await;
        }
        Ok(())
    }
}

/// The revisions with their times, or else why no incremental backup can continue `base`.
fn whole_revisions(
    assembled: Assembled,
    base: &Location,
) -> Result<Vec<(RevisionEvents, i64)>, StartError> {
    let why = match assembled {
        Assembled::Whole(revisions) => return Ok(revisions),
        Assembled::Gone => "the changes since then were compacted; make a full backup",
        Assembled::TooLarge => "a later revision has too many changes; make a full backup",
    };
    Err(invalid_backup(base, why))
}

async fn create(
    file: Location,
    key: Option<&BackupKey>,
    force: bool,
) -> Result<PartialFile, StartError> {
    check_encrypted(&file, key)?;
    blocking(move || {
        // The object would hide the archive.
        if file.is_in_object_storage() && !Catalog::read(&file)?.is_empty() {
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
    let writer = blocking(move || {
        part.write(info, key.as_ref(), std::iter::from_fn(|| waiting.blocking_recv()))
    });
    let sender = async move {
        send(blocks.clone()).await?;
        // An empty block marks the end.
        let _ = blocks.send(Bytes::new()).await;
        Ok::<_, StartError>(())
    };
    let (written, sent) = tokio::join!(writer, sender);
    sent.and(written)
}
