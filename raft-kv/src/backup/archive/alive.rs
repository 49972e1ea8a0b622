//! The file in which an archiver records that it is alive: where the archive ends, and the last
//! time at which the cluster had no further changes. This lets a restore tell an idle cluster from
//! a stopped archiver, and notice if the last files were removed. If the cluster has shut out the
//! archiver, the file also records why.
//!
//! The file is an incremental backup without changes, and is replaced each time. It must never name
//! a position that no other file has reached.

use bytes::Bytes;
use raft_kv_formats::ext::BackupInfoExt;
use raft_kv_formats::messages::{BackupInfo, KeyedContent};
use raft_kv_pki::BackupKey;
use raft_kv_types::{ClusterId, NodeId};

use super::catalog::Catalog;
use crate::backup::incremental::{ArchiveEnd, ChangesReader, StoredChange, open_backup};
use crate::backup::location::{ALIVE, Location};
use crate::backup::partial_file::{PartialFile, exists};
use crate::error::BackupError;

/// Records that the archive ends at the position and time of `last`.
pub(crate) fn write(
    part: PartialFile,
    last: BackupInfo,
    ended: Option<ArchiveEnd>,
    key: Option<&BackupKey>,
) -> Result<(), BackupError> {
    let BackupInfo { cluster, revision, index, made, version, follows, .. } = last;
    let since = revision;
    let since_index = index;
    let info = BackupInfo {
        cluster,
        revision,
        index,
        since,
        since_index,
        made,
        version,
        follows,
        member: NodeId(0),
        term: 0,
        bytes: 0,
        files: 0,
        is_approximate: false,
        keys: false,
        needs_key: KeyedContent::default(),
    };

    let ended = ended.map(|why| StoredChange::Ended(why).block());
    part.write(info, key, ended.into_iter().chain([Bytes::new()]))?.0.finish()
}

fn read(
    file: &Location,
    key: Option<&BackupKey>,
) -> Result<(BackupInfo, Option<ArchiveEnd>), BackupError> {
    let mut reader = ChangesReader::open(file, key)?;
    let mut ended = None;
    while let Some(item) = reader.next()? {
        if let StoredChange::Ended(why) = item {
            ended = Some(why);
        }
    }

    Ok((reader.finish()?.info, ended))
}

/// The files of an archive, and where they should end.
pub(crate) struct Listing {
    pub(crate) catalog: Catalog,
    /// The end of the archive as the archiver last recorded it, or the reason why it is
    /// lost.
    pub(crate) end: Result<BackupInfo, String>,
    pub(crate) ended: Option<ArchiveEnd>,
}

impl Listing {
    pub(crate) fn read(dir: &Location, key: Option<&BackupKey>) -> Result<Self, BackupError> {
        // Read this file first, because the archiver writes it last.
        let file = dir.join(ALIVE);
        let (recorded, ended) = match exists(&file)?.then(|| read(&file, key)) {
            None => (Err(format!("the file {ALIVE}, which records its end, is missing")), None),
            Some(Ok((info, ended))) => (Ok(info), ended),
            Some(Err(BackupError::Damaged(failed) | BackupError::Storage(failed))) => {
                (Err(format!("{ALIVE}: {}", failed.why)), None)
            }
            Some(Err(error)) => return Err(error),
        };

        let catalog = Catalog::read(dir)?;
        let end = match recorded {
            Ok(info) if is_foreign(info.cluster, dir, &catalog, key)? => Err(format!(
                "{ALIVE}, which records its end, belongs to another cluster, {}",
                info.cluster
            )),
            recorded => recorded.and_then(|info| catalog.check_end(info.position()).map(|()| info)),
        };
        Ok(Self { catalog, end, ended })
    }
}

/// Whether the archive's backups belong to a cluster other than `cluster`. A recovery keeps the
/// cluster's ID.
fn is_foreign(
    cluster: ClusterId,
    dir: &Location,
    catalog: &Catalog,
    key: Option<&BackupKey>,
) -> Result<bool, BackupError> {
    let mut has_other = false;

    for entry in catalog.changes.last().into_iter().chain(catalog.fulls.iter().rev()) {
        match open_backup(&Catalog::file(dir, *entry), key) {
            Ok(backup) if backup.info().cluster == cluster => return Ok(false),
            Ok(_) => has_other = true,
            // The error is reported when the file is actually needed.
            Err(BackupError::Damaged(_) | BackupError::Storage(_) | BackupError::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(has_other)
}
