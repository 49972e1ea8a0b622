//! Compaction, in two parts. A log entry moves the compacted revision, which immediately determines
//! what is readable. Each member then removes the unreadable versions on its own, in small steps.
//!
//! A step never changes what can be read or hashed, and it keeps the versions that rollback points
//! need. Its cost is proportional to the versions that it removes, because it scans the revisions
//! since the last step and not the keys.
//!
//! As in etcd, a delete at exactly the compacted revision is kept, because a watch that starts
//! there must see it (etcd #19179).

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{EventKind, Revision, wire_struct};

use super::points::{
    KeptChange, Pins, forget_delete, has_partial_entry, keep, needs_sweep, pinned, pins, sweep,
};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::limits::COMPACT_STEP_KEYS;
use crate::tables::format::{
    LogRecord, damaged, load_meta, log_key, meta, past_key, split_log, value_key,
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

/// Moves the compacted revision for a client.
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
    // A partially applied entry must find the same data again when it continues.
    if has_partial_entry(view)? {
        return Ok(None);
    }
    let pins = pins(view)?;
    if compacted > 0
        && let Some((batch, more)) = collect_revisions(view, compacted, &pins)?
    {
        return Ok(Some((batch, more || needs_sweep(view)?)));
    }
    sweep(view, compacted, &pins)
}

/// Returns the next batch of removals for revisions up to the compacted one.
fn collect_revisions(
    view: &dyn StateView,
    compacted: Revision,
    pins: &Pins,
) -> Result<Option<(StateBatch, bool)>, StorageFailure> {
    let start: CompactionProgress = load_meta(view, meta::COLLECTED)?;
    let mut mark = start.clone();
    let mut writes: Vec<(Table, Bytes, Option<Bytes>)> = Vec::new();
    let mut more = false;
    for pair in view.scan(Table::Log, &log_key(start.revision, start.part), None) {
        if writes.len() >= COMPACT_STEP_KEYS {
            more = true;
            break;
        }
        let (key, value) = pair?;
        let (revision, part) = split_log(&key)?;
        let done =
            if (revision, part) == (start.revision, start.part) { start.done as usize } else { 0 };
        let record = LogRecord::decode(&key, value)?;
        let logged = &record.changes;
        let due = logged.partition_point(|(changed, _)| *changed <= compacted);
        if due == 0 {
            break;
        }
        let Some(rest) = logged.get(done..due) else {
            return Err(damaged(
                Table::Meta,
                "the compaction progress exceeds the compacted changes",
            ));
        };
        let mut at = done;
        for (changed, change) in rest {
            if writes.len() >= COMPACT_STEP_KEYS {
                break;
            }
            at += 1;
            let pins = &pins.of(&change.key);
            if change.superseded != 0 && !pinned(pins, change.superseded, *changed) {
                writes.push((Table::Past, past_key(&change.key, change.superseded), None));
                if !change.inline {
                    writes.push((Table::Values, value_key(&change.key, change.superseded), None));
                }
            }
            if !pins.is_empty()
                && let Some(by) = record.attribution(*changed)
            {
                let kept = KeptChange {
                    revision: *changed,
                    is_delete: change.kind == EventKind::Delete,
                    by,
                };
                keep(view, pins, &change.key, &kept, &mut writes)?;
            }
            if !pins.is_empty() && change.kind == EventKind::Delete {
                forget_delete(view, pins, &change.key, *changed, &mut writes)?;
            }
        }
        if at < due {
            mark = CompactionProgress { revision, part, done: at as u32 };
            more = true;
            break;
        }
        // Keep the record of the compacted revision itself, because it can still be watched.
        if revision < compacted {
            writes.push((Table::Log, key, None));
            mark = CompactionProgress { revision, part: part + 1, done: 0 };
        } else {
            mark = CompactionProgress { revision, part, done: at as u32 };
        }
    }
    if mark.revision < compacted && !more {
        mark = CompactionProgress { revision: compacted, part: 0, done: 0 };
    }
    if mark == start {
        return Ok(None);
    }
    writes.push((Table::Meta, Bytes::from_static(meta::COLLECTED), Some(mark.to_bytes())));
    Ok(Some((StateBatch { writes }, more)))
}
