//! Reads the placements of the members: their kinds and their labels. `changes.rs` changes them.

use raft_kv_types::Placements;
use raft_kv_types::error::StorageFailure;

use crate::tables::format::load;
use crate::tables::{StateView, Table};

/// The key in [`Table::Members`] of the record with all placements.
pub const KEY: &[u8] = &[5];

/// Returns the placements.
pub fn placements(view: &dyn StateView) -> Result<Placements, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}
