//! The updates that a worker receives, and the limits of sessions.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_types::{KeyDigest, NodeId, setters};

use crate::limits::{
    DEFAULT_HEARTBEAT, HEARTBEAT_JITTER_PERCENT, MIN_DOWN_AFTER_HEARTBEATS, MISSED_HEARTBEATS,
};
use crate::types::{Labels, Object, ObjectKey, Task, TaskState, WorkerDescription};

/// With more workers than this, the heartbeat interval and the time to down double, and again with
/// twice as many.
const MAX_SMALL_FLEET_WORKERS: u64 = 1000;
/// Maximum factor by which the heartbeat interval and the time to down can grow.
const MAX_HEARTBEAT_SLOWDOWN: u32 = 4;

/// A worker's request for a session.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SessionOpening {
    /// The worker, whose identity the server has verified.
    pub node: NodeId,
    /// The key of the certificate that the worker has presented.
    pub key: KeyDigest,
    /// The worker's description. It is stored before the session begins, so that no scheduler sees
    /// the worker without it.
    pub description: WorkerDescription,
    /// A number that distinguishes the worker's process from any other process with the same
    /// certificate. A process uses the same number for all of its sessions.
    pub instance: u64,
    /// The address from which the worker connects, for alerts.
    pub address: String,
    /// The worker's last token. The session continues from that state, unless the token is
    /// invalid, was issued for another `key`, or its revision has been compacted. Otherwise it
    /// starts with the complete state.
    pub resume: Option<Bytes>,
}

setters!(SessionOpening {
    key: KeyDigest,
    description: WorkerDescription,
    instance: u64,
    address: impl Into<String>,
    resume: impl Into<Option<Bytes>>,
});

impl SessionOpening {
    /// The request of a healthy worker with this name, an empty description and no token.
    pub fn new(node: NodeId, name: impl Into<String>) -> Self {
        let description = WorkerDescription::new(name, Bytes::new());
        Self {
            node,
            key: KeyDigest::default(),
            description,
            instance: 0,
            address: String::new(),
            resume: None,
        }
    }
}

/// A task as its node sees it. It contains no revisions, which would reveal how busy the cluster is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AssignedTask {
    /// Unique among the tasks that exist at the same time.
    pub id: String,
    /// When the task was created. This distinguishes it from a deleted task with the same ID.
    pub created: SystemTime,
    /// The ID of the task's service.
    pub service: String,
    /// Number of the service's slot that the task fills.
    pub slot: u64,
    /// Labels, by which managers list the task.
    pub labels: Labels,
    /// The specification of the task, in the orchestrator's own format. After a restore, the spec
    /// of a running task can be empty for a while.
    pub spec: Bytes,
    /// The state that the managers want.
    pub desired: TaskState,
    /// The state that the node itself last reported, at the time of the read. Recent reports may be
    /// missing, and a report alone need not cause an update. A node that has lost its state uses
    /// this to avoid running an ended task again.
    pub reported: TaskState,
    /// The objects that the task requires. They are sent as well, until `desired` or `reported` is
    /// past [`Running`](TaskState::Running).
    pub refs: Vec<ObjectKey>,
}

impl From<Task> for AssignedTask {
    fn from(task: Task) -> Self {
        let Task { id, created, service, slot, labels, refs, spec, desired, status, .. } = task;
        Self { id, created, service, slot, labels, spec, desired, reported: status.state, refs }
    }
}

impl AssignedTask {
    pub(super) fn weight(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
        let refs: usize = self.refs.iter().map(|key| key.kind.len() + key.id.len()).sum();
        128 + self.id.len() + self.service.len() + self.spec.len() + labels + refs
    }
}

/// An object as a worker sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequiredObject {
    /// The object's kind and ID.
    pub key: ObjectKey,
    /// The object's name.
    pub name: String,
    /// The desired state, in the orchestrator's own format.
    pub spec: Bytes,
}

impl RequiredObject {
    pub(super) fn of(object: Object) -> Self {
        Self { key: object.key, name: object.name, spec: object.spec }
    }

    pub(super) fn weight(&self) -> usize {
        128 + self.key.kind.len() + self.key.id.len() + self.name.len() + self.spec.len()
    }
}

/// The changes for a worker since its previous update.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionUpdate {
    /// Token of the state to which this update applies. If it is empty, the update replaces the
    /// worker's whole state. If it differs from the worker's token, the worker has missed an update
    /// and must open a new session.
    pub applies_to: Bytes,
    /// Token of the state after this update. The worker can resume its session with it on any
    /// member.
    pub results_in: Bytes,
    /// The next update follows immediately and may contain referenced objects.
    pub more: bool,
    /// New or changed tasks.
    pub tasks: Vec<AssignedTask>,
    /// IDs of tasks that no longer belong to the node.
    pub removed: Vec<String>,
    /// New or changed objects.
    pub objects: Vec<RequiredObject>,
    /// Objects that were deleted or that no task of the node requires any more.
    pub removed_objects: Vec<ObjectKey>,
}

