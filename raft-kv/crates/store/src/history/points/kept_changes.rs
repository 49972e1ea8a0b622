//! The authors that rollback points keep when the history is compacted.
//!
//! The points divide the revisions into periods. For each key, the last change in each period is
//! kept, unless the key exists neither at the start nor at the end of the period. These records
//! therefore grow at the same rate as the versions that the points keep. They are stored in
//! [`Table::Changed`] and, like its segments, are local to each member.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Attribution, Revision, wire_struct};

use super::records::{Pins, period};
use crate::history::step_size::StepSize;
use crate::kv::versions::superseded_at;
use crate::tables::format::{decode, past_key, split_past, unescape};
use crate::tables::{StateView, Table};

/// The tag of these records' keys. It is followed by the user key and by the revision of the point
/// that starts the period.
const TAG: u8 = b'a';
/// While all of these records are being removed, this key holds the position of the next record to
/// remove.
const REMOVAL: &[u8] = b"b";

pub(super) type Writes = Vec<(Table, Bytes, Option<Bytes>)>;

/// A compacted change of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptChange {
    pub revision: Revision,
    pub is_delete: bool,
    pub by: Attribution,
}
wire_struct!(KeptChange { revision, is_delete, by });

fn kept_key(key: &[u8], pin: Revision) -> Bytes {
    [&[TAG], &past_key(key, pin)[..]].concat().into()
}

/// Keeps a change that is being compacted, replacing any earlier change in the same period.
pub fn keep(
    view: &dyn StateView,
    pins: &[Revision],
    key: &[u8],
    change: &KeptChange,
    writes: &mut Writes,
) -> Result<(), StorageFailure> {
    let period = period(pins, change.revision);
    let is_short_lived =
        change.is_delete && (period == 0 || superseded_at(view, key, period)?.is_none());
    let is_needed = !is_short_lived;
    writes.push((Table::Changed, kept_key(key, period), is_needed.then(|| change.to_bytes())));
    Ok(())
}

/// Returns the kept changes of a key, each with its key in the table.
fn records(view: &dyn StateView, key: &[u8]) -> Result<Vec<(Bytes, KeptChange)>, StorageFailure> {
    let from = kept_key(key, Revision::MAX);
    let to = [&kept_key(key, 0)[..], b"\0"].concat();
    let decoded = |pair: Result<(Bytes, Bytes), _>| {
        let (record, value) = pair?;
        Ok((record, decode(Table::Changed, value)?))
    };
    view.scan(Table::Changed, &from, Some(&to)).map(decoded).collect()
}

/// Returns the kept changes of a key, the newest first.
pub fn kept_changes(view: &dyn StateView, key: &[u8]) -> Result<Vec<KeptChange>, StorageFailure> {
    let mut changes: Vec<_> = records(view, key)?.into_iter().map(|(_, change)| change).collect();
    changes.sort_by_key(|change| -change.revision);
    Ok(changes)
}

/// Merges the periods of a key after points have been removed.
pub(super) fn regroup(
    view: &dyn StateView,
    pins: &[Revision],
    key: &[u8],
    writes: &mut Writes,
) -> Result<(), StorageFailure> {
    let mut found = records(view, key)?;
    // Process the changes in order, because a later write replaces an earlier write.
    found.sort_by_key(|(_, change)| change.revision);

    let mut replaced = None;
    for (record, change) in found {
        let target = kept_key(key, period(pins, change.revision));
        let moves = record != target;
        if moves {
            writes.push((Table::Changed, record, None));
        }
        if moves || replaced.as_ref() == Some(&target) {
            keep(view, pins, key, &change, writes)?;
            replaced = Some(target);
        }
    }
    Ok(())
}

/// Records that the changes that no point keeps must be removed, because the last point that
/// covered all keys is gone.
pub(super) fn mark_for_removal(writes: &mut Writes) {
    writes.push((Table::Changed, Bytes::from_static(REMOVAL), Some(Bytes::from_static(&[TAG]))));
}

/// Returns the next removals after [`mark_for_removal`]; `None` if there are none.
pub(super) fn remove_step(
    view: &dyn StateView,
    pins: &Pins,
) -> Result<Option<Writes>, StorageFailure> {
    let Some(from) = view.get(Table::Changed, REMOVAL)? else { return Ok(None) };
    let mut writes = Vec::new();
    let mut step = StepSize::default();
    let mut next = None;

    for (count, pair) in view.scan(Table::Changed, &from, Some(&[TAG + 1])).enumerate() {
        let (record, _) = pair?;
        if step.is_full(count) {
            next = Some(record);
            break;
        }
        step.add(&record);
        if pins.newest_of(&unescape(&split_past(&record.slice(1..))?.0)?).is_none() {
            writes.push((Table::Changed, record, None));
        }
    }

    writes.push((Table::Changed, Bytes::from_static(REMOVAL), next));
    Ok(Some(writes))
}

/// Whether [`remove_step`] has something to do.
pub(super) fn needs_removal(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(view.get(Table::Changed, REMOVAL)?.is_some())
}
