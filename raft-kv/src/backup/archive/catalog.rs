//! The catalog of an archive's files, and the decisions that can be made from their names alone:
//! where to continue, which files lead to a revision or time, and which are obsolete. This module
//! reads no file contents and no clock.
//!
//! Incremental backups form runs, in which each file continues where the previous file ends. Full
//! backups are the starting points. A file must not be considered obsolete if anything that is to
//! be kept cannot be restored without it.
//!
//! In object storage, several archivers may write at once. Their files then overlap, and contain
//! the same revisions where they do.

use raft_kv_formats::ext::BackupInfoExt;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_store::archive::Position;
use raft_kv_types::Revision;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::{from_seconds, to_millis, to_seconds};
use time::OffsetDateTime;

use crate::backup::incremental::{RestoreTo, time_text};
use crate::backup::location::Location;
use crate::error::BackupError;

/// The extension of all file names.
const SUFFIX: &str = ".rkb";

/// A file of an archive, as described by its name. Ordered by its end, which is the order
/// of creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ArchiveFile {
    /// The position at which the file ends.
    pub(crate) to: Position,
    /// The position after which an incremental backup starts; zero for a full backup.
    pub(crate) since: Position,
    /// A time in seconds since 1970: when a full backup was completed, or up to when an incremental
    /// backup contains all changes.
    pub(crate) made: i64,
    /// In object storage, a random number that ensures that no archiver ever overwrites an object.
    pub(crate) tag: Option<u64>,
}

impl ArchiveFile {
    /// The file for a backup with this description.
    pub(crate) fn of(info: &BackupInfo, tag: Option<u64>) -> Self {
        Self { to: info.position(), since: info.start(), made: to_seconds(info.made), tag }
    }

    /// A new file in `dir`.
    pub(crate) fn new_in(dir: &Location, info: &BackupInfo) -> Self {
        Self::of(info, dir.is_in_object_storage().then(rand::random))
    }

    pub(crate) fn is_full(self) -> bool {
        self.since.revision == 0
    }

    /// The first revision after this file, with which the next file starts.
    pub(crate) fn next(self) -> Revision {
        self.to.revision + 1
    }

    /// The file name. Names sort by revision.
    pub(crate) fn name(self) -> String {
        let Self { to, since, made, tag } = self;
        let made = format_time(made);
        let tag = tag.map_or(String::new(), |tag| format!(".{tag:016x}"));
        let [since, to] = [since, to].map(format_position);

        if self.is_full() {
            format!("full-{to}-{made}{tag}{SUFFIX}")
        } else {
            format!("changes-{since}-{to}-{made}{tag}{SUFFIX}")
        }
    }

    /// Parses a file name; `None` for other files.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let stem = name.strip_suffix(SUFFIX)?;
        let (stem, tag) = match stem.split_once('.') {
            Some((stem, tag)) => (stem, Some(u64::from_str_radix(tag, 16).ok()?)),
            None => (stem, None),
        };

        let words: Vec<&str> = stem.split('-').collect();
        let entry = match words[..] {
            ["full", to, made] => {
                Self { to: position(to)?, since: Position::default(), made: seconds(made)?, tag }
            }
            ["changes", since, to, made] => {
                Self { to: position(to)?, since: position(since)?, made: seconds(made)?, tag }
            }
            _ => return None,
        };

        (entry.name() == name && entry.to > entry.since).then_some(entry)
    }
}

fn format_position(Position { revision, index }: Position) -> String {
    format!("{revision:020}_{index:020}")
}

/// Describes the file that is missing if no file contains the changes between these positions.
pub(crate) fn missing_file(after: Position, to: Position) -> String {
    let end = format_position(to);
    format!(
        "a file is missing: changes-*-{end}-*{SUFFIX} or full-{end}-*{SUFFIX}; no file leads from \
         revision {} (log entry {}) to revision {} (log entry {})",
        after.revision, after.index, to.revision, to.index
    )
}

fn position(text: &str) -> Option<Position> {
    let (revision, index) = text.split_once('_')?;
    Some(Position {
        revision: revision.parse().ok().filter(|revision| *revision > 0)?,
        index: index.parse().ok()?,
    })
}

/// Formats a time as in file names: 20261122T100000Z.
fn format_time(seconds: i64) -> String {
    let at = OffsetDateTime::from_unix_timestamp(seconds.clamp(0, MAX_TIME))
        .expect("the time is in range");
    let date = at.date();
    let time = at.time();
    format!(
        "{:04}{:02}{:02}T{:02}{:02}{:02}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        time.hour(),
        time.minute(),
        time.second()
    )
}

/// The end of the year 9999.
const MAX_TIME: i64 = 253_402_300_799;

fn seconds(text: &str) -> Option<i64> {
    let part = |from: usize, to: usize| text.get(from..to)?.parse::<u16>().ok();
    let small = |from: usize, to: usize| u8::try_from(part(from, to)?).ok();
    let month = time::Month::try_from(small(4, 6)?).ok()?;
    let date = time::Date::from_calendar_date(part(0, 4)?.into(), month, small(6, 8)?).ok()?;
    let time = time::Time::from_hms(small(9, 11)?, small(11, 13)?, small(13, 15)?).ok()?;
    Some(date.with_time(time).assume_utc().unix_timestamp())
}

