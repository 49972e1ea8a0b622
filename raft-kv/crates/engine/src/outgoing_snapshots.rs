//! The snapshots that a leader sends to members that are too far behind, and the checkpoint that
//! they are made from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_types::{Index, NodeId};

use crate::disk::DiskSpace;

/// How long the checkpoint of an interrupted transfer, and the log after it, are kept for the next
/// attempt.
const CHECKPOINT_RETENTION: Duration = Duration::from_secs(60);
/// A member that has received a whole snapshot is probed after it has been silent for this long.
const INSTALL_PROBE_DELAY: Duration = Duration::from_secs(2);
/// How long an unused checkpoint is kept while the disk is low.
const LOW_DISK_RETENTION: Duration = Duration::from_secs(3);
/// After a checkpoint has been given up for lack of disk space, on this member or on the receiver,
/// the next checkpoint waits this long. This member can shrink its files only while there is no
/// checkpoint.
const RECLAIM_PAUSE: Duration = Duration::from_secs(10);

/// The newest checkpoint and its receivers.
#[derive(Debug, Default)]
pub(crate) struct OutgoingSnapshots {
    /// The last entry in the newest checkpoint.
    checkpoint: Option<Index>,
    is_making_checkpoint: bool,
    /// The checkpoint is kept until this time, for members whose transfer was interrupted.
    pub(crate) keep_until: Duration,
    /// When the checkpoint was made, or was last sent to a member that had room for it.
    used_at: Duration,
    /// No checkpoint is made before this time.
    paused_until: Duration,
    /// The members that had no room for the checkpoint at their last attempt.
    refusing: BTreeSet<NodeId>,
    sending: BTreeSet<NodeId>,
    /// Members that received a whole snapshot, and when. They verify and install it before they
    /// respond.
    installing: BTreeMap<NodeId, Duration>,
}

impl OutgoingSnapshots {
    /// Returns whether to make a checkpoint now. Raft keeps asking until it gets one.
    pub(crate) fn start_checkpoint(&mut self, now: Duration) -> bool {
        now >= self.paused_until && !std::mem::replace(&mut self.is_making_checkpoint, true)
    }

    pub(crate) fn checkpoint_made(&mut self, now: Duration, index: Index) {
        self.used_at = now;
        self.is_making_checkpoint = false;
        self.checkpoint = Some(index);
    }

    pub(crate) fn start_transfer(&mut self, to: NodeId) {
        self.sending.insert(to);
        self.refusing.remove(&to);
    }

    /// Notes that a member has no room for the checkpoint.
    pub(crate) fn refused(&mut self, by: NodeId) {
        self.refusing.insert(by);
    }

    /// Gives up the checkpoint if it has not been used for a while, and returns its last entry. As
    /// long as it exists, its hard links keep deleted data on the disk.
    pub(crate) fn take_unused(&mut self, now: Duration, space: DiskSpace) -> Option<Index> {
        let retention =
            if space == DiskSpace::Low { LOW_DISK_RETENTION } else { CHECKPOINT_RETENTION };
        let is_busy = self.is_making_checkpoint || !self.sending.is_subset(&self.refusing);
        let unused = self.checkpoint.take_if(|_| !is_busy && now >= self.used_at + retention)?;

        if !std::mem::take(&mut self.refusing).is_empty() {
            self.paused_until = now + RECLAIM_PAUSE;
        }
        Some(unused)
    }

    pub(crate) fn end_transfer(&mut self, now: Duration, to: NodeId, is_complete: bool) {
        self.sending.remove(&to);
        if !self.refusing.contains(&to) {
            self.used_at = now;
        }
        if is_complete {
            self.installing.insert(to, now);
        } else {
            self.keep_until = now + CHECKPOINT_RETENTION;
        }
    }

    /// Delays the next checkpoint if the log, which now begins at `first_index`, no longer follows
    /// the current checkpoint. Without this pause, a series of slow transfers would keep all garbage
    /// on the disk, and each snapshot would be larger than the one before.
    pub(crate) fn pause_if_obsolete(&mut self, now: Duration, first_index: Index) {
        if self.checkpoint.is_some_and(|checkpoint| checkpoint + 1 < first_index) {
            self.paused_until = now + RECLAIM_PAUSE;
        }
    }

    /// Takes the members that have received a snapshot but not reported its installation. A member
    /// that is probed too early gets a second snapshot needlessly. A member that is never probed
    /// stays behind if it found the files damaged or if its response was lost.
    pub(crate) fn take_due_probes(&mut self, now: Duration) -> Vec<NodeId> {
        let is_late = |at: &Duration| now.saturating_sub(*at) >= INSTALL_PROBE_DELAY;
        let late =
            self.installing.iter().filter(|(to, at)| is_late(at) && !self.sending.contains(to));
        let late = late.map(|(to, _)| *to).collect();
        self.installing.retain(|_, at| !is_late(at));
        late
    }

    /// The entry after which the log is needed by the receivers of the checkpoint. A checkpoint
    /// that only waits for another attempt does not count if the log `keeps_little`.
    pub(crate) fn needed_after(&self, now: Duration, keeps_little: bool) -> Option<Index> {
        let is_being_sent = !self.sending.is_empty();
        let is_kept_for_retry = now < self.keep_until && !keeps_little;
        if is_being_sent || is_kept_for_retry { self.checkpoint } else { None }
    }
}
