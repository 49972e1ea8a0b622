//! When the state is flushed, and which entries the Raft log keeps after that.
//!
//! No entry is removed before the state that contains it is flushed. A follower that responds gets
//! the entries that it lacks from the log, up to a limit; beyond it, it gets a snapshot.
//! [`LogRetention`] has the limits.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, RaftInput};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, SnapshotMeta};

use crate::mutation;
use crate::replica::{LogRetention, Replica, ReplicaOutput};

/// The log keeps entries for a follower that was heard from within this time.
const ACTIVE_FOLLOWER_WINDOW: Duration = Duration::from_secs(10);
/// The interval between two attempts to erase data sealed with a retired key.
const ERASE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl<L: LogView> Replica<L> {
    /// On each tick: requests a flush of the state if it is time for one.
    pub(crate) fn flush_if_due(&mut self, now: Duration, out: &mut ReplicaOutput<L::Write>) {
        let since = now.saturating_sub(self.flushed_at);
        let due = self.unflushed >= self.log_retention.flush_bytes
            || (since >= self.log_retention.flush_after && self.unflushed > 0);
        // The last attempt left something, or this member restarted before it was complete.
        let must_erase = self.must_erase();
        let retries = must_erase && since >= ERASE_RETRY_INTERVAL;
        if !self.flushing && (due || self.flush_soon || retries) {
            self.flush_soon = false;
            self.flushing = true;
            self.rewriting = must_erase;
            out.flush = true;
            out.rewrite = must_erase;
        }
    }

    /// Whether a file of the log may hold data sealed with a retired key.
    pub(crate) fn must_erase(&self) -> bool {
        self.core.log().erased_to() < self.erase_to
    }

    /// The state is flushed up to `meta`: removes the log entries that no member needs any more.
    pub(crate) fn flushed(
        &mut self,
        now: Duration,
        meta: &SnapshotMeta,
        out: &mut ReplicaOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        self.flushing = false;
        self.unflushed = 0;
        self.flushed_at = now;
        let meta = if mutation!(TruncateUnflushed) { &self.applied.clone() } else { meta };
        let cut = self.last_unneeded(now, meta.index);
        let first = self.core.log().first_index();
        let erases = self.must_erase() && cut >= self.erase_to && cut + 1 >= first;
        // The state's files are first: after a restart, only the log shows whether this was done.
        if (cut < first && !erases) || (erases && !self.rewriting) {
            return Ok(());
        }
        // The configuration at the cut is kept by the state. The log keeps the newest one it knows.
        let term = self.core.log().term(cut)?.expect("a flushed entry that is not cut is in the log");
        let boundary = SnapshotMeta { index: cut, term, conf: meta.conf.clone() };
        // Entries that arrived in the meantime keep their files until the next attempt.
        self.step(now, if erases { RaftInput::Erase(boundary) } else { RaftInput::Cut(boundary) }, out)?;
        out.cut = Some(cut);
        Ok(())
    }

    /// The last entry that neither this member nor a follower needs, if the state is flushed up to
    /// the entry `flushed`.
    fn last_unneeded(&self, now: Duration, flushed: Index) -> Index {
        let LogRetention { keep_for_followers, keep_at_most, keep_at_most_bytes, .. } = self.log_retention;
        // Entries sealed with a retired key are not kept for members that might return.
        let keep = if self.must_erase() { 0 } else { keep_for_followers };
        let mut unneeded = flushed.saturating_sub(keep);
        // Raft resets from time to time which members it has heard from.
        let lately = |heard: &Duration| now.saturating_sub(*heard) < ACTIVE_FOLLOWER_WINDOW;
        for (id, progress) in self.core.status().progress {
            if progress.recent_active || self.last_heard.get(&id).is_some_and(lately) {
                unneeded = unneeded.min(progress.matched);
            }
        }
        // A checkpoint that waits for another attempt to send it must not delay the erasure.
        let wanted = !self.sending.is_empty() || (now < self.checkpoint_until && !self.must_erase());
        if let Some(checkpoint) = self.checkpoint.as_ref().filter(|_| wanted) {
            unneeded = unneeded.min(checkpoint.index);
        }
        // The limits apply to everyone.
        let over_bytes = self.core.log().first_within(keep_at_most_bytes).saturating_sub(1).min(flushed);
        unneeded.max(flushed.saturating_sub(keep_at_most)).max(over_bytes)
    }
}
