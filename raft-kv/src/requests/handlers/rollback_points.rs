//! Rollback points on this member. The leader creates scheduled points and removes expired ones.
//! The store's `history/points` defines what a point and a rollback are.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::Command;
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::read::{PointsDue, points_due};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Caller, KeyRange, PointChange, PointList};

use crate::limits::MAX_POINTS;
use crate::member::clock::now_millis;
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::health::task_health::TaskError;

/// Interval between checks for scheduled and expired points.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// On the leader, creates scheduled points and removes expired points. It is harmless if two
/// leaders do this at the same time.
pub(crate) async fn run_schedules(member: &MemberContext) -> RoundResult {
    if member.leads() {
        let now = now_millis();
        let PointsDue { is_due, blocked } = member.read(|view| points_due(view, now))?;
        if is_due {
            let command = Command::Point(PointChange::ExpirePoints { now });
            match member.propose(command, member.runtime.request_timeout()).await {
                // A large delete is running. The points will still be due when it has finished.
                Ok(_) | Err(Error::NotDone(NotDone::Blocked)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if !blocked.is_empty() {
            return Err(TaskError::Other(format!(
                "there are already {MAX_POINTS} rollback points; remove some with `raft-kv \
                 rollback point rm`, so that these schedules can create theirs: {}",
                blocked.join(", ")
            )));
        }
    }
    Ok(NextRound::after(CHECK_INTERVAL))
}

/// Lists the points and the schedules. A point that undoes the rollback of a prefix reveals that
/// prefix, so it is listed only if the caller may read those keys.
pub(crate) async fn points(
    member: &MemberContext,
    caller: &Caller,
    timeout: Duration,
) -> ServiceResult {
    member.barrier(timeout).await?;
    let list = member.read(|view| {
        let mut points = Vec::new();
        for point in raft_kv_store::read::points(view)? {
            let keys = KeyRange::prefix(point.prefix());
            if point.prefix().is_empty()
                || authorize(view, caller, &AccessRequest::Range(&keys))?.is_ok()
            {
                points.push(point);
            }
        }

        let schedules = raft_kv_store::read::schedules(view)?;
        Ok(PointList { points, schedules })
    })?;
    Ok((member.current_header()?, Response::Points(list)))
}
