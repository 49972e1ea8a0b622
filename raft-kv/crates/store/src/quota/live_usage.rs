//! The size of the live keys: the current version of each key.
//!
//! The usage is updated with each change and never recounted. This needs no additional reads,
//! because the size of the previous version is already known. It must always equal the result of
//! [`recount`].

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Usage, wire_struct};

use crate::disk_size::disk_size;
use crate::job::record::UsageChange;
use crate::kv::versions::versions;
use crate::tables::format::{VersionRecord, damaged, load_meta, meta};
use crate::tables::{StateView, Table};

/// Size that each change counts in the history besides the replaced value and twice its key, in
/// bytes.
const HISTORY_CHANGE_BYTES: usize = 128;

/// The size of the live keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LiveUsage {
    /// The size of all live keys and values, in bytes.
    pub bytes: u64,
    /// The number of live keys.
    pub keys: u64,
    /// The largest value of `bytes` at any revision that a rollback point can restore.
    pub peak: u64,
    /// The total size of all history that was ever written, in bytes. Compaction does not reduce
    /// it.
    pub history: u64,
    /// See [`DiskUsage::written`](crate::DiskUsage::written).
    pub written: u64,
    /// See [`DiskUsage::leased`](crate::DiskUsage::leased).
    pub leased: u64,
}
wire_struct!(LiveUsage { bytes, keys, peak, history, written, leased });

impl LiveUsage {
    /// Returns the usage together with the quota.
    pub fn usage(&self, quota: Option<u64>) -> Usage {
        Usage { bytes: self.bytes, keys: self.keys, quota }
    }

    /// Counts the change of `key` from the version `before` to the version `after`. `None` means
    /// that the key does not exist.
    pub fn change(
        &mut self,
        key: &[u8],
        before: Option<&VersionRecord>,
        after: Option<&VersionRecord>,
    ) -> Result<(), StorageFailure> {
        let expiry_bytes = |version: &VersionRecord| match version.lease {
            0 => 0,
            _ => disk_size(key.len(), version.value_len()),
        };
        if let Some(before) = before {
            self.keys = less(self.keys, 1)?;
            self.bytes = less(self.bytes, (key.len() + before.value_len()) as u64)?;
            self.leased = less(self.leased, expiry_bytes(before))?;
        }
        if let Some(after) = after {
            self.keys += 1;
            self.bytes += (key.len() + after.value_len()) as u64;
            self.leased += expiry_bytes(after);
        }

        self.written += written_size(key, before, after);
        Ok(())
    }

    /// Counts a change of `key` for the history. `replaced` is the size of its previous value.
    pub fn add_history(&mut self, key: &[u8], replaced: usize) {
        // The key is stored twice: in the record of the change and in the record of the previous
        // version.
        self.history += (2 * key.len() + replaced + HISTORY_CHANGE_BYTES) as u64;
    }

    /// Returns the usage with a change added.
    pub fn plus(self, change: UsageChange) -> Self {
        Self {
            bytes: self.bytes.saturating_add_signed(change.bytes),
            keys: self.keys.saturating_add_signed(change.keys),
            history: self.history + change.history,
            written: self.written + change.written,
            leased: self.leased.saturating_add_signed(change.leased),
            ..self
        }
    }

    /// Returns the change since an `earlier` usage.
    pub fn since(self, earlier: Self) -> UsageChange {
        UsageChange {
            bytes: self.bytes as i64 - earlier.bytes as i64,
            keys: self.keys as i64 - earlier.keys as i64,
            history: self.history - earlier.history,
            written: self.written - earlier.written,
            leased: self.leased as i64 - earlier.leased as i64,
        }
    }

    /// Updates the peak after a revision has been completed.
    pub fn settle(&mut self) {
        self.peak = self.peak.max(self.bytes);
    }

    /// Resets the peak, because no rollback point can restore an earlier revision any more.
    pub fn forget_peak(&mut self) {
        self.peak = self.bytes;
    }
}

/// Returns the bytes that are written to disk when `key` changes from the version `before` to the
/// version `after`.
pub fn written_size(
    key: &[u8],
    before: Option<&VersionRecord>,
    after: Option<&VersionRecord>,
) -> u64 {
    let value_len = |version: Option<&VersionRecord>| version.map_or(0, VersionRecord::value_len);
    disk_size(key.len(), value_len(before)) + value_len(after) as u64
}

fn less(from: u64, by: u64) -> Result<u64, StorageFailure> {
    let rest = from.checked_sub(by);
    rest.ok_or_else(|| {
        damaged(Table::Meta, "the stored size of the live keys is smaller than a single key")
    })
}

/// Returns the size of the live keys at the current revision, and the quota.
pub fn usage(view: &dyn StateView) -> Result<Usage, StorageFailure> {
    Ok(load_meta::<LiveUsage>(view, meta::USED)?.usage(load_meta(view, meta::QUOTA)?))
}

/// Computes the expected result of [`usage`] by reading all keys. For checks only.
pub fn recount(view: &dyn StateView) -> Result<Usage, StorageFailure> {
    let mut usage = Usage { quota: load_meta(view, meta::QUOTA)?, bytes: 0, keys: 0 };
    for pair in versions(view, &KeyRange::all(), Some(load_meta(view, meta::REVISION)?)) {
        let (key, stored) = pair?;
        usage.keys += 1;
        usage.bytes += (key.len() + stored.value_len()) as u64;
    }
    Ok(usage)
}
