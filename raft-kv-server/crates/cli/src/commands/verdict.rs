//! The first line of `status`: whether the cluster is healthy, and if not, why.

use std::collections::BTreeSet;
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
    /// The contacted member knows of no leader.
    Unavailable,
}

/// The state of a cluster, and the reasons for it.
#[derive(Debug, Serialize)]
pub struct Verdict {
    health: Health,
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
        let name_of = |id: NodeId| {
            let member = members.iter().find(|member| member.record.id == id);
            member.map_or_else(|| id.to_string(), |member| member.record.name.clone())
        };
        let mut problems = Vec::new();
        if info.leader.is_none() {
            problems.push(format!("{} knows no leader, so writes fail", info.name));
        }

        // The members' own responses are newer than the alerts, and are available without a leader.
        let down = members.iter().filter(|member| status.is_down(member));
        let failing = status.responses.iter().flatten();
        let failing = failing.filter(|info| !info.background_failures.is_empty());
        let low_disk_text = match info.disk_full {
            true => "writes are rejected for lack of disk space on",
            false => "disk space is low on",
        };
        let findings: [(_, _, Vec<NodeId>); 3] = [
            (
                AlertKind::MemberDown,
                "no response from",
                down.map(|member| member.record.id).collect(),
            ),
            (AlertKind::DiskLow, low_disk_text, info.disk_low.clone()),
            (
                AlertKind::BackgroundTaskFailing,
                "a background task is failing on",
                failing.map(|info| info.member).collect(),
            ),
        ];

        let mut unmentioned: BTreeSet<AlertKind> = alerts.iter().map(|alert| alert.kind).collect();
        for (kind, what, ids) in findings.into_iter().filter(|(_, _, ids)| !ids.is_empty()) {
            let names: Vec<String> = ids.into_iter().map(name_of).collect();
            problems.push(format!("{what} {}", names.join(", ")));
            unmentioned.remove(&kind);
        }
        problems.extend(unmentioned.into_iter().map(|kind| format!("alert {}", kind.as_str())));
        problems.extend(other_problems);

        let health = match info.leader {
            None => Health::Unavailable,
            Some(_) if problems.is_empty() => Health::Healthy,
            Some(_) => Health::Degraded,
        };
        let leader = info.leader.map(name_of).unwrap_or_default();
        let summary = format!("{}, led by {leader}", count(members.len() as u64, "member"));
        Self { health, problems, summary }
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

    fn verdict(info: &Info, alerts: &[AlertKind]) -> String {
        let members = [(1, "one"), (2, "two")].map(|(id, name)| Member {
            record: MemberRecord { id: NodeId(id), name: name.into(), ..Default::default() },
            role: MemberRole::Voter,
        });
        let responses = Some(vec![info.clone()]);
        let status = MembersStatus { leader: info.leader, responses, stale: false };

        let alert = |kind: &AlertKind| Alert::new(*kind, "", "", SystemTime::now());
        let alerts: Vec<Alert> = alerts.iter().map(alert).collect();
        Verdict::new(info, (&members, &status), &alerts, Vec::new()).to_string()
    }

    #[test]
    fn the_verdict_names_each_problem_once() {
        let alone = Info { member: NodeId(1), name: "one".into(), ..Info::default() };
        assert_eq!(
            verdict(&alone, &[]),
            "unavailable: one knows no leader, so writes fail; no response from two"
        );

        let leader = Info { leader: Some(NodeId(1)), ..alone };
        assert_eq!(
            verdict(&leader, &[AlertKind::MemberDown, AlertKind::BackupOverdue]),
            "degraded: no response from two; alert backup-overdue"
        );

        // Only this command cannot reach the second member, as through a port forward.
        let followers = vec![Follower { member: NodeId(2), active: true, ..Follower::default() }];
        assert_eq!(verdict(&Info { followers, ..leader }, &[]), "healthy: 2 members, led by one");
    }
}
