//! The alarm that a member raises when its disk space is low, and the report of a disk that hangs.
//!
//! Every member monitors its own disk. It raises [`AlarmKind::DiskLow`] for itself well before
//! writes fail, and clears it when there is enough space again. The two thresholds differ, so that
//! the alarm does not flap. Alarms raised by an operator are never changed. The leader clears the
//! alarm of a member that is down, because it writes nothing. That member raises it again after it
//! restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use raft_kv_engine::health::DiskSpace;
use raft_kv_store::Command;
use raft_kv_types::error::Error;
use raft_kv_types::{AlarmKind, AlarmRequest, NodeId};

use super::disk_monitor::DiskStatus;
use crate::limits::{DISK_ALARM_TIMEOUT, DISK_CHECK_INTERVAL};
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::health::task_health::TaskError;

/// The background task that monitors this member's disk and, on the leader, the alarms of members
/// that are down.
pub(crate) struct DiskAlarm {
    member: Arc<MemberContext>,
    last_active: LastActive,
}

impl DiskAlarm {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, last_active: LastActive::default() }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let disk = self.member.disk.clone();
        // A file system that hangs must not block other tasks.
        let status = tokio::task::spawn_blocking(move || disk.measure())
            .await
            .expect("the check does not panic");
        let cleared = self.member.clear_alarms_of_inactive(&mut self.last_active).await;
        let status = status.map_err(|error| {
            TaskError::Other(format!("the free disk space can't be read: {error}"))
        })?;
        self.member.update_alarm(status).await?;
        cleared?;
        Ok(NextRound::after(status.pause()))
    }
}

impl MemberContext {
    /// A round of the background task that fails while the disk hangs.
    pub(crate) async fn check_log_writes(&self) -> RoundResult {
        if self.runtime.is_log_stalled() {
            return Err(TaskError::Other(
                "the disk does not complete a write of the log; check the disk".into(),
            ));
        }
        Ok(NextRound::after(DISK_CHECK_INTERVAL))
    }

    fn disk_alarms(&self) -> Result<Vec<NodeId>, Error> {
        let alarms = self.read(raft_kv_store::read::alarms)?.into_iter();
        Ok(alarms.filter(|(_, kind)| *kind == AlarmKind::DiskLow).map(|(id, _)| id).collect())
    }

    async fn change_disk_alarm(&self, request: AlarmRequest) -> Result<(), Error> {
        self.propose(Command::Alarm(request), self.runtime.request_timeout()).await.map(drop)
    }

    /// Raises or clears this member's alarm if its state has changed.
    async fn update_alarm(&self, status: DiskStatus) -> Result<(), Error> {
        let alarms = self.disk_alarms();
        let raised = alarms.as_ref().is_ok_and(|raised| raised.contains(&self.me));
        let low = status.is_low(raised);
        // Also without a state: a new member would be promoted before it can raise the alarm.
        self.runtime.set_disk_space(if low {
            DiskSpace::Low
        } else {
            DiskSpace::above_reserve(status.free, status.reserve)
        });
        alarms?;
        if low == raised {
            return Ok(());
        }
        let folder = self.disk.folder.display();
        let free = status.free;
        let reserve = status.reserve;
        if low {
            tracing::error!(
                %folder, free, reserve,
                "disk space is low: the cluster rejects writes that need space until some is freed"
            );
            self.change_disk_alarm(AlarmRequest::Activate(self.me, AlarmKind::DiskLow)).await
        } else {
            tracing::info!(%folder, free, reserve, "disk space is sufficient again");
            self.change_disk_alarm(AlarmRequest::Deactivate(self.me, AlarmKind::DiskLow)).await
        }
    }

    /// As the leader: clears the alarms of members that have been down for [`DISK_ALARM_TIMEOUT`].
    async fn clear_alarms_of_inactive(&self, last_active: &mut LastActive) -> Result<(), Error> {
        if !self.leads() {
            *last_active = LastActive::default();
            return Ok(());
        }
        let raised = self.disk_alarms()?;
        if raised.iter().all(|id| *id == self.me) {
            *last_active = LastActive::default();
            return Ok(());
        }
        let (status, _) = self.runtime.status().await?;
        let active = status.progress.iter().filter(|(_, progress)| progress.recent_active);
        let active: Vec<NodeId> = active.map(|(id, _)| *id).chain([self.me]).collect();
        for id in last_active.inactive(Instant::now(), &raised, &active) {
            tracing::warn!(member = %id, "cleared the alarm for low disk space of a member that is \
                                          down");
            self.change_disk_alarm(AlarmRequest::Deactivate(id, AlarmKind::DiskLow)).await?;
        }
        Ok(())
    }
}

/// When some members were last active.
#[derive(Default)]
pub(crate) struct LastActive(BTreeMap<NodeId, Instant>);

impl LastActive {
    /// Those of `members` that have not been `active` for [`DISK_ALARM_TIMEOUT`]. A new one counts
    /// as active now.
    pub(crate) fn inactive(
        &mut self,
        now: Instant,
        members: &[NodeId],
        active: &[NodeId],
    ) -> Vec<NodeId> {
        self.0.retain(|id, _| members.contains(id));
        let mut inactive = Vec::new();
        for id in members {
            let last = self.0.entry(*id).or_insert(now);
            if active.contains(id) {
                *last = now;
            } else if now.saturating_duration_since(*last) >= DISK_ALARM_TIMEOUT {
                inactive.push(*id);
            }
        }
        inactive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_inactive_after_the_limit() {
        let start = Instant::now();
        let at = |tenths: u32| start + DISK_ALARM_TIMEOUT / 10 * tenths;
        let (one, two) = (NodeId(1), NodeId(2));
        let mut last_active = LastActive::default();
        assert_eq!(last_active.inactive(at(0), &[one, two], &[two]), []);
        assert_eq!(last_active.inactive(at(9), &[one, two], &[two]), []);
        assert_eq!(last_active.inactive(at(10), &[one, two], &[two]), [one]);
        assert_eq!(last_active.inactive(at(19), &[one, two], &[one]), []);
        // The alarm of the other member was cleared and raised again, so its time starts again.
        assert_eq!(last_active.inactive(at(20), &[one], &[]), []);
        assert_eq!(last_active.inactive(at(21), &[one, two], &[]), []);
        assert_eq!(last_active.inactive(at(29), &[one, two], &[]), [one]);
        assert_eq!(last_active.inactive(at(31), &[two], &[]), [two]);
    }
}
