//! Incremental backups: all changes since another backup, in the same file format. A restore
//! applies them on top of the full backup, completely or up to a revision or time.
//!
//! Each file contains whole revisions and all revisions of its range. Between them are the changes
//! of leases, nodes, users and settings.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::SystemTime;

use bytes::{BufMut, Bytes, BytesMut};
use raft_kv_formats::backup::{BackupReader, FormatError};
use raft_kv_formats::ext::BackupInfoExt;
use raft_kv_formats::messages::{AuthoredBatch, BackupInfo};
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::{Position, RecordChanges};
use raft_kv_types::advice::Advice;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    Attribution, RangeRequest, Revision, RevisionEvents, SealingKeys, WatchBatch, wire_enum,
};
use serde::Serialize;
use time::OffsetDateTime;

use super::location::{Location, invalid_backup};
use super::summary::{BackupSummary, backup_error};
use crate::error::BackupError;

/// Larger revisions are not supported in incremental backups. Only rollbacks and deletes of very
/// many keys create such revisions.
const MAX_REVISION_BYTES: usize = 256 * 1024 * 1024;

/// One item of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StoredChange {
    /// A revision, with a time at which it existed in milliseconds since 1970.
    Revision { at: i64, events: RevisionEvents },
    /// Changes to records other than keys.
    Records(RecordChanges),
    /// The data keys for the secrets in these records. Only in encrypted files.
    Keys(SealingKeys),
    /// Why the archiver has ended. Only in the file that records the end of an archive.
    Ended(ArchiveEnd),
    /// A large rollback has skipped the revisions between these two.
    Gap { previous: Revision, next: Revision },
}
wire_enum!(StoredChange {
    1 => Revision { at, events },
    2 => Records(changes),
    3 => Keys(keys),
    4 => Ended(why),
    5 => Gap { previous, next },
});

/// Why the cluster no longer accepts an archiver. The archive does not contain the revocations that
/// were made at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ArchiveEnd {
    /// The response to a key compromise has banned the archiver's backup key.
    KeyCompromise,
    /// The archiver has lost its certificate or its permission. After a key compromise, this can
    /// happen first.
    AccessRevoked,
}
wire_enum!(ArchiveEnd { 1 => KeyCompromise, 2 => AccessRevoked });

impl ArchiveEnd {
    /// The end that this rejection of an archiver's request means, if any.
    pub(crate) fn of(rejection: &Rejection) -> Option<Self> {
        match rejection {
            Rejection::BackupKeyOutdated => Some(Self::KeyCompromise),
            Rejection::NodeRemoved | Rejection::CertificateRejected { .. } | Rejection::Auth(_) => {
                Some(Self::AccessRevoked)
            }
            _ => None,
        }
    }
}

impl std::fmt::Display for ArchiveEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::KeyCompromise => {
                "the archive ends before `ca rotate --stolen`, so it still trusts everything that \
                 was stolen"
            }
            Self::AccessRevoked => {
                "the archive ends before its archiver lost its access, perhaps by `ca rotate \
                 --stolen`, so it still trusts everything that was revoked then"
            }
        })
    }
}

impl StoredChange {
    /// Encodes the change, preceded by its length.
    pub(crate) fn block(&self) -> Bytes {
        let item = self.to_bytes();
        let mut block = BytesMut::with_capacity(4 + item.len());
        block.put_u32_le(u32::try_from(item.len()).expect("revisions and responses are bounded"));
        block.put_slice(&item);
        block.freeze()
    }
}

/// Opens a backup of any kind.
pub(crate) fn open_backup(
    file: &Location,
    key: Option<&BackupKey>,
) -> Result<BackupReader<Box<dyn Read>>, BackupError> {
    BackupReader::new(file.open()?, key).map_err(|fault| backup_error(fault, file))
}

/// Joins revisions that arrive in parts, and checks that none is missing.
#[derive(Default)]
pub(crate) struct RevisionAssembler {
    /// The last complete revision.
    last: Revision,
    partial: Option<RevisionEvents>,
    /// Size of the partial revision in bytes.
    bytes: usize,
    /// The authors and times of the revisions that are not complete yet.
    authors: BTreeMap<Revision, Attribution>,
    /// See [`AuthoredBatch::gaps`].
    gaps: BTreeMap<Revision, Revision>,
}

/// A revision with all of its events.
pub(crate) struct WholeRevision {
    pub(crate) events: RevisionEvents,
    /// When it was made, in milliseconds since 1970.
    pub(crate) time: i64,
    /// The revision that was current before it.
    previous: Revision,
}

