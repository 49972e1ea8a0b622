//! Reads the placements of the members: their kinds and their labels. `member_changes.rs` changes them.

use super::format::load;
use super::store::{StateView, Table};
use crate::error::StorageFailure;
use crate::types::Placements;

/// The key in [`Table::Members`] of the record with all placements.
pub const KEY: &[u8] = &[5];

/// Returns the placements.
pub fn placements(view: &dyn StateView) -> Result<Placements, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}
