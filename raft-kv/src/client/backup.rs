//! Writes full backups of the cluster to files or to object storage.

use bytes::Bytes;
use raft_kv_formats::messages::{ArchivedRecords, call};
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::PageReader;
use raft_kv_types::error::Error;
use raft_kv_types::time::to_millis;
use raft_kv_types::{BackupReport, Header, Index};
use tokio::sync::mpsc;

use super::backup_content::BackupContent;
use super::client::Client;
use crate::backup::archive::catalog::Catalog;
use crate::backup::location::{Location, blocking, invalid_backup};
use crate::backup::partial_file::{PartialFile, check_encrypted};
use crate::backup::secrets::Encryption;
use crate::backup::summary::BackupSummary;
use crate::error::BackupError;

/// The maximum number of blocks that wait for the writer.
const QUEUED_BLOCKS: usize = 4;

impl Client {
    /// Writes a backup of the cluster to a file with mode 0600, to an object, or to a stream. The
    /// backup contains every write that was acknowledged before the call. Once it is complete, the
    /// cluster records it in [`Info::backups`](crate::monitoring::Info::backups).
    ///
    /// If you pass a key, the backup is encrypted and includes the cluster's data keys, so that a
    /// restored cluster keeps its root CA and its secrets. Store the key separately, because you
    /// need it to restore the backup. An existing file is replaced only if `force` is set. The
    /// caller must be an administrator.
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
    /// - [`BackupError::Rejected`] if the caller lacks permission, the file already exists or
    ///   cannot be created, or a key is missing. A key is required for object storage, and for
    ///   [secrets](Encryption::None).
    /// - [`BackupError::Cluster`] if no member could send the complete backup.
    /// - [`BackupError::ObjectStorage`] if the upload fails.
    /// - [`BackupError::Storage`] if writing the file fails, for example because the disk is full.
    ///
    /// A failed backup leaves no file behind. If the future is dropped, the backup is either
    /// complete or missing.
    pub async fn backup(
        &self,
        file: impl Into<Location>,
        encryption: impl Into<Encryption<'_>>,
        force: bool,
    ) -> Result<BackupSummary, BackupError> {
        let encryption = encryption.into();
        let key = encryption.key();
        let part = create(file.into(), key, force).await?;

        // Only an encrypted backup contains the root's key. If a rotation completes while the backup
        // is being made, the backup counts as outdated, which errs on the safe side.
        let root = match key {
            Some(_) => Some(self.archive_status().await?.root),
            None => None,
        };

        let content = self.backup_stream(key).await?;
        encryption.check(content.info.needs_key)?;

        let (part, summary) = write_full(part, content, key).await?;
        blocking(|| part.finish()).await?;

        let time = to_millis(summary.info.made);
        self.report_backup(BackupReport::Completed { time, root, due: None }).await;
        Ok(summary)
    }

    /// Tells the cluster that its archiver has been stopped permanently, which ends the alert
    /// `backup-overdue`. If an archiver is still running or is started later, the cluster monitors
    /// it again. Requires an administrator.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn retire_archiver(&self) -> Result<Header, Error> {
        Ok(self.send(call::RecordBackup(BackupReport::ArchiverRetired)).await?.header)
    }

    /// Returns what a member reports about the current state along with any page of records: its
    /// time, the active root, and the content that only an encrypted backup can restore. Unlike the
    /// status of a member, this report is never out of date.
    pub(crate) async fn archive_status(&self) -> Result<ArchivedRecords, Error> {
        // No record has changed after the highest index, so the page is empty.
        let page = PageReader::new(Index::MAX).request;
        Ok(self.send(call::ArchivedRecords { page, key_created: None }).await?.body)
    }

    /// Sends a report. A failure is only logged, because it does not affect the backup itself.
    pub(crate) async fn report_backup(&self, report: BackupReport) {
        if let Err(error) = self.send(call::RecordBackup(report)).await {
            tracing::warn!(%error, "failed to report the status of the backups to the cluster");
        }
    }
}

async fn create(
    file: Location,
    key: Option<&BackupKey>,
    force: bool,
) -> Result<PartialFile, BackupError> {
    check_encrypted(&file, key)?;
    blocking(move || {
        // An object with the same name would hide the archive.
        if file.is_in_object_storage() && !Catalog::read(&file)?.is_empty() {
            return Err(invalid_backup(&file, "it is an archive; choose another name"));
        }
        PartialFile::create(file, force)
    })
    .await
}

/// Writes a full backup to a partial file. The disk is written on another thread.
pub(crate) async fn write_full(
    part: PartialFile,
    mut content: BackupContent,
    key: Option<&BackupKey>,
) -> Result<(PartialFile, BackupSummary), BackupError> {
    let (blocks, mut waiting) = mpsc::channel(QUEUED_BLOCKS);
    let (info, key) = (content.info.clone(), key.cloned());
    let writer = blocking(move || {
        part.write(info, key.as_ref(), std::iter::from_fn(|| waiting.blocking_recv()))
    });

    let sender = async move {
        while let Some(block) = content.next().await? {
            if blocks.send(block).await.is_err() {
                // The writer has failed, and returns the reason.
                return Ok(());
            }
        }
        // An empty block marks the end.
        let _ = blocks.send(Bytes::new()).await;
        Ok::<_, BackupError>(())
    };

    let (written, sent) = tokio::join!(writer, sender);
    sent.and(written)
}
