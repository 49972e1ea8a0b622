//! The task that runs the quick checks for alerts. It must never wait long for anything, because it
//! has to report a Raft thread or another task that is stuck.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use raft_kv_store::read;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{AlertKind, Caller, Leadership, Term};
use tokio::time::timeout;

use super::cluster_checks;
use super::member_checks::{self, WriteProgress};
use crate::member::health::alert_list::{AlertSource, Finding};
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::requests::context::Service;
use crate::requests::handlers::alerts::copy_stored_alerts;
use crate::requests::handlers::info::info;

/// A member forgets the alerts that it has received from a leader if no leader has confirmed them
/// for this long.
const RECEIVED_ALERT_LIFETIME: Duration = Duration::from_secs(20);
/// The pause between two checks. Raft forgets every second which members have responded, so with a
/// pause of a whole second, each check could fall on the moment after that.
const CHECK_INTERVAL: Duration = Duration::from_millis(700);
/// How long a check waits for the Raft thread.
const RAFT_THREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Elections count as frequent if there are this many within [`ELECTION_WINDOW`].
const FREQUENT_ELECTIONS: usize = 5;
const ELECTION_WINDOW: Duration = Duration::from_secs(5 * 60);
/// Elections no longer count as frequent once a leader has lasted this long.
const STABLE_LEADERSHIP: Duration = Duration::from_secs(60);

pub(crate) struct AlertMonitor {
    service: Arc<Service>,
    writes: WriteProgress,
    elections: RecentElections,
}

impl AlertMonitor {
    pub(crate) fn new(service: Arc<Service>) -> Self {
        Self { service, writes: WriteProgress::default(), elections: RecentElections::default() }
    }

    pub(super) async fn round(&mut self) -> RoundResult {
        let mut leadership = self.service.member.runtime.leadership();
        leadership.mark_unchanged();

        self.check(Instant::now()).await?;
        Ok(NextRound::on_change(leadership, CHECK_INTERVAL))
    }

    /// Runs all quick checks. If the state or the Raft thread is unavailable, the alerts that depend
    /// on it stay as they are.
    pub(crate) async fn check(&mut self, now: Instant) -> Result<(), Error> {
        let member = &self.service.member;
        let report = |kind, findings: Vec<Finding>| member.alerts.report(kind, findings, now);
        let leadership = member.runtime.current_leadership();
        self.elections.observe(&leadership, now);

        if leadership.leader == Some(member.me) {
            member.alerts.confirm(now);
        } else if now >= member.alerts.last_confirmed() + RECEIVED_ALERT_LIFETIME {
            member.alerts.adopt(AlertSource::Leader, []);
        }

        let status =
            timeout(RAFT_THREAD_TIMEOUT, member.runtime.status()).await.ok().transpose()?;
        let is_stalled = self.writes.is_stalled(status.as_ref());
        for (kind, findings) in member_checks::without_state(member, &leadership, is_stalled) {
            report(kind, findings);
        }

        let info = match timeout(RAFT_THREAD_TIMEOUT, info(&self.service, &Caller::Internal)).await
        {
            Ok(Err(Error::NotDone(NotDone::NoState))) | Err(_) => return Ok(()),
            Ok(info) => info?,
        };
        for (kind, findings) in member_checks::with_state(&info) {
            report(kind, findings);
        }
        copy_stored_alerts(member)?;

        // Until a new leader is ready, its state may lack changes that its predecessor had seen.
        if member.leads() && info.leader == Some(member.me) {
            let members = member.read(read::members)?;
            for (kind, findings) in cluster_checks::all(&info, &members, SystemTime::now()) {
                report(kind, findings);
            }
            report(AlertKind::FrequentElections, Vec::from_iter(self.elections.finding(now)));

            if let Ok(stalls) =
                timeout(RAFT_THREAD_TIMEOUT, member.runtime.blocked_runtimes()).await
            {
                report(
                    AlertKind::RuntimeBlocked,
                    cluster_checks::blocked_runtimes(&stalls?, &members),
                );
            }
        }
        Ok(())
    }
}

/// The most recent elections that this member has seen. Followers count them too, so that they know
/// the history when they become the leader.
#[derive(Default)]
struct RecentElections {
    last_term: Option<Term>,
    times: VecDeque<Instant>,
}

impl RecentElections {
    fn observe(&mut self, leadership: &Leadership, now: Instant) {
        if leadership.leader.is_none() {
            return;
        }

        // The first leader that a member sees may have been elected long before it started.
        let previous = self.last_term.replace(leadership.term);
        if previous.is_some_and(|previous| previous != leadership.term) {
            self.times.push_back(now);
        }
        if self.times.len() > FREQUENT_ELECTIONS {
            self.times.pop_front();
        }
    }

    fn finding(&self, now: Instant) -> Option<Finding> {
        let (oldest, newest) = (*self.times.front()?, *self.times.back()?);
        let is_frequent = self.times.len() == FREQUENT_ELECTIONS
            && newest <= oldest + ELECTION_WINDOW
            && now < newest + STABLE_LEADERSHIP;

        is_frequent.then(|| {
            Finding::about_cluster(format!(
                "{FREQUENT_ELECTIONS} leaders were elected within {} s; check the members for slow \
                 disks, CPU starvation and packet loss",
                (newest - oldest).as_secs().max(1)
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{NodeId, RaftRole};

    use super::*;

    #[test]
    fn elections_are_frequent_until_a_leader_has_lasted_a_minute() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let is_frequent = |leaders: &[u64], now| {
            let mut elections = RecentElections::default();
            for (term, seconds) in (1..).zip(leaders) {
                let (role, leader) = (RaftRole::Follower, Some(NodeId(1)));
                elections.observe(&Leadership { term, role, leader, ready: true }, at(*seconds));
            }
            elections.finding(at(now)).is_some()
        };

        assert!(!is_frequent(&[0, 10, 20, 30, 40], 41));
        assert!(is_frequent(&[0, 10, 20, 30, 40, 50], 109));
        assert!(!is_frequent(&[0, 10, 20, 30, 40, 50], 110));
        assert!(!is_frequent(&[0, 10, 20, 30, 40, 311], 312));
    }
}
