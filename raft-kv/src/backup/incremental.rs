//! Incremental backups: the changes of keys since another backup, in the same file format. A
//! restore applies them on top of the full backup, completely or up to a revision or time.
//!
//! Each file contains whole revisions and all revisions of its range. Users, leases and nodes are
//! restored from the full backup.

use std::io::Read;
use std::time::SystemTime;

use bytes::{BufMut, Bytes, BytesMut};
use raft_kv_formats::backup::{BackupError, BackupReader};
use raft_kv_formats::messages::BackupInfo;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::codec::Wire;
use raft_kv_types::time::to_millis;
use raft_kv_types::{RangeRequest, Revision, RevisionEvents, WatchBatch, wire_struct};

use super::location::{Location, invalid_backup};
use super::summary::{BackupSummary, backup_error};
use crate::member::start_error::StartError;

/// Larger revisions are not supported in incremental backups. Only rollbacks of very many keys
/// create such revisions.
const MAX_REVISION_BYTES: usize = 256 * 1024 * 1024;

/// A revision as stored in a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StoredRevision {
    /// A time at which it existed, in milliseconds since 1970.
    pub(crate) at: i64,
    /// The changes of the revision.
    pub(crate) change: RevisionEvents,
}
wire_struct!(StoredRevision { at, change });

/// Opens a backup of any kind.
pub(crate) fn open_backup(
    file: &Location,
    key: Option<&BackupKey>,
) -> Result<BackupReader<Box<dyn Read>>, StartError> {
    BackupReader::new(file.open()?, key).map_err(|fault| backup_error(fault, file))
}

/// Encodes a revision with its length.
pub(crate) fn encode_revision(kept: &StoredRevision) -> Bytes {
    let kept = kept.to_bytes();
    let mut block = BytesMut::with_capacity(4 + kept.len());
    block.put_u32_le(u32::try_from(kept.len()).expect("a revision is bounded"));
    block.put_slice(&kept);
    block.freeze()
}

/// Joins revisions that arrive in parts.
#[derive(Default)]
pub(crate) struct RevisionAssembler {
    partial: Option<RevisionEvents>,
    /// Size of the partial revision in bytes.
    bytes: usize,
}

/// The result of adding a batch.
pub(crate) enum Assembled {
    /// Complete revisions in order; may be empty.
    Whole(Vec<RevisionEvents>),
    /// The history was compacted, or the watch has ended.
    Gone,
    /// A revision exceeds [`MAX_REVISION_BYTES`].
    TooLarge,
}

impl RevisionAssembler {
    pub(crate) fn take(&mut self, batch: Option<WatchBatch>) -> Assembled {
        let mut whole = Vec::new();
        match batch {
            Some(WatchBatch::Changes(changes)) => {
                for change in changes {
                    match self.partial.take_if(|partial| partial.revision == change.revision) {
                        Some(mut begun) => {
                            begun.events.extend(change.events);
                            whole.push(begun);
                        }
                        None => whole.push(change),
                    }
                }
            }
            Some(WatchBatch::Part(change)) => {
                self.bytes = if self.partial.is_some() { self.bytes } else { 0 } + change.to_bytes().len();
                if self.bytes > MAX_REVISION_BYTES {
                    return Assembled::TooLarge;
                }
                match &mut self.partial {
                    Some(begun) => begun.events.extend(change.events),
                    None => self.partial = Some(change),
                }
            }
            Some(WatchBatch::Progress(_)) => whole.extend(self.partial.take()),
            Some(WatchBatch::Compacted(_)) | None => return Assembled::Gone,
        }
        Assembled::Whole(whole)
    }
}

/// A request for an arbitrary key. Only the response's header is used.
pub(crate) fn current_revision_request() -> RangeRequest {
    RangeRequest { count_only: true, ..RangeRequest::key("raft-kv") }
}

