//! Finds the keys that changed since a rollback point, in order and regardless of compaction.
//!
//! The revision of each point has a *segment* in [`Table::Changed`], which lists the keys that
//! changed while that point was the newest. The keys that have changed since a point are therefore
//! in its own segment and in all later segments.
//!
//! When a point is removed, its segment is swept: versions that only this point kept are removed,
//! and the keys move to the segment of the previous point, if there is one.
//!
//! A key that did not exist at its point and has since been deleted again, such as a lock, is
//! *short-lived*. No rollback needs it; only a comparison with a revision at which it existed does.
//! It is therefore listed separately, and only until its deletion is compacted.
//!
//! These records are local, because each member sweeps at its own pace. They must not affect the
//! result of an entry, except through the keys that were [`rewritten`], which are the same on every
//! member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Revision};

use super::compare::rewritten;
use super::kept_changes::{self, Writes};
use super::records::{Pins, period, pinned, pins};
use crate::apply::overlay::Overlay;
use crate::history::step_size::StepSize;
use crate::kv::versions::{last_change, superseded_at};
use crate::tables::format::{
    CHANGED_TAG, StoredValue, VersionRecord, changed_key, damaged, decode, from_ordered, load,
    ordered, segment_key, value_key,
};
use crate::tables::{Pairs, StateBatch, StateView, Table};

/// The tag of keys in segments, followed by the revision and the changed key.
const KEYS: u8 = CHANGED_TAG;
/// The tag of short-lived keys in segments. The value is the revision of the last deletion.
const SHORT_LIVED: u8 = b'd';
/// The tag of segments to sweep, followed by the revision. The value is the last swept record, so
/// that no step scans the keys that earlier steps removed.
const SWEEP_MARKS: u8 = b'g';
/// The tag of keys that the running rollback has to look at again, followed by the key.
const REVISITS: u8 = b'r';

/// The length of the tag and the revision with which each record begins.
const HEAD_BYTES: usize = 9;

/// Marks `key` as short-lived if deleting its version `before` at the revision `deleted` makes it
/// so. `pin` is the newest point.
pub fn note_delete(
    state: &mut Overlay,
    pin: Revision,
    key: &[u8],
    before: &VersionRecord,
    deleted: Revision,
) -> Result<(), StorageFailure> {
    if before.create_revision > pin && superseded_at(state, key, pin)?.is_none() {
        state.remove(Table::Changed, changed_key(pin, key));
        state.put(Table::Changed, segment_key(SHORT_LIVED, pin, key), &deleted);
    }
    Ok(())
}

/// Forgets a short-lived key if the compacted revision `deleted` is its last delete.
pub fn forget_delete(
    view: &dyn StateView,
    pins: &[Revision],
    key: &[u8],
    deleted: Revision,
    writes: &mut Writes,
) -> Result<(), StorageFailure> {
    let record = segment_key(SHORT_LIVED, period(pins, deleted), key);
    if load(view, Table::Changed, &record)? == Some(deleted) {
        writes.push((Table::Changed, record, None));
    }
    Ok(())
}

fn revisit_key(key: &[u8]) -> Bytes {
    [&[REVISITS], key].concat().into()
}

/// Records that the running rollback has to look at `key` again.
pub fn add_revisit(state: &mut Overlay, key: &[u8]) {
    state.put(Table::Changed, revisit_key(key), &());
}

/// Records that the rollback has revisited `key`.
pub(super) fn remove_revisit(state: &mut Overlay, key: &[u8]) {
    state.remove(Table::Changed, revisit_key(key));
}

/// The keys that the running rollback has to look at again, in ascending order.
pub(super) fn revisits(
    view: &dyn StateView,
) -> impl Iterator<Item = Result<Bytes, StorageFailure>> {
    view.scan(Table::Changed, &[REVISITS], Some(&[REVISITS + 1])).map(|pair| Ok(pair?.0.slice(1..)))
}

/// Removes all keys to revisit, because the rollback is being discarded.
pub fn forget_revisits(state: &mut Overlay) -> Result<(), StorageFailure> {
    for key in revisits(state).collect::<Result<Vec<_>, _>>()? {
        remove_revisit(state, &key);
    }
    Ok(())
}

fn sweep_mark_key(pin: Revision) -> Bytes {
    [&[SWEEP_MARKS], &ordered(pin)[..]].concat().into()
}