impl WholeRevision {
    /// Encodes the revision with the time `at`, preceded by its gap if it ends one.
    pub(crate) fn blocks(self, at: i64) -> Bytes {
        let (previous, next) = (self.previous, self.events.revision);
        let revision = StoredChange::Revision { at, events: self.events }.block();
        if next == previous + 1 {
            return revision;
        }
        [StoredChange::Gap { previous, next }.block(), revision].concat().into()
    }
}

/// The result of adding a batch.
pub(crate) enum Assembled {
    /// Complete revisions in order; may be empty.
    Whole(Vec<WholeRevision>),
    /// The history was compacted, or the watch has ended.
    Gone,
    /// The watch has skipped a revision, although the cluster reports no gap there.
    Missing,
    /// A revision exceeds [`MAX_REVISION_BYTES`].
    TooLarge,
}

impl RevisionAssembler {
    /// Expects the revisions after `last`.
    pub(crate) fn after(last: Revision) -> Self {
        Self { last, ..Self::default() }
    }

    /// Adds a batch from the watch. A revision whose time is unknown is given the time `now`.
    pub(crate) fn take(&mut self, batch: Option<AuthoredBatch>, now: i64) -> Assembled {
        let Some(AuthoredBatch { batch, authors, gaps }) = batch else { return Assembled::Gone };
        self.authors.extend(authors);
        self.gaps.extend(gaps);

        let mut whole = Vec::new();
        match batch {
            WatchBatch::Changes(changes) => {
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
            WatchBatch::Part(change) => {
                self.bytes =
                    if self.partial.is_some() { self.bytes } else { 0 } + change.to_bytes().len();
                if self.bytes > MAX_REVISION_BYTES {
                    return Assembled::TooLarge;
                }
                match &mut self.partial {
                    Some(begun) => begun.events.extend(change.events),
                    None => self.partial = Some(change),
                }
            }
            WatchBatch::Progress(_) => whole.extend(self.partial.take()),
            WatchBatch::Compacted(_) => return Assembled::Gone,
        }

        let checked = whole.into_iter().map(|events| self.complete(events, now));
        checked.collect::<Option<_>>().map_or(Assembled::Missing, Assembled::Whole)
    }

    /// Returns `None` unless the revision directly follows the last one.
    fn complete(&mut self, events: RevisionEvents, now: i64) -> Option<WholeRevision> {
        let revision = events.revision;
        let time = self.authors.remove(&revision).map_or(now, |by| to_millis(by.time));
        let previous = self.gaps.remove(&revision).unwrap_or(revision - 1);

        let follows = std::mem::replace(&mut self.last, revision) == previous;
        follows.then_some(WholeRevision { events, time, previous })
    }
}

/// A request for an arbitrary key. Only the response's header is used.
pub(crate) fn current_revision_request() -> RangeRequest {
    RangeRequest { count_only: true, ..RangeRequest::key("raft-kv") }
}

/// Reads an incremental backup. The errors are those of [`read_all`](super::contents::read_all).
pub(crate) struct ChangesReader<'a> {
    file: &'a Location,
    reader: BackupReader<Box<dyn Read>>,
    /// The last revision that was read.
    revision: Revision,
}

impl<'a> ChangesReader<'a> {
    pub(crate) fn open(file: &'a Location, key: Option<&BackupKey>) -> Result<Self, BackupError> {
        let reader = open_backup(file, key)?;
        match reader.info().since {
            0 => Err(invalid_backup(file, "it is a full backup, not an incremental one")),
            revision => Ok(Self { file, reader, revision }),
        }
    }

    pub(crate) fn info(&self) -> &BackupInfo {
        self.reader.info()
    }

    fn damaged(&mut self, why: &str) -> BackupError {
        let fault =
            self.reader.take_error().unwrap_or(FormatError::Damaged { offset: 0, why: why.into() });
        backup_error(fault, self.file)
    }

    /// Reads up to `len` bytes. It allocates no more than the file contains, whatever length the
    /// file claims.
    fn read(&mut self, len: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        match (&mut self.reader).take(len as u64).read_to_end(&mut bytes) {
            Ok(_) => Ok(bytes),
            Err(_) => Err(self.damaged("its content can't be read")),
        }
    }

    /// The next item; `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<StoredChange>, BackupError> {
        let len = self.read(4)?;
        if len.is_empty() {
            return match self.revision == self.info().revision {
                true => Ok(None),
                false => Err(self.damaged("its content does not end with its last revision")),
            };
        }

        let len = len.try_into().map_or(0, u32::from_le_bytes) as usize;
        let item = StoredChange::from_bytes(self.read(len)?.into());
        let item = item.map_err(|_| self.damaged("a change in it can't be read"))?;

