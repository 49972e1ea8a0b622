//! Rollback points and rollbacks.
//!
//! A rollback point names a revision and keeps it readable. Times come from the member that
//! proposes a command, because the state machine has no clock.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use easy_ext::ext;
use serde::Serialize;

use crate::{KeptCounts, KeyRange, Revision, wire_enum, wire_report, wire_struct};

/// The prefix of rollback points that are created by rollbacks. Clients cannot use it.
pub const UNDO_PREFIX: &str = "before-rollback-";

/// The name of the point that undoes the rollback which created `revision`.
pub fn undo_point_name(revision: Revision) -> String {
    format!("{UNDO_PREFIX}{revision}")
}

/// A change of rollback points, or a rollback. The tags are stored on disk and never change their
/// meaning.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PointChange {
    /// Creates a point. This takes constant time for the current revision; for an older one it
    /// takes time proportional to the changes since then.
    Create {
        /// The name; unique among points.
        name: String,
        /// The revision to name; `None` for the current one. An older revision must still be
        /// readable.
        at: Option<Revision>,
        /// When the point is removed automatically, in milliseconds since 1970; `None` for never.
        expires: Option<i64>,
        /// Who created it. For display only.
        author: String,
        /// A comment. For display only.
        comment: String,
        /// The time at the proposer, in milliseconds since 1970.
        now: i64,
    },
    /// Removes a point. Versions that only this point kept are removed by a later compaction step.
    Remove {
        /// The point's name.
        name: String,
    },
    /// Creates points on a schedule, the first one immediately. Replaces a schedule of the same
    /// name.
    SetSchedule(PointSchedule),
    /// Removes a schedule. Its points remain and are no longer limited by it.
    RemoveSchedule {
        /// The schedule's name.
        name: String,
    },
    /// Removes expired points and creates the points that are due. The leader proposes it.
    /// Repeating it with the same time changes nothing.
    ExpirePoints {
        /// The time at the leader, in milliseconds since 1970.
        now: i64,
    },
    /// Restores data and desired state as they were at a point; see
    /// [`StateClass`](crate::StateClass). This creates one revision, whose events are exactly the
    /// differences.
    Rollback {
        /// The point's name.
        point: String,
        /// Restores only keys that start with this prefix; `None` for all keys.
        prefix: Option<Bytes>,
        /// How objects of the kind `secret` are treated.
        secrets: SecretRollback,
        /// The prefix of Kubernetes' keys, if any, according to the member that received the request.
        kubernetes_prefix: Option<Bytes>,
        /// Who requested it; also the author of the point that undoes the rollback.
        author: String,
        /// The time at the proposer, in milliseconds since 1970.
        now: i64,
    },
}
wire_enum!(PointChange {
    1 => Create { name, at, expires, author, comment, now }, 2 => Remove { name },
    3 => SetSchedule(schedule), 4 => RemoveSchedule { name }, 5 => ExpirePoints { now },
    6 => Rollback { point, prefix, secrets, kubernetes_prefix, author, now },
});

/// How a rollback treats objects of the kind `secret`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SecretRollback {
    /// Revert secrets, but reject the rollback if it would restore a value from before a key
    /// compromise to a secret that has since been replaced or deleted.
    #[default]
    Check,
    /// Leave all secrets unchanged.
    Keep,
    /// Revert secrets, even after a key compromise.
    Revert,
}
wire_enum!(SecretRollback { 1 => Check, 2 => Keep, 3 => Revert });

#[ext(SecretRollbackExt)]
#[doc(hidden)]
pub impl SecretRollback {
    /// Whether a rollback with this setting leaves `key` unchanged, because the key stores a secret
    /// or one of the secret's index entries.
    fn keeps(self, key: &[u8]) -> bool {
        self == Self::Keep
            && matches!(
                Vec::from_iter(key.split(|byte| *byte == b'/'))[..],
                [b"_rk", b"o", b"secret", _]
                    | [b"_rk", b"oi", b"n" | b"l", b"secret", ..]
                    | [b"_rk", b"oi", b"r", _, _, b"secret", _]
            )
    }
}

impl PointChange {
    /// Sets the author and the time. The member that receives the request sets them, not the
    /// client.
    pub fn stamp(&mut self, caller: &str, millis: i64) {
        match self {
            Self::Create { author, now, .. } | Self::Rollback { author, now, .. } => {
                *author = caller.to_owned();
                *now = millis;
            }
            Self::ExpirePoints { now } => *now = millis,
            Self::Remove { .. } | Self::SetSchedule(_) | Self::RemoveSchedule { .. } => {}
        }
    }
}

/// The keys that a rollback or a difference covers.
pub fn point_range(prefix: Option<&Bytes>) -> KeyRange {
    prefix.map_or_else(KeyRange::all, |prefix| KeyRange::prefix(prefix.clone()))
}

