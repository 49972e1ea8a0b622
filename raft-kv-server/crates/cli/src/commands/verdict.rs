//! The first line of `status`: whether the cluster is healthy, and if not, why.
//!
//! The verdict follows from the alerts. However, an alert is raised only after a waiting time, so
//! the verdict also includes the problems that the command can see for itself. Otherwise, it could
//! say "healthy" above a member that does not respond, or while a write would fail.

use std::fmt;

use raft_kv::NodeId;
use raft_kv::cluster::Member;
use raft_kv::monitoring::Info;
use raft_kv::orchestration::{Alert, AlertKind};
use serde::Serialize;

use crate::output::MembersStatus;
use crate::output::text::count;

/// The overall state of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Nothing needs an operator's attention.
    Healthy,
    /// The cluster has a leader, but something needs attention.
    Degraded,
    /// The contacted member has no leader or no quorum, or its writes make no progress.
    Unavailable,
}

/// The state of a cluster, and the reasons for it.
#[derive(Debug, Serialize)]
pub struct Verdict {
    pub health: Health,
    problems: Vec<String>,
    /// The description of a healthy cluster.
    #[serde(skip)]
    summary: String,
}

impl Verdict {
    /// Judges a cluster by the `info` of the contacted member, the responses of all `members`, and
    /// the active `alerts`. `other_problems` are added to the problems that this finds.
    pub fn new(
        info: &Info,
        (members, status): (&[Member], &MembersStatus),
        alerts: &[Alert],
        other_problems: Vec<String>,
    ) -> Self {
        // Each problem is listed with the cause of the alert that would repeat it.
        let mut seen = Vec::new();
        // A leader that has just lost its quorum does not know that yet, but the member list then
        // can't be read linearizably.
        let is_without_quorum = info.leader.is_none() || status.stale;
        if is_without_quorum {
            let problem =
                if info.leader.is_none() { "knows no leader" } else { "reaches no quorum in time" };
            seen.push((AlertKind::NoLeader, format!("{} {problem}, so writes fail", info.name)));
        }
        seen.extend(write_problem(status.leader_info().unwrap_or(info)));

        let down = members.iter().filter(|member| status.is_down(member));
        let down = Vec::from_iter(down.map(|member| member.record.name.as_str()));
        if !down.is_empty() {
            seen.push((AlertKind::MemberDown, format!("no response from {}", down.join(", "))));
        }

        let mut unmentioned = Vec::from_iter(alerts.iter().map(|alert| alert.kind));
        unmentioned.dedup();
        unmentioned.retain(|kind| seen.iter().all(|(mentioned, _)| mentioned != kind));
        let mut problems = Vec::from_iter(seen.into_iter().map(|(_, text)| text));
        problems.extend(unmentioned.into_iter().map(|kind| describe(kind, alerts, members)));
        problems.extend(other_problems);

        let health = if is_without_quorum || are_writes_stalled(info, alerts) {
            Health::Unavailable
        } else if problems.is_empty() {
            Health::Healthy
        } else {
            Health::Degraded
        };

        let leader = members.iter().find(|member| Some(member.record.id) == info.leader);
        let leader = leader.map_or("a new member", |leader| &leader.record.name);
        let summary = format!("{}, led by {leader}", count(members.len() as u64, "member"));
        Self { health, problems, summary }
    }
}

/// Says why a write would not succeed right now, according to a member that has a leader.
pub fn write_problem(info: &Info) -> Option<(AlertKind, String)> {
    if let Some(why) = &info.write_refusal {
        // The advice after the semicolon is left to the alert.
        let reason = why.split_once(';').map_or(why.as_str(), |(reason, _)| reason);
        return Some((AlertKind::WritesRefused, format!("writes are refused: {reason}")));
    }

    let job = info.job.as_ref().filter(|job| job.blocks_writes)?;
    Some((AlertKind::WritesBlocked, format!("all writes wait for a job ({})", job.kind.as_str())))
}

/// Whether the `alerts` say that writes through the member of `info` make no progress. A stall of
/// another follower does not affect them.
pub fn are_writes_stalled(info: &Info, alerts: &[Alert]) -> bool {
    let mut stalls = alerts.iter().filter(|alert| alert.kind == AlertKind::WritesStalled);
    let is_involved = |id: NodeId| id == info.member || Some(id) == info.leader;
    stalls.any(|alert| alert.subject.parse().is_ok_and(is_involved))
}

