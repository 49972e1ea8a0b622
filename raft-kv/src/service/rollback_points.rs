//! Rollback points on this member. The leader creates scheduled points and removes expired ones.
//! The store's `history/points` defines what a point and a rollback are.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::Command;
use raft_kv_store::read::{PointsDue, points_due};
use raft_kv_types::error::Error;
use raft_kv_types::{Caller, PointChange, PointList};

use super::context::{RequestOrigin, Service};
use crate::limits::{DEFAULT_REQUEST_TIMEOUT, MAX_POINT_NAME_BYTES, MAX_POINTS};
use crate::member::clock::now_millis;
use crate::member::context::MemberContext;

/// Interval between checks for scheduled and expired points.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// As the leader: creates scheduled points and removes expired ones. Runs until the node ends. Two
/// leaders doing this at the same time do no harm.
pub(crate) async fn run_schedules(member: Arc<MemberContext>) {
    let mut warned: Vec<String> = Vec::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !member.leads() || member.now().is_err() {
            continue;
        }
        let now = now_millis();
        let PointsDue { needs_tidy, blocked } = match member.read(|view| points_due(view, now)) {
            Ok(read) => read,
            Err(Error::Stopped(_)) => return,
            Err(_) => continue,
        };
        if blocked != warned {
            if !blocked.is_empty() {
                tracing::warn!(
                    schedules = blocked.join(", "),
                    "cannot create scheduled rollback points, because there are already {MAX_POINTS}; remove \
                    some with `raft-kv rollback-point rm`"
                );
            }
            warned = blocked;
        }
        if needs_tidy {
            let tidy = Command::Point(PointChange::Tidy { now });
            if let Err(error) = member.apply(tidy, DEFAULT_REQUEST_TIMEOUT).await {
                tracing::debug!(%error, "failed to create scheduled rollback points; retrying");
            }
        }
    }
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
        // Truncate the name to the maximum length.
        let name = name
            .char_indices()
            .take_while(|(at, char)| at + char.len_utf8() + id.len() <= MAX_POINT_NAME_BYTES)
            .map(|(_, char)| char);
        Ok(name.chain(id.chars()).collect())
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
