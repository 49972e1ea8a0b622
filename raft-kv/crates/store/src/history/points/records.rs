//! The records of rollback points, and the rule that decides which versions they keep.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::RollbackPointExt;
use raft_kv_types::{KeyRange, PointOrigin, Revision, RollbackPoint, ScheduleStatus};

use crate::apply::error::ApplyError;
use crate::job::record::Job;
use crate::limits::{MAX_CLIENT_POINTS, MAX_POINTS};
use crate::tables::format::{SCHEDULES, damaged, decode, from_ordered, load, ordered};
use crate::tables::{StateView, Table};

const NAMED: &[u8] = b"name/";
const PINS: &[u8] = b"pin/";

pub(super) fn named_key(name: &str) -> Bytes {
    [NAMED, name.as_bytes()].concat().into()
}

/// Returns the key that records the revision of the point with this name. Its value is the point's
/// prefix.
pub(super) fn pin_key(revision: Revision, name: &str) -> Bytes {
    [PINS, &ordered(revision), name.as_bytes()].concat().into()
}

pub(super) fn schedule_key(name: &str) -> Bytes {
    [SCHEDULES, name.as_bytes()].concat().into()
}

/// The first key after all keys that start with `prefix`, which must end with a slash.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    *end.last_mut().expect("no prefix is empty") += 1;
    end
}

/// Returns the point with this name.
pub fn point(view: &dyn StateView, name: &str) -> Result<Option<RollbackPoint>, StorageFailure> {
    load(view, Table::Points, &named_key(name))
}

/// Like [`point`], but rejects an unknown name.
pub fn known(view: &dyn StateView, name: &str) -> Result<RollbackPoint, ApplyError> {
    point(view, name)?.ok_or_else(|| {
        let what = format!("rollback point {name:?}; `raft-kv rollback point ls` lists all points");
        Rejection::ObjectNotFound { what }.into()
    })
}

/// Returns all points, ordered by name.
pub fn list(view: &dyn StateView) -> Result<Vec<RollbackPoint>, StorageFailure> {
    view.scan(Table::Points, NAMED, Some(&prefix_end(NAMED)))
        .map(|pair| decode(Table::Points, pair?.1))
        .collect()
}

/// Returns all schedules, ordered by name.
pub fn schedules(view: &dyn StateView) -> Result<Vec<ScheduleStatus>, StorageFailure> {
    view.scan(Table::Points, SCHEDULES, Some(&prefix_end(SCHEDULES)))
        .map(|pair| decode(Table::Points, pair?.1))
        .collect()
}

/// Returns the revision and the key range that a rollback would restore, or `None` if the rollback
/// would be rejected.
pub fn rolled_back(
    view: &dyn StateView,
    name: &str,
    prefix: Option<&Bytes>,
) -> Result<Option<(Revision, KeyRange)>, StorageFailure> {
    let target = |point: RollbackPoint| {
        Some((point.revision, KeyRange::prefix(point.common_prefix(prefix)?)))
    };
    Ok(point(view, name)?.and_then(target))
}

/// The revisions of the points in ascending order, with the prefixes that they keep.
#[derive(Clone, Debug, Default)]
pub struct Pins(Vec<(Revision, Bytes)>);

impl Pins {
    /// Returns the revisions of the points that keep `key`. For the empty key, these are the points
    /// that keep all keys.
    pub fn of(&self, key: &[u8]) -> Vec<Revision> {
        self.0.iter().filter(|(_, prefix)| key.starts_with(prefix)).map(|(pin, _)| *pin).collect()
    }

    /// Returns the revision of the newest point that keeps `key`.
    pub fn newest_of(&self, key: &[u8]) -> Option<Revision> {
        self.newest_before(key, Revision::MAX)
    }

    /// The revision of the newest point before `revision` that keeps a key.
    pub fn newest_before(&self, key: &[u8], revision: Revision) -> Option<Revision> {
        let keeps = |(pin, prefix): &&(Revision, Bytes)| *pin < revision && key.starts_with(prefix);
        self.0.iter().rfind(keeps).map(|(pin, _)| *pin)
    }

