//! Reads the kinds of the members. `changes.rs` changes them.

use raft_kv_types::MemberKinds;
use raft_kv_types::error::StorageFailure;

use crate::tables::format::load;
use crate::tables::{StateView, Table};

/// The key in [`Table::Members`] of the record with all kinds.
pub const KEY: &[u8] = &[5];

/// Returns the kinds of the members that are not ordinary voters.
pub fn kinds(view: &dyn StateView) -> Result<MemberKinds, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}
