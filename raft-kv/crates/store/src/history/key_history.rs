//! The history of keys as shown to people: changes with their authors, newest first.
//!
//! A single key is followed through its versions, so the number of other keys does not matter. For
//! a range, the records of all revisions must be searched. Every page examines a bounded number of
//! changes.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::KeyValueExt;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    Attribution, HistoryPage, HistoryRequest, KeptKey, KeyChange, KeyFamily, KeyValue, Revision,
    validate, wire_struct,
};

use super::authors::{AuthorReader, record_of};
use super::gaps::Gaps;
use super::points::kept_changes;
use crate::apply::error::ApplyError;
use crate::kv::versions::{last_change, version_at, version_made};
use crate::limits::{MAX_DIFF_PAGE_BYTES, MAX_DIFF_STEPS, VALUE_READ_BYTES};
use crate::tables::format::{LogRecord, VersionRecord, load_meta, log_key, meta};
use crate::tables::{StateView, Table};

/// The number of changes in a record that take as long to decode as a key takes to read.
pub const CHANGES_PER_READ: u64 = 16;

/// The revisions whose changes can be read, which are after `compacted` and up to `current`.
#[derive(Clone, Copy)]
pub struct Revisions {
    /// The compacted revision or, if nothing was compacted, revision 1, which has no changes.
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

/// The position of a change: its revision, the part of that revision, and the number of the
/// revision's changes that precede it in that part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    pub revision: Revision,
    part: u32,
    skip: u32,
}
wire_struct!(Position { revision, part, skip });

impl Position {
    pub fn first_of(revision: Revision) -> Self {
        Self { revision, part: 0, skip: 0 }
    }
}

/// The changed keys of the revisions after `after`, the newest revision first.
pub struct ChangedKeys<'a> {
    view: &'a dyn StateView,
    after: Revision,
    /// The position of the next change.
    pub next: Position,
    /// The record that contains the change at `next`, if it has been loaded.
    record: Option<LogRecord>,
}

impl<'a> ChangedKeys<'a> {
    /// Starts with the revision `newest`. `after` must not be below the compacted revision.
    pub fn new(view: &'a dyn StateView, after: Revision, newest: Revision) -> Self {
        Self::resume(view, after, Position::first_of(newest))
    }

    /// Continues at a position.
    pub fn resume(view: &'a dyn StateView, after: Revision, next: Position) -> Self {
        Self { view, after, next, record: None }
    }