    /// The revisions of the points that keep any key in `range`.
    pub fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = Revision> {
        let overlaps = |prefix: &Bytes| range.key.starts_with(prefix) || range.contains(prefix);
        self.0.iter().filter(move |(_, prefix)| overlaps(prefix)).map(|(pin, _)| *pin)
    }

    /// The revisions of all points, each once.
    pub fn revisions(&self) -> Vec<Revision> {
        let mut all = Vec::from_iter(self.0.iter().map(|(pin, _)| *pin));
        all.dedup();
        all
    }

    pub fn insert(&mut self, revision: Revision, prefix: Bytes) {
        let pin = (revision, prefix);
        if let Err(at) = self.0.binary_search(&pin) {
            self.0.insert(at, pin);
        }
    }

    fn read(view: &dyn StateView, from: &[u8], to: &[u8]) -> Result<Self, StorageFailure> {
        let mut pins = Self::default();
        for pair in view.scan(Table::Points, from, Some(to)) {
            let (key, prefix) = pair?;
            let revision = key
                .get(PINS.len()..PINS.len() + 8)
                .ok_or_else(|| damaged(Table::Points, "a key is too short"))?;
            pins.insert(from_ordered(Table::Points, revision)?, prefix);
        }
        Ok(pins)
    }
}

/// Returns the revisions that are pinned by a point or [by the running job](Job::pins).
pub fn pins(view: &dyn StateView) -> Result<Pins, StorageFailure> {
    let mut pins = Pins::read(view, PINS, &prefix_end(PINS))?;
    for (revision, prefix) in Job::load(view)?.iter().flat_map(Job::pins) {
        pins.insert(revision, prefix);
    }
    Ok(pins)
}

/// Whether a point keeps all keys of a range at this revision.
pub fn pin_exists(
    view: &dyn StateView,
    revision: Revision,
    range: &KeyRange,
) -> Result<bool, StorageFailure> {
    if revision <= 0 {
        return Ok(false);
    }
    let pins = Pins::read(view, &pin_key(revision, ""), &pin_key(revision + 1, ""))?;
    Ok(pins.0.iter().any(|(_, prefix)| range.is_below(prefix)))
}

/// Returns whether a version that was created at `made` and superseded at `end` is visible at one
/// of `pins`. If so, compaction keeps it.
pub fn pinned(pins: &[Revision], made: Revision, end: Revision) -> bool {
    let after = pins.partition_point(|pin| *pin < made);
    pins.get(after).is_some_and(|pin| *pin < end)
}

/// The revision of the newest point before `revision`; 0 if there is none.
pub(super) fn period(pins: &[Revision], revision: Revision) -> Revision {
    pins[..pins.partition_point(|pin| *pin < revision)].last().copied().unwrap_or(0)
}

/// Whether another point may be created. Points created by rollbacks do not count.
pub(super) fn has_free_point(points: &[RollbackPoint]) -> bool {
    let counted = |point: &&RollbackPoint| !matches!(point.origin, PointOrigin::Rollback { .. });
    points.iter().filter(counted).count() < MAX_POINTS
}

/// Rejects a new point from a non-administrator if clients have used up their share of the points.
/// An existing name is accepted, because the request may be a retry.
pub fn check_client_limit(view: &dyn StateView, name: &str) -> Result<(), ApplyError> {
    let requested = |point: &&RollbackPoint| point.origin == PointOrigin::Request;
    if point(view, name)?.is_some()
        || list(view)?.iter().filter(requested).count() < MAX_CLIENT_POINTS
    {
        return Ok(());
    }
    let why = format!(
        "there are already {MAX_CLIENT_POINTS}, and only an administrator can create more; ask an \
         administrator to remove some, or create points with `--expires`"
    );
    Err(Rejection::invalid("rollback points", why).into())
}
