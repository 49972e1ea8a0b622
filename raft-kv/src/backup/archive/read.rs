//! Reads an archive: verifies all of it, or selects the files for a restore. Changes nothing, and
//! can run while the archiver is running.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{from_seconds, serialize_seconds};
use raft_kv_types::{ClusterId, Revision};
use serde::Serialize;

use super::catalog::{ArchiveFile, Catalog, RestoreFiles};
use crate::backup::incremental::RestoreTo;
use crate::backup::location::{Location, blocking};
use crate::backup::verify::verify_backup;
use crate::member::start_error::StartError;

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
    /// The time of the last revision.
    #[serde(serialize_with = "serialize_seconds")]
    pub ends: SystemTime,
    /// Ranges in which no revision can be restored.
    pub gaps: Vec<ArchiveGap>,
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

fn refused(folder: &Location, why: impl Into<String>) -> StartError {
    Rejection::invalid(format!("archive {folder}"), why).into()
}

fn read(folder: &Location) -> Result<Catalog, StartError> {
    let catalog = Catalog::read(folder).map_err(|error| match error {
        StartError::Storage(failed) => refused(folder, failed.why),
        other => other,
    })?;
    if catalog.is_empty() {
        return Err(refused(folder, "no backup and no archive was found there"));
    }
    Ok(catalog)
}

fn damaged(folder: &Location, entry: ArchiveFile, why: impl std::fmt::Display) -> StartError {
    StorageFailure {
        file: Catalog::file(folder, entry).to_string(),
        why: format!("the archive is damaged: {why}"),
        next: "revisions before this file and after the next full backup can still be restored; if this is \
               the last file, restart the archiver to make a full backup"
            .into(),
    }
    .into()
}

/// Reads and verifies every file of the archive in `folder`, and checks that no revision is missing
/// between them. Changes nothing. The archiver may run and remove files at the same time. It
/// blocks, so async code must call it with `spawn_blocking`.
///
/// # Errors
/// [`StartError::Rejected`] if the folder is not an archive, or if the key is missing or wrong.
/// [`StartError::Storage`] for the first file that is damaged, missing or replaced.
/// [`StartError::Cluster`] if the object storage fails.
pub fn verify_archive(
    folder: impl Into<Location>,
    key: Option<&BackupKey>,
) -> Result<ArchiveSummary, StartError> {
    let folder = &folder.into();
    loop {
        let catalog = read(folder)?;
        let found = verified(folder, &catalog, key);
        // Repeat if the archiver has removed files in the meantime.
        if found.is_ok() || !catalog.lacks(&read(folder)?) {
            return found;
        }
    }
}

fn verified(
    folder: &Location,
    catalog: &Catalog,
    key: Option<&BackupKey>,
) -> Result<ArchiveSummary, StartError> {
    let Some(first) = catalog.fulls.first().copied() else {
        return Err(refused(
            folder,
            "it contains no full backup, and incremental ones alone can't be restored",
        ));
    };
    let mut cluster = None;
    let mut file_bytes = 0;
    // The digests of the files by their last revision.
    let mut ends: BTreeMap<Revision, Vec<Bytes>> = BTreeMap::new();
    let mut look = |entry: ArchiveFile| {
        let found = verify_backup(Catalog::file(folder, entry), key)?;
        let info = &found.info;
        if ArchiveFile::of(info, entry.tag) != entry {
            return Err(damaged(folder, entry, "its header does not match its name"));
        }
        if *cluster.get_or_insert(info.cluster) != info.cluster {
            return Err(damaged(folder, entry, format!("it belongs to another cluster, {}", info.cluster)));
        }
        file_bytes += found.file_bytes;
        Ok::<_, StartError>(found)
    };
    for entry in &catalog.fulls {
        ends.entry(entry.to).or_default().push(look(*entry)?.digest);
    }
    for entry in &catalog.changes {
        let found = look(*entry)?;
        // The files that lead to the first full backup were removed as obsolete.
        if entry.since > first.to {
            match ends.range(..=entry.since).next_back() {
                Some((last, _)) if *last < entry.since => {
                    let why = format!("revisions {} to {} are missing before it", last + 1, entry.since);
                    return Err(damaged(folder, *entry, why));
                }
                Some((_, digests)) if digests.contains(&found.info.follows) => {}
                _ => return Err(damaged(folder, *entry, "it does not continue the previous file")),
            }
        }
        ends.entry(entry.to).or_default().push(found.digest);
    }
    let last = catalog.changes.last().into_iter().chain(catalog.fulls.last()).max().copied().unwrap_or(first);
    let gap = |(after, before): (ArchiveFile, ArchiveFile)| ArchiveGap {
        after: after.to,
        after_made: from_seconds(after.made),
        before: before.to,
        before_made: from_seconds(before.made),
    };
    Ok(ArchiveSummary {
        cluster: cluster.expect("the archive has a file"),
        fulls: catalog.fulls.len() as u64,
        changes: catalog.changes.len() as u64,
        file_bytes,
        from: first.to,
        to: last.to,
        begins: from_seconds(first.made),
        // The time of a full backup is rounded up, so changes right after it can have an earlier one.
        ends: from_seconds(last.made.max(first.made)),
        gaps: catalog.gaps().into_iter().map(gap).collect(),
    })
}

/// The files that a restore reads.
pub(crate) struct SelectedFiles {
    pub(crate) full: Location,
    pub(crate) changes: Vec<Location>,
    /// Whether each incremental backup continues the one before it. This is not so if several archivers
    /// may have written them.
    pub(crate) is_chain: bool,
    /// See [`RestoreFiles::certain`].
    pub(crate) certain: Revision,
}

/// Selects the files for a restore to `to`. If `file` is not the folder of an archive, these are `file`
/// and `changes`.
///
/// # Errors
/// [`StartError::Rejected`]: the folder is not an archive, or does not contain the requested point.
pub(crate) async fn select_files(
    file: Location,
    changes: &[Location],
    to: RestoreTo,
) -> Result<SelectedFiles, StartError> {
    if !file.is_folder().await? {
        return Ok(SelectedFiles { full: file, changes: changes.into(), is_chain: true, certain: 0 });
    }
    let folder = file.clone();
    let catalog = blocking(move || read(&folder)).await?;
    if !changes.is_empty() {
        return Err(refused(&file, "an archive includes its incremental backups; do not give others"));
    }
    let RestoreFiles { full, changes, certain } = catalog.files_for(to)?;
    Ok(SelectedFiles {
        full: Catalog::file(&file, full),
        certain,
        is_chain: changes.iter().all(|entry| entry.tag.is_none()),
        changes: changes.into_iter().map(|entry| Catalog::file(&file, entry)).collect(),
    })
}
