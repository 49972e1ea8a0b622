//! The history of keys for people: changes with their authors, the newest first, and the differences
//! between two states.
//!
//! One key is followed through its versions, so the number of other keys does not matter. For
//! a range, the records of all revisions are searched. Every page examines a limited number of changes.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    Attribution, DiffCounts, DiffPage, DiffRequest, HistoryPage, HistoryRequest, KeyChange, KeyRange,
    KeyValue, Moment, Revision, wire_struct,
};

use super::authors::{AuthorReader, record_of};
use super::points::{
    ChangedSince, KeptChange, differing, differing_exactly, kept_changes, known, pin_exists,
};
use crate::apply::apply_error::ApplyError;
use crate::command::field_limits::key_len;
use crate::kv::range::check_revision;
use crate::kv::versions::{last_change, version_at, version_made};
use crate::limits::{MAX_DIFF_PAGE_BYTES, MAX_DIFF_STEPS, VALUE_READ_BYTES};
use crate::store::format::{LogRecord, VersionRecord, load_meta, log_key, meta};
use crate::store::{StateView, Table};

/// The size of a change in a page besides its texts, keys and values, in bytes.
const CHANGE_OVERHEAD: usize = 192;

/// The number of changes in a record that take as long to decode as a key takes to read.
pub const CHANGES_PER_READ: u64 = 16;

/// The revisions whose changes can be read: those after `compacted`, up to `current`.
#[derive(Clone, Copy)]
pub struct Revisions {
    /// The compacted revision, or else the first one, which has no changes.
    pub compacted: Revision,
    pub current: Revision,
}

impl Revisions {
    pub fn new(compacted: Revision, current: Revision) -> Self {
        Self { compacted: compacted.max(1), current }
    }

    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(Self::new(load_meta(view, meta::COMPACTED)?, load_meta(view, meta::REVISION)?))
    }
}

/// The position of a change: its revision, the record of that revision, and the changes of the revision
/// that precede it in that record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Position {
    revision: Revision,
    part: u32,
    skip: u32,
}
wire_struct!(Position { revision, part, skip });

impl Position {
    fn first_of(revision: Revision) -> Self {
        Self { revision, part: 0, skip: 0 }
    }
}

/// The changed keys of the revisions after `after`, the newest revision first.
pub struct ChangedKeys<'a> {
    view: &'a dyn StateView,
    after: Revision,
    next: Position,
    /// The record with the change at `next`, or with one before it in the same record.
    record: Option<LogRecord>,
}

impl<'a> ChangedKeys<'a> {
    /// Starts with the revision `newest`. `after` must not be below the compacted revision.
    pub fn new(view: &'a dyn StateView, after: Revision, newest: Revision) -> Self {
        Self { view, after, next: Position::first_of(newest), record: None }
    }

    /// Returns the next key and the revision of its change.
    pub fn next_key(&mut self) -> Result<Option<(Revision, Bytes)>, StorageFailure> {
        while self.next.revision > self.after {
            let Position { revision, part, skip } = self.next;
            if self.record.as_ref().is_none_or(|record| record.changes_of(revision).is_empty()) {
                self.record = self.load()?;
            }
            let Some(record) = &self.record else {
                if part == 0 {
                    break;
                }
                self.next = Position::first_of(revision - 1);
                continue;
            };
            if let Some((_, change)) = record.changes_of(revision).get(skip as usize) {
                self.next.skip += 1;
                return Ok(Some((revision, change.key.clone())));
            }
            if record.has_several_revisions() {
                self.next = Position::first_of(revision - 1);
            } else {
                (self.record, self.next) =
                    (None, Position { revision, part: part.saturating_add(1), skip: 0 });
            }
        }
        Ok(None)
    }

    fn load(&self) -> Result<Option<LogRecord>, StorageFailure> {
        if self.next.part == 0 {
            return record_of(self.view, self.next.revision);
        }
        let key = log_key(self.next.revision, self.next.part);
        self.view.get(Table::Log, &key)?.map(|value| LogRecord::decode(&key, value)).transpose()
    }

    /// The author and time of the last returned change.
    fn attribution(&self) -> Option<Attribution> {
        self.record.as_ref()?.attribution(self.next.revision)
    }
}

/// The changes of a page, and whether it has room for more.
pub struct PageBuilder {
    pub changes: Vec<KeyChange>,
    limit: u64,
    bytes: usize,
    steps: u64,
}

