//! The folder of an archive, as the archiver uses it: lists, writes and removes files.
//!
//! A file gets its final name only after it is complete and durable. Files are removed only after
//! the file that replaces them was read and verified.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::catalog::{ArchiveFile, Catalog};
use super::plan::{ArchiveEvent, ArchivePlan, FullReason};
use crate::backup::partial_file::{PartialFile, summary_of};
use crate::backup::summary::BackupSummary;
use crate::backup::verify::verify_backup;
use crate::error::{Rejection, StorageFailure};
use crate::member::clock::now_millis;
use crate::member::messages::BackupInfo;
use crate::member::start_error::StartError;
use crate::mutation;
use crate::pki::BackupKey;
use crate::types::time::{from_seconds, to_seconds};
use crate::types::{ClusterId, Header, Revision};

/// Locked by the process that writes to the archive.
const LOCK: &str = "archive.lock";

/// The file that the next incremental backup continues.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ArchiveTail {
    pub(crate) entry: ArchiveFile,
    /// Its SHA-256.
    pub(crate) digest: Bytes,
}

/// The folder of an archive, locked by this process.
pub(crate) struct ArchiveFolder {
    pub(crate) folder: PathBuf,
    pub(crate) catalog: Catalog,
    /// The time of the last revision, in milliseconds since 1970. Times never decrease, even if
    /// clocks go back.
    dated: i64,
    /// The last full backup that was verified, and whether it is intact.
    checked: Option<(ArchiveFile, bool)>,
    /// The locked file; `None` once this value is dropped. The thread that writes changes holds the
    /// mutex.
    lock: Arc<Mutex<Option<File>>>,
}

/// Waits for a write in progress, and cancels one that has not begun. The next archiver would not
/// know of its file, and would archive the same revisions again.
impl Drop for ArchiveFolder {
    fn drop(&mut self) {
        if !mutation!(ArchiveWritesAfterStop) {
            *self.lock.lock() = None;
        }
    }
}

fn refused(folder: &Path, why: impl Into<String>) -> StartError {
    Rejection::invalid(format!("archive {}", folder.display()), why).into()
}

fn failed(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StartError {
    let file = path.display().to_string();
    move |error| {
        let next = "check the disk; the archiver retries automatically".into();
        StorageFailure { file, why: format!("{action} failed: {error}"), next }.into()
    }
}

fn sync(folder: &Path) -> Result<(), StartError> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed(folder, "syncing it"))
}

