//! Frees the disk space of removed records. RocksDB does that only as a side effect of further writes,
//! and there are none once the disk is low.
//!
//! Large values are collected whenever that is worthwhile, and all tables are compacted while the
//! disk is short of space. Both rewrite files, which takes space before it frees any. They
//! therefore use only the space that the member can spare, and wait while a backup or a checkpoint
//! holds the old files.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_engine::disk::{DiskOutlook, DiskSpace};
use raft_kv_rocks::state::{ReclaimStep, StateDb};
use raft_kv_store::{StateView, Table, read};
use raft_kv_types::Revision;
use raft_kv_types::error::{Error, StorageFailure};

use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two passes over the large values, in which the disk is measured again.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// Large values are collected once this many percent of their files are garbage. Each byte is then
/// written about twice.
const GARBAGE_PERCENT: u64 = 40;
/// The same threshold while the disk is short of space.
const SHORT_DISK_GARBAGE_PERCENT: u64 = 5;
/// While the disk is short, the tables are compacted again after changes of this fraction of the
/// reserve.
const SHORT_DISK_FRACTION: u64 = 2;
/// The same fraction while the disk is low.
const LOW_DISK_FRACTION: u64 = 32;
/// The size of a key's records besides the key and the value.
const KEY_OVERHEAD: u64 = 64;

pub(crate) struct ReclaimTask {
    member: Arc<MemberContext>,
    /// The remaining steps of the current compaction of all tables.
    steps: VecDeque<ReclaimStep>,
    /// The state when the last such compaction began.
    compacted: Option<StateSizes>,
}

/// The sizes of the data that a state must keep, and of the data that it has released. The sizes
/// are in bytes.
struct StateSizes {
    /// An estimate of the records that a compaction has to keep.
    needed: u64,
    /// A counter that grows whenever records become garbage: once when a version is replaced, and
    /// again when it leaves the history.
    discarded: u64,
    /// The revisions of the rollback points. How much each of them keeps is not known.
    pins: Vec<Revision>,
    /// Whether all versions that have left the history have been removed.
    is_collected: bool,
}

impl StateSizes {
    fn read(view: &dyn StateView) -> Result<Self, StorageFailure> {
        let live = read::usage(view)?;
        let history = read::history_usage(view)?.bytes;
        let points = read::point_space(view)?;
        Ok(Self {
            needed: (live.bytes + live.keys * KEY_OVERHEAD + history)
                .saturating_add(points.at_most),
            discarded: points.written + points.written.saturating_sub(history),
            pins: points.pins,
            is_collected: read::is_collected(view)?,
        })
    }

    /// Whether at least `bytes` may have become garbage since the `earlier` state.
    fn has_garbage_since(&self, earlier: &Self, bytes: u64) -> bool {
        self.discarded.abs_diff(earlier.discarded) >= bytes
            || !earlier.is_collected
            || earlier.pins.iter().any(|pin| !self.pins.contains(pin))
    }
}

impl ReclaimTask {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, steps: VecDeque::new(), compacted: None }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let state = self.member.runtime.state().clone();
        if !self.member.has_state() {
            return Ok(NextRound::after(CHECK_INTERVAL));
        }
        if blocking(&state, |state| Ok(state.has_checkpoint())).await? {
            return Ok(NextRound::after(CHECK_INTERVAL));
        }

        let disk = self.member.runtime.disk_outlook().await?;
        let is_short = disk.space <= DiskSpace::Short;
        let percent = if is_short { SHORT_DISK_GARBAGE_PERCENT } else { GARBAGE_PERCENT };
        let spare_bytes = disk.spare_bytes;
        let has_collected =
            blocking(&state, move |state| state.collect_values(percent, spare_bytes)).await?;

        if !is_short {
            self.steps.clear();
        } else if self.compact_tables(&state, disk).await? {
            return Ok(NextRound::now());
        }
        Ok(NextRound::after(if has_collected && is_short { PASS_INTERVAL } else { CHECK_INTERVAL }))
    }

    /// Begins or continues a compaction of all tables, if one is needed and has room. Returns whether
    /// the next step should follow immediately.
    async fn compact_tables(&mut self, state: &StateDb, disk: DiskOutlook) -> Result<bool, Error> {
        let sizes = self.member.read(StateSizes::read)?;
        let needed = blocking(state, merge_bytes_by_table).await?;
        let kept_at_most = if sizes.is_collected { sizes.needed } else { u64::MAX };

        // A write that fails would stop the member. The steps that fit make room for the others.
        let fits =
            |step: &ReclaimStep| needed[step.table as usize].min(kept_at_most) < disk.spare_bytes;
        if let Some(step) = self.steps.iter().position(fits).and_then(|at| self.steps.remove(at)) {
            return blocking(state, move |state| state.reclaim(&step)).await.map(|()| true);
        }

        let reserve = self.member.disk.last().unwrap_or_default().reserve;
        let is_low = disk.space == DiskSpace::Low;
        let min_gain = reserve / if is_low { LOW_DISK_FRACTION } else { SHORT_DISK_FRACTION };
        let has_garbage = self
            .compacted
            .as_ref()
            .is_none_or(|earlier| sizes.has_garbage_since(earlier, min_gain));
        // Removing old versions takes space too, so a low disk cannot wait until that is complete.
        let is_time = sizes.is_collected || is_low;
        if !has_garbage || !is_time || !disk.can_flush {
            return Ok(false);
        }

        self.steps = blocking(state, StateDb::reclaim_steps).await?.into();
        // While old versions are being removed, compactions follow each other, but with a pause.
        Ok(self.compacted.insert(sizes).is_collected)
    }
}

fn merge_bytes_by_table(state: &StateDb) -> Result<Vec<u64>, StorageFailure> {
    Table::ALL.into_iter().map(|table| state.merge_bytes(table)).collect()
}

async fn blocking<T: Send + 'static>(
    state: &StateDb,
    work: impl FnOnce(&StateDb) -> Result<T, StorageFailure> + Send + 'static,
) -> Result<T, Error> {
    let state = state.clone();
    let result =
        tokio::task::spawn_blocking(move || work(&state)).await.expect("RocksDB does not panic");
    result.map_err(|failed| Error::Stopped(failed.into()))
}
