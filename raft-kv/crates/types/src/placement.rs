//! What a member is for and where it runs: read replicas, spares, witnesses, labels and zones.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{NodeId, wire_enum, wire_struct};

/// The label that names a member's zone: the machines that may fail together with it.
pub const ZONE_LABEL: &str = "zone";

/// The labels of a member, by name.
pub type MemberLabels = BTreeMap<String, String>;

/// A member that is no ordinary voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberKind {
    /// A read replica. It has all data and serves clients, but never votes.
    Replica,
    /// A spare. It serves clients like a read replica, and takes the place of a voter that is gone, or whose zone has too many voters. That
    /// voter becomes a spare.
    Spare {
        /// How long the voter must be gone; at least
        /// `MIN_REPLACE_AFTER`.
        replace_after: Duration,
    },
    /// A voter without keys and values. It never leads, and serves no clients. A cluster has at most one.
    Witness,
    /// A learner as in etcd: it becomes a voter only on request.
    Learner,
}
wire_enum!(MemberKind { 1 => Replica, 2 => Spare { replace_after as micros }, 3 => Witness, 4 => Learner });

impl MemberKind {
    /// Whether it is a read replica or a spare.
    pub fn is_standby(self) -> bool {
        matches!(self, Self::Replica | Self::Spare { .. })
    }
}

/// What a member is for and where it runs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// `None` for an ordinary voter. A voter that was just replaced is a spare here
    /// before it loses its vote.
    pub kind: Option<MemberKind>,
    /// Its labels.
    pub labels: MemberLabels,
}
wire_struct!(Placement { kind, labels });

impl Placement {
    /// The value of the label [`ZONE_LABEL`].
    pub fn zone(&self) -> Option<&str> {
        self.labels.get(ZONE_LABEL).map(String::as_str)
    }
}

/// The placements of the members. A member with the default one is missing.
pub type Placements = BTreeMap<NodeId, Placement>;

/// The kind of the member `id`; `None` for an ordinary or unknown member.
pub fn kind_in(placements: &Placements, id: NodeId) -> Option<MemberKind> {
    placements.get(&id)?.kind
}

/// The witness, if there is one.
pub fn witness_in(placements: &Placements) -> Option<NodeId> {
    placements.iter().find(|(_, placement)| placement.kind == Some(MemberKind::Witness)).map(|(id, _)| *id)
}
