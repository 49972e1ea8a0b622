//! Reads the tables as they would be without the changes that a running rollback has staged.
//!
//! All other commands read through these functions, so none of their code has to know about staged
//! versions. They cannot simply read at the current revision, as clients do. That would scan old
//! versions, which each member removes at its own pace, and so members would disagree about whether
//! a transaction exceeds its limits.
//!
//! The keys that the rollback has changed are found in the segment of its future undo point.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Revision, Txn, TxnOp};

use crate::command::Command;
use crate::kv::versions::{merge, superseded_at};
use crate::limits::APPLY_STEP_KEYS;
use crate::tables::format::{SupersededVersion, VersionRecord, changed_key, decode};
use crate::tables::{Pairs, StateView, Table};

/// Whether the rollback that stages the revision `staged` has already changed `key`.
pub fn is_staged(
    view: &dyn StateView,
    staged: Revision,
    key: &[u8],
) -> Result<bool, StorageFailure> {
    Ok(view.get(Table::Changed, &changed_key(staged - 1, key))?.is_some())
}

/// Whether the ranges of a command contain too many keys of the revision `staged`. Each such key
/// costs a lookup that the limits on commands do not count, so the command has to wait instead.
pub fn is_too_costly(
    view: &dyn StateView,
    staged: Revision,
    command: &Command,
) -> Result<bool, StorageFailure> {
    let mut ranges = Vec::new();
    match command {
        Command::Delete(request) => ranges.push(&request.range),
        Command::Txn(request) => add_ranges(request, &mut ranges),
        _ => {}
    }
    ranges.retain(|range| !range.is_single());

    let keys_in =
        |range: &KeyRange| staged_keys(view, staged, &range.key, range.upper().as_deref());
    let mut keys = ranges.into_iter().flat_map(keys_in).take(APPLY_STEP_KEYS + 1);
    Ok(keys.try_fold(0, |count, key| key.map(|_| count + 1))? > APPLY_STEP_KEYS)
}

fn add_ranges<'a>(request: &'a Txn, ranges: &mut Vec<&'a KeyRange>) {
    ranges.extend(request.compares.iter().map(|compare| &compare.range));
    for op in request.success.iter().chain(&request.failure) {
        match op {
            TxnOp::Range(request) => ranges.push(&request.range),
            TxnOp::Delete(request) => ranges.push(&request.range),
            TxnOp::Txn(nested) => add_ranges(nested, ranges),
            TxnOp::Put(_) => {}
        }
    }
}

/// Like [`StateView::get`], but without the changes of the revision `staged`.
pub fn get(
    view: &dyn StateView,
    staged: Revision,
    table: Table,
    key: &[u8],
) -> Result<Option<Bytes>, StorageFailure> {
    match view.get(table, key)? {
        Some(record) if !belongs_to(staged, table, &record)? => Ok(Some(record)),
        _ if table == Table::Live && is_staged(view, staged, key)? => {
            Ok(replaced_version(view, staged, key)?.map(|version| version.to_bytes()))
        }
        _ => Ok(None),
    }
}

/// Like [`StateView::scan`], but without the changes of the revision `staged`.
pub fn scan<'a>(
    view: &'a dyn StateView,
    staged: Revision,
    table: Table,
    (from, to): (&[u8], Option<&[u8]>),
) -> Pairs<'a> {
    let unless_staged = move |pair: Result<(Bytes, Bytes), StorageFailure>| {
        let (key, record) = pair?;
        Ok((!belongs_to(staged, table, &record)?).then_some((key, record)))
    };
    let unstaged = view.scan(table, from, to).map(unless_staged).filter_map(Result::transpose);
    if table != Table::Live {
        return Box::new(unstaged);
    }

    let with_replaced_version = move |key: Result<Bytes, StorageFailure>| {
        let key = key?;
        Ok(replaced_version(view, staged, &key)?.map(|version| (key, version.to_bytes())))
    };
    let replaced = staged_keys(view, staged, from, to)
        .map(with_replaced_version)
        .filter_map(Result::transpose);
    Box::new(merge(unstaged, replaced))
}

/// Whether a record of `table` was written for the revision `staged`.
fn belongs_to(staged: Revision, table: Table, record: &Bytes) -> Result<bool, StorageFailure> {
    Ok(match table {
        Table::Live => decode::<VersionRecord>(table, record.clone())?.mod_revision == staged,
        Table::Past => decode::<SupersededVersion>(table, record.clone())?.end == staged,
        _ => false,
    })
}

/// The version of `key` that the revision `staged` replaces or deletes, if any.
fn replaced_version(
    view: &dyn StateView,
    staged: Revision,
    key: &[u8],
) -> Result<Option<VersionRecord>, StorageFailure> {
    Ok(superseded_at(view, key, staged - 1)?.map(|(_, past)| past.stored))
}

/// The keys between `from` and `to` that the revision `staged` changes.
fn staged_keys<'a>(
    view: &'a dyn StateView,
    staged: Revision,
    from: &[u8],
    to: Option<&[u8]>,
) -> impl Iterator<Item = Result<Bytes, StorageFailure>> + use<'a> {
    let segment = staged - 1;
    let end = to.map_or_else(|| changed_key(segment + 1, b""), |to| changed_key(segment, to));
    let records = view.scan(Table::Changed, &changed_key(segment, from), Some(&end));

    let key_offset = changed_key(segment, b"").len();
    records.map(move |pair| Ok(pair?.0.slice(key_offset..)))
}
