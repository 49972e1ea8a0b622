//! Raising the revision, for a store that replaces another one.
//!
//! Clients that watched or listed the other store must not mistake this store's history for its
//! continuation. The new revision therefore has no events, and all revisions below it count as
//! compacted. A watch or a paged list that resumes from an older revision receives a compaction
//! error and starts over. Rollback points are removed as well, because they would keep older
//! revisions readable.

use raft_kv_types::Revision;

use super::points;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::tables::Table;
use crate::tables::format::meta;

/// Raises the revision to at least `to` and discards the history.
pub fn raise(batch: &mut ApplyBatch, to: Revision, now: i64) -> Result<(), ApplyError> {
    batch.state.revision = batch.state.revision.max(to);
    points::remove_all(batch)?;
    batch.state.used.forget_peak();
    discard_history(batch, now);
    Ok(())
}

/// Makes the current revision the oldest readable revision. It may have no changes and therefore no
/// time of its own, so `now` is recorded instead, in milliseconds since 1970.
pub fn discard_history(batch: &mut ApplyBatch, now: i64) {
    batch.state.compacted = batch.state.revision;
    batch.overlay.put(Table::Meta, meta::COMPACTED, &batch.state.compacted);
    batch.overlay.put(Table::Meta, meta::DISCARDED, &now);
}
