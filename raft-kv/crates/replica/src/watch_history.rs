//! Reads history for watchers that are behind.

use raft_kv_store::watch::{HistoryChunk, HistoryRange};
use raft_kv_store::{StateView, read};
use raft_kv_types::error::{Rejection, StorageFailure};

/// Reads as much of `wanted` as fits `max_bytes`, but at least one revision or one part of it.
pub fn read_history(
    view: &dyn StateView,
    wanted: HistoryRange,
    max_bytes: usize,
) -> Result<HistoryChunk, StorageFailure> {
    let HistoryRange { from, part, to } = wanted;
    let (changes, rest) = match read::history(view, (from, part), to, max_bytes)? {
        Ok(read) => read,
        Err(Rejection::Compacted { compacted, .. }) => {
            return Ok(HistoryChunk { range: wanted, changes: Err(compacted), rest: None });
        }
        Err(rejection) => unreachable!("history is rejected only if it was compacted: {rejection}"),
    };
    // Every revision has a record, so the last one says how far the read went.
    let to = changes.last().map_or(to, |change| change.revision);
    Ok(HistoryChunk { range: HistoryRange { to, ..wanted }, changes: Ok(changes), rest })
}
