//! Releases the space of removed large values when that pays, and that of all removed records while
//! the disk is short of it. Once writes are rejected, nothing else would.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_rocks::state::{ReclaimStep, StateDb};
use raft_kv_store::read;
use raft_kv_types::Revision;
use raft_kv_types::error::{Error, StorageFailure};

use crate::member::context::MemberContext;
use crate::member::disk::disk_monitor::DiskStatus;
use crate::member::health::background_tasks::{NextRound, RoundResult};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Less than this is not worth the work.
const MIN_GAIN: u64 = 8 << 20;
/// Large values are collected once this many percent of their files are garbage. Each byte is then
/// written about twice.
const GARBAGE_PERCENT: u64 = 40;
/// The same while the disk is short.
const SHORT_DISK_GARBAGE_PERCENT: u64 = 5;
/// The size of a key's records besides the key and the value.
const KEY_OVERHEAD: u64 = 64;

pub(crate) struct ReclaimTask {
    member: Arc<MemberContext>,
    steps: VecDeque<ReclaimStep>,
    /// What the state needed at the last attempt, and the size of its files afterwards.
    last_needed: u64,
    last_files: u64,
    /// The revisions of the rollback points then. What they keep is not known.
    last_pins: Vec<Revision>,
}

impl ReclaimTask {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self {
            member,
            steps: VecDeque::new(),
            last_needed: 0,
            last_files: 0,
            last_pins: Vec::new(),
        }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let disk = self.member.disk.last().filter(|_| self.member.has_state());
        let Some(disk) = disk else { return Ok(NextRound::after(CHECK_INTERVAL)) };

        self.collect_values(disk).await?;
        if disk.is_short() {
            return self.compact_all(disk).await;
        }
        *self = Self::new(self.member.clone());
        Ok(NextRound::after(CHECK_INTERVAL))
    }

    async fn collect_values(&self, disk: DiskStatus) -> Result<(), Error> {
        let state = self.member.runtime.state();
        let percent = if disk.is_short() { SHORT_DISK_GARBAGE_PERCENT } else { GARBAGE_PERCENT };
        // A write that fails would stop the member, and the log grows in the meantime.
        let room = disk.free.saturating_sub(state.unflushed_bytes() + MIN_GAIN) / 2;
        blocking(state, move |state| state.collect_values(percent, room).map(drop)).await
    }

    /// Does one step of a compaction of all tables, if one is needed and has room.
    async fn compact_all(&mut self, disk: DiskStatus) -> RoundResult {
        let state = self.member.runtime.state().clone();
        let (usage, history, points, is_collected) = self.member.read(|view| {
            Ok((
                read::usage(view)?,
                read::history_usage(view)?,
                read::point_space(view)?,
                read::is_collected(view)?,
            ))
        })?;
        let files = state.disk_bytes();
        let needed = usage.bytes + usage.keys * KEY_OVERHEAD + history.bytes;
        // A write that fails would stop the member.
        let most_written = needed.saturating_add(points.at_most).min(files).min(disk.reserve / 2);
        if most_written + state.unflushed_bytes() + MIN_GAIN > disk.free {
            *self = Self::new(self.member.clone());
        } else if let Some(step) = self.steps.pop_front() {
            blocking(&state, move |state| state.reclaim(&step)).await?;
            self.last_files = state.disk_bytes();
            return Ok(NextRound::now());
        } else {
            let has_changed = needed + MIN_GAIN <= self.last_needed
                || files >= self.last_files + MIN_GAIN
                || self.last_pins.iter().any(|pin| !points.pins.contains(pin));
            if is_collected && has_changed && files >= needed + MIN_GAIN {
                self.steps = blocking(&state, StateDb::reclaim_steps).await?.into();
                self.last_needed = needed;
                self.last_pins = points.pins;
                return Ok(NextRound::now());
            }
        }
        Ok(NextRound::after(CHECK_INTERVAL))
    }
}

async fn blocking<T: Send + 'static>(
    state: &StateDb,
    work: impl FnOnce(&StateDb) -> Result<T, StorageFailure> + Send + 'static,
) -> Result<T, Error> {
    let state = state.clone();
    let done =
        tokio::task::spawn_blocking(move || work(&state)).await.expect("RocksDB does not panic");
    done.map_err(|failed| Error::Stopped(failed.to_string()))
}
