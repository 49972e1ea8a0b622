//! Scheduled rollback points and their expiry.
//!
//! The leader proposes the current time in an entry. What is due at that time is decided when the
//! entry is applied, so even if two leaders propose the same time, the work is done only once.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{from_millis, to_millis};
use raft_kv_types::{
    PointChangeResponse, PointOrigin, PointSchedule, RollbackPoint, ScheduleStatus,
};
use time::OffsetDateTime;

use super::edit;
use super::records::{has_free_point, list, point, schedule_key, schedules};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::MAX_SCHEDULES;
use crate::tables::format::load;
use crate::tables::{StateView, Table};

/// The work on rollback points that is due at a given time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PointsDue {
    /// Whether an [`ExpirePoints`](raft_kv_types::PointChange::ExpirePoints) would change anything.
    pub is_due: bool,
    /// The names of the schedules that are due but cannot create their points, because there are
    /// too many.
    pub blocked: Vec<String>,
}

/// Returns what is due at the time `now`.
pub fn due(view: &dyn StateView, now: i64) -> Result<PointsDue, StorageFailure> {
    let points = list(view)?;
    let (ready, blocked): (Vec<_>, _) = schedules(view)?
        .into_iter()
        .filter(|status| is_due(status, now))
        .partition(|status| has_room(&points, &status.schedule));

    Ok(PointsDue {
        is_due: !ready.is_empty() || points.iter().any(|point| has_expired(point, now)),
        blocked: blocked.into_iter().map(|status| status.schedule.name).collect(),
    })
}

/// Returns whether a schedule can create a point, either because the limit allows another point or
/// because the new point replaces one of the schedule's own.
fn has_room(points: &[RollbackPoint], schedule: &PointSchedule) -> bool {
    has_free_point(points)
        || points.iter().filter(|point| is_of(point, schedule)).count() >= schedule.keep as usize
}

fn is_of(point: &RollbackPoint, schedule: &PointSchedule) -> bool {
    matches!(&point.origin, PointOrigin::Schedule { name } if *name == schedule.name)
}

fn has_expired(point: &RollbackPoint, now: i64) -> bool {
    point.expires.is_some_and(|expires| to_millis(expires) <= now)
}

fn is_due(status: &ScheduleStatus, now: i64) -> bool {
    let Some(last) = status.last.map(to_millis) else { return true };
    let every = i64::try_from(status.schedule.every.as_millis()).unwrap_or(i64::MAX);
    // If the clock was far ahead and has been corrected, the schedule must not pause until that
    // time.
    now >= last.saturating_add(every) || last > now.saturating_add(every)
}

/// Stores a schedule. If it replaces a schedule with the same name, the interval continues from
/// that schedule's last point.
pub(super) fn set(
    batch: &mut ApplyBatch,
    schedule: &PointSchedule,
) -> Result<PointChangeResponse, ApplyError> {
    let before: Option<ScheduleStatus> =
        load(batch.view(), Table::Points, &schedule_key(&schedule.name))?;
    if before.is_none() && schedules(batch.view())?.len() >= MAX_SCHEDULES {
        let why =
            format!("there are already {MAX_SCHEDULES}, which is the limit; remove one first");
        return Err(Rejection::invalid("schedules", why).into());
    }

    let status =
        ScheduleStatus { schedule: schedule.clone(), last: before.and_then(|before| before.last) };
    batch.overlay.put(Table::Points, schedule_key(&schedule.name), &status);
    Ok(PointChangeResponse::Done)
}

/// Removes a schedule.
pub(super) fn remove(
    batch: &mut ApplyBatch,
    name: &str,
) -> Result<PointChangeResponse, ApplyError> {
    if load::<ScheduleStatus>(batch.view(), Table::Points, &schedule_key(name))?.is_none() {
        let what = format!("schedule {name:?}; `raft-kv rollback point ls` lists all schedules");
        return Err(Rejection::ObjectNotFound { what }.into());
    }
    batch.overlay.remove(Table::Points, schedule_key(name));
    Ok(PointChangeResponse::Done)
}

/// Removes the expired points, and creates the points that are due.
pub(super) fn expire_points(
    batch: &mut ApplyBatch,
    now: i64,
) -> Result<PointChangeResponse, ApplyError> {
    for point in list(batch.view())?.iter().filter(|point| has_expired(point, now)) {
        edit::remove(batch, &point.name)?;
    }

    for status in schedules(batch.view())?.into_iter().filter(|status| is_due(status, now)) {
        // If there is no room, the schedule stays due and runs as soon as a point is free.
        if has_room(&list(batch.view())?, &status.schedule) {
            run(batch, status.schedule, now)?;
        }
    }
    Ok(PointChangeResponse::Done)
}

/// Creates the next point of a schedule and removes its excess points. If the name is already
/// taken, no point is created this time.
fn run(batch: &mut ApplyBatch, schedule: PointSchedule, now: i64) -> Result<(), ApplyError> {
    let name = format!("{}-{}", schedule.name, stamp(now));
    if point(batch.view(), &name)?.is_none() {
        let point = RollbackPoint {
            name,
            revision: batch.state.revision,
            created: from_millis(now),
            expires: None,
            author: String::new(),
            comment: String::new(),
            origin: PointOrigin::Schedule { name: schedule.name.clone() },
        };
        edit::put(batch, &point);
    }

    let mut own_points = list(batch.view())?;
    own_points.retain(|point| is_of(point, &schedule));
    own_points.sort_by(|one, other| {
        (one.revision, one.created, &one.name).cmp(&(other.revision, other.created, &other.name))
    });

    let too_many = own_points.len().saturating_sub(schedule.keep as usize);
    for point in own_points.into_iter().take(too_many) {
        edit::remove(batch, &point.name)?;
    }

    let key = schedule_key(&schedule.name);
    batch.overlay.put(
        Table::Points,
        key,
        &ScheduleStatus { schedule, last: Some(from_millis(now)) },
    );
    Ok(())
}

/// Formats a time without spaces, such as `20261122T100000Z`.
fn stamp(millis: i64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp(millis / 1000) else {
        return millis.to_string();
    };
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second) = at.to_hms();
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}Z", u8::from(month))
}
