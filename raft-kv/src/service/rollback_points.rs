//! Rollback points on this member. The leader creates scheduled points and removes expired ones.
//! The store's `history/points` defines what a point and a rollback are.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::Command;
use raft_kv_store::read::{PointsDue, points_due};
use raft_kv_types::error::Error;
use raft_kv_types::{Caller, PointChange, PointList};

use super::context::{RequestOrigin, Service};
use crate::limits::{DEFAULT_REQUEST_TIMEOUT, MAX_POINT_NAME_BYTES, MAX_POINTS};
use crate::member::background_tasks::{NextRound, RoundResult};
use crate::member::clock::now_millis;
use crate::member::context::MemberContext;
use crate::member::task_health::TaskError;
use crate::text::shortened;

/// Interval between checks for scheduled and expired points.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// As the leader: creates scheduled points and removes expired ones. Two leaders doing this at the same time
/// do no harm.
pub(crate) async fn run_schedules(member: &MemberContext) -> RoundResult {
    if member.leads() {
        let now = now_millis();
        let PointsDue { needs_tidy, blocked } = member.read(|view| points_due(view, now))?;
        if needs_tidy {
            member.apply(Command::Point(PointChange::Tidy { now }), DEFAULT_REQUEST_TIMEOUT).await?;
        }
        if !blocked.is_empty() {
            return Err(TaskError::Other(format!(
                "there are already {MAX_POINTS} rollback points; remove some with `raft-kv rollback point rm`, \
                 so that these schedules can create theirs: {}",
                blocked.join(", ")
            )));
        }
    }
    Ok(NextRound::after(CHECK_INTERVAL))
}

impl Service {
    /// The author to record for a request: the user, or the node whose certificate was used, or
    /// this member. Clients choose their names, so the node ID is added: undo points are limited for
    /// each author.
    pub(crate) fn author(&self, origin: &RequestOrigin) -> Result<String, Error> {
        let mut id = String::new();
        let name = match (&origin.caller, origin.node) {
            (Caller::User { name, .. }, _) => name.clone(),
            (_, Some(node)) if node != self.member.me => {
                let (member, record) = self.member.node_records(node)?;
                if member.is_none() {
                    id = format!(" ({node})");
                }
                let named = member.map(|member| member.name).or(record.map(|record| record.name));
                let named = named.or_else(|| origin.common_name.as_deref().map(str::to_owned));
                named.unwrap_or_default()
            }
            _ => self.member.name.clone(),
        };
        Ok([shortened(&name, MAX_POINT_NAME_BYTES - id.len()), &id].concat())
    }

    pub(crate) async fn points(&self, timeout: Duration) -> ServiceResult {
        self.member.barrier(timeout).await?;
        let list = self.member.read(|view| {
            let (points, schedules) =
                (raft_kv_store::read::points(view)?, raft_kv_store::read::schedules(view)?);
            Ok(PointList { points, schedules })
        })?;
        Ok((self.member.now()?, Response::Points(list)))
    }
}
