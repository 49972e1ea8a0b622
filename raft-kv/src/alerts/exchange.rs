//! Distributes the alerts. The leader sends its list to each member, which responds with the alerts
//! about itself.
//!
//! The exchange uses ordinary requests instead of the Raft log, because it has to work while the
//! cluster cannot write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv_formats::messages::call;
use raft_kv_store::read;
use raft_kv_types::{Alert, AlertKind, MemberRecord, NodeId};

use crate::internal_limits::TASK_ROUND_TIMEOUT;
use crate::member::context::MemberContext;
use crate::member::health::alert_list::AlertSource;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::health::task_health::TaskError;
use crate::member::network::ask_member::QUICK_REQUEST_TIMEOUT;

/// How often the leader exchanges alerts with the other members, even if none has changed.
const ALERT_EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);

/// The leader's side of the exchange.
pub(super) struct AlertExchange {
    member: Arc<MemberContext>,
    reports: BTreeMap<NodeId, FollowerReport>,
}

/// A follower's most recent alerts about itself.
struct FollowerReport {
    /// When the follower last responded, or when it was first asked.
    time: Instant,
    alerts: Vec<Alert>,
}

impl AlertExchange {
    pub(super) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, reports: BTreeMap::new() }
    }

    pub(super) async fn round(&mut self) -> RoundResult {
        let member = &self.member;
        let mut leadership = member.runtime.leadership();
        if leadership.borrow_and_update().leader != Some(member.me) {
            self.reports.clear();
            return Ok(NextRound::on_change(leadership, Duration::MAX));
        }

        let mut changes = member.alerts.subscribe();
        let mut computed = changes.borrow_and_update().clone();
        computed.retain(|alert| !alert.kind.is_stored());

        let followers = self.reachable_followers(&computed)?;
        self.reports.retain(|id, _| followers.iter().any(|follower| follower.id == *id));
        let ask = |follower: &MemberRecord| {
            let request = call::ExchangeAlerts(computed.clone());
            member.ask_member(follower.id, request, QUICK_REQUEST_TIMEOUT)
        };
        let responses = join_all(followers.iter().map(ask)).await;

        // A follower that does not respond keeps its alerts. If that lasts, the leader reports the
        // silence as a failure of this task, because the follower's alerts cannot be trusted.
        let mut failure = None;
        for (follower, response) in followers.iter().zip(responses) {
            let empty = || FollowerReport { time: Instant::now(), alerts: Vec::new() };
            let report = self.reports.entry(follower.id).or_insert_with(empty);
            match response {
                Ok(alerts) => *report = FollowerReport { time: Instant::now(), alerts },
                Err(error) if report.time.elapsed() >= TASK_ROUND_TIMEOUT => {
                    let name = &follower.name;
                    failure = Some(format!("member {name} does not respond to requests: {error}"));
                }
                Err(_) => {}
            }
        }

        let reported = self.reports.values().flat_map(|report| report.alerts.iter().cloned());
        member.alerts.adopt(AlertSource::Followers, reported);
        match failure {
            Some(why) => Err(TaskError::Other(why)),
            None => Ok(NextRound::on_change(changes, ALERT_EXCHANGE_INTERVAL)),
        }
    }

    /// The other members, except for those that `alerts` report as down.
    fn reachable_followers(&self, alerts: &[Alert]) -> Result<Vec<MemberRecord>, TaskError> {
        let is_down = |id: NodeId| {
            let subject = id.to_string();
            alerts
                .iter()
                .any(|alert| alert.kind == AlertKind::MemberDown && alert.subject == subject)
        };
        let records = self.member.read(read::members)?.into_iter().map(|member| member.record);
        Ok(records.filter(|record| record.id != self.member.me && !is_down(record.id)).collect())
    }
}
