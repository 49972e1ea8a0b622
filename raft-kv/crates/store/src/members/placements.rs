//! Reads the placements of the members: their kinds and their labels. `member_changes.rs` changes them.

use raft_kv_types::Placements;
use raft_kv_types::error::StorageFailure;

use crate::store::format::load;
use crate::store::{StateView, Table};

/// The key in [`Table::Members`] of the record with all placements.
pub const KEY: &[u8] = &[5];

/// Returns the placements.
pub fn placements(view: &dyn StateView) -> Result<Placements, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}