    /// Returns the next key and the revision of its change.
    pub fn next_key(&mut self) -> Result<Option<(Revision, Bytes)>, StorageFailure> {
        while self.next.revision > self.after {
            let Position { revision, part, skip } = self.next;
            if self.record.as_ref().is_none_or(|record| record.changes_of(revision).is_empty()) {
                self.record = self.load()?;
            }

            let Some(record) = &self.record else {
                // Either the revision was skipped, or all of its parts have been read.
                let previous = match part {
                    0 => Gaps::load(self.view)?.containing(revision).map(|gap| gap.previous),
                    _ => Some(revision - 1),
                };
                let Some(previous) = previous else { break };
                self.next = Position::first_of(previous);
                continue;
            };

            if let Some((_, change)) = record.changes_of(revision).get(skip as usize) {
                self.next.skip += 1;
                return Ok(Some((revision, change.key.clone())));
            }

            if record.has_several_revisions() {
                self.next = Position::first_of(revision - 1);
            } else {
                self.record = None;
                self.next = Position { revision, part: part.saturating_add(1), skip: 0 };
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

    /// The author and time of the last returned change. Only the first part of a revision has its
    /// final time, so `authors` reads that part for the others.
    fn attribution(
        &self,
        authors: &mut AuthorReader,
    ) -> Result<Option<Attribution>, StorageFailure> {
        match &self.record {
            Some(record) if self.next.part == 0 => Ok(record.attribution(self.next.revision)),
            _ => authors.of(self.next.revision),
        }
    }
}

/// The changes of a page, and whether it has room for more.
pub struct PageBuilder {
    pub changes: Vec<KeyChange>,
    pub kept: Vec<KeptKey>,
    pub limit: u64,
    bytes: usize,
    steps: u64,
}

impl PageBuilder {
    /// Creates a page for at most `limit` changes. With a limit of 0, the page holds as many as
    /// fit.
    pub fn new(limit: u64) -> Self {
        let limit = if limit == 0 { u64::MAX } else { limit };
        Self { changes: Vec::new(), kept: Vec::new(), limit, bytes: 0, steps: 0 }
    }

    /// Whether another change can be examined.
    pub fn take_step(&mut self) -> bool {
        self.steps += 1;
        self.steps <= MAX_DIFF_STEPS
            && self.bytes < MAX_DIFF_PAGE_BYTES
            && (self.changes.len() as u64) < self.limit
    }

    /// Counts values that were read without being added.
    pub fn count_read(&mut self, bytes: usize) {
        self.steps += (bytes / VALUE_READ_BYTES) as u64;
    }

    pub fn push(&mut self, change: KeyChange) {
        let size = |kv: &Option<KeyValue>| kv.as_ref().map_or(0, KeyValue::footprint);
        let texts = change.by.as_ref().map_or(0, |Attribution { author, .. }| {
            author.user.len() + author.name.len() + author.reason.len() + author.on_behalf_of.len()
        });
        self.bytes +=
            Footprint::Read.of(change.key.len(), 0) + size(&change.old) + size(&change.new) + texts;
        self.changes.push(change);
    }

    pub fn push_kept(&mut self, kept: KeptKey) {
        self.bytes += Footprint::Read.of(kept.key.len(), 0);
        self.kept.push(kept);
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

pub fn decode_page<T: Wire>(page: &Bytes) -> Result<T, Rejection> {
    T::from_bytes(page.clone()).map_err(|_| invalid_page())
}

pub fn invalid_page() -> Rejection {
    Rejection::invalid(
        "page",
        "it does not come from a previous response; omit it for the first page",
    )
}

/// Returns one page of changes.
pub fn changes(view: &dyn StateView, request: &HistoryRequest) -> Result<HistoryPage, ApplyError> {
    validate::key_range(&request.range)?;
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
        let mut keys = ChangedKeys::resume(view, after, start);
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

/// Adds the changes to one key in the revisions `after + 1..=newest`, followed by the older changes
/// that rollback points keep. Returns where the next page continues.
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
        page.steps +=
            record.as_ref().map_or(0, |record| record.changes.len() as u64 / CHANGES_PER_READ);
        let by = record.and_then(|record| record.attribution(revision));
        if is_wanted(request, by.as_ref()) {
            page.push(change(view, key.clone(), revision, by)?);
        }
        newest = revision - 1;
    }

    for kept in kept_changes(view, key)? {
        let revision = kept.revision;
        let by = Some(kept.by);
        if revision > newest.min(compacted) || !is_wanted(request, by.as_ref()) {
            continue;
        }
        if !page.take_step() {
            return Ok(Some(Position::first_of(revision)));
        }

        let new = with_value(view, key, version_made(view, key, revision)?)?;
        // The version is missing if its rollback point was removed a moment ago.
        if new.is_some() != kept.is_delete {
            page.push(KeyChange {
                key: key.clone(),
                revision,
                by,
                old: None,
                new,
                compacted: true,
            });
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
    let mut authors = AuthorReader::new(view);
    loop {
        let position = keys.next;
        let Some((revision, key)) = keys.next_key()? else { return Ok(None) };
        if !page.take_step() {
            return Ok(Some(position));
        }

        let is_left_out = request.without_tasks
            && KeyFamily::of(&key).is_some_and(|family| family != KeyFamily::Object);
        if request.range.contains(&key) && !is_left_out {
            let by = keys.attribution(&mut authors)?;
            if is_wanted(request, by.as_ref()) {
                page.push(change(view, key, revision, by)?);
            }
        }
    }
}

/// Returns the last revision that was created at or before `time`, but not less than the compacted
/// revision.
///
/// The binary search assumes that times ascend. If a new leader's clock was behind, it finds one of
/// the revisions at which the times cross `time`.
pub fn revision_at(view: &dyn StateView, time: SystemTime) -> Result<Revision, StorageFailure> {
    let Revisions { compacted, current } = Revisions::load(view)?;
    let (mut low, mut high) = (compacted, current);
    while low < high {
        let middle = high - (high - low) / 2;
        if is_after(view, middle, time)? { high = middle - 1 } else { low = middle }
    }
    Ok(Gaps::load(view)?.last_used(low).max(compacted))
}

/// Returns whether the state at `revision` is known to have been created after `time`.
pub fn is_after(
    view: &dyn StateView,
    revision: Revision,
    time: SystemTime,
) -> Result<bool, StorageFailure> {
    let made_at = match Gaps::load(view)?.containing(revision) {
        Some(gap) => gap.previous_time.map(from_millis),
        None => AuthorReader::new(view).of(revision)?.map(|by| by.time),
    };
    Ok(made_at.is_some_and(|made_at| made_at > time))
}