impl PageBuilder {
    /// A page with at most `limit` changes, or as many as fit for 0.
    pub fn new(limit: u64) -> Self {
        Self { changes: Vec::new(), limit: if limit == 0 { u64::MAX } else { limit }, bytes: 0, steps: 0 }
    }

    /// Whether another change can be examined.
    pub fn take_step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= MAX_DIFF_STEPS
            && self.bytes < MAX_DIFF_PAGE_BYTES
            && (self.changes.len() as u64) < self.limit
    }

    /// Counts values that were read without being added.
    fn count_read(&mut self, bytes: usize) {
        self.steps += (bytes / VALUE_READ_BYTES) as u64;
    }

    pub fn push(&mut self, change: KeyChange) {
        let size = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
        let texts = change.by.as_ref().map_or(0, |Attribution { author, .. }| {
            author.user.len() + author.name.len() + author.reason.len()
        });
        self.bytes += CHANGE_OVERHEAD + change.key.len() + size(&change.old) + size(&change.new) + texts;
        self.changes.push(change);
    }
}

/// Reads the value of a version, if there is one.
pub fn with_value(
    view: &dyn StateView,
    key: &Bytes,
    version: Option<VersionRecord>,
) -> Result<Option<KeyValue>, StorageFailure> {
    version.map(|version| version.load(view, key.clone())).transpose()
}

/// Rejects a range that has no valid keys.
pub fn validate_keys(range: &KeyRange) -> Result<(), Rejection> {
    if range.key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    key_len(&range.key).and_then(|()| key_len(&range.end))
}

fn decode_page<T: Wire>(page: &Bytes) -> Result<T, Rejection> {
    T::from_bytes(page.clone()).map_err(|_| invalid_page())
}

fn invalid_page() -> Rejection {
    Rejection::invalid("page", "it does not come from a previous response; omit it for the first page")
}

/// Returns one page of changes.
pub fn changes(view: &dyn StateView, request: &HistoryRequest) -> Result<HistoryPage, ApplyError> {
    validate_keys(&request.range)?;
    let Revisions { compacted, current } = Revisions::load(view)?;
    let start = match (&request.page, request.revision) {
        (Some(page), _) => decode_page(page)?,
        (None, 0) => Position::first_of(current),
        (None, revision) => Position::first_of(revision),
    };
    if start.revision < 0 {
        return Err(Rejection::NegativeRevision { revision: start.revision }.into());
    }
    if start.revision > current {
        return Err(Rejection::FutureRevision { requested: start.revision, current }.into());
    }
    let after = request.since.map_or(Ok(compacted), |since| revision_at(view, since))?;
    let mut page = PageBuilder::new(request.limit);
    let next = if request.range.is_single() {
        changes_of_key(view, request, (after, start.revision), compacted, &mut page)?
    } else {
        let mut keys = ChangedKeys { next: start, ..ChangedKeys::new(view, after, start.revision) };
        changes_of_range(view, request, &mut keys, &mut page)?
    };
    Ok(HistoryPage {
        changes: page.changes,
        compacted: if compacted > 1 { compacted } else { 0 },
        next: next.map(|next| next.to_bytes()),
    })
}

fn is_wanted(request: &HistoryRequest, by: Option<&Attribution>) -> bool {
    (request.by.is_empty() || by.is_some_and(|by| by.author.is(&request.by)))
        && request.since.is_none_or(|since| by.is_some_and(|by| by.time > since))
}

/// The change of `key` in a revision that is not compacted.
fn change(
    view: &dyn StateView,
    key: Bytes,
    revision: Revision,
    by: Option<Attribution>,
) -> Result<KeyChange, StorageFailure> {
    let old = with_value(view, &key, version_at(view, &key, Some(revision - 1))?)?;
    let new = with_value(view, &key, version_made(view, &key, revision)?)?;
    Ok(KeyChange { key, revision, by, old, new, compacted: false })
}

