//! Finds the versions of keys at a revision. Current versions are in the table `Live`, and older
//! versions are in `Past`. Separately stored values are not read here.
//!
//! A version is visible at revision R if it was created at or before R and superseded after R.
//! Deleted keys need no tombstone, because their last version records the revision at which it was
//! deleted.

use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StateClassExt;
use raft_kv_types::{Effect, KeyRange, Operation, Revision, StateClass};

use crate::mutation;
use crate::tables::format::{
    SupersededVersion, VersionRecord, damaged, decode, escape, load, past_key, split_past, unescape,
};
use crate::tables::{Pairs, StateView, Table};

/// The number of records that are skipped one by one before a seek is used.
const STEPS_BEFORE_SEEK: u32 = 16;

/// Keys with their versions, in ascending order of the keys.
pub type Versions<'a> =
    Box<dyn Iterator<Item = Result<(Bytes, VersionRecord), StorageFailure>> + 'a>;

/// Returns the version of `key` at the revision `at`, where `None` means the current revision.
pub fn version_at(
    view: &dyn StateView,
    key: &[u8],
    at: Option<Revision>,
) -> Result<Option<VersionRecord>, StorageFailure> {
    let live: Option<VersionRecord> = load(view, Table::Live, key)?;
    let Some(at) = at else { return Ok(live) };
    if live.as_ref().is_some_and(|live| live.mod_revision <= at) {
        return Ok(live);
    }
    Ok(superseded_at(view, key, at)?.map(|(_, past)| past.stored))
}

/// Returns the superseded version of `key` that was current at `at`, with its key in
/// [`Table::Past`].
pub fn superseded_at(
    view: &dyn StateView,
    key: &[u8],
    at: Revision,
) -> Result<Option<(Bytes, SupersededVersion)>, StorageFailure> {
    let from = past_key(key, at);
    let to = past_key(key, 0);
    let Some(pair) = view.scan(Table::Past, &from, Some(&to)).next() else { return Ok(None) };
    let (past_key, value) = pair?;
    let past: SupersededVersion = decode(Table::Past, value)?;
    Ok((past.end > at || mutation!(IgnoreVersionEnd)).then_some((past_key, past)))
}

/// Returns the version of `key` that `revision` created, if it still exists.
pub fn version_made(
    view: &dyn StateView,
    key: &[u8],
    revision: Revision,
) -> Result<Option<VersionRecord>, StorageFailure> {
    let live: Option<VersionRecord> = load(view, Table::Live, key)?;
    if live.as_ref().is_some_and(|live| live.mod_revision == revision) {
        return Ok(live);
    }
    let past: Option<SupersededVersion> = load(view, Table::Past, &past_key(key, revision))?;
    Ok(past.map(|past| past.stored))
}

/// Returns the revision of the last change of `key` after the revision `after` and up to `at`.
/// `after` must not be below the compacted revision.
pub fn last_change(
    view: &dyn StateView,
    key: &[u8],
    after: Revision,
    at: Revision,
) -> Result<Option<Revision>, StorageFailure> {
    let live: Option<VersionRecord> = load(view, Table::Live, key)?;
    let last = match live.filter(|live| live.mod_revision <= at) {
        Some(live) => live.mod_revision,
        None => {
            let from = past_key(key, at);
            let to = past_key(key, 0);
            let Some(pair) = view.scan(Table::Past, &from, Some(&to)).next() else {
                return Ok(None);
            };
            let past: SupersededVersion = decode(Table::Past, pair?.1)?;
            // No newer version exists up to `at`, so if this version was superseded by then, the
            // key was deleted.
            if past.end <= at { past.end } else { past.stored.mod_revision }
        }
    };
    Ok((last > after).then_some(last))
}