/// Returns the revision of the segment that a key belongs to.
fn segment_of(key: &[u8]) -> Result<Revision, StorageFailure> {
    let revision =
        key.get(1..HEAD_BYTES).ok_or_else(|| damaged(Table::Changed, "a key is too short"))?;
    from_ordered(Table::Changed, revision)
}

/// The first possible key after `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Returns the first sweep mark at or after the key `from`, with its value.
fn next_mark(view: &dyn StateView, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, StorageFailure> {
    view.scan(Table::Changed, from, Some(&[SWEEP_MARKS + 1])).next().transpose()
}

/// Marks the segment for sweeping, because no point at this revision keeps all keys any more.
pub(super) fn mark_for_sweep(state: &mut Overlay, pin: Revision) {
    state.put(Table::Changed, sweep_mark_key(pin), &None::<Bytes>);
}

/// Removes the mark, because a point at this revision was created.
pub(super) fn unmark(state: &mut Overlay, pin: Revision) {
    state.remove(Table::Changed, sweep_mark_key(pin));
}

/// The segments from `pin` on that may have keys in `range`, each with a lower bound for its records.
///
/// They are derived from the points and the marks for sweeping. Searching the table itself would
/// skip over every record that was swept recently, and do so again in each step of a rollback.
fn segments_since(
    view: &dyn StateView,
    pin: Revision,
    range: &KeyRange,
) -> Result<BTreeMap<Revision, Bytes>, StorageFailure> {
    let mut segments = BTreeMap::new();
    for pair in view.scan(Table::Changed, &sweep_mark_key(pin), Some(&[SWEEP_MARKS + 1])) {
        let (mark, swept) = pair?;
        let swept: Option<Bytes> = decode(Table::Changed, swept)?;
        segments.insert(segment_of(&mark)?, swept.as_deref().map(successor).unwrap_or_default());
    }

    // A sweep leaves the keys that a point still keeps, so these segments are read in full.
    for segment in pins(view)?.overlapping(range).filter(|segment| *segment >= pin) {
        segments.insert(segment, Bytes::new());
    }
    Ok(segments)
}

/// An iterator over the distinct keys in a range that have changed since a revision with a segment,
/// in ascending order. Keys that exist neither at that revision nor now may be omitted.
pub struct ChangedSince<'a> {
    segments: Vec<Pairs<'a>>,
    /// The next key of each segment that is not exhausted.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    last: Option<Bytes>,
}

impl<'a> ChangedSince<'a> {
    /// Starts after the key `after`, or at the beginning.
    pub fn new(
        view: &'a dyn StateView,
        pin: Revision,
        range: &KeyRange,
        after: Option<&[u8]>,
    ) -> Result<Self, StorageFailure> {
        Self::with_tags(view, &[KEYS], pin, range, after)
    }

    /// Like [`new`](Self::new), but also includes every key that exists at any uncompacted
    /// revision.
    pub fn with_short_lived(
        view: &'a dyn StateView,
        pin: Revision,
        range: &KeyRange,
        after: Option<&[u8]>,
    ) -> Result<Self, StorageFailure> {
        Self::with_tags(view, &[SHORT_LIVED, KEYS], pin, range, after)
    }

    fn with_tags(
        view: &'a dyn StateView,
        tags: &[u8],
        pin: Revision,
        range: &KeyRange,
        after: Option<&[u8]>,
    ) -> Result<Self, StorageFailure> {
        let from = match after {
            Some(after) if after >= &range.key[..] => successor(after),
            _ => range.key.clone(),
        };
        let upper = range.upper();

        // One scan for each segment from `pin` on. `next` merges them.
        let mut all = Self { segments: Vec::new(), heads: BinaryHeap::new(), last: None };
        for (segment, first_record) in segments_since(view, pin, range)? {
            for &tag in tags {
                let from = segment_key(tag, segment, &from).max(first_record.clone());
                let to = match &upper {
                    Some(upper) => segment_key(tag, segment, upper),
                    None => segment_key(tag, segment + 1, b""),
                };
                if from < to {
                    all.segments.push(view.scan(Table::Changed, &from, Some(&to)));
                    all.advance(all.segments.len() - 1)?;
                }
            }
        }
        Ok(all)
    }

    fn advance(&mut self, segment: usize) -> Result<(), StorageFailure> {
        if let Some(pair) = self.segments[segment].next() {
            self.heads.push(Reverse((pair?.0.slice(HEAD_BYTES..), segment)));
        }
        Ok(())
    }
}

