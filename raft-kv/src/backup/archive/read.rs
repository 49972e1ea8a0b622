//! Reads an archive: verifies all of it, or selects the files for a restore. Changes nothing, and
//! can run while the archiver is running.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_formats::messages::{BackupInfo, KeyedContent};
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::Position;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::{from_seconds, serialize_seconds};
use raft_kv_types::{ClusterId, Revision};
use serde::Serialize;

use super::alive::Listing;
use super::catalog::{ArchiveFile, Catalog, RestoreFiles, missing_file};
use crate::backup::incremental::{ArchiveEnd, RestoreTo, time_text};
use crate::backup::location::{Location, blocking};
use crate::backup::summary::{self, BackupSummary};
use crate::backup::verify::verify_backup;
use crate::error::BackupError;

/// Summary of an undamaged archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct ArchiveSummary {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Number of full backups.
    #[serde(rename = "full_backups")]
    pub fulls: u64,
    /// Number of incremental backups.
    pub changes: u64,
    /// Size of all files in bytes.
    pub file_bytes: u64,
    /// The first revision that can be restored.
    #[serde(rename = "from_revision")]
    pub from: Revision,
    /// The last revision that can be restored.
    #[serde(rename = "revision")]
    pub to: Revision,
    /// The time of the first revision.
    #[serde(serialize_with = "serialize_seconds")]
    pub begins: SystemTime,
    /// The last time that can be restored.
    #[serde(serialize_with = "serialize_seconds")]
    pub ends: SystemTime,
    /// Ranges in which no revision can be restored.
    pub gaps: Vec<ArchiveGap>,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// The content of its newest state that can only be restored from an encrypted archive.
    pub needs_key: KeyedContent,
    /// Set if the cluster no longer accepts the archiver. The archive then lacks later revocations,
    /// so a restore is rejected until its plan says how to handle them.
    pub ended: Option<ArchiveEnd>,
}

/// Revisions that are missing in an archive, because they were compacted before they were archived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct ArchiveGap {
    /// The last revision before the gap.
    pub after: Revision,
    /// Its time.
    #[serde(serialize_with = "serialize_seconds")]
    pub after_made: SystemTime,
    /// The first revision after the gap.
    pub before: Revision,
    /// Its time.
    #[serde(serialize_with = "serialize_seconds")]
    pub before_made: SystemTime,
}

/// A period to which an archive can be restored, according to the names of its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct ArchivePeriod {
    /// The first revision that can be restored.
    #[serde(rename = "from_revision")]
    pub from: Revision,
    /// The last revision that can be restored.
    #[serde(rename = "revision")]
    pub to: Revision,
    /// The time of the first revision.
    #[serde(serialize_with = "serialize_seconds")]
    pub begins: SystemTime,
    /// The time of the period's last file. If nothing has changed since, later times can be
    /// restored too.
    #[serde(serialize_with = "serialize_seconds")]
    pub ends: SystemTime,
}

/// Returns the periods that the archive in `dir` covers, oldest first. There is more than one only
/// if the archive has gaps.
///
/// This only lists the files, so it is quick and needs no key, but it cannot notice damage. Use
/// [`verify_archive`] for that. It blocks, so async code must call it with `spawn_blocking`.
///
/// # Errors
/// [`BackupError::Rejected`] if the directory contains no full backup.
/// [`BackupError::ObjectStorage`] if the object storage fails.
pub fn list_archive(dir: impl Into<Location>) -> Result<Vec<ArchivePeriod>, BackupError> {
    let dir = &dir.into();
    let catalog = Catalog::read(dir).map_err(|error| refuse_unreadable(dir, error))?;
    if catalog.fulls.is_empty() {
        return Err(refused(dir, "no archive with a full backup was found there"));
    }

    let period = |(first, last): (ArchiveFile, ArchiveFile)| ArchivePeriod {
        from: first.to.revision,
        to: last.to.revision,
        begins: from_seconds(first.made),
        ends: from_seconds(last.made.max(first.made)),
    };
    Ok(catalog.periods().into_iter().map(period).collect())
}