impl SessionUpdate {
    /// Whether the update contains only a newer token.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.removed.is_empty()
            && self.objects.is_empty()
            && self.removed_objects.is_empty()
    }
}

/// Limits and intervals of worker sessions.
#[derive(Clone, Debug)]
pub struct SessionSettings {
    /// The average interval between a worker's heartbeats, which is 5 seconds by default. With more
    /// than 1,000 workers, it grows together with `down_after` and `refresh`.
    pub heartbeat: Duration,
    /// Changes within this time are sent in one update. The default is 50 ms. While many workers
    /// have changes, it grows up to two heartbeats.
    pub batch_delay: Duration,
    /// An idle session gets a new token after this time, because the history of an old token may be
    /// compacted. It must be much shorter than the interval between compactions. The default is one
    /// minute.
    pub refresh: Duration,
    /// Delay after a failed read.
    pub retry_delay: Duration,
    /// Maximum number of tasks and objects in one update.
    pub max_items: usize,
    /// An update ends with the task or object that reaches this size in bytes; at most 1 MiB.
    pub max_bytes: usize,
    /// Maximum number of sessions on one member.
    pub max_sessions: usize,
    /// The time after which an unreachable worker is down. It is at least
    /// [`MIN_DOWN_AFTER_HEARTBEATS`] intervals, which is also the default.
    pub down_after: Option<Duration>,
    /// Tasks on a node that is down for longer than this are given up. The default is one day.
    pub orphan_after: Duration,
    /// How often the leader checks `down_after` and `orphan_after`. The default is once a second.
    pub tick: Duration,
}

setters!(SessionSettings {
    heartbeat: Duration,
    batch_delay: Duration,
    refresh: Duration,
    retry_delay: Duration,
    max_items: usize,
    max_bytes: usize,
    max_sessions: usize,
    down_after: impl Into<Option<Duration>>,
    orphan_after: Duration,
    tick: Duration,
});

impl Default for SessionSettings {
    fn default() -> Self {
        Self {
            heartbeat: DEFAULT_HEARTBEAT,
            batch_delay: Duration::from_millis(50),
            refresh: Duration::from_secs(60),
            retry_delay: Duration::from_millis(200),
            max_items: 200,
            max_bytes: 512 * 1024,
            max_sessions: 10_000,
            down_after: None,
            orphan_after: Duration::from_secs(24 * 3600),
            tick: Duration::from_secs(1),
        }
    }
}

impl SessionSettings {
    /// The time after which a silent worker is unreachable.
    pub fn ttl(&self) -> Duration {
        self.heartbeat * MISSED_HEARTBEATS
    }

    /// The factor by which the intervals are stretched in a cluster with this many `workers`. It
    /// doubles in steps, so that a worker cannot use it to count the other workers.
    pub fn slowdown(workers: u64) -> u32 {
        let multiple = workers.div_ceil(MAX_SMALL_FLEET_WORKERS).min(MAX_HEARTBEAT_SLOWDOWN.into());
        (multiple as u32).next_power_of_two()
    }

    /// These settings with longer times.
    pub(super) fn slowed(&self, slowdown: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * slowdown,
            down_after: self.down_after.map(|time| time * slowdown),
            refresh: self.refresh * slowdown,
            ..self.clone()
        }
    }

    /// The time after which an unreachable worker is down.
    pub(super) fn time_to_down(&self) -> Duration {
        self.down_after.unwrap_or_default().max(self.heartbeat * MIN_DOWN_AFTER_HEARTBEATS)
    }

    /// Returns a heartbeat interval with jitter. `random` is a random number.
    pub fn next_heartbeat(&self, random: u64) -> Duration {
        let variation = random as u32 % (2 * HEARTBEAT_JITTER_PERCENT + 1);
        self.heartbeat * (100 - HEARTBEAT_JITTER_PERCENT + variation) / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_intervals_vary_within_limits() {
        let settings = SessionSettings::default();
        assert_eq!(settings.ttl(), Duration::from_secs(15));
        for chance in [0, 1, 7, 20, 21, u64::MAX] {
            let beat = settings.next_heartbeat(chance);
            assert!((4500..=5500).contains(&beat.as_millis()), "{beat:?}");
        }
    }
}