/// Returns all keys in `range` with their versions at the revision `at`, where `None` means the
/// current revision.
pub fn versions<'a>(
    view: &'a dyn StateView,
    range: &KeyRange,
    at: Option<Revision>,
) -> Versions<'a> {
    if range.is_single() {
        let key = range.key.clone();
        let version = version_at(view, &key, at).transpose();
        return Box::new(version.map(|version| version.map(|stored| (key, stored))).into_iter());
    }

    let upper = range.upper();
    if upper.as_ref().is_some_and(|upper| *upper <= range.key) {
        return Box::new(std::iter::empty());
    }

    let live = view.scan(Table::Live, &range.key, upper.as_deref()).map(|pair| {
        let (key, value) = pair?;
        Ok((key, decode::<VersionRecord>(Table::Live, value)?))
    });
    let Some(at) = at else { return Box::new(live) };

    // For each key, either its live version or one of its past versions is visible at `at`, never
    // both.
    let live: Versions =
        Box::new(live.filter(move |pair| {
            pair.as_ref().map_or(true, |(_, stored)| stored.mod_revision <= at)
        }));
    let past: Versions = Box::new(PastVersions::new(view, &range.key, upper.as_deref(), at));
    Box::new(merge(live, past))
}

/// Counts the keys in `range` at the revision `at`, where `None` means the current revision. This
/// reads no values.
pub fn count(
    view: &dyn StateView,
    range: &KeyRange,
    at: Option<Revision>,
) -> Result<i64, StorageFailure> {
    let mut count = 0;
    if at.is_none() {
        view.visit(Table::Live, &range.key, range.upper().as_deref(), &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        return Ok(count);
    }

    for pair in versions(view, range, at) {
        pair?;
        count += 1;
    }
    Ok(count)
}

/// Merges two ascending sources that have no key in common.
pub fn merge<V>(
    left: impl Iterator<Item = Result<(Bytes, V), StorageFailure>>,
    right: impl Iterator<Item = Result<(Bytes, V), StorageFailure>>,
) -> impl Iterator<Item = Result<(Bytes, V), StorageFailure>> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || match (left.peek(), right.peek()) {
        // Return errors first: a failed read may hide the next key, and the caller may stop after a
        // few keys.
        (_, Some(Err(_))) => right.next(),
        (Some(Ok((left_key, _))), Some(Ok((right_key, _)))) if right_key < left_key => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}

/// The superseded versions that were current at a revision.
struct PastVersions<'a> {
    view: &'a dyn StateView,
    pairs: Pairs<'a>,
    to: Option<Vec<u8>>,
    at: Revision,
    /// The escaped key whose newest version at or before `at` has been processed.
    done: Bytes,
    steps: u32,
}

impl<'a> PastVersions<'a> {
    fn new(view: &'a dyn StateView, from: &[u8], to: Option<&[u8]>, at: Revision) -> Self {
        let to = to.map(escape);
        let pairs = view.scan(Table::Past, &escape(from), to.as_deref());
        Self { view, pairs, to, at, done: Bytes::new(), steps: 0 }
    }

    /// Counts a skipped version. After several skips in a row, it seeks directly to `target`.
    fn pass(
        &mut self,
        target: impl FnOnce() -> Result<Vec<u8>, StorageFailure>,
    ) -> Result<(), StorageFailure> {
        self.steps += 1;
        if self.steps > STEPS_BEFORE_SEEK {
            self.pairs = self.view.scan(Table::Past, &target()?, self.to.as_deref());
            self.steps = 0;
        }
        Ok(())
    }

    /// Examines one record of `Past`, and returns it if it is the version of its key at `at`.
    fn step(
        &mut self,
        key: &Bytes,
        value: Bytes,
    ) -> Result<Option<(Bytes, VersionRecord)>, StorageFailure> {
        let (escaped, made) = split_past(key)?;
        let at = self.at;

        // This is an older version of a key that has been handled already.
        if escaped == self.done {
            self.pass(|| {
                let mut next_key = escaped.to_vec();
                match next_key.last_mut() {
                    Some(last) => *last += 1,
                    None => return Err(damaged(Table::Past, "a key is too short")),
                }
                Ok(next_key)
            })?;
            return Ok(None);
        }

        // This version was created too late.
        if made > at {
            self.pass(|| Ok(past_key(&unescape(&escaped)?, at).to_vec()))?;
            return Ok(None);
        }

        self.steps = 0;
        self.done = escaped.clone();
        let past: SupersededVersion = decode(Table::Past, value)?;
        if past.end > at || mutation!(IgnoreVersionEnd) {
            return Ok(Some((unescape(&escaped)?, past.stored)));
        }
        Ok(None)
    }
}