fn refused(dir: &Location, why: impl Into<String>) -> BackupError {
    Rejection::invalid(format!("archive {dir}"), why).into()
}

/// A directory that cannot be listed is a wrong argument, rather than a failure of a member's disk.
fn refuse_unreadable(dir: &Location, error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged(failed) | BackupError::Storage(failed) => refused(dir, failed.why),
        other => other,
    }
}

fn read(dir: &Location, key: Option<&BackupKey>) -> Result<Listing, BackupError> {
    let listing = Listing::read(dir, key).map_err(|error| refuse_unreadable(dir, error))?;
    if listing.catalog.is_empty() {
        return Err(refused(dir, "no backup and no archive was found there"));
    }
    Ok(listing)
}

/// The failure for an archive whose files end too early, at `revision` and `time`.
pub(crate) fn shortened(
    dir: &Location,
    why: &str,
    (revision, time): (Revision, i64),
) -> BackupError {
    let next = format!(
        "get the files from another copy, or restart the archiver; to restore what is left, use \
         at most {restore_to} {revision} or {restore_to} {}, or a point from a later full backup \
         on",
        time_text(time),
        restore_to = Advice::RestoreTo
    );
    summary::damaged(dir, format!("the archive was shortened: {why}"), next)
}

fn damaged(dir: &Location, entry: ArchiveFile, why: impl std::fmt::Display) -> BackupError {
    let next = "revisions before this file and after the next full backup can still be restored; \
                if this is the last file, restart the archiver to make a full backup";
    summary::damaged(&Catalog::file(dir, entry), format!("the archive is damaged: {why}"), next)
}

/// The error for an archive whose end can be restored, but whose files before `last` do not all
/// continue each other. It persists as long as the archive has a full backup that promises these
/// changes.
fn interrupted(
    dir: &Location,
    catalog: &Catalog,
    breaks: &[String],
    last: Position,
) -> BackupError {
    let mut why = format!("the archive was shortened: {}", breaks.join("; "));
    for (after, before) in catalog.gaps() {
        why += &format!(
            "; nothing can be restored between revision {} of {} and revision {} of {}",
            after.to.revision,
            time_text(after.made * 1000),
            before.to.revision,
            time_text(before.made * 1000)
        );
    }

    why += "; all other files are valid, and the end can be restored";
    let full = catalog.fulls.iter().find(|full| full.to >= last);
    let full = full.map_or("the next one".into(), |full| full.name());
    let next = format!(
        "get the files from another copy; or, when you no longer need to restore earlier times, \
         remove the full backups before {full}"
    );
    summary::damaged(dir, why, next)
}

/// Reads and verifies every file of the archive in `dir`, and checks that none is missing
/// between them or at the end. Changes nothing. The archiver may run and remove files at the same
/// time. It blocks, so async code must call it with `spawn_blocking`.
///
/// # Errors
/// [`BackupError::Rejected`] if the directory is not an archive, or if the key is missing or wrong.
/// [`BackupError::Damaged`] for the first file that is damaged, or else for the files that are
/// missing or replaced. [`BackupError::ObjectStorage`] if the object storage fails.
pub fn verify_archive(
    dir: impl Into<Location>,
    key: Option<&BackupKey>,
) -> Result<ArchiveSummary, BackupError> {
    let dir = &dir.into();
    loop {
        let listing = read(dir, key)?;
        let report = verified(dir, &listing, key);
        // Repeat if the archiver has removed files in the meantime.
        if report.is_ok() || !listing.catalog.lacks(&Catalog::read(dir)?) {
            return report;
        }
    }
}