/// Reads a whole incremental backup and passes each revision to `take`.
///
/// # Errors
/// Those of [`read_all`](super::contents::read_all), and errors of `take`.
pub(crate) fn read_changes(
    file: &Location,
    key: Option<&BackupKey>,
    mut take: impl FnMut(&BackupInfo, StoredRevision) -> Result<(), StartError>,
) -> Result<BackupSummary, StartError> {
    let mut opener = open_backup(file, key)?;
    let (info, encrypted) = (opener.info().clone(), opener.encrypted());
    let damaged = |why: &str| backup_error(BackupError::Damaged { offset: 0, why: why.into() }, file);
    if info.since == 0 {
        return Err(invalid_backup(file, "it is a full backup, not an incremental one"));
    }
    let mut at = info.since;
    while at < info.revision {
        let Some(frame) = frame(&mut opener) else {
            return Err(match opener.take_error() {
                Some(fault) => backup_error(fault, file),
                None => damaged("its content ends before its last revision"),
            });
        };
        let kept =
            StoredRevision::from_bytes(frame).map_err(|_| damaged("a revision in it can't be read"))?;
        if kept.change.revision != at + 1 {
            return Err(damaged("a revision is missing in it"));
        }
        at += 1;
        take(&info, kept)?;
    }
    let totals = opener.finish().map_err(|fault| backup_error(fault, file))?;
    Ok(BackupSummary { info, encrypted, file_bytes: totals.file, digest: totals.digest })
}

fn frame(opener: &mut impl Read) -> Option<Bytes> {
    let mut len = [0; 4];
    opener.read_exact(&mut len).ok()?;
    let len = u32::from_le_bytes(len) as usize;
    if len > 2 * MAX_REVISION_BYTES {
        return None;
    }
    // Allocates no more than the file contains, whatever length it claims.
    let mut frame = Vec::new();
    opener.take(len as u64).read_to_end(&mut frame).ok()?;
    (frame.len() == len).then(|| frame.into())
}

/// The point that a restore goes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum RestoreTo {
    /// The end of the files.
    #[default]
    End,
    /// This revision.
    Revision(Revision),
    /// The state at this time, in whole milliseconds. It has no changes that were made later, and all
    /// changes that were known to the backup's creator by then.
    Time(SystemTime),
}

impl RestoreTo {
    /// Whether a revision is to be applied.
    pub(crate) fn includes(self, kept: &StoredRevision) -> bool {
        match self {
            Self::End => true,
            Self::Revision(to) => kept.change.revision <= to,
            Self::Time(to) => kept.at <= to_millis(to),
        }
    }

    /// Rejects a backup that is newer than this point.
    pub(crate) fn check_base(self, file: &Location, info: &BackupInfo) -> Result<(), StartError> {
        let newer = match self {
            Self::End => false,
            Self::Revision(to) => info.revision > to,
            Self::Time(to) => info.made > to,
        };
        if newer {
            Err(invalid_backup(file, "it is newer than the requested point; use an older backup"))
        } else {
            Ok(())
        }
    }

    /// Rejects this point if the files end before it.
    pub(crate) fn check_reached(self, file: &Location, revision: Revision) -> Result<(), StartError> {
        match self {
            Self::Revision(to) if revision < to => {
                let why = format!("the backups end at revision {revision}, before revision {to}");
                Err(invalid_backup(file, why))
            }
            _ => Ok(()),
        }
    }
}

/// Rejects an incremental backup of an archive whose predecessor is not the file with the digest
/// `before`. An empty digest is not checked.
pub(crate) fn check_chain(file: &Location, info: &BackupInfo, before: &Bytes) -> Result<(), StartError> {
    if info.follows.is_empty() || before.is_empty() || info.follows == *before {
        return Ok(());
    }
    let why = "it does not continue the previous file; a file of the archive was replaced";
    Err(backup_error(BackupError::Damaged { offset: 0, why: why.into() }, file))
}

/// Rejects changes that do not continue where the previous files end.
pub(crate) fn check_follows(
    file: &Location,
    info: &BackupInfo,
    base: &BackupInfo,
    reached: Revision,
) -> Result<(), StartError> {
    let why = if info.cluster != base.cluster {
        "it belongs to another cluster".to_owned()
    } else if info.since > reached {
        format!(
            "it continues after revision {}, but the previous backups end at revision {reached}; one is \
             missing",
            info.since
        )
    } else {
        return Ok(());
    };
    Err(invalid_backup(file, why))
}
