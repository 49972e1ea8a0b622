//! Compaction has two parts. First, a log entry advances the compacted revision, which immediately
//! determines what is readable. Each member then removes the unreadable versions independently, in
//! small steps.
//!
//! A step never changes what can be read or hashed, and it keeps the versions that rollback points
//! need. Its cost is proportional to the number of versions that it removes, because it scans the
//! revisions since the last step rather than all keys.
//!
//! As in etcd, a delete at exactly the compacted revision is kept, because a watch that starts
//! there must see it (etcd #19179).

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{EventKind, Revision, wire_struct};

use super::points::{KeptChange, Pins, forget_delete, keep, needs_sweep, pinned, pins, sweep};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::history::step_size::StepSize;
use crate::tables::format::{
    ChangeRecord, LogRecord, damaged, load_meta, log_key, meta, past_key, split_log, value_key,
};
use crate::tables::{StateBatch, StateView, Table};

/// The compacted revision before the first compaction. As in etcd, revision 0 can still be
/// compacted once.
pub const NEVER: Revision = -1;

/// The progress of removing old versions. Everything before this position has been removed: the
/// records of older revisions and the versions that their changes superseded, except versions that
/// a rollback point keeps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CompactionProgress {
    /// The last revision in the record to continue with.
    pub revision: Revision,
    /// The part of that revision, if it has several records.
    pub part: u32,
    /// The number of changes in that record that have been processed.
    pub done: u32,
}
wire_struct!(CompactionProgress { revision, part, done });

/// Advances the compacted revision at a client's request.
pub fn compact(batch: &mut ApplyBatch, revision: Revision) -> Result<CommandResponse, ApplyError> {
    if revision <= batch.state.compacted {
        return Err(
            Rejection::Compacted { requested: revision, compacted: batch.state.compacted }.into()
        );
    }
    if revision > batch.state.revision {
        return Err(Rejection::FutureRevision {
            requested: revision,
            current: batch.state.revision,
        }
        .into());
    }

    compact_to(batch, revision);
    Ok(CommandResponse::Done)
}

/// Moves the compacted revision forward to an existing revision.
pub fn compact_to(batch: &mut ApplyBatch, revision: Revision) {
    batch.state.compacted = revision;
    batch.overlay.put(Table::Meta, meta::COMPACTED, &batch.state.compacted);
}

/// Whether this member has removed all versions that can't be read any more.
pub fn is_collected(view: &dyn StateView) -> Result<bool, StorageFailure> {
    let progress: CompactionProgress = load_meta(view, meta::COLLECTED)?;
    Ok(progress.revision >= load_meta(view, meta::COMPACTED)? && !needs_sweep(view)?)
}

/// Returns the next batch of removals, and whether there are more. Returns `None` if nothing is
/// left to remove.
pub fn step(
    view: &dyn StateView,
    compacted: Revision,
) -> Result<Option<(StateBatch, bool)>, StorageFailure> {
    let pins = pins(view)?;
    if compacted > 0
        && let Some((batch, more)) = collect_revisions(view, compacted, &pins)?
    {
        return Ok(Some((batch, more || needs_sweep(view)?)));
    }
    sweep(view, compacted, &pins)
}

/// Returns the next batch of removals for the revisions up to `compacted`.
fn collect_revisions(
    view: &dyn StateView,
    compacted: Revision,
    pins: &Pins,
) -> Result<Option<(StateBatch, bool)>, StorageFailure> {
    let start: CompactionProgress = load_meta(view, meta::COLLECTED)?;
    let mut progress = start.clone();
    let mut batch = StateBatch { writes: Vec::new() };
    let mut size = StepSize::default();
    let mut more = false;

    for pair in view.scan(Table::Log, &log_key(start.revision, start.part), None) {
        if size.is_full(batch.writes.len()) {
            more = true;
            break;
        }

        let (key, value) = pair?;
        let (revision, part) = split_log(&key)?;
        let record = LogRecord::decode(&key, value)?;
        // A record can hold several revisions, and the later ones may not be compacted yet.
        let due = record.changes.partition_point(|(changed, _)| *changed <= compacted);
        if due == 0 {
            break;
        }

        let is_resumed = (revision, part) == (start.revision, start.part);
        let mut done = if is_resumed { start.done as usize } else { 0 };
        let Some(remaining) = record.changes.get(done..due) else {
            let why = "the compaction progress exceeds the compacted changes";
            return Err(damaged(Table::Meta, why));
        };
        for (changed, change) in remaining {
            if size.is_full(batch.writes.len()) {
                break;
            }
            collect_change(view, pins, &record, *changed, change, &mut batch)?;
            size.add(&change.key);
            done += 1;
        }

        progress = CompactionProgress { revision, part, done: done as u32 };
        if done < due {
            more = true;
            break;
        }
        // Keep the record of the compacted revision itself, because it can still be watched.
        if revision < compacted {
            batch.writes.push((Table::Log, key, None));
            progress = CompactionProgress { revision, part: part + 1, done: 0 };
        }
    }

    // The compacted revision may have no record, but `is_collected` waits for it.
    if progress.revision < compacted && !more {
        progress = CompactionProgress { revision: compacted, part: 0, done: 0 };
    }
    if progress == start {
        return Ok(None);
    }

    batch.writes.push((
        Table::Meta,
        Bytes::from_static(meta::COLLECTED),
        Some(progress.to_bytes()),
    ));
    Ok(Some((batch, more)))
}

/// Removes the version that a change in `record` has superseded, but keeps whatever rollback points
/// need to know about the change.
fn collect_change(
    view: &dyn StateView,
    pins: &Pins,
    record: &LogRecord,
    revision: Revision,
    change: &ChangeRecord,
    batch: &mut StateBatch,
) -> Result<(), StorageFailure> {
    let key = &change.key;
    let pins = &pins.of(key);

    let has_superseded = change.superseded != 0;
    if has_superseded && !pinned(pins, change.superseded, revision) {
        batch.writes.push((Table::Past, past_key(key, change.superseded), None));
        if !change.inline {
            batch.writes.push((Table::Values, value_key(key, change.superseded), None));
        }
    }
    if pins.is_empty() {
        return Ok(());
    }

    let is_delete = change.kind == EventKind::Delete;
    if let Some(by) = record.attribution(revision) {
        keep(view, pins, key, &KeptChange { revision, is_delete, by }, &mut batch.writes)?;
    }
    if is_delete {
        forget_delete(view, pins, key, revision, &mut batch.writes)?;
    }
    Ok(())
}
