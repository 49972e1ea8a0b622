//! Validates and executes changes of rollback points.

use raft_kv_types::error::Rejection;
use raft_kv_types::{
    DESIRED_PREFIX, PointChange, PointChangeResponse, PointSchedule, Revision, UNDO_PREFIX,
};

use super::records::list;
use super::{edit, rollback, schedule};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::command::field_limits::{key_len, text};
use crate::limits::{
    MAX_POINT_COMMENT_BYTES, MAX_POINT_NAME_BYTES, MAX_SCHEDULE_KEEP, MAX_SCHEDULE_SECONDS,
    MIN_SCHEDULE_SECONDS,
};

/// Latest creation or expiry time of a rollback point, in milliseconds since 1970: the year 2500.
const MAX_POINT_TIME: i64 = 16_725_225_600_000;

/// Executes a change, or starts a [job](crate::job) for it.
pub fn change(batch: &mut ApplyBatch, change: &PointChange) -> Result<CommandResponse, ApplyError> {
    let reply = match change {
        PointChange::Create { .. } => return edit::create(batch, change),
        PointChange::Remove { name } => PointChangeResponse::Removed(edit::remove(batch, name)?),
        PointChange::SetSchedule(schedule) => schedule::set(batch, schedule)?,
        PointChange::RemoveSchedule { name } => schedule::remove(batch, name)?,
        PointChange::ExpirePoints { now } => schedule::expire_points(batch, *now)?,
        PointChange::Rollback { .. } => return rollback::start(batch, change),
    };
    Ok(CommandResponse::Point(reply))
}

/// Removes all points, because the history is discarded.
pub fn remove_all(batch: &mut ApplyBatch) -> Result<(), ApplyError> {
    for point in list(batch.view())? {
        edit::remove(batch, &point.name)?;
    }
    Ok(())
}

/// Removes the points at revisions after `last`, because another member may have had other data at
/// those revisions.
pub fn remove_after(batch: &mut ApplyBatch, last: Revision) -> Result<(), ApplyError> {
    for point in list(batch.view())?.into_iter().filter(|point| point.revision > last) {
        edit::remove(batch, &point.name)?;
    }
    Ok(())
}

/// Rejects a change with invalid values. Does not depend on the existing points.
pub fn validate(change: &PointChange) -> Result<(), Rejection> {
    match change {
        PointChange::Create { name, at, expires, author, comment, now } => {
            validate_new_name(name)?;
            if at.is_some_and(|at| at <= 0) {
                let why = "it must be positive; omit it for the current revision";
                return Err(Rejection::invalid("revision", why));
            }
            person(author)?;
            validate_comment(comment)?;
            time("time", *now)?;

            match expires {
                Some(expires) if expires <= now => {
                    Err(Rejection::invalid("expiry", "it must be in the future"))
                }
                Some(expires) => time("expiry", *expires),
                None => Ok(()),
            }
        }
        PointChange::SetSchedule(schedule) => validate_schedule(schedule),
        PointChange::ExpirePoints { now } => time("time", *now),
        PointChange::Rollback { prefix, author, now, .. } => {
            validate_prefix(prefix.as_ref().map_or(b"", |prefix| prefix))?;
            person(author)?;
            time("time", *now)
        }
        // Unknown names are detected when the command is executed.
        PointChange::Remove { .. } | PointChange::RemoveSchedule { .. } => Ok(()),
    }
}

fn validate_new_name(name: &str) -> Result<(), Rejection> {
    point_name("point name", name)?;
    if name.starts_with(UNDO_PREFIX) {
        let why = format!(
            "names that start with {UNDO_PREFIX:?} are reserved for rollbacks; choose a different \
             name"
        );
        return Err(Rejection::invalid("point name", why));
    }
    Ok(())
}

fn validate_comment(comment: &str) -> Result<(), Rejection> {
    if comment.len() > MAX_POINT_COMMENT_BYTES || comment.chars().any(char::is_control) {
        let why = format!(
            "it contains control characters or has more than {MAX_POINT_COMMENT_BYTES} bytes"
        );
        return Err(Rejection::invalid("comment", why));
    }
    Ok(())
}

fn validate_schedule(PointSchedule { name, every, keep }: &PointSchedule) -> Result<(), Rejection> {
    point_name("schedule name", name)?;

    let seconds = every.as_secs();
    if !(MIN_SCHEDULE_SECONDS..=MAX_SCHEDULE_SECONDS).contains(&seconds) {
        let why = format!(
            "{seconds} seconds is not from {MIN_SCHEDULE_SECONDS} to {MAX_SCHEDULE_SECONDS}"
        );
        return Err(Rejection::invalid("interval", why));
    }

    if !(1..=MAX_SCHEDULE_KEEP).contains(keep) {
        let why = format!("{keep} is not from 1 to {MAX_SCHEDULE_KEEP}");
        return Err(Rejection::invalid("number of points to keep", why));
    }
    Ok(())
}

/// Rejects the prefix of a rollback if it would separate objects from their indexes, or from each
/// other.
pub fn validate_prefix(prefix: &[u8]) -> Result<(), Rejection> {
    key_len(prefix)?;
    if prefix.strip_prefix(DESIRED_PREFIX.as_bytes()).is_some_and(|rest| !rest.is_empty()) {
        let why = format!(
            "it covers only a part of the objects and their indexes, which depend on each other; \
             use the prefix {DESIRED_PREFIX}"
        );
        return Err(Rejection::invalid("prefix", why));
    }
    Ok(())
}

/// Names must not contain spaces, so that they can be used on the command line and in tables.
fn point_name(field: &str, name: &str) -> Result<(), Rejection> {
    text(field, name, MAX_POINT_NAME_BYTES)?;
    if name.chars().any(char::is_whitespace) {
        return Err(Rejection::invalid(field, "it contains spaces; remove them"));
    }
    Ok(())
}

fn person(author: &str) -> Result<(), Rejection> {
    if author.is_empty() { Ok(()) } else { text("author", author, MAX_POINT_NAME_BYTES) }
}

fn time(field: &str, millis: i64) -> Result<(), Rejection> {
    if (0..=MAX_POINT_TIME).contains(&millis) {
        return Ok(());
    }
    Err(Rejection::invalid(
        field,
        "it must be between the years 1970 and 2500, in milliseconds since 1970",
    ))
}
