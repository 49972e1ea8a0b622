//! Finds the keys that changed since a rollback point, in order and regardless of compaction.
//!
//! The revision of each point has a segment in [`Table::Changed`]. It contains the keys that
//! changed after the point while it was the newest one. The keys that changed since a point are in
//! its segment and in all later ones.
//!
//! When a point is removed, its segment is swept: versions that only this point kept are removed,
//! and the keys move to the segment of the previous point, if there is one. So a segment contains
//! every key that changed between its point and the next one, and no key that has not changed since
//! its point.
//!
//! These records are local, because each member sweeps at its own pace. They must not influence the
//! result of an entry, except through keys that really differ, which are the same on every member.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Revision};

use super::kept_changes;
use super::records::pinned;
use crate::apply::overlay::Overlay;
use crate::kv::versions::superseded_at;
use crate::limits::COMPACT_STEP_KEYS;
use crate::tables::format::{StoredValue, damaged, decode, from_ordered, ordered};
use crate::tables::{Pairs, StateBatch, StateView, Table};

/// The tag of keys in segments, followed by the revision and the changed key.
const KEYS: u8 = b'k';
/// The tag of segments to sweep, followed by the revision. The value is the last swept key, so that
/// no step scans the keys that earlier steps removed.
const SWEEP_MARKS: u8 = b'g';

/// The key which records that the user key `key` changed after `pin`.
pub fn changed_key(pin: Revision, key: &[u8]) -> Bytes {
    [&[KEYS], &ordered(pin)[..], key].concat().into()
}

fn sweep_mark_key(pin: Revision) -> Bytes {
    [&[SWEEP_MARKS], &ordered(pin)[..]].concat().into()
}

/// Returns the revision of the segment that a key belongs to.
fn segment_of(key: &[u8]) -> Result<Revision, StorageFailure> {
    from_ordered(Table::Changed, key.get(1..9).ok_or_else(|| damaged(Table::Changed, "a key is too short"))?)
}

/// Marks the segment for sweeping, because the last point at this revision was removed.
pub(super) fn mark_for_sweep(state: &mut Overlay, pin: Revision) {
    state.put(Table::Changed, sweep_mark_key(pin), &None::<Bytes>);
}

/// Removes the mark, because a point at this revision was created.
pub(super) fn unmark(state: &mut Overlay, pin: Revision) {
    state.remove(Table::Changed, sweep_mark_key(pin));
}

/// The keys of a range that changed since a revision with a segment, in ascending order, each once.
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
        let from = match after {
            Some(after) if after >= &range.key[..] => [after, b"\0"].concat(),
            _ => range.key.to_vec(),
        };
        let upper = range.upper();
        let mut all = Self { segments: Vec::new(), heads: BinaryHeap::new(), last: None };
        let mut next = pin;
        loop {
            let first = view.scan(Table::Changed, &changed_key(next, b""), Some(&[KEYS + 1])).next();
            let Some((key, _)) = first.transpose()? else { return Ok(all) };
            let segment = segment_of(&key)?;
            next = segment + 1;
            let to =
                upper.as_ref().map_or_else(|| changed_key(next, b""), |upper| changed_key(segment, upper));
            all.segments.push(view.scan(Table::Changed, &changed_key(segment, &from), Some(&to)));
            all.advance(all.segments.len() - 1)?;
        }
    }

    fn advance(&mut self, segment: usize) -> Result<(), StorageFailure> {
        if let Some(pair) = self.segments[segment].next() {
            self.heads.push(Reverse((pair?.0.slice(9..), segment)));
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
    let mark = view.scan(Table::Changed, &[SWEEP_MARKS], Some(&[SWEEP_MARKS + 1])).next().transpose()?;
    Ok(mark.is_some() || kept_changes::needs_removal(view)?)
}

/// Returns the next batch of sweeping segments of removed points, and whether there are more.
/// Returns `None` if there is nothing to sweep.
pub fn sweep(
    view: &dyn StateView,
    compacted: Revision,
    pins: &[Revision],
) -> Result<Option<(StateBatch, bool)>, StorageFailure> {
    let marks = view.scan(Table::Changed, &[SWEEP_MARKS], Some(&[SWEEP_MARKS + 1])).next();
    let Some((mark, swept)) = marks.transpose()? else {
        return Ok(kept_changes::remove_step(view, pins)?.map(|writes| (StateBatch { writes }, true)));
    };
    let segment = segment_of(&mark)?;
    debug_assert!(!pins.contains(&segment), "a revision with a point is not marked for sweeping");
    // The previous point takes over the keys.
    let previous_point = pins.partition_point(|pin| *pin < segment).checked_sub(1).map(|at| pins[at]);
    let mut swept: Option<Bytes> = decode(Table::Changed, swept)?;
    let mut writes = Vec::new();
    let from = swept.as_ref().map_or_else(Vec::new, |swept| [&swept[..], b"\0"].concat());
    let (from, to) = (changed_key(segment, &from), changed_key(segment + 1, b""));
    for pair in view.scan(Table::Changed, &from, Some(&to)) {
        if writes.len() >= COMPACT_STEP_KEYS {
            writes.push((Table::Changed, mark, Some(swept.to_bytes())));
            return Ok(Some((StateBatch { writes }, true)));
        }
        let (changed, _) = pair?;
        let key = changed.slice(9..);
        if let Some((past, superseded)) = superseded_at(view, &key, segment)?
            && superseded.end <= compacted
            && !pinned(pins, superseded.stored.mod_revision, superseded.end)
        {
            if matches!(superseded.stored.value, StoredValue::Separate(_)) {
                writes.push((Table::Values, past.clone(), None));
            }
            writes.push((Table::Past, past, None));
        }
        if let Some(previous_point) = previous_point.filter(|_| !crate::mutation!(DropSegment)) {
            writes.push((Table::Changed, changed_key(previous_point, &key), Some(().to_bytes())));
        }
        if !pins.is_empty() {
            kept_changes::regroup(view, pins, &key, &mut writes)?;
        }
        writes.push((Table::Changed, changed, None));
        swept = Some(key);
    }
    writes.push((Table::Changed, mark.clone(), None));
    if pins.is_empty() {
        kept_changes::mark_for_removal(&mut writes);
    }
    let another = view.scan(Table::Changed, &[&mark[..], b"\0"].concat(), Some(&[SWEEP_MARKS + 1])).next();
    Ok(Some((StateBatch { writes }, another.transpose()?.is_some() || pins.is_empty())))
}
