//! The directory or prefix of an archive, as the archiver uses it: lists, writes and removes files.
//!
//! A file gets its final name only after it is complete and durable. Files are removed only after
//! the file that replaces them was read and verified.
//!
//! A directory is protected by a lock. Object storage has no lock that would stop a paused archiver
//! from writing later, so archivers there are made unable to harm each other instead: each backup
//! has a unique name, and all archivers agree on which files are obsolete.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::Position;
use raft_kv_types::ClusterId;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::time::{from_millis, to_millis};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::alive::{self, Listing};
use super::catalog::{ArchiveFile, Catalog};
use super::plan::{ArchiveEvent, ArchivePlan, FullReason};
use crate::backup::clocks::check_past;
use crate::backup::incremental::ArchiveEnd;
use crate::backup::location::{ALIVE, Location, blocking, sync_parent};
use crate::backup::partial_file::PartialFile;
use crate::backup::summary::BackupSummary;
use crate::backup::verify::verify_backup;
use crate::error::BackupError;

/// Locked by the process that writes to the archive.
const LOCK: &str = "archive.lock";
/// Pause after old files could not be removed.
const PRUNE_PAUSE: Duration = Duration::from_secs(60);

/// The file that the next incremental backup continues.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ArchiveTail {
    pub(crate) entry: ArchiveFile,
    /// Its SHA-256.
    pub(crate) digest: Bytes,
}

/// A full backup that is complete, but does not have its final name yet.
pub(crate) struct WrittenFull {
    pub(crate) part: PartialFile,
    pub(crate) entry: ArchiveFile,
    pub(crate) backup: BackupSummary,
}

/// An archive that this process writes to.
pub(crate) struct ArchiveDir {
    pub(crate) dir: Location,
    pub(crate) catalog: Catalog,
    /// The time up to which the archive contains all changes, in milliseconds since 1970. No later
    /// change gets an earlier time, even if the clocks go back.
    pub(crate) dated: i64,
    /// The last time that a member has confirmed, in the same unit, and when it did so.
    clock_start: i64,
    clock_set_at: Instant,
    /// The full backup that is being verified, so that older files can be removed.
    check: Option<(ArchiveFile, JoinHandle<Result<BackupSummary, BackupError>>)>,
    /// The last full backup that was found to be damaged.
    damaged: Option<ArchiveFile>,
    /// No files are removed before this time.
    prune_after: Instant,
    /// For a directory, the locked file, which is taken when this value is dropped. A thread that
    /// changes the directory holds the mutex.
    lock: Option<Arc<Mutex<Option<File>>>>,
}

/// Waits for a write in progress, and cancels a write that has not begun. Otherwise, the next
/// archiver would not know about that file, and would archive the same revisions again.
impl Drop for ArchiveDir {
    fn drop(&mut self) {
        if let Some(lock) = &self.lock {
            *lock.lock() = None;
        }
    }
}

fn refused(dir: impl Into<Location>, why: impl Into<String>) -> BackupError {
    Rejection::invalid(format!("archive {}", dir.into()), why).into()
}

/// Creates the directory if it is missing, and locks it.
fn lock_dir(dir: &Path) -> Result<File, BackupError> {
    if !dir.exists() {
        DirBuilder::new()
            .mode(0o700)
            .create(dir)
            .map_err(|error| refused(dir, format!("the directory can't be created: {error}")))?;
        sync_parent(dir)?;
    }

    let path = dir.join(LOCK);
    let lock = File::options().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let lock = lock.map_err(|error| refused(dir, format!("{LOCK} can't be opened: {error}")))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(refused(dir, "another archiver is using it")),
        Err(TryLockError::Error(error)) => {
            Err(refused(dir, format!("it can't be locked: {error}")))
        }
    }
}

/// Fails if `dir` no longer leads to the directory in which `lock` was taken. After its file system
/// has been unmounted, for example, the path leads to the empty directory below the mount point.
fn check_lock(dir: &Location, lock: &File) -> Result<(), BackupError> {
    let Location::Path(path) = dir else { return Ok(()) };
    let identity = |file: std::fs::Metadata| (file.dev(), file.ino());

    let is_replaced = match (path.join(LOCK).metadata(), lock.metadata()) {
        (Ok(current), Ok(locked)) => identity(current) != identity(locked),
        (Err(error), _) => error.kind() == ErrorKind::NotFound,
        // Other errors may be temporary. The access that follows reports them, and is retried.
        (Ok(_), Err(_)) => false,
    };
    if is_replaced {
        let why = format!(
            "{LOCK} has disappeared, so the directory may have been unmounted or replaced; check \
             the directory, then start the archiver again"
        );
        return Err(refused(dir, why));
    }
    Ok(())
}