impl ArchiveFolder {
    pub(crate) fn open(folder: &Path) -> Result<Self, StartError> {
        if !folder.exists() {
            DirBuilder::new()
                .mode(0o700)
                .create(folder)
                .map_err(|error| refused(folder, format!("the directory can't be created: {error}")))?;
            let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty());
            sync(parent.unwrap_or(Path::new(".")))?;
        }
        let path = folder.join(LOCK);
        let lock = File::options().create(true).truncate(false).write(true).mode(0o600).open(&path);
        let lock = lock.map_err(|error| refused(folder, format!("{LOCK} can't be opened: {error}")))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(refused(folder, "another archiver is using it")),
            Err(TryLockError::Error(error)) => {
                return Err(refused(folder, format!("it can't be locked: {error}")));
            }
        }
        let mut archive = Self {
            folder: folder.to_owned(),
            catalog: Catalog::default(),
            dated: 0,
            checked: None,
            lock: Arc::new(Mutex::new(Some(lock))),
        };
        archive.reload()?;
        Ok(archive)
    }

    /// Reads the list of files again.
    pub(crate) fn reload(&mut self) -> Result<(), StartError> {
        self.catalog = Catalog::read(&self.folder).map_err(failed(&self.folder, "listing it"))?;
        let last = self.catalog.changes.iter().map(|changes| changes.made.saturating_mul(1000)).max();
        self.dated = self.dated.max(last.unwrap_or_default());
        Ok(())
    }

    pub(crate) fn now(&self) -> i64 {
        self.dated.max(now_millis())
    }

    /// The time to record for a revision that existed at `at`; never before that of the previous
    /// revision.
    pub(crate) fn date(&mut self, at: i64) -> i64 {
        self.dated = self.dated.max(at);
        self.dated
    }

    /// Reads and verifies `entry`, so that the next incremental backup can continue it.
    pub(crate) async fn tail(
        &self,
        entry: ArchiveFile,
        key: Option<&BackupKey>,
        cluster: ClusterId,
    ) -> Result<ArchiveTail, StartError> {
        let (file, key) = (Catalog::file(&self.folder, entry), key.cloned());
        let read = tokio::task::spawn_blocking(move || verify_backup(&file, key.as_ref()));
        let found = read.await.expect("reading a backup does not panic")?;
        if found.info.cluster != cluster {
            let why = format!(
                "it belongs to cluster {}, not to {cluster}; choose another directory",
                found.info.cluster
            );
            return Err(refused(&self.folder, why));
        }
        let said = ArchiveFile {
            to: found.info.revision,
            since: found.info.since,
            made: to_seconds(found.info.made),
        };
        if said != entry {
            let why = "its header does not match its name";
            return Err(StorageFailure::damaged(entry.name(), why).into());
        }
        Ok(ArchiveTail { entry, digest: found.digest })
    }

    /// Writes the pending changes to a file.
    pub(crate) async fn close(
        &mut self,
        tail: &mut ArchiveTail,
        (to, blocks): (Revision, Vec<Bytes>),
        (header, key): (&Header, Option<&BackupKey>),
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), StartError> {
        let info = BackupInfo {
            cluster: header.cluster,
            member: header.member,
            term: header.term,
            revision: to,
            since: tail.entry.to,
            // All later revisions get later times.
            made: from_seconds(self.dated / 1000),
            version: env!("CARGO_PKG_VERSION").into(),
            follows: tail.digest.clone(),
            ..BackupInfo::default()
        };
        let (folder, key, lock) = (self.folder.clone(), key.cloned(), self.lock.clone());
        let write = move || match *lock.lock() {
            Some(_) => write_changes(&folder, info, key.as_ref(), blocks),
            None => Err(refused(&folder, "the archiver has stopped")),
        };
        let (entry, backup) =
            tokio::task::spawn_blocking(write).await.expect("writing a file does not panic")?;
        self.catalog.add(entry);
        *tail = ArchiveTail { entry, digest: backup.digest.clone() };
        on_event(&ArchiveEvent::Changes { file: Catalog::file(&self.folder, entry), backup });
        Ok(())
    }

    /// Removes files that are older than the plan keeps, but only if the full backup that the
    /// archive then starts with is intact.
    pub(crate) async fn prune(
        &mut self,
        plan: &ArchivePlan,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), StartError> {
        let Some(keep) = plan.keep else { return Ok(()) };
        let since = self.now() / 1000 - i64::try_from(keep.as_secs()).unwrap_or(i64::MAX);
        let Some((kept, obsolete)) = self.catalog.obsolete(since) else { return Ok(()) };
        if self.checked.is_none_or(|(checked, _)| checked != kept) {
            let (file, key) = (Catalog::file(&self.folder, kept), plan.key.clone());
            let read = tokio::task::spawn_blocking(move || verify_backup(&file, key.as_ref()));
            let read = read.await.expect("reading a backup does not panic");
            self.checked = Some((kept, read.is_ok()));
            if let Err(error) = read {
                let why = format!("no old files are removed, because the backup to keep is damaged: {error}");
                on_event(&ArchiveEvent::Failed { why });
            }
        }
        if self.checked != Some((kept, true)) {
            return Ok(());
        }
        for entry in &obsolete {
            let file = Catalog::file(&self.folder, *entry);
            fs::remove_file(&file).map_err(failed(&file, "removing it"))?;
            self.catalog.remove(*entry);
            crate::crash_point!(ArchivePruning);
        }
        sync(&self.folder)?;
        on_event(&ArchiveEvent::Removed { files: obsolete.len(), from: kept.to });
        Ok(())
    }

    /// Gives a full backup its final name, which depends on its content.
    pub(crate) fn name_full(
        &mut self,
        (part, backup): (PartialFile, BackupSummary),
        reason: FullReason,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<ArchiveTail, StartError> {
        let entry = ArchiveFile { to: backup.info.revision, since: 0, made: to_seconds(backup.info.made) };
        part.named(Catalog::file(&self.folder, entry)).finish(true)?;
        crate::crash_point!(ArchiveFullNamed);
        self.catalog.add(entry);
        let digest = backup.digest.clone();
        on_event(&ArchiveEvent::Full { file: Catalog::file(&self.folder, entry), backup, reason });
        Ok(ArchiveTail { entry, digest })
    }

    /// Whether a full backup is due and there are new revisions.
    pub(crate) fn full_is_due(&self, plan: &ArchivePlan, revision: Revision) -> bool {
        let now = self.now() / 1000;
        let every = i64::try_from(plan.full_every.as_secs()).unwrap_or(i64::MAX);
        let newest = self.catalog.newest_full();
        newest.is_none_or(|full| full.to < revision && now >= full.made.saturating_add(every))
    }
}

