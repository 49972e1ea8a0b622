//! What the alerts need from a member: the alerts in its memory, and requests to the other members.

use std::time::Duration;

use raft_kv_formats::info::{BackgroundFailure, LeaderReport};
use raft_kv_formats::messages::{Call, Response, call};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Alert, AlertKind, CaRequest, CaResponse, KeyDigest, NodeId};

use crate::member::context::MemberContext;
use raft_kv_remote::outgoing::{send_request, unexpected};

/// The name of the background task that raises alerts.
pub(crate) const ALERTS_TASK: &str = "alerts";
/// Timeout for asking another member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The alert for a failing task of the member `id`, which is called `name`.
pub(crate) fn task_alert(id: NodeId, name: &str, failure: &BackgroundFailure) -> Alert {
    let BackgroundFailure { task, why, since, .. } = failure;
    let text = format!("the background task {task} of member {name} is failing: {why}");
    Alert::new(AlertKind::BackgroundTaskFailing, format!("{id}/{task}"), text, *since)
}

impl MemberContext {
    /// The alerts that are not stored. The task that raises alerts cannot be relied on to report
    /// its own failure, so that alert is added here.
    pub(crate) fn alerts_in_memory(&self) -> Vec<Alert> {
        let mut alerts = self.unstored_alerts.lock().clone();
        let own = self.tasks.health().remove(ALERTS_TASK).flatten();
        alerts.extend(own.map(|failure| task_alert(self.me, &self.name, &failure)));
        alerts
    }

    /// The alerts in the memory of the leader. A member that no longer leads asks the leader of a
    /// later term, so the request can't go in a circle.
    pub(crate) async fn alerts_of_leader(&self) -> Result<Vec<Alert>, Error> {
        match self.runtime.current_leadership().leader {
            None => Err(Error::NotDone(NotDone::NoLeader)),
            Some(leader) if leader == self.me => Ok(self.alerts_in_memory()),
            Some(leader) => self.ask_member(leader, call::UnstoredAlerts, TIMEOUT).await.map_err(|error| {
                Error::NotDone(NotDone::Unreachable(format!(
                    "some alerts are only in the memory of the leader, and this member can't get \
                     them ({error}); try again, or connect to the leader"
                )))
            }),
        }
    }

    /// Returns what only the leader knows about the orchestrator.
    pub(crate) async fn report_of_leader(&self) -> Result<LeaderReport, Error> {
        match self.runtime.current_leadership().leader {
            None => Err(Error::NotDone(NotDone::NoLeader)),
            Some(leader) if leader == self.me => Ok(LeaderReport {
                name: self.name.clone(),
                controllers: self
                    .controller_statuses()
                    .into_iter()
                    .map(|status| status.name)
                    .collect(),
                counts: self.fleet_counts.lock().clone(),
            }),
            Some(leader) => self.ask_member(leader, call::AskLeader, TIMEOUT).await,
        }
    }

    /// The failing background tasks of another member.
    pub(crate) async fn failures_of(&self, id: NodeId) -> Result<Vec<BackgroundFailure>, Error> {
        Ok(self.ask_member(id, call::Info, TIMEOUT).await?.background_failures)
    }

    /// The keys of the earlier certificates that clients are using on the member `id`.
    pub(crate) async fn earlier_keys_in_use_on(&self, id: NodeId) -> Result<Vec<KeyDigest>, Error> {
        if id == self.me {
            return Ok(self.trust.earlier_keys_in_use());
        }
        match self.ask_member(id, call::Trust(CaRequest::EarlierKeysInUse), TIMEOUT).await? {
            CaResponse::EarlierKeysInUse(keys) => Ok(keys),
            other => Err(unexpected(&Response::Trust(other))),
        }
    }

    pub(crate) async fn ask_member<C: Call>(
        &self,
        id: NodeId,
        request: C,
        timeout: Duration,
    ) -> Result<C::Response, Error> {
        let others = self.others.upgrade().ok_or(Error::NotDone(NotDone::ShuttingDown))?;
        let record = self.recorded(id)?.ok_or(Error::NotDone(NotDone::NoState))?;
        send_request(others.dialer(&record.addr, id), request, timeout).await
    }
}
