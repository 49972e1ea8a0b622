//! Decides which entries the Raft log keeps after the state has been flushed.
//!
//! No entry is removed before the state that contains it is flushed. A follower that responds gets
//! the entries that it lacks from the log, up to a limit; beyond it, it gets a snapshot.
//! [`LogRetention`] has the limits. They are higher for a follower that is already catching up from a
//! snapshot, because another snapshot would not get it any closer. The free disk space limits the
//! log in either case.
//!
//! This is log compaction for a state machine on disk (thesis, §5.2).

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, RaftInput};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, SnapshotMeta};

use crate::engine::{Engine, EngineOutput};
use crate::flush_schedule::{Flush, LogRetention};

/// The Raft log keeps at most as many bytes as the quota for members that are off, or this many if
/// the quota is smaller.
const MIN_KEPT_LOG_BYTES: u64 = 8 * 1024 * 1024;
/// The Raft log keeps at most this many bytes of flushed entries, unless a follower lacks more.
const USUAL_KEPT_LOG_BYTES: u64 = 64 * 1024 * 1024;
/// The log keeps entries for a follower that was heard from within this time.
const ACTIVE_FOLLOWER_WINDOW: Duration = Duration::from_secs(10);

impl<L: LogView> Engine<L> {
    /// On each tick: requests a flush of the state if it is time for one.
    pub(crate) fn flush_if_due(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        if self.disk.can_flush()
            && let Some(flush) = self.flushes.start_if_due(now, self.must_erase())
        {
            out.flush = true;
            out.rewrite = flush == Flush::Rewrite;
        }
    }

    /// Whether a file of the log may hold data sealed with a retired key.
    pub(crate) fn must_erase(&self) -> bool {
        self.core.log().erased_to() < self.erase_to
    }

    /// Removes the log entries that no member needs any more, now that the state is flushed up to
    /// `meta`.
    pub(crate) fn flushed(
        &mut self,
        now: Duration,
        meta: &SnapshotMeta,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let finished = self.flushes.finish(now);
        self.flushes.flushed = meta.clone();
        self.truncate_log(now, finished, out)
    }

    /// Removes the entries that no member needs any more. `finished` is the flush that has just
    /// finished, if that is the reason for the call.
    pub(crate) fn truncate_log(
        &mut self,
        now: Duration,
        finished: Option<Flush>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let meta = self.flushes.flushed.clone();
        let truncate_to = self.last_unneeded(now, meta.index);
        let first = self.core.log().first_index();
        let erases = self.must_erase() && truncate_to >= self.erase_to && truncate_to + 1 >= first;

        // The state's files must be erased before the log, because after a restart only the log
        // shows whether erasing is still needed.
        let is_rewritten = finished == Some(Flush::Rewrite);
        if (truncate_to < first && !erases) || (erases && !is_rewritten) {
            return Ok(());
        }

        // The configuration at the boundary is kept by the state. The log keeps the newest one it
        // knows.
        let term = self
            .core
            .log()
            .term(truncate_to)?
            .expect("a flushed entry that is not truncated is in the log");
        let boundary = SnapshotMeta { index: truncate_to, term, conf: meta.conf };

        // Entries that arrived in the meantime keep their files until the next attempt.
        self.step(
            now,
            if erases { RaftInput::Erase(boundary) } else { RaftInput::Truncate(boundary) },
            out,
        )?;
        out.truncated_to = Some(truncate_to);
        Ok(())
    }

    /// The last entry that neither this member nor a follower needs, if the state is flushed up to
    /// the entry `flushed`.
    fn last_unneeded(&self, now: Duration, flushed: Index) -> Index {
        let LogRetention {
            keep_for_followers,
            keep_at_most,
            keep_at_most_bytes,
            keep_after_snapshot,
            ..
        } = self.flushes.retention;

        // If entries are sealed with a retired key, they are not kept for members that might
        // return.
        let keep = if self.must_erase() { 0 } else { keep_for_followers };
        let beyond = |bytes| self.core.log().first_within(bytes).saturating_sub(1).min(flushed);
        // A member that has missed more than the quota is served just as well by a snapshot.
        let quota = self.flushes.quota.unwrap_or(u64::MAX).max(MIN_KEPT_LOG_BYTES);
        let for_absent = flushed.saturating_sub(keep).max(beyond(quota));

        // Every start reads the whole log, so keep it long only while a member is behind.
        let mut unneeded = for_absent.max(beyond(USUAL_KEPT_LOG_BYTES));
        for (id, progress) in self.core.status().progress {
            // More is kept for followers that respond. They may be catching up from a snapshot, and
            // would otherwise need another.
            let responds = progress.recent_active
                || self.responders.heard_within(now, id, ACTIVE_FOLLOWER_WINDOW);
            let oldest = if responds { 0 } else { for_absent };
            unneeded = unneeded.min(progress.matched.max(oldest));
        }

        let keeps_little = self.must_erase() || self.disk.is_low();
        if let Some(checkpoint) = self.snapshots.needed_after(now, keeps_little) {
            unneeded = unneeded.min(checkpoint);
        }

        let within_limits =
            unneeded.max(flushed.saturating_sub(keep_at_most)).max(beyond(keep_at_most_bytes));

        // Only a member that is catching up from a snapshot may exceed these limits.
        let is_near = |after: &Index| flushed.saturating_sub(*after) <= keep_after_snapshot;
        let after_snapshot = self.catch_up.needed_after(now).filter(is_near);
        let unneeded = after_snapshot.map_or(within_limits, |after| after.min(within_limits));

        unneeded.max(beyond(self.disk.log_bytes()))
    }
}