/// Creates a file under a temporary name. Errors are reported as storage errors, so that they are
/// retried.
pub(crate) fn create_partial_file(folder: &Path, name: &str) -> Result<PartialFile, StartError> {
    PartialFile::create(&folder.join(name), true).map_err(|error| match error {
        StartError::Rejected(rejection) => {
            let next =
                "free some disk space, or check the directory; the archiver retries automatically".into();
            StorageFailure { file: folder.display().to_string(), why: rejection.to_string(), next }.into()
        }
        other => other,
    })
}

/// Writes an incremental backup. It gets its final name after it is complete and durable.
fn write_changes(
    folder: &Path,
    info: BackupInfo,
    key: Option<&BackupKey>,
    blocks: impl IntoIterator<Item = Bytes>,
) -> Result<(ArchiveFile, BackupSummary), StartError> {
    let entry = ArchiveFile { to: info.revision, since: info.since, made: to_seconds(info.made) };
    let file = Catalog::file(folder, entry);
    let part = create_partial_file(folder, "changes")?;
    crate::crash_point!(ArchiveChangesBegun);
    if mutation!(ArchiveRenamesEarly) {
        let _ = fs::rename(folder.join("changes.part"), &file);
    }
    let (part, written) = part.write(&info, key, blocks.into_iter().chain([Bytes::new()]))?;
    crate::crash_point!(ArchiveChangesWritten);
    if !mutation!(ArchiveRenamesEarly) {
        part.named(file).finish(true)?;
    }
    crate::crash_point!(ArchiveChangesNamed);
    Ok((entry, summary_of(info, key, written)))
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    /// Whether an interrupted write leaves no file that looks complete.
    fn interrupted_write_leaves_no_file() -> bool {
        let folder = tempfile::tempdir().unwrap();
        let info = BackupInfo { since: 1, revision: 2, ..BackupInfo::default() };
        let blocks = (0..2).map(|number| {
            assert!(number == 0, "the write is interrupted here");
            Bytes::from(vec![0; 1 << 20])
        });
        let ended = catch_unwind(AssertUnwindSafe(|| write_changes(folder.path(), info, None, blocks)));
        assert!(ended.is_err());
        Catalog::read(folder.path()).unwrap().is_empty()
    }

    #[test]
    fn incomplete_files_have_no_final_name() {
        assert!(interrupted_write_leaves_no_file());
    }

    #[cfg(feature = "sim")]
    #[test]
    fn mutation_archive_renames_early_is_detected() {
        use crate::mutation::{Mutation, with};
        assert!(!with(Some(Mutation::ArchiveRenamesEarly), interrupted_write_leaves_no_file));
    }

    /// Whether a write that still waits for a thread is cancelled when the archiver is dropped.
    fn dropped_archiver_writes_no_file() -> bool {
        let folder = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            let mut archive = ArchiveFolder::open(folder.path()).unwrap();
            let entry = ArchiveFile { to: 1, since: 0, made: 0 };
            let mut tail = ArchiveTail { entry, digest: Bytes::new() };
            let (header, mut on_event) = (Header::default(), |_: &ArchiveEvent| ());
            let changes = (2, vec![Bytes::from("change")]);
            tokio::select! {
                biased;
                _ = archive.close(&mut tail, changes, (&header, None), &mut on_event) => unreachable!(),
                () = std::future::ready(()) => {}
            }
            drop((archive, release));
            // The only thread runs its tasks in order.
            tokio::task::spawn_blocking(|| ()).await.unwrap();
        });
        Catalog::read(folder.path()).unwrap().is_empty()
    }

    #[test]
    fn a_dropped_archiver_writes_no_file() {
        assert!(dropped_archiver_writes_no_file());
    }

    #[cfg(feature = "sim")]
    #[test]
    fn mutation_archive_writes_after_stop_is_detected() {
        use crate::mutation::{Mutation, with};
        assert!(!with(Some(Mutation::ArchiveWritesAfterStop), dropped_archiver_writes_no_file));
    }
}
