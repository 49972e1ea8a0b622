//! Which read replicas get their entries from another one, their feeder. The leader then sends each entry
//! to a group of replicas only once.
//!
//! Only the leader chooses, and it stores nothing. A wrong choice loses appends, which Raft sends again.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_consensus::raft::RaftStatus;
use raft_kv_types::{Index, MemberKind, NodeId, Placements};

use crate::limits::REPLICA_GROUP;
use crate::membership::caught_up;

/// A replica that lacks committed entries and acknowledges none for this long has stalled. The cause may be
/// its feeder, or the connection to it.
const STALL: Duration = Duration::from_millis(300);
/// How long a replica that has stalled is in no group.
const DIRECT_AFTER_STALL: Duration = Duration::from_secs(10);

/// What the leader knows of a replica.
#[derive(Clone, Copy, Debug)]
struct ReplicaProgress {
    matched: Index,
    /// The last time that it advanced or had everything.
    advanced: Duration,
    direct_until: Duration,
}

/// The leader's choice of feeders.
#[derive(Debug, Default)]
pub(crate) struct Feeders {
    progress: BTreeMap<NodeId, ReplicaProgress>,
    feeders: BTreeMap<NodeId, NodeId>,
}

impl Feeders {
    /// The replica that passes appends on to this one.
    pub(crate) fn of(&self, replica: NodeId) -> Option<NodeId> {
        self.feeders.get(&replica).copied()
    }

    /// Divides the healthy replicas of each zone into groups. The first of a group feeds the others.
    pub(crate) fn update(&mut self, now: Duration, placements: &Placements, status: &RaftStatus) {
        let mut zones: BTreeMap<Option<&str>, Vec<NodeId>> = BTreeMap::new();
        self.progress.retain(|id, _| placements.contains_key(id));
        for (id, placement) in placements.iter().filter(|(_, it)| it.kind == Some(MemberKind::Replica)) {
            let matched = status.progress.get(id).map_or(0, |progress| progress.matched);
            let new = ReplicaProgress { matched, advanced: now, direct_until: Duration::ZERO };
            let known = self.progress.entry(*id).or_insert(new);
            if matched != known.matched || matched >= status.commit {
                known.matched = matched;
                known.advanced = now;
            } else if now.saturating_sub(known.advanced) >= STALL {
                known.direct_until = now + DIRECT_AFTER_STALL;
            }
            if now >= known.direct_until && caught_up(status, *id) {
                zones.entry(placement.zone()).or_default().push(*id);
            }
        }
        let groups = zones.values().flat_map(|replicas| replicas.chunks(REPLICA_GROUP));
        self.feeders = groups.flat_map(|group| group[1..].iter().map(|fed| (*fed, group[0]))).collect();
    }
}
