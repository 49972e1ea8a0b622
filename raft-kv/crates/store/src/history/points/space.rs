//! How much space rollback points take, and their limit.
//!
//! A version may be visible at many points, so no counter can tell how much they keep in total.
//! That is measured by a scan instead.

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::error::StorageFailure;

use super::records::{pinned, pins};
use crate::limits::{COMPACT_STEP_KEYS, DEFAULT_QUOTA_BYTES, MIN_POINT_BYTES};
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{SupersededVersion, decode, load_meta, meta, split_past, unescape};
use crate::tables::{StateView, Table};

/// Limit on the old versions that all rollback points together may keep, as a multiple of the quota
/// or of the largest state that any point may hold. Beyond this limit, the oldest points are
/// removed.
const POINT_BYTES_FACTOR: u64 = 2;

/// The figures on space that are known without a scan. All sizes are bytes of keys and values, as
/// for the quota.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PointSpace {
    /// The maximum that all points together may keep.
    pub limit: u64,
    /// An upper bound on what the points currently keep.
    pub at_most: u64,
    /// The total size of all history that was ever written. What the points keep cannot grow faster
    /// than this.
    pub written: u64,
    /// The revisions of the points.
    pub pins: Vec<Revision>,
}

/// Returns the limit, and the figures that determine whether a scan is needed.
pub fn point_space(view: &dyn StateView) -> Result<PointSpace, StorageFailure> {
    let LiveUsage { peak, history, .. } = load_meta(view, meta::USED)?;
    let quota = load_meta::<Option<u64>>(view, meta::QUOTA)?.unwrap_or(DEFAULT_QUOTA_BYTES);
    let pins = pins(view)?.revisions();
    Ok(PointSpace {
        limit: quota.max(peak).saturating_mul(POINT_BYTES_FACTOR).max(MIN_POINT_BYTES),
        at_most: peak.saturating_mul(pins.len() as u64),
        written: history,
        pins,
    })
}

/// Performs one step of the scan, which starts with an empty `from`. Returns the size of the old
/// versions that points keep within this step, and where the next step starts.
pub fn kept_bytes(
    view: &dyn StateView,
    from: &[u8],
) -> Result<(u64, Option<Bytes>), StorageFailure> {
    let pins = pins(view)?;
    let mut bytes = 0;
    for (count, pair) in view.scan(Table::Past, from, None).enumerate() {
        let (key, value) = pair?;
        if count == COMPACT_STEP_KEYS {
            return Ok((bytes, Some(key)));
        }

        let past: SupersededVersion = decode(Table::Past, value)?;
        let key = unescape(&split_past(&key)?.0)?;
        if pinned(&pins.of(&key), past.stored.mod_revision, past.end) {
            bytes += (key.len() + past.stored.value_len()) as u64;
        }
    }
    Ok((bytes, None))
}
