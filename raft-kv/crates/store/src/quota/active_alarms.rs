//! The stored alarms, and which of them are in effect.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{AlarmKind, ConfState, NodeId, SnapshotMeta};

use crate::apply::error::{StateResult, split_rejection};
use crate::tables::format::{load, load_meta, meta};
use crate::tables::{StateView, Table};

/// The key in [`Table::Members`] of the record with all alarms. A single record keeps the check
/// before a read cheap. It contains at most three alarms for each member.
pub const KEY: &[u8] = &[2];

/// Returns the active alarms, ordered by member and kind.
pub fn alarms(view: &dyn StateView) -> Result<Vec<(NodeId, AlarmKind)>, StorageFailure> {
    Ok(load(view, Table::Members, KEY)?.unwrap_or_default())
}

/// Returns the members that have an alarm for low disk space.
pub fn low_disks(view: &dyn StateView) -> Result<Vec<NodeId>, StorageFailure> {
    let alarms = alarms(view)?.into_iter();
    Ok(alarms.filter(|(_, kind)| *kind == AlarmKind::DiskLow).map(|(id, _)| id).collect())
}

/// Whether an alarm forbids commands that need space.
pub fn is_space_low(view: &dyn StateView) -> Result<bool, StorageFailure> {
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    Ok(ActiveAlarms::of(view, &applied.conf)?.space_alarm().is_some())
}

/// Returns the alarm that forbids new data, if there is one.
pub fn blocking_alarm(view: &dyn StateView) -> Result<Option<AlarmKind>, StorageFailure> {
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    let active = ActiveAlarms::of(view, &applied.conf)?;
    Ok(if active.corrupt { Some(AlarmKind::Corrupt) } else { active.space_alarm() })
}

/// Rejects a linearizable read while a member's state is corrupt.
pub fn check_read(view: &dyn StateView) -> StateResult<()> {
    let check = || match alarms(view)?.iter().any(|(_, kind)| *kind == AlarmKind::Corrupt) {
        true => Err(Rejection::AlarmActive { kind: AlarmKind::Corrupt }.into()),
        false => Ok(()),
    };
    split_rejection(check())
}

/// The kinds of alarms that are in effect.
#[derive(Clone, Copy, Default)]
pub struct ActiveAlarms {
    pub no_space: bool,
    pub corrupt: bool,
    pub disk_low: bool,
}

impl ActiveAlarms {
    pub fn of(view: &dyn StateView, conf: &ConfState) -> Result<Self, StorageFailure> {
        let alarms = alarms(view)?;
        let any = |kind| alarms.iter().any(|(_, raised)| *raised == kind);

        // A learner's disk does not matter, because nobody waits for learners.
        let is_voter_disk_low =
            alarms.iter().any(|(id, kind)| *kind == AlarmKind::DiskLow && conf.votes(*id));
        Ok(Self {
            no_space: any(AlarmKind::NoSpace),
            corrupt: any(AlarmKind::Corrupt),
            disk_low: is_voter_disk_low,
        })
    }

    /// The alarm that forbids commands that need space, if any.
    pub fn space_alarm(&self) -> Option<AlarmKind> {
        if self.no_space {
            return Some(AlarmKind::NoSpace);
        }
        self.disk_low.then_some(AlarmKind::DiskLow)
    }
}