/// A named revision. As long as the point exists, its revision can be read, even if later revisions
/// were compacted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RollbackPoint {
    /// The name; unique among points.
    pub name: String,
    /// The named revision.
    pub revision: Revision,
    /// When the point was created, by the clock of its proposer.
    pub created: SystemTime,
    /// When the point is removed automatically; `None` for never.
    pub expires: Option<SystemTime>,
    /// Who created it. Undo points are limited for each author.
    pub author: String,
    /// A comment. For display only.
    pub comment: String,
    /// How the point was created.
    pub origin: PointOrigin,
}
wire_struct!(RollbackPoint {
    name,
    revision,
    created as millis,
    expires as optional_millis,
    author,
    comment,
    origin
});

impl Default for RollbackPoint {
    fn default() -> Self {
        Self {
            name: String::new(),
            revision: 0,
            created: SystemTime::UNIX_EPOCH,
            expires: None,
            author: String::new(),
            comment: String::new(),
            origin: PointOrigin::Request,
        }
    }
}

impl RollbackPoint {
    /// The prefix of the keys that this point preserves; empty if it preserves all keys.
    pub fn prefix(&self) -> Bytes {
        match &self.origin {
            PointOrigin::Rollback { prefix, .. } => prefix.clone(),
            PointOrigin::Request | PointOrigin::Schedule { .. } => Bytes::new(),
        }
    }
}

#[ext(RollbackPointExt)]
#[doc(hidden)]
pub impl RollbackPoint {
    /// Returns the prefix of the keys that are restored when the prefix `wanted` is rolled back to
    /// this point. Returns `None` if the point preserves none of those keys.
    fn common_prefix(&self, wanted: Option<&Bytes>) -> Option<Bytes> {
        // A prefix sorts before every string that starts with it.
        let mut both = [self.prefix(), wanted.cloned().unwrap_or_default()];
        both.sort();
        let [shorter, longer] = both;
        longer.starts_with(&shorter).then_some(longer)
    }
}

/// How a rollback point was created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PointOrigin {
    /// On request. It remains until it is removed or expires.
    Request,
    /// By a schedule, which removes the point once there are enough newer points.
    Schedule {
        /// The schedule's name.
        name: String,
    },
    /// By a rollback, to preserve the state just before the rollback took effect. Rolling back to
    /// this point undoes the rollback. Only each author's newest `MAX_UNDO_POINTS` such points are
    /// kept.
    Rollback {
        /// The name of the point that the rollback restored.
        to: String,
        /// The revision that the rollback created.
        revision: Revision,
        /// The prefix that was rolled back. The point preserves only the keys with this prefix.
        prefix: Bytes,
    },
}
wire_enum!(PointOrigin {
    1 => Request,
    2 => Schedule { name },
    3 => Rollback { to, revision, prefix },
});

/// Creates rollback points at regular intervals and keeps the newest ones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PointSchedule {
    /// The schedule's name. Its points are named after the schedule and their creation time, for
    /// example `hourly-20261122T100000Z`.
    pub name: String,
    /// The interval between two points, in whole seconds.
    pub every: Duration,
    /// The number of points to keep.
    pub keep: u32,
}
wire_struct!(PointSchedule { name, every as whole_seconds, keep });

/// A schedule and the time of its last point.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScheduleStatus {
    /// The schedule.
    pub schedule: PointSchedule,
    /// When it last created a point; `None` before the first.
    pub last: Option<SystemTime>,
}
wire_struct!(ScheduleStatus { schedule, last as optional_millis });

/// The response to a [`PointChange`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PointChangeResponse {
    /// The created point.
    Created(RollbackPoint),
    /// The removed point.
    Removed(RollbackPoint),
    /// The result of a rollback.
    RolledBack(RollbackResult),
    /// The response to any other change.
    Done,
}
wire_enum!(PointChangeResponse {
    1 => Created(point),
    2 => Removed(point),
    3 => RolledBack(done),
    4 => Done,
});

/// The result of a rollback.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RollbackResult {
    /// The revision whose keys were restored.
    pub to: Revision,
    /// The revision that the rollback created, or the current one if nothing differed.
    pub revision: Revision,
    /// The number of keys that were compared. These are the keys that have changed since the point,
    /// and that either existed then or exist now.
    pub compared: u64,
    /// The number of events, one for each key that was restored. If it is 0, the rollback created
    /// neither a revision nor a point.
    pub events: u64,
    /// The keys that differed, but were left as they are.
    pub kept: KeptCounts,
    /// The name of the point that undoes the rollback, if anything differed.
    pub undo: Option<String>,
}
wire_struct!(RollbackResult { to, revision, compared, events, kept, undo });

/// All rollback points and schedules.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PointList {
    /// The points, ordered by name.
    pub points: Vec<RollbackPoint>,
    /// The schedules, ordered by name.
    pub schedules: Vec<ScheduleStatus>,
}
wire_report!(PointList { points, schedules });