/// Verifies the files of an archive one by one, and collects what they have in common.
struct FileVerifier<'a> {
    dir: &'a Location,
    key: Option<&'a BackupKey>,
    /// The cluster of the first file.
    cluster: Option<ClusterId>,
    file_bytes: u64,
    /// The end of the newest file, and what needs a key there.
    newest: Position,
    needs_key: KeyedContent,
}

impl<'a> FileVerifier<'a> {
    fn new(dir: &'a Location, key: Option<&'a BackupKey>) -> Self {
        Self {
            dir,
            key,
            cluster: None,
            file_bytes: 0,
            newest: Position::default(),
            needs_key: KeyedContent::default(),
        }
    }

    fn verify(&mut self, entry: ArchiveFile) -> Result<BackupSummary, BackupError> {
        let report = verify_backup(Catalog::file(self.dir, entry), self.key)?;
        let info = &report.info;
        if ArchiveFile::of(info, entry.tag) != entry {
            return Err(damaged(self.dir, entry, "its header does not match its name"));
        }
        let cluster = *self.cluster.get_or_insert(info.cluster);
        if info.cluster != cluster {
            let why = format!("it belongs to another cluster, {}", info.cluster);
            return Err(damaged(self.dir, entry, why));
        }

        self.file_bytes += report.file_bytes;
        if entry.to >= self.newest {
            self.newest = entry.to;
            self.needs_key = info.needs_key;
        }
        Ok(report)
    }
}

/// The digests of files by their ends. Several files can end at the same position.
type DigestsByEnd = BTreeMap<Position, Vec<Bytes>>;

/// Returns a reason if the incremental backup `entry` continues none of the `earlier` files.
/// `follows` is the digest that it names as its predecessor.
fn break_before(entry: ArchiveFile, follows: &Bytes, earlier: &DigestsByEnd) -> Option<String> {
    match earlier.range(..=entry.since).next_back() {
        Some((last, _)) if *last < entry.since => Some(missing_file(*last, entry.since)),
        Some((_, digests)) if digests.contains(follows) => None,
        _ => Some(format!(
            "{} does not continue the previous file, which is missing or was replaced",
            entry.name()
        )),
    }
}

fn verified(
    dir: &Location,
    Listing { catalog, end, ended }: &Listing,
    key: Option<&BackupKey>,
) -> Result<ArchiveSummary, BackupError> {
    let Some(first) = catalog.fulls.first().copied() else {
        let why = "it contains no full backup, and incremental backups alone can't be restored";
        return Err(refused(dir, why));
    };

    let mut files = FileVerifier::new(dir, key);
    let mut digests = DigestsByEnd::new();
    for &entry in &catalog.fulls {
        let report = files.verify(entry)?;
        digests.entry(entry.to).or_default().push(report.digest);
    }

    let mut breaks = Vec::new();
    let mut last_break = None::<Position>;
    for &entry in &catalog.changes {
        let report = files.verify(entry)?;
        // The files that lead to the first full backup were removed as obsolete.
        let needs_predecessor = entry.since > first.to;
        if needs_predecessor && let Some(why) = break_before(entry, &report.info.follows, &digests)
        {
            breaks.push(why);
            last_break = last_break.max(Some(entry.since));
        }
        digests.entry(entry.to).or_default().push(report.digest);
    }

    // A missing end comes first, because the error for a break says that the end can be restored.
    let newest = catalog.newest_full().unwrap_or(first);
    let alive = end.as_ref().map_err(|why| shortened(dir, why, catalog.reach(newest)))?;
    if let Some(last) = last_break {
        return Err(interrupted(dir, catalog, &breaks, last));
    }

    let last = catalog.changes.last().max(catalog.fulls.last()).copied().unwrap_or(first);
    let gap = |(after, before): (ArchiveFile, ArchiveFile)| ArchiveGap {
        after: after.to.revision,
        after_made: from_seconds(after.made),
        before: before.to.revision,
        before_made: from_seconds(before.made),
    };
    Ok(ArchiveSummary {
        cluster: files.cluster.expect("the archive has a file"),
        fulls: catalog.fulls.len() as u64,
        changes: catalog.changes.len() as u64,
        file_bytes: files.file_bytes,
        from: first.to.revision,
        to: last.to.revision,
        begins: from_seconds(first.made),
        // The time of a full backup is rounded up, so changes right after it can have an earlier
        // one.
        ends: from_seconds(last.made.max(first.made)).max(alive.made),
        gaps: catalog.gaps().into_iter().map(gap).collect(),
        encrypted: key.is_some(),
        needs_key: files.needs_key,
        ended: *ended,
    })
}

