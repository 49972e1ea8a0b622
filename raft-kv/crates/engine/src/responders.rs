//! Tracks which members respond to a leader. Raft itself forgets this every second.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_consensus::raft::RaftStatus;
use raft_kv_types::NodeId;

/// When a leader last heard from each member since its first tick as leader. Empty on other members.
#[derive(Debug, Default)]
pub(crate) struct Responders {
    led_since: Option<Duration>,
    last_heard: BTreeMap<NodeId, Duration>,
}

impl Responders {
    /// Records the active members. The leader calls this on each tick.
    pub(crate) fn tick(&mut self, now: Duration, status: &RaftStatus) {
        self.led_since.get_or_insert(now);
        for (id, _) in status.progress.iter().filter(|(_, progress)| progress.recent_active) {
            self.last_heard.insert(*id, now);
        }
    }

    pub(crate) fn heard_within(&self, now: Duration, id: NodeId, time: Duration) -> bool {
        self.last_heard.get(&id).is_some_and(|at| now.saturating_sub(*at) < time)
    }

    /// How long this member has been the leader.
    pub(crate) fn time_as_leader(&self, now: Duration) -> Duration {
        now.saturating_sub(self.led_since.unwrap_or(now))
    }
}