impl ArchiveDir {
    /// Opens the archive for writing. Call [`reload`](Self::reload) next.
    pub(crate) fn open(dir: Location) -> Result<Self, BackupError> {
        let lock = match &dir {
            Location::Path(path) => Some(Arc::new(Mutex::new(Some(lock_dir(path)?)))),
            #[cfg(feature = "cloud-storage")]
            Location::Object(_) => None,
            Location::Stream(_) => return Err(dir.not_an_archive()),
        };
        Ok(Self {
            dir,
            catalog: Catalog::default(),
            dated: 0,
            clock_start: 0,
            clock_set_at: Instant::now(),
            check: None,
            damaged: None,
            prune_after: Instant::now(),
            lock,
        })
    }

    /// Runs `access` on another thread, provided that this archiver still holds the lock.
    async fn with_lock<T: Send + 'static>(
        &self,
        access: impl FnOnce(&Location) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let dir = self.dir.clone();
        let lock = self.lock.clone();
        blocking(move || {
            let guard = lock.as_ref().map(|lock| lock.lock());
            match guard.as_deref() {
                Some(Some(file)) => check_lock(&dir, file)?,
                Some(None) => return Err(refused(dir, "the archiver has stopped")),
                None => {}
            }
            access(&dir)
        })
        .await
    }

    fn verify(
        &self,
        entry: ArchiveFile,
        key: Option<&BackupKey>,
    ) -> impl Future<Output = Result<BackupSummary, BackupError>> + use<> {
        let file = Catalog::file(&self.dir, entry);
        let key = key.cloned();
        blocking(move || verify_backup(file, key.as_ref()))
    }

    /// Reads the list of files again.
    pub(crate) async fn reload(&mut self) -> Result<(), BackupError> {
        let listed = self.with_lock(Catalog::read).await?;
        if listed.last() < self.catalog.last() {
            // Files were removed, so their changes are archived again with their original times.
            self.dated = 0;
        }

        self.catalog = listed;
        let last =
            self.catalog.changes.iter().map(|changes| changes.made.saturating_mul(1000)).max();
        self.dated = self.dated.max(last.unwrap_or_default());
        Ok(())
    }

    /// Fails if a file that a restore of `written` would read has disappeared. Listing a bucket is
    /// slow, so the returned future lets the archiver continue in the meantime.
    pub(crate) fn check_files(
        &self,
        written: Position,
    ) -> impl Future<Output = Result<(), BackupError>> + use<> {
        let dir = self.dir.clone();
        let full = self.catalog.newest_full();
        blocking(move || {
            let listed = Catalog::read(&dir)?;
            let why = match listed.broken_after(written) {
                _ if listed.newest_full() < full => "its newest full backup was removed".into(),
                Some(after) => {
                    format!("files with the changes after revision {after} were removed")
                }
                None => return Ok(()),
            };

            let next = "find out what removes them; the archiver writes them again, or makes a full \
                 backup";
            Err(StorageFailure::new(dir.to_string(), why, next).into())
        })
    }

    /// The current time in milliseconds since 1970. A jump of the system clock does not change it.
    pub(crate) fn now(&self) -> i64 {
        self.dated.max(self.clock_start + self.clock_set_at.elapsed().as_millis() as i64)
    }

    /// Sets the clock to a time that a member has confirmed.
    ///
    /// # Errors
    /// The archive already contains later times.
    pub(crate) fn set_clock(&mut self, now: i64) -> Result<(), BackupError> {
        let next = "correct the clocks; if they were wrong when the earlier files were written, start a \
             new archive";
        // After an error, only the times of the files with changes remain.
        check_past(self.dated, now, next).inspect_err(|_| self.dated = 0)?;
        self.clock_start = now;
        self.clock_set_at = Instant::now();
        Ok(())
    }

    /// Returns why the end of the archive is lost, if it is.
    pub(crate) async fn lost_end(
        &self,
        key: Option<&BackupKey>,
    ) -> Result<Option<String>, BackupError> {
        let dir = self.dir.clone();
        let key = key.cloned();
        let Listing { catalog, end, .. } =
            blocking(move || Listing::read(&dir, key.as_ref())).await?;
        Ok(if catalog.is_empty() { None } else { end.err() })
    }

    /// Records that the archive ends where `last` ends, and that nothing else had changed by its
    /// time.
    pub(crate) async fn record_alive(
        &mut self,
        last: BackupInfo,
        key: Option<&BackupKey>,
    ) -> Result<(), BackupError> {
        self.dated = self.dated.max(to_millis(last.made));
        let key = key.cloned();
        self.with_lock(move |dir| {
            alive::write(create_partial_file(dir, ALIVE)?, last, None, key.as_ref())
        })
        .await
    }

    /// Records why the archive ends. The record remains until an archiver has archived what came
    /// after.
    pub(crate) async fn record_end(
        &self,
        why: ArchiveEnd,
        key: Option<&BackupKey>,
    ) -> Result<(), BackupError> {
        let key = key.cloned();
        self.with_lock(move |dir| {
            // Without a recorded end, the archive is empty, or a restore needs a decision anyway.
            let Listing { end: Ok(last), ended, .. } = Listing::read(dir, key.as_ref())? else {
                return Ok(());
            };

            if ended == Some(why) || ended == Some(ArchiveEnd::KeyCompromise) {
                return Ok(());
            }
            alive::write(create_partial_file(dir, ALIVE)?, last, Some(why), key.as_ref())
        })
        .await
    }

    /// Reads and verifies `entry`, so that the next incremental backup can continue it.
    pub(crate) async fn tail(
        &self,
        entry: ArchiveFile,
        key: Option<&BackupKey>,
        cluster: ClusterId,
    ) -> Result<ArchiveTail, BackupError> {
        let report = self.verify(entry, key).await?;
        if report.info.cluster != cluster {
            let why = format!(
                "it belongs to cluster {}, not to {cluster}; choose another location",
                report.info.cluster
            );
            return Err(refused(&self.dir, why));
        }

        if ArchiveFile::of(&report.info, entry.tag) != entry {
            let why = "its header does not match its name";
            return Err(StorageFailure::damaged(entry.name(), why).into());
        }
        Ok(ArchiveTail { entry, digest: report.digest })
    }

    /// Writes the next file with changes.
    pub(crate) async fn close(
        &mut self,
        tail: &mut ArchiveTail,
        (info, blocks): (BackupInfo, Vec<Bytes>),
        key: Option<&BackupKey>,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), BackupError> {
        let info = BackupInfo { follows: tail.digest.clone(), ..info };
        let owned = key.cloned();
        let (entry, backup) =
            self.with_lock(move |dir| write_changes(dir, info, owned.as_ref(), blocks)).await?;

        self.catalog.add(entry);
        *tail = ArchiveTail { entry, digest: backup.digest.clone() };
        self.record_alive(BackupInfo { follows: tail.digest.clone(), ..backup.info.clone() }, key)
            .await?;
        on_event(&ArchiveEvent::Changes { file: Catalog::file(&self.dir, entry), backup });
        Ok(())
    }

    /// Removes files that are older than the plan keeps, but only if the full backup that the
    /// archive then starts with is intact. That is verified in the background, so this must be
    /// called regularly. A failure is only reported, because it must not stop the archiving.
    pub(crate) async fn prune(
        &mut self,
        plan: &ArchivePlan,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) {
        if self.prune_after <= Instant::now()
            && let Err(error) = self.try_prune(plan, on_event).await
        {
            self.prune_after = Instant::now() + PRUNE_PAUSE;
            on_event(&ArchiveEvent::Failed { why: format!("no old files are removed: {error}") });
            // Another archiver may have removed the backup to keep.
            let _ = self.reload().await;
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a later call collects the result")]
    async fn try_prune(
        &mut self,
        plan: &ArchivePlan,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), BackupError> {
        let Some(keep) = plan.keep else { return Ok(()) };
        let Some((kept, check)) = self.check.take_if(|(_, check)| check.is_finished()) else {
            let since = self.now() / 1000 - i64::try_from(keep.as_secs()).unwrap_or(i64::MAX);
            let kept = self.catalog.obsolete(since).map(|(kept, _)| kept);
            if let Some(kept) =
                kept.filter(|kept| self.check.is_none() && self.damaged != Some(*kept))
            {
                self.check = Some((kept, tokio::spawn(self.verify(kept, plan.key.as_ref()))));
            }
            return Ok(());
        };

        if let Err(error) = check.await.expect("reading a backup does not panic") {
            self.damaged =
                matches!(error, BackupError::Damaged(_) | BackupError::Storage(_)).then_some(kept);
            return Err(error);
        }

        // Listing a bucket is slow, so look for the files of other archivers only now.
        self.reload().await?;
        let found = self.catalog.obsolete(kept.made).filter(|(first, _)| *first == kept);
        let Some((_, obsolete)) = found else { return Ok(()) };

        // The full backups go first, so that none is left without the changes after it.
        let (fulls, changes): (Vec<_>, Vec<_>) =
            obsolete.iter().copied().partition(|entry| entry.is_full());
        self.remove(fulls).await?;
        self.remove(changes).await?;
        on_event(&ArchiveEvent::Removed { files: obsolete.len(), from: kept.to.revision });
        Ok(())
    }

    async fn remove(&mut self, entries: Vec<ArchiveFile>) -> Result<(), BackupError> {
        let names: Vec<String> = entries.iter().map(|entry| entry.name()).collect();
        self.with_lock(move |dir| dir.remove(&names)).await?;
        for entry in entries {
            self.catalog.remove(entry);
        }
        Ok(())
    }

    /// Gives a full backup its final name.
    pub(crate) async fn name_full(
        &mut self,
        WrittenFull { part, entry, backup }: WrittenFull,
        (reason, key): (FullReason, Option<&BackupKey>),
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<ArchiveTail, BackupError> {
        // The time of a full backup is rounded up, and the changes after it must not inherit that
        // time.
        let last = BackupInfo {
            made: from_millis(self.dated),
            follows: backup.digest.clone(),
            ..backup.info.clone()
        };
        if reason == FullReason::First {
            // A crash must never leave backups without this file, because its absence means that
            // files were removed.
            self.record_alive(BackupInfo { revision: 1, index: 0, ..last.clone() }, key).await?;
        }

        self.with_lock(|_| part.finish()).await?;
        raft_kv_types::crash_point!(ArchiveFullNamed);
        self.catalog.add(entry);
        if reason == FullReason::First {
            // An archiver of another cluster, or with another key, may have found the prefix empty
            // too.
            self.reload().await?;
            if let Some(other) = self.catalog.fulls.iter().copied().find(|other| *other != entry)
                && let Err(error @ BackupError::Rejected(_)) =
                    self.tail(other, key, backup.info.cluster).await
            {
                self.remove(vec![entry]).await?;
                return Err(error);
            }
        }

        // After a scheduled full backup, the recorded end is already further ahead.
        if reason != FullReason::Due {
            self.record_alive(last, key).await?;
        }

        let digest = backup.digest.clone();
        on_event(&ArchiveEvent::Full { file: Catalog::file(&self.dir, entry), backup, reason });
        Ok(ArchiveTail { entry, digest })
    }

    /// Whether a full backup is due, and there have been changes between the last full backup and
    /// `reached`.
    pub(crate) async fn full_is_due(
        &mut self,
        plan: &ArchivePlan,
        reached: Position,
    ) -> Result<bool, BackupError> {
        let now = self.now() / 1000;
        let every = i64::try_from(plan.full_every.as_secs()).unwrap_or(i64::MAX);
        let is_due = |catalog: &Catalog| {
            let newest = catalog.newest_full();
            newest.is_none_or(|full| full.to < reached && now >= full.made.saturating_add(every))
        };

        // Another archiver may have made it.
        if is_due(&self.catalog) {
            self.reload().await?;
        }
        Ok(is_due(&self.catalog))
    }
}

/// Creates a file under a temporary name. Errors are reported as storage errors, so that they are
/// retried.
pub(crate) fn create_partial_file(dir: &Location, name: &str) -> Result<PartialFile, BackupError> {
    PartialFile::create(dir.join(name), true).map_err(|error| match error {
        BackupError::Rejected(rejection) => {
            let next = "check the directory's permissions and free space; the archiver retries \
                        automatically";
            StorageFailure::new(dir.to_string(), rejection.to_string(), next).into()
        }
        other => other,
    })
}

/// Writes an incremental backup. It gets its final name after it is complete and durable.
fn write_changes(
    dir: &Location,
    info: BackupInfo,
    key: Option<&BackupKey>,
    blocks: impl IntoIterator<Item = Bytes>,
) -> Result<(ArchiveFile, BackupSummary), BackupError> {
    let entry = ArchiveFile::new_in(dir, &info);
    let part = create_partial_file(dir, "changes")?.named(Catalog::file(dir, entry));
    raft_kv_types::crash_point!(ArchiveChangesBegun);
    let (part, backup) = part.write(info, key, blocks.into_iter().chain([Bytes::new()]))?;
    raft_kv_types::crash_point!(ArchiveChangesWritten);
    part.finish()?;
    raft_kv_types::crash_point!(ArchiveChangesNamed);
    Ok((entry, backup))
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    /// Whether an interrupted write leaves no file that looks complete.
    #[test]
    fn incomplete_files_have_no_final_name() {
        let temp_dir = tempfile::tempdir().unwrap();
        let info = BackupInfo { since: 1, revision: 2, ..Default::default() };
        let blocks = (0..2).map(|number| {
            assert!(number == 0, "the write is interrupted here");
            Bytes::from(vec![0; 1 << 20])
        });
        let ended = catch_unwind(AssertUnwindSafe(|| {
            write_changes(&temp_dir.path().into(), info, None, blocks)
        }));
        assert!(ended.is_err());
        assert!(Catalog::read(&temp_dir.path().into()).unwrap().is_empty());
    }

    #[tokio::test]
    async fn an_archiver_does_not_write_to_a_directory_that_has_replaced_its_own() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("archive");
        let mut archive = ArchiveDir::open(path.as_path().into()).unwrap();

        // To the archiver, this looks like an unmounted file system.
        std::fs::rename(&path, parent.path().join("elsewhere")).unwrap();
        std::fs::create_dir(&path).unwrap();

        let error = archive.record_alive(BackupInfo::default(), None).await.unwrap_err();
        assert!(error.to_string().contains("unmounted"), "{error}");
        assert!(archive.reload().await.is_err());
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
    }

    /// Whether a write that still waits for a thread is cancelled when the archiver is dropped.
    #[test]
    fn a_dropped_archiver_writes_no_file() {
        let temp_dir = tempfile::tempdir().unwrap();
        let runtime =
            tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();

        runtime.block_on(async {
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());

            let mut archive = ArchiveDir::open(temp_dir.path().into()).unwrap();
            let entry = ArchiveFile::of(&BackupInfo { revision: 1, ..Default::default() }, None);
            let mut tail = ArchiveTail { entry, digest: Bytes::new() };
            let mut on_event = |_: &ArchiveEvent| ();
            let changes = (
                BackupInfo { since: 1, revision: 2, ..Default::default() },
                vec![Bytes::from("change")],
            );

            tokio::select! {
                biased;
                _ = archive.close(&mut tail, changes, None, &mut on_event) => unreachable!(),
                () = std::future::ready(()) => {}
            }

            drop((archive, release));
            // The only thread runs its tasks in order.
            tokio::task::spawn_blocking(|| ()).await.unwrap();
        });

        assert!(Catalog::read(&temp_dir.path().into()).unwrap().is_empty());
    }
}