/// The files that a restore reads.
pub(crate) struct SelectedFiles {
    /// The archive or the backup, as the user has named it.
    pub(crate) named: Location,
    pub(crate) full: Location,
    pub(crate) changes: Vec<Location>,
    /// Whether each incremental backup continues the previous file. This is not the case if several
    /// archivers may have written them.
    pub(crate) is_chain: bool,
    /// See [`RestoreFiles::certain`].
    pub(crate) certain: Position,
    /// Where and when the archiver last saw the cluster.
    pub(crate) alive: Option<BackupInfo>,
    /// The full and the incremental backups that lead to the end, if the restore stops earlier.
    pub(crate) newest: Option<(Location, Vec<Location>)>,
    /// Why that end is not the end that the archive once had.
    pub(crate) shortened: Option<String>,
    /// The missing file, if that is why the changes after `full` end where they do.
    pub(crate) missing: Option<String>,
    pub(crate) ended: Option<ArchiveEnd>,
}

/// Selects the files for a restore to `to`. If `file` is not the directory of an archive, it is the
/// only file.
///
/// # Errors
/// [`BackupError::Rejected`]: the directory is not an archive, or does not contain the requested
/// point. [`BackupError::Damaged`] if a file that leads to it is missing.
pub(crate) async fn select_files(
    file: Location,
    to: RestoreTo,
    key: Option<&BackupKey>,
) -> Result<SelectedFiles, BackupError> {
    let stops_early = to != RestoreTo::End;
    if !file.is_dir().await? {
        return Ok(SelectedFiles {
            newest: stops_early.then(|| (file.clone(), Vec::new())),
            named: file.clone(),
            full: file,
            changes: Vec::new(),
            is_chain: true,
            certain: Position::default(),
            alive: None,
            shortened: None,
            missing: None,
            ended: None,
        });
    }

    let dir = file.clone();
    let key = key.cloned();
    let Listing { catalog, end, ended } = blocking(move || read(&dir, key.as_ref())).await?;

    let missing = catalog.full_for(to).and_then(|full| match Some(full) == catalog.newest_full() {
        true => end.as_ref().err().cloned(),
        false => catalog.missing_after(full, Position::default()),
    });
    let selected = catalog.files_for(to).map_err(|rejection| {
        match missing.as_ref().zip(catalog.full_for(to)) {
            Some((why, full)) => shortened(&file, why, catalog.reach(full)),
            None => rejection.into(),
        }
    })?;

    let newest = catalog.files_for(RestoreTo::End)?;
    if let (false, Err(why)) = (stops_early, &end) {
        return Err(shortened(&file, why, catalog.reach(newest.full)));
    }

    let locate = |RestoreFiles { full, changes, .. }: &RestoreFiles| {
        (
            Catalog::file(&file, *full),
            changes.iter().map(|entry| Catalog::file(&file, *entry)).collect(),
        )
    };
    let (full, changes) = locate(&selected);
    Ok(SelectedFiles {
        full,
        changes,
        is_chain: selected.changes.iter().all(|entry| entry.tag.is_none()),
        certain: selected.certain,
        newest: stops_early.then(|| locate(&newest)),
        shortened: end.as_ref().err().map(|why| format!("the archive was shortened: {why}")),
        missing,
        alive: end.ok(),
        ended,
        named: file,
    })
}