/// Adds the changes of one key in the revisions `after + 1..=newest`, followed by those that rollback
/// points keep. Returns where the next page continues.
fn changes_of_key(
    view: &dyn StateView,
    request: &HistoryRequest,
    (after, mut newest): (Revision, Revision),
    compacted: Revision,
    page: &mut PageBuilder,
) -> Result<Option<Position>, StorageFailure> {
    let key = &request.range.key;
    while let Some(revision) = last_change(view, key, after, newest)? {
        if !page.take_step() {
            return Ok(Some(Position::first_of(revision)));
        }
        let record = record_of(view, revision)?;
        page.steps += record.as_ref().map_or(0, |record| record.changes.len() as u64 / CHANGES_PER_READ);
        let by = record.and_then(|record| record.attribution(revision));
        if is_wanted(request, by.as_ref()) {
            page.push(change(view, key.clone(), revision, by)?);
        }
        newest = revision - 1;
    }
    for kept in kept_changes(view, key)? {
        let (revision, by) = (kept.revision, Some(kept.by));
        if revision > newest.min(compacted) || !is_wanted(request, by.as_ref()) {
            continue;
        }
        if !page.take_step() {
            return Ok(Some(Position::first_of(revision)));
        }
        let new = with_value(view, key, version_made(view, key, revision)?)?;
        // The version is missing if its rollback point was removed a moment ago.
        if new.is_some() != kept.is_delete {
            page.push(KeyChange { key: key.clone(), revision, by, old: None, new, compacted: true });
        }
    }
    Ok(None)
}

/// Adds the changes of a range. Returns where the next page continues.
fn changes_of_range(
    view: &dyn StateView,
    request: &HistoryRequest,
    keys: &mut ChangedKeys,
    page: &mut PageBuilder,
) -> Result<Option<Position>, StorageFailure> {
    loop {
        let position = keys.next;
        let Some((revision, key)) = keys.next_key()? else { return Ok(None) };
        if !page.take_step() {
            return Ok(Some(position));
        }
        if request.range.contains(&key) {
            let by = keys.attribution();
            if is_wanted(request, by.as_ref()) {
                page.push(change(view, key, revision, by)?);
            }
        }
    }
}

/// The last revision that was made at or before `time`, or the compacted one if it is later.
///
/// The search assumes that times ascend. If a new leader's clock is behind, it finds one of the revisions
/// at which the times pass `time`.
pub fn revision_at(view: &dyn StateView, time: SystemTime) -> Result<Revision, StorageFailure> {
    let Revisions { compacted: mut low, current: mut high } = Revisions::load(view)?;
    while low < high {
        let middle = high - (high - low) / 2;
        if is_after(view, middle, time)? { high = middle - 1 } else { low = middle }
    }
    Ok(low)
}

fn is_after(view: &dyn StateView, revision: Revision, time: SystemTime) -> Result<bool, StorageFailure> {
    Ok(AuthorReader::new(view).of(revision)?.is_some_and(|by| by.time > time))
}

fn resolve(view: &dyn StateView, revisions: Revisions, moment: &Moment) -> Result<Revision, ApplyError> {
    match moment {
        Moment::Now => Ok(revisions.current),
        Moment::Revision(revision) if *revision > 0 => Ok(*revision),
        Moment::Revision(_) => Err(Rejection::invalid("revision", "it must be 1 or higher").into()),
        Moment::Point(name) => Ok(known(view, name)?.revision),
        Moment::Time { at } if is_after(view, revisions.compacted, *at)? => {
            let why = format!(
                "the state at that time was compacted; use a later time, revision {}, or a rollback point",
                revisions.compacted
            );
            Err(Rejection::invalid("time", why).into())
        }
        Moment::Time { at } => Ok(revision_at(view, *at)?),
    }
}

/// Where a page of differences continues: the content of [`DiffPage::next`].
#[derive(Clone, Debug)]
pub struct DiffPosition {
    /// The revision with the old values.
    pub from: Revision,
    /// The revision with the new values.
    pub to: Revision,
    /// The last key, if the changed keys come from a rollback point; empty before the first one.
    pub after: Option<Bytes>,
    /// Otherwise, the next change.
    next: Position,
}
wire_struct!(DiffPosition { from, to, after, next });