/// Names a cause and the members that it affects, as in `alert disk-low on node-1, node-2`.
fn describe(kind: AlertKind, alerts: &[Alert], members: &[Member]) -> String {
    let is_affected = |member: &&Member| {
        let id = member.record.id.to_string();
        alerts.iter().any(|alert| alert.kind == kind && alert.subject.starts_with(&id))
    };
    let affected =
        members.iter().filter(is_affected).filter(|member| !member.record.is_announced());
    let names = Vec::from_iter(affected.map(|member| member.record.name.as_str()));

    match names[..] {
        [] => format!("alert {}", kind.as_str()),
        _ => format!("alert {} on {}", kind.as_str(), names.join(", ")),
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.health {
            Health::Healthy => write!(f, "healthy: {}", self.summary),
            Health::Degraded => write!(f, "degraded: {}", self.problems.join("; ")),
            Health::Unavailable => write!(f, "unavailable: {}", self.problems.join("; ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv::cluster::{MemberRecord, MemberRole};
    use raft_kv::monitoring::Follower;

    use super::*;

    /// The verdict on a cluster whose second member has `role`, and does not respond to the command.
    /// The alerts are about the first member.
    fn verdict(info: &Info, role: MemberRole, alerts: &[AlertKind]) -> String {
        let members = [(1, "one", MemberRole::Voter), (2, "two", role)];
        let members = members.map(|(id, name, role)| Member {
            record: MemberRecord { id: NodeId(id), name: name.into(), ..Default::default() },
            role,
        });
        let responses = Some(vec![info.clone()]);
        let status = MembersStatus { leader: info.leader, responses, stale: false };

        let alert =
            |kind: &AlertKind| Alert::new(*kind, NodeId(1).to_string(), "", SystemTime::now());
        let alerts: Vec<Alert> = alerts.iter().map(alert).collect();
        Verdict::new(info, (&members, &status), &alerts, Vec::new()).to_string()
    }

    fn follower() -> Info {
        Info { member: NodeId(1), name: "one".into(), ..Info::default() }
    }

    /// A leader that hears from the second member, as when only the command's port forward fails.
    fn leader() -> Info {
        let followers = vec![Follower { member: NodeId(2), active: true, ..Follower::default() }];
        Info { leader: Some(NodeId(1)), followers, ..follower() }
    }

    #[test]
    fn a_leader_that_cannot_confirm_the_member_list_is_unavailable() {
        let status = MembersStatus { stale: true, ..MembersStatus::default() };
        let verdict = Verdict::new(&leader(), (&[], &status), &[], Vec::new());
        assert_eq!(
            verdict.to_string(),
            "unavailable: one reaches no quorum in time, so writes fail"
        );
    }

    #[test]
    fn the_verdict_names_each_problem_once() {
        assert_eq!(
            verdict(&follower(), MemberRole::Voter, &[AlertKind::NoLeader]),
            "unavailable: one knows no leader, so writes fail; no response from two"
        );

        let alone = Info { followers: Vec::new(), ..leader() };
        assert_eq!(
            verdict(&alone, MemberRole::Voter, &[AlertKind::MemberDown, AlertKind::DiskLow]),
            "degraded: no response from two; alert disk-low on one"
        );
        assert_eq!(verdict(&leader(), MemberRole::Voter, &[]), "healthy: 2 members, led by one");
    }

    #[test]
    fn a_silent_learner_is_not_healthy() {
        assert_eq!(verdict(&leader(), MemberRole::Learner, &[]), "degraded: no response from two");
    }

    #[test]
    fn a_cluster_that_would_not_accept_a_write_is_not_healthy() {
        let refusing = Info { write_refusal: Some("it is full; empty it".into()), ..leader() };
        assert_eq!(
            verdict(&refusing, MemberRole::Voter, &[]),
            "degraded: writes are refused: it is full"
        );
        assert_eq!(
            verdict(&leader(), MemberRole::Voter, &[AlertKind::WritesStalled]),
            "unavailable: alert writes-stalled on one"
        );
    }
}
