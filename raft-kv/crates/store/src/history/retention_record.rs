//! Reads the stored limits on the history. `retention.rs` changes and enforces them.

use std::collections::BTreeMap;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Retention, wire_struct};

use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// The stored setting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RetentionRecord {
    /// What applies.
    pub retention: Retention,
    /// Whether an administrator or the options of a member have chosen it.
    pub is_chosen: bool,
    /// What the options of members asked for at their last start, by their names.
    pub options: BTreeMap<String, Retention>,
    /// See [`RetentionChange::DiskShare`](crate::RetentionChange::DiskShare).
    pub disk_share: Option<u64>,
}
wire_struct!(RetentionRecord { retention, is_chosen, options, disk_share });

impl RetentionRecord {
    /// Reads it from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(load(view, Table::Meta, meta::RETENTION)?.unwrap_or_default())
    }
}
