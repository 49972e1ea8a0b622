//! The snapshots that a leader sends to members that are too far behind, and the checkpoint that
//! they are made from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_types::{Index, NodeId};

use crate::limits::CHECKPOINT_RETENTION;

/// A member that has received a whole snapshot and is silent for this long is probed.
const INSTALL_PROBE_DELAY: Duration = Duration::from_secs(2);

/// The newest checkpoint and its receivers.
#[derive(Debug, Default)]
pub(crate) struct OutgoingSnapshots {
    /// The last entry in the newest checkpoint.
    checkpoint: Option<Index>,
    is_making_checkpoint: bool,
    /// The checkpoint is kept until then, for members whose transfer broke.
    pub(crate) keep_until: Duration,
    sending: BTreeSet<NodeId>,
    /// Members that received a whole snapshot, and when. They verify and install it before they
    /// respond.
    installing: BTreeMap<NodeId, Duration>,
}

impl OutgoingSnapshots {
    /// Whether to make a checkpoint now: none is being made already.
    pub(crate) fn start_checkpoint(&mut self) -> bool {
        !std::mem::replace(&mut self.is_making_checkpoint, true)
    }

    pub(crate) fn checkpoint_made(&mut self, index: Index) {
        self.is_making_checkpoint = false;
        self.checkpoint = Some(index);
    }

    pub(crate) fn start_transfer(&mut self, to: NodeId) {
        self.sending.insert(to);
    }

    pub(crate) fn end_transfer(&mut self, now: Duration, to: NodeId, is_complete: bool) {
        self.sending.remove(&to);
        if is_complete {
            self.installing.insert(to, now);
        } else {
            self.keep_until = now + CHECKPOINT_RETENTION;
        }
    }

    /// Takes the members that received a snapshot but have not reported its installation. A member
    /// that is probed too early gets a second snapshot for nothing. A member that is never probed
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
        self.checkpoint
            .filter(|_| !self.sending.is_empty() || (now < self.keep_until && !keeps_little))
    }
}
