//! Reads the values of many keys in ascending order. Values that are stored separately are
//! adjacent, so one scan can replace many lookups.
//!
//! The results equal those of [`VersionRecord::value`]. A scan must not skip many values that were
//! not requested, such as older versions of the same keys.

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::error::StorageFailure;

use crate::tables::format::{StoredValue, VersionRecord, check_value, past_key};
use crate::tables::{Pairs, StateView, Table};

/// The number of lookups before a scan is started.
const LOOKUPS_BEFORE_SCAN: u32 = 8;
/// The number of values that a scan skips before it is given up.
const PASSED_BEFORE_LOOKUP: u32 = 4;

/// Reads values of keys in ascending order. Any other order works but is slow.
pub struct ValueReader<'a> {
    view: &'a dyn StateView,
    scan: Option<Pairs<'a>>,
    /// The number of lookups since the last scan.
    lookups: u32,
}

impl<'a> ValueReader<'a> {
    /// Creates a reader that has read nothing yet.
    pub fn new(view: &'a dyn StateView) -> Self {
        Self { view, scan: None, lookups: 0 }
    }

    /// Reads the value of a version of `key`.
    pub fn value(&mut self, key: &[u8], stored: &VersionRecord) -> Result<Bytes, StorageFailure> {
        match &stored.value {
            StoredValue::Inline(value) => Ok(value.clone()),
            StoredValue::Separate(bytes) => self.separate(key, stored.mod_revision, *bytes),
        }
    }

    /// Reads the value of `bytes` bytes that is stored separately for this version of `key`.
    pub fn separate(&mut self, key: &[u8], version: Revision, bytes: u64) -> Result<Bytes, StorageFailure> {
        let wanted = past_key(key, version);
        if self.scan.is_none() && self.lookups >= LOOKUPS_BEFORE_SCAN {
            self.scan = Some(self.view.scan(Table::Values, &wanted, None));
        }
        if let Some(scan) = &mut self.scan {
            for pair in scan.take(PASSED_BEFORE_LOOKUP as usize + 1) {
                let (found, value) = pair?;
                if found == wanted {
                    return check_value(Some(value), bytes);
                }
                if found > wanted {
                    break;
                }
            }
            self.scan = None;
            self.lookups = 0;
        }
        self.lookups += 1;
        check_value(self.view.get(Table::Values, &wanted)?, bytes)
    }
}