/// The files needed to restore a revision or time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RestoreFiles {
    pub(crate) full: ArchiveFile,
    pub(crate) changes: Vec<ArchiveFile>,
    /// The changes up to this position existed at the requested time, whatever timestamps a file
    /// gives them.
    pub(crate) certain: Position,
}

/// The files of an archive, oldest first.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Catalog {
    pub(crate) fulls: Vec<ArchiveFile>,
    pub(crate) changes: Vec<ArchiveFile>,
}

impl Catalog {
    pub(crate) fn of(entries: impl IntoIterator<Item = ArchiveFile>) -> Self {
        let (mut fulls, mut changes): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| entry.is_full());
        fulls.sort();
        changes.sort();
        Self { fulls, changes }
    }

    /// The files in `dir`. Other files are ignored.
    pub(crate) fn read(dir: &Location) -> Result<Self, BackupError> {
        Ok(Self::of(dir.list()?.iter().filter_map(|name| ArchiveFile::parse(name))))
    }

    /// Whether any file in this catalog is missing from the later catalog `now`.
    pub(crate) fn lacks(&self, now: &Self) -> bool {
        let gone = |own: &[ArchiveFile], now: &[ArchiveFile]| {
            own.iter().any(|entry| now.binary_search(entry).is_err())
        };
        gone(&self.fulls, &now.fulls) || gone(&self.changes, &now.changes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.fulls.is_empty() && self.changes.is_empty()
    }

    pub(crate) fn add(&mut self, entry: ArchiveFile) {
        let list = if entry.is_full() { &mut self.fulls } else { &mut self.changes };
        // A file with the same name was replaced.
        if let Err(at) = list.binary_search(&entry) {
            list.insert(at, entry);
        }
    }

    pub(crate) fn remove(&mut self, entry: ArchiveFile) {
        self.fulls.retain(|known| *known != entry);
        self.changes.retain(|known| *known != entry);
    }

    /// The file after which the changes should continue: the last incremental backup, or the first
    /// full backup if there is none.
    pub(crate) fn last(&self) -> Option<ArchiveFile> {
        self.changes.last().or(self.fulls.first()).copied()
    }

    /// The alternative if the cluster has compacted the revisions after `last`: the first full
    /// backup after it.
    pub(crate) fn next_full(&self, last: ArchiveFile) -> Option<ArchiveFile> {
        self.fulls.iter().find(|full| full.to > last.to).copied()
    }

    pub(crate) fn newest_full(&self) -> Option<ArchiveFile> {
        self.fulls.last().copied()
    }

    /// Checks whether the newest full backup and the changes after it lead to `written`. If not, no
    /// later change could be restored, and this returns the last revision that they reach, or zero
    /// if there is no full backup.
    pub(crate) fn broken_after(&self, written: Position) -> Option<Revision> {
        let end = |full: ArchiveFile| self.run(full).last().unwrap_or(&full).to;
        let reached = self.newest_full().map(end).unwrap_or_default();
        (reached < written).then_some(reached.revision)
    }

    /// The incremental backups that continue a full backup without a gap.
    pub(crate) fn run(&self, full: ArchiveFile) -> Vec<ArchiveFile> {
        let mut reached = full.to;
        let mut run = Vec::new();
        for changes in self.changes.iter().filter(|changes| changes.to > full.to) {
            // A later file of another archiver may begin before a gap.
            if changes.since <= reached {
                reached = reached.max(changes.to);
                run.push(*changes);
            }
        }
        run
    }

    /// The last revision that can be restored from `full`, and the last whole second, in
    /// milliseconds since 1970.
    pub(crate) fn reach(&self, full: ArchiveFile) -> (Revision, i64) {
        let end = self.run(full).last().copied().unwrap_or(full);
        (end.to.revision, end.made.max(full.made).saturating_mul(1000))
    }

    /// The periods in which every revision can be restored, each as its first and its last file.
    pub(crate) fn periods(&self) -> Vec<(ArchiveFile, ArchiveFile)> {
        let mut periods: Vec<(ArchiveFile, ArchiveFile)> = Vec::new();
        for &full in &self.fulls {
            let reach = || self.run(full).last().copied().unwrap_or(full);
            match periods.last_mut() {
                Some((_, end)) if end.to >= full.to => {}
                Some((_, end)) if end.to.revision >= full.to.revision => *end = reach(),
                _ => periods.push((full, reach())),
            }
        }
        periods
    }

    /// The gaps in which no revision can be restored, each as the last file before it and the first
    /// file after it.
    pub(crate) fn gaps(&self) -> Vec<(ArchiveFile, ArchiveFile)> {
        let periods = self.periods();
        let neighbors = periods.iter().zip(periods.iter().skip(1));
        neighbors.map(|((_, end), (start, _))| (*end, *start)).collect()
    }

    /// Checks that the newest full backup and the changes after it reach the last file, and the end
    /// that the archiver has `recorded`. Otherwise returns what is missing.
    pub(crate) fn check_end(&self, recorded: Position) -> Result<(), String> {
        self.newest_full().and_then(|full| self.missing_after(full, recorded)).map_or(Ok(()), Err)
    }

    /// The file that is missing where the changes after `full` end, if a later file or the
    /// `recorded` end shows that there was one. After a gap, the archive continues with a full
    /// backup instead.
    pub(crate) fn missing_after(&self, full: ArchiveFile, recorded: Position) -> Option<String> {
        let reached = self.run(full).last().unwrap_or(&full).to;
        let starts = self.changes.iter().map(|changes| changes.since).chain([recorded]);
        let next = starts.filter(|start| *start > reached).min()?;
        let is_gap = self.fulls.iter().any(|full| reached < full.to && full.to <= next);
        (!is_gap).then(|| missing_file(reached, next))
    }

    /// The full backup from which `to` is restored.
    pub(crate) fn full_for(&self, to: RestoreTo) -> Option<ArchiveFile> {
        let within = |full: &&ArchiveFile| match to {
            RestoreTo::End => true,
            RestoreTo::Revision(to) => full.to.revision <= to,
            RestoreTo::Time(to) => full.made.saturating_mul(1000) <= to_millis(to),
        };
        self.fulls.iter().rev().find(within).copied()
    }

    /// The files needed to restore `to`.
    ///
    /// # Errors
    /// [`Rejection`]: it is before the first full backup, after the end, or in a gap.
    pub(crate) fn files_for(&self, to: RestoreTo) -> Result<RestoreFiles, Rejection> {
        let refused = |why: String| Err(Rejection::invalid("archive", why));
        let Some(full) = self.full_for(to) else {
            return match self.fulls.first() {
                None => refused("it contains no full backup".into()),
                Some(first) => refused(format!(
                    "it starts with revision {} of {}; the requested point is older",
                    first.to.revision,
                    time_text(first.made * 1000)
                )),
            };
        };

        let run = self.run(full);
        let end = run.last().copied().unwrap_or(full);
        let next = self.fulls.iter().find(|next| next.to.revision > end.to.revision);

        match (to, next) {
            (RestoreTo::Revision(to), None) if to > end.to.revision => {
                return refused(format!(
                    "it ends at revision {}; it does not contain revision {to}",
                    end.to.revision
                ));
            }
            (RestoreTo::Revision(to), Some(next)) if to > end.to.revision => {
                return refused(format!(
                    "it has a gap after revision {} and continues with revision {}, because the \
                     changes were compacted before they were archived, or files were removed; \
                     choose one of these two revisions",
                    end.to.revision, next.to.revision
                ));
            }
            (RestoreTo::Time(to), Some(next)) if to >= from_seconds(end.made.saturating_add(1)) => {
                return refused(format!(
                    "it has a gap from {} to {}, because the changes were compacted before they \
                     were archived, or files were removed; choose one of these two times, or a \
                     revision up to {}",
                    time_text(end.made * 1000),
                    time_text(next.made * 1000),
                    end.to.revision
                ));
            }
            _ => {}
        }

        // An archiver that was paused gives late timestamps to old revisions. So look for the last
        // file that is early enough, rather than the first file that is too late.
        let last_made_by = |millis: i64| {
            let is_early = |file: &&ArchiveFile| file.made.saturating_mul(1000) <= millis;
            run.iter().rfind(is_early).map_or(full.to, |file| file.to)
        };

        let (count, certain) = match to {
            RestoreTo::End => (run.len(), full.to),
            RestoreTo::Revision(to) => (
                run.iter().rposition(|file| file.since.revision <= to).map_or(0, |at| at + 1),
                full.to,
            ),
            RestoreTo::Time(to) => {
                let reached = last_made_by(to_millis(to));
                let count =
                    run.iter().rposition(|file| file.since <= reached).map_or(0, |at| at + 1);
                // The names of files have times in whole seconds, rounded down.
                (count, last_made_by(to_millis(to).saturating_sub(999)))
            }
        };
        Ok(RestoreFiles { full, changes: run[..count].into(), certain })
    }

    /// Returns the full backup with which the archive starts if everything since the time `since`
    /// is kept, and the files that are then obsolete. If they are removed in the returned order,
    /// what is left can always be restored.
    pub(crate) fn obsolete(&self, since: i64) -> Option<(ArchiveFile, Vec<ArchiveFile>)> {
        let kept = self.fulls.iter().rev().find(|full| full.made <= since).copied()?;
        let fulls = self.fulls.iter().filter(|full| **full < kept);
        let changes = self.changes.iter().filter(|changes| changes.to <= kept.to);
        let obsolete: Vec<_> = fulls.chain(changes).copied().collect();
        (!obsolete.is_empty()).then_some((kept, obsolete))
    }

    pub(crate) fn file(dir: &Location, entry: ArchiveFile) -> Location {
        dir.join(&entry.name())
    }
}

#[cfg(test)]
mod tests;