#[cfg(test)]
#[cfg(feature = "cloud-storage")]
mod object_tests {
    use super::*;

    /// An empty bucket. The runtime serves its requests.
    fn bucket(runtime: &tokio::runtime::Runtime) -> Location {
        let _entered = runtime.enter();
        let store = Arc::new(object_store::memory::InMemory::new());
        Location::Object(crate::backups::ObjectLocation::new(
            store,
            "archive".into(),
            "memory:///archive",
        ))
    }

    /// Whether two archivers keep their files if they write the same revisions in the same second.
    fn equal_files_do_not_replace_each_other() -> bool {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (bucket, key) = (bucket(&runtime), BackupKey::generate());
        let info = BackupInfo { since: 1, revision: 2, ..Default::default() };
        for _ in 0..2 {
            write_changes(&bucket, info.clone(), Some(&key), []).unwrap();
        }
        Catalog::read(&bucket).unwrap().changes.len() == 2
    }

    fn nothing_is_uploaded_without_a_key() -> bool {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let bucket = bucket(&runtime);
        let info = BackupInfo { since: 1, revision: 2, ..Default::default() };
        write_changes(&bucket, info, None, []).is_err() && bucket.list().unwrap().is_empty()
    }

    #[test]
    fn objects_are_encrypted_and_never_replaced() {
        assert!(equal_files_do_not_replace_each_other());
        assert!(nothing_is_uploaded_without_a_key());
    }
}