impl Iterator for ChangedSince<'_> {
    type Item = Result<Bytes, StorageFailure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let Reverse((key, segment)) = self.heads.pop()?;
            if let Err(failed) = self.advance(segment) {
                return Some(Err(failed));
            }
            if self.last.as_ref() != Some(&key) {
                self.last = Some(key.clone());
                return Some(Ok(key));
            }
        }
    }
}

/// Whether there are segments to sweep.
pub fn needs_sweep(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(next_mark(view, &[SWEEP_MARKS])?.is_some() || kept_changes::needs_removal(view)?)
}

/// Returns the next batch of writes that sweeps the segments of removed points, and whether there
/// are more. Returns `None` if there is nothing to sweep.
pub fn sweep(
    view: &dyn StateView,
    compacted: Revision,
    points: &Pins,
) -> Result<Option<(StateBatch, bool)>, StorageFailure> {
    let Some((mark, swept)) = next_mark(view, &[SWEEP_MARKS])? else {
        let writes = kept_changes::remove_step(view, points)?;
        return Ok(writes.map(|writes| (StateBatch { writes }, true)));
    };
    let segment = segment_of(&mark)?;

    // Scan the records of the segment that earlier steps have not swept yet.
    let mut swept: Option<Bytes> = decode(Table::Changed, swept)?;
    let resume_at = swept.as_deref().map(successor).unwrap_or_default();
    let spans = [SHORT_LIVED, KEYS].map(|tag| {
        let from = segment_key(tag, segment, b"").max(resume_at.clone());
        (from, segment_key(tag, segment + 1, b""))
    });
    let spans = spans.iter().filter(|(from, to)| from < to);
    let records = spans.flat_map(|(from, to)| view.scan(Table::Changed, from, Some(to)));

    let mut writes = Vec::new();
    let mut step = StepSize::default();
    for (count, pair) in records.enumerate() {
        if step.is_full(writes.len().max(count)) {
            writes.push((Table::Changed, mark, Some(swept.to_bytes())));
            return Ok(Some((StateBatch { writes }, true)));
        }

        let (record, _) = pair?;
        let key = &record[HEAD_BYTES..];
        step.add(key);
        let own = points.of(key);
        // A point for a prefix, or a running rollback, may still keep the key at this revision.
        if !own.contains(&segment) {
            sweep_key(view, compacted, &own, segment, key, &mut writes)?;
            writes.push((Table::Changed, record.clone(), None));
        }
        swept = Some(record);
    }

    writes.push((Table::Changed, mark.clone(), None));
    let was_last = points.of(b"").is_empty();
    if was_last {
        kept_changes::mark_for_removal(&mut writes);
    }
    let has_more = next_mark(view, &successor(&mark))?.is_some() || was_last;
    Ok(Some((StateBatch { writes }, has_more)))
}

/// Removes the version of `key` that only the removed point `segment` kept. The previous point
/// takes over the key.
fn sweep_key(
    view: &dyn StateView,
    compacted: Revision,
    pins: &[Revision],
    segment: Revision,
    key: &[u8],
    writes: &mut Writes,
) -> Result<(), StorageFailure> {
    if let Some((past, superseded)) = superseded_at(view, key, segment)?
        && superseded.end <= compacted
        && !pinned(pins, superseded.stored.mod_revision, superseded.end)
    {
        if matches!(superseded.stored.value, StoredValue::Separate(_)) {
            writes.push((Table::Values, value_key(key, superseded.stored.mod_revision), None));
        }
        writes.push((Table::Past, past, None));
    }

    let previous = period(pins, segment);
    if previous > 0 {
        let is_needed = rewritten(view, key, previous, None)?.is_some();
        writes.push((Table::Changed, changed_key(previous, key), is_needed.then(|| ().to_bytes())));
        if !is_needed
            && let Some(deleted) = last_change(view, key, compacted, Revision::MAX)?
            // Otherwise a later segment has the key.
            && period(pins, deleted) == previous
        {
            let record = segment_key(SHORT_LIVED, previous, key);
            writes.push((Table::Changed, record, Some(deleted.to_bytes())));
        }
    }

    if pins.is_empty() { Ok(()) } else { kept_changes::regroup(view, pins, key, writes) }
}