/// Returns one page of differences.
pub fn diff(view: &dyn StateView, request: &DiffRequest) -> Result<DiffPage, ApplyError> {
    validate_keys(&request.range)?;
    let revisions @ Revisions { compacted, current } = Revisions::load(view)?;
    let mut position = match &request.page {
        Some(page) => decode_page(page)?,
        None => {
            let (from, to) =
                (resolve(view, revisions, &request.from)?, resolve(view, revisions, &request.to)?);
            let after = pin_exists(view, from.min(to))?.then(Bytes::new);
            DiffPosition { from, to, after, next: Position::first_of(from.max(to)) }
        }
    };
    let (from, to) = (position.from, position.to);
    let (earlier, later) = (from.min(to), from.max(to));
    if earlier <= 0 || position.next.revision > later {
        return Err(invalid_page().into());
    }
    for revision in [earlier, later] {
        check_revision(view, revision, current, compacted)?;
    }
    let (page, authors) = (PageBuilder::new(request.limit), AuthorReader::new(view));
    let mut differences = Differences {
        view,
        request,
        earlier,
        later,
        compacted,
        authors,
        page,
        counts: DiffCounts::default(),
    };
    let has_more = match &mut position.after {
        Some(_) if !pin_exists(view, earlier)? => {
            let what = format!("rollback point at revision {earlier} any more; compare again");
            return Err(Rejection::ObjectNotFound { what }.into());
        }
        Some(after) => differences.add_since_point(after)?,
        None if earlier < compacted => {
            return Err(Rejection::Compacted { requested: earlier, compacted }.into());
        }
        None => differences.add_from_records(&mut position.next)?,
    };
    let (mut changes, mut counts) = (differences.page.changes, differences.counts);
    if from > to {
        std::mem::swap(&mut counts.created, &mut counts.deleted);
        changes.iter_mut().for_each(|change| std::mem::swap(&mut change.old, &mut change.new));
    }
    Ok(DiffPage { from, to, changes, counts, next: has_more.then(|| position.to_bytes()) })
}

/// A page of differences between two revisions.
struct Differences<'a> {
    view: &'a dyn StateView,
    request: &'a DiffRequest,
    earlier: Revision,
    later: Revision,
    compacted: Revision,
    authors: AuthorReader<'a>,
    page: PageBuilder,
    counts: DiffCounts,
}

impl Differences<'_> {
    /// Whether another key can be examined. The limit also applies to keys that are only counted.
    fn take_step(&mut self) -> bool {
        self.page.take_step() && self.counts.differing() < self.page.limit
    }

    /// Adds keys after `after`, if a rollback point has the earlier revision. Returns whether there are
    /// more.
    fn add_since_point(&mut self, after: &mut Bytes) -> Result<bool, StorageFailure> {
        let start = Some(after.clone()).filter(|after| !after.is_empty());
        for key in ChangedSince::new(self.view, self.earlier, &self.request.range, start.as_deref())? {
            if !self.take_step() {
                return Ok(true);
            }
            *after = key?;
            self.add(after.clone())?;
        }
        Ok(false)
    }

    /// Adds the keys of the changes from `next` on. Returns whether there are more.
    fn add_from_records(&mut self, next: &mut Position) -> Result<bool, StorageFailure> {
        let mut keys = ChangedKeys { next: *next, ..ChangedKeys::new(self.view, self.earlier, self.later) };
        loop {
            *next = keys.next;
            let Some((revision, key)) = keys.next_key()? else { return Ok(false) };
            if !self.take_step() {
                return Ok(true);
            }
            // A key is added with its last change, and so only once.
            if self.request.range.contains(&key)
                && last_change(self.view, &key, revision, self.later)?.is_none()
            {
                self.add(key)?;
            }
        }
    }

    /// Adds `key` if it differs.
    fn add(&mut self, key: Bytes) -> Result<(), StorageFailure> {
        self.counts.compared += 1;
        let found = match self.request.ignore_ended_leases {
            true => differing(self.view, &key, self.earlier, Some(self.later))?,
            false => differing_exactly(self.view, &key, self.earlier, self.later)?,
        };
        let Some(found) = found else {
            let version = version_at(self.view, &key, Some(self.later))?;
            self.page.count_read(version.map_or(0, |version| version.value_len()));
            return Ok(());
        };
        match (&found.then, &found.now) {
            (None, _) => self.counts.created += 1,
            (_, None) => self.counts.deleted += 1,
            _ => self.counts.changed += 1,
        }
        if self.request.count_only {
            return Ok(());
        }
        let made = found.now.as_ref().map(|now| now.mod_revision);
        let (revision, by) = match last_change(self.view, &key, self.compacted, self.later)? {
            Some(revision) => (revision, self.authors.of(revision)?),
            None => {
                let kept =
                    kept_changes(self.view, &key)?.into_iter().find(|kept| kept.revision <= self.later);
                let fits = |kept: &KeptChange| match made {
                    Some(made) => kept.revision == made,
                    None => kept.is_delete && kept.revision > self.earlier,
                };
                kept.filter(fits).map_or((made.unwrap_or(0), None), |kept| (kept.revision, Some(kept.by)))
            }
        };
        let (old, new) = (with_value(self.view, &key, found.then)?, with_value(self.view, &key, found.now)?);
        self.page.push(KeyChange { key, revision, by, old, new, compacted: false });
        Ok(())
    }
}