        let (before, after) = match &item {
            StoredChange::Revision { events, .. } => {
                (events.revision.saturating_sub(1), events.revision)
            }
            StoredChange::Gap { previous, next } => (*previous, next.saturating_sub(1)),
            _ => return Ok(Some(item)),
        };
        if before != self.revision || after <= before {
            return Err(self.damaged("a revision is missing from it"));
        }
        self.revision = after;
        Ok(Some(item))
    }

    /// Checks the end of the file, after the last item.
    pub(crate) fn finish(self) -> Result<BackupSummary, BackupError> {
        let info = self.info().clone();
        let encrypted = self.reader.encrypted();
        let totals = self.reader.finish().map_err(|fault| backup_error(fault, self.file))?;
        Ok(BackupSummary { info, encrypted, file_bytes: totals.file, digest: totals.digest })
    }
}

/// A time in milliseconds since 1970, as a restore accepts it: 2026-11-22T10:00:00.250Z.
pub(crate) fn time_text(millis: i64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp(millis / 1000) else {
        return millis.to_string();
    };
    let (hour, minute, second) = at.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{:03}Z", at.date(), millis % 1000)
}

/// The point in time to which a restore returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum RestoreTo {
    /// The end of the files.
    #[default]
    End,
    /// The last moment at which the cluster had this revision.
    Revision(Revision),
    /// The state at this time, in whole milliseconds. It contains no later changes, and all changes
    /// that the backup's creator knew of by then. The time must not be after the end of the files.
    Time(SystemTime),
}

impl RestoreTo {
    /// Whether a change that was made at this revision and time is to be applied.
    pub(crate) fn includes(self, revision: Revision, at: i64) -> bool {
        match self {
            Self::End => true,
            Self::Revision(to) => revision <= to,
            Self::Time(to) => at <= to_millis(to),
        }
    }

    /// Rejects a backup that is newer than this point.
    pub(crate) fn check_base(self, file: &Location, info: &BackupInfo) -> Result<(), BackupError> {
        let is_newer = match self {
            Self::End => false,
            Self::Revision(to) => info.revision > to,
            Self::Time(to) => to_millis(info.made) > to_millis(to),
        };
        if is_newer {
            Err(invalid_backup(file, "it is newer than the requested point; use an older backup"))
        } else {
            Ok(())
        }
    }

    /// Rejects this point if the files end before it, at this revision and time.
    pub(crate) fn check_reached(
        self,
        file: &Location,
        revision: Revision,
        at: i64,
    ) -> Result<(), BackupError> {
        let why = match self {
            Self::Revision(to) if revision < to => {
                format!("the backups end at revision {revision}, before revision {to}")
            }
            Self::Time(to) if at < to_millis(to) => format!(
                "it ends at {} with revision {revision}, and lacks any changes between then and \
                 {}; choose an earlier time, or leave out {restore_to} to restore its end",
                time_text(at),
                time_text(to_millis(to)),
                restore_to = Advice::RestoreTo
            ),
            _ => return Ok(()),
        };
        Err(invalid_backup(file, why))
    }
}

/// Rejects an incremental backup of an archive whose predecessor is not the file with the digest
/// `before`. Nothing is checked if `before` is empty.
pub(crate) fn check_chain(
    file: &Location,
    info: &BackupInfo,
    before: &Bytes,
) -> Result<(), BackupError> {
    if before.is_empty() || info.follows == *before {
        return Ok(());
    }
    let why = "it does not continue the previous file; a file of the archive was replaced";
    Err(backup_error(FormatError::Damaged { offset: 0, why: why.into() }, file))
}

/// Rejects changes that do not continue where the previous files end.
pub(crate) fn check_follows(
    file: &Location,
    info: &BackupInfo,
    base: &BackupInfo,
    reached: Position,
) -> Result<(), BackupError> {
    let why = if info.cluster != base.cluster {
        "it belongs to another cluster".to_owned()
    } else if info.start() > reached {
        format!(
            "it continues after revision {} and log entry {}, but the previous backups end at \
             revision {} and entry {}; one is missing",
            info.since, info.since_index, reached.revision, reached.index
        )
    } else {
        return Ok(());
    };
    Err(invalid_backup(file, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_may_be_skipped_only_where_the_cluster_reports_a_gap() {
        let follows_revision_5 = |revision, gap: Option<(Revision, Revision)>| {
            let changes = WatchBatch::Changes(vec![RevisionEvents { revision, events: vec![] }]);
            let batch = AuthoredBatch { gaps: gap.into_iter().collect(), ..changes.into() };
            matches!(RevisionAssembler::after(5).take(Some(batch), 0), Assembled::Whole(_))
        };

        assert!(follows_revision_5(6, None));
        assert!(!follows_revision_5(7, None));
        assert!(follows_revision_5(90, Some((90, 5))));
        assert!(!follows_revision_5(90, Some((90, 6))));
    }
}
