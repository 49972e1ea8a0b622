//! Reads the stored limits on the history. `retention.rs` changes and enforces them.

use std::collections::BTreeMap;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Retention, wire_enum, wire_struct};

use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// How much disk space the voters can spare for the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskShare {
    /// The limit on the history in bytes, unless an operator has chosen its size. `None` if the
    /// disks have enough space.
    pub bytes: Option<u64>,
    /// The state of the fullest disk in the quorum that has the most space.
    pub pressure: DiskPressure,
}
wire_struct!(DiskShare { bytes, pressure });

/// How urgently disk space is needed. This determines how long a revision is kept if it exceeds the
/// history's size limit on its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskPressure {
    /// The revision is kept for [`OVERSIZED_REVISION_AGE`](crate::limits::OVERSIZED_REVISION_AGE).
    #[default]
    None,
    /// Writes will soon be rejected. The revision is compacted as soon as newer revisions fill the
    /// limit.
    Short,
    /// Writes are rejected. The revision is compacted at once.
    Low,
}
wire_enum!(DiskPressure { 1 => None, 2 => Short, 3 => Low });

/// The stored setting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RetentionRecord {
    /// The limits that are in effect.
    pub retention: Retention,
    /// Whether the limits were chosen by an administrator or by a member's options.
    pub is_chosen: bool,
    /// The limits that each member's options requested at its last start, by member name.
    pub options: BTreeMap<String, Retention>,
    /// See [`RetentionChange::DiskShare`](crate::RetentionChange::DiskShare).
    pub disk_share: DiskShare,
}
wire_struct!(RetentionRecord { retention, is_chosen, options, disk_share });

impl RetentionRecord {
    /// Reads the record from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(load(view, Table::Meta, meta::RETENTION)?.unwrap_or_default())
    }
}