impl Iterator for PastVersions<'_> {
    type Item = Result<(Bytes, VersionRecord), StorageFailure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (key, value) = match self.pairs.next()? {
                Ok(pair) => pair,
                Err(failed) => return Some(Err(failed)),
            };
            if let Some(found) = self.step(&key, value).transpose() {
                return Some(found);
            }
        }
    }
}

/// Finds the versions of keys that are requested in ascending order. It keeps one scan of each
/// table open, because advancing a scan costs only a tenth as much as a lookup.
pub struct SortedLookup<'a> {
    live: Cursor<'a>,
    past: Cursor<'a>,
}

impl<'a> SortedLookup<'a> {
    /// Prepares to look up keys up to `last`. Without that bound, a scan could skip any number of
    /// tombstones beyond the last key.
    pub fn up_to(view: &'a dyn StateView, last: &[u8]) -> Self {
        Self {
            live: Cursor::new(view, Table::Live, [last, b"\0"].concat().into()),
            past: Cursor::new(view, Table::Past, past_key(last, 0)),
        }
    }

    /// The current version of `key`.
    pub fn current(&mut self, key: &[u8]) -> Result<Option<VersionRecord>, StorageFailure> {
        let record = self.live.seek(key)?.filter(|(found, _)| found == key);
        record.map(|(_, value)| decode(Table::Live, value.clone())).transpose()
    }

    /// The version that [`superseded_at`] finds.
    pub fn superseded_at(
        &mut self,
        key: &[u8],
        at: Revision,
    ) -> Result<Option<VersionRecord>, StorageFailure> {
        let from = past_key(key, at);
        let escaped = &from[..from.len() - size_of::<Revision>()];
        let record = self.past.seek(&from)?.filter(|(found, _)| found.starts_with(escaped));
        let Some((_, value)) = record else { return Ok(None) };

        let past: SupersededVersion = decode(Table::Past, value.clone())?;
        Ok((past.end > at || mutation!(IgnoreVersionEnd)).then_some(past.stored))
    }
}

/// A position in a table that only moves forward.
struct Cursor<'a> {
    view: &'a dyn StateView,
    table: Table,
    end: Bytes,
    /// `None` before the first seek.
    scan: Option<Pairs<'a>>,
    /// The record at the position; `None` at the end.
    record: Option<(Bytes, Bytes)>,
}

impl<'a> Cursor<'a> {
    fn new(view: &'a dyn StateView, table: Table, end: Bytes) -> Self {
        Self { view, table, end, scan: None, record: None }
    }

    /// Moves to the first record from `target` on, and returns it.
    fn seek(&mut self, target: &[u8]) -> Result<Option<&(Bytes, Bytes)>, StorageFailure> {
        if !self.step_to(target)? {
            let scan = self.scan.insert(self.view.scan(self.table, target, Some(&self.end)));
            self.record = scan.next().transpose()?;
        }
        Ok(self.record.as_ref())
    }

    /// Tries to reach `target` by advancing the open scan. Returns whether a few steps were enough.
    fn step_to(&mut self, target: &[u8]) -> Result<bool, StorageFailure> {
        let Some(scan) = &mut self.scan else { return Ok(false) };

        for _ in 0..STEPS_BEFORE_SEEK {
            if self.record.as_ref().is_none_or(|(key, _)| key >= target) {
                return Ok(true);
            }
            self.record = scan.next().transpose()?;
        }
        Ok(false)
    }
}

/// Returns whether a delete of `range` removes this key, which lies in the range.
pub fn is_deleted(range: &KeyRange, key: &[u8], version: &VersionRecord) -> bool {
    range.is_single()
        || StateClass::of_key(key, version.lease).effect(Operation::DeleteRange) == Effect::Deleted
}
