//! The part of `status` about the whole cluster: the members and their lag, a rotation of the root,
//! rollback points, and the number of objects, tasks and nodes. A worker gets only information
//! about itself.
//!
//! A part is omitted if the caller may not read it. One without a response in time is shown as
//! unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::certificates::{CaStatus, CertifiedNode};
use raft_kv::cluster::{ClusterVersion, Member};
use raft_kv::history::HistoryUsage;
use raft_kv::monitoring::{BackgroundFailure, Follower, Info};
use raft_kv::orchestration::{
    Alert, AlertKind, FleetStatus, KnownController, ObjectCounts, ObjectKey, Orchestrator,
    Replicas, SystemClock, WorkerState,
};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, Error, NodeId};
use serde::Serialize;

use crate::args::ConnectArgs;
use crate::commands::member;
use crate::commands::orchestration::all_alerts;
use crate::connect::ask_members;
use crate::failure::Failure;
use crate::output::retention::{HistoryUsageJson, history_json, history_text};
use crate::output::text::{Text, count, date, table, timestamp};
use crate::output::{MembersStatus, role_word};

/// Timeout of each part.
const PART_TIMEOUT: Duration = Duration::from_secs(2);

/// The most services that are named because they lack tasks.
const SHOWN_SERVICES: usize = 5;

/// Information about the whole cluster; a part that is not available is `None` or empty.
pub struct Overview {
    members: Vec<Member>,
    status: MembersStatus,
    followers: BTreeMap<NodeId, Follower>,
    trust: Option<CaStatus>,
    history: Option<HistoryUsage>,
    points: Option<usize>,
    fleet: Option<Fleet>,
    alerts: Option<usize>,
    /// The texts of the active alerts about objects.
    failing_objects: Vec<String>,
    /// The parts that can't be read, although there is a leader and the caller may read them. Each
    /// has its name, and the command that reads it alone.
    unknown: Vec<(&'static str, &'static str)>,
    /// The name and the failing background tasks of each member that has responded.
    failures: BTreeMap<NodeId, (String, Vec<BackgroundFailure>)>,
}

#[derive(Serialize)]
struct OverviewJson<'a, I> {
    #[serde(flatten)]
    info: I,
    members: Option<Vec<MemberLagJson<'a>>>,
    stale: bool,
    rotation: Option<RotationJson>,
    history: Option<HistoryUsageJson>,
    points: Option<usize>,
    alerts: Option<usize>,
    unknown: Vec<&'static str>,
    #[serde(flatten)]
    counts: Option<CountsJson<'a>>,
}

#[derive(Serialize)]
struct MemberLagJson<'a> {
    id: NodeId,
    name: &'a str,
    role: &'a str,
    lag: Option<u64>,
    apply_backlog: Option<u64>,
    active: Option<bool>,
    responds: Option<bool>,
    certificate_expires: Option<i64>,
    background_failures: Option<&'a [BackgroundFailure]>,
}

#[derive(Serialize)]
struct RotationJson {
    phase: &'static str,
    pending: usize,
}

#[derive(Serialize)]
struct CountsJson<'a> {
    objects: &'a BTreeMap<String, u64>,
    tasks: BTreeMap<&'a str, u64>,
    nodes: BTreeMap<&'a str, u64>,
    missing_tasks: u64,
    claimed_tasks: u64,
    controllers: &'a [KnownController],
}

impl<'a> CountsJson<'a> {
    fn of(FleetStatus { counts, controllers, .. }: &'a FleetStatus) -> Self {
        Self {
            objects: &counts.objects,
            tasks: counts.tasks.iter().map(|(state, count)| (state.as_str(), *count)).collect(),
            nodes: WorkerState::ALL.map(|state| (state.as_str(), counts.workers_in(state))).into(),
            missing_tasks: counts.missing_tasks(),
            claimed_tasks: counts.claimed,
            controllers,
        }
    }
}

/// The orchestrator, and the names of the services that lack the most tasks.
struct Fleet {
    status: FleetStatus,
    incomplete: Vec<(String, Replicas)>,
}

impl Fleet {
    async fn load(client: &Client) -> Result<Self, Error> {
        let status = client.fleet_status().await?;
        let mut services = Vec::from_iter(&status.counts.services);
        services.retain(|(_, replicas)| replicas.missing() > 0);
        services.sort_by_key(|(_, replicas)| std::cmp::Reverse(replicas.missing()));

        let orchestrator = Orchestrator::new(client.clone(), SystemClock);
        let mut incomplete = Vec::new();
        for (id, replicas) in services.into_iter().take(SHOWN_SERVICES) {
            let object = orchestrator.object(&ObjectKey::new("service", id)).await?;
            incomplete.push((object.map_or_else(|| id.clone(), |object| object.name), *replicas));
        }
        Ok(Self { status, incomplete })
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let FleetStatus { counts, controllers, .. } = &self.status;
        let mut rows = count_rows(counts);

        if counts.missing_tasks() > 0 {
            let describe = |(name, Replicas { running, wanted }): &(String, Replicas)| {
                format!("{name} runs {running} of {wanted}")
            };
            let services = Vec::from_iter(self.incomplete.iter().map(describe)).join(", ");
            rows.push((
                "missing",
                format!("{}; {services}", count(counts.missing_tasks(), "task")),
            ));
        }
        if counts.claimed > 0 {
            let tasks = count(counts.claimed, "task");
            let list = "`raft-kv task ls` marks them";
            rows.push(("claimed", format!("{tasks} from after a backup, not adopted; {list}")));
        }

        for KnownController { name, runs_on, .. } in controllers {
            let place = runs_on.as_ref().map_or("is NOT RUNNING".into(), |it| format!("on {it}"));
            rows.push(("controller", format!("{name} {place}")));
        }
        if controllers.is_empty() && counts.missing_tasks() > 0 {
            rows.push(("controller", "NONE has run yet".into()));
        }
        rows
    }
}

struct NoResponse;

/// The response to a request; `None` if the request is not possible, or is rejected.
async fn optional<T>(
    possible: bool,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>, NoResponse> {
    if !possible {
        return Ok(None);
    }
    match tokio::time::timeout(PART_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(Some(response)),
        Ok(Err(Error::Rejected(_))) => Ok(None),
        _ => Err(NoResponse),
    }
}

impl Overview {
    /// The role of the contacted member.
    pub fn role(&self, info: &Info) -> &'static str {
        let listed = self.members.iter().find(|member| member.record.id == info.member);
        listed
            .map_or(if info.learner { "learner" } else { "voter" }, |member| role_word(member.role))
    }

    /// Requests all parts at the same time. Without a leader, only some of them are possible.
    pub async fn load(args: &ConnectArgs, client: &Client, info: &Info) -> Self {
        let has_leader = info.leader.is_some();
        let load_members = async {
            let (members, stale) = member::list(client, info.leader).await?;
            let infos = ask_members(args, info, &members).await?;
            Ok::<_, Failure>((members, stale, infos))
        };
        let (members, trust, history, points, fleet, alerts) = tokio::join!(
            load_members,
            optional(has_leader, client.ca_status()),
            optional(has_leader, client.retention()),
            optional(has_leader, client.points()),
            optional(has_leader, Fleet::load(client)),
            optional(has_leader, all_alerts(client)),
        );
        let parts = [
            members.is_err().then_some(("members", "member ls")),
            trust.is_err().then_some(("rotation", "ca status")),
            history.is_err().then_some(("history", "quota history")),
            points.is_err().then_some(("points", "rollback point ls")),
            fleet.is_err().then_some(("tasks", "task ls")),
            alerts.is_err().then_some(("alerts", "alert ls")),
        ];
        let (members, stale, infos) = members.unwrap_or_default();
        let alerts = alerts.unwrap_or_default();
        // Only the leader knows the progress of the others.
        let leads = infos.iter().find(|info| info.leader == Some(info.member));
        let followers = leads.map(|info| info.followers.clone()).unwrap_or_default();
        let failures =
            |info: &Info| (info.member, (info.name.clone(), info.background_failures.clone()));
        let is_about_object = |alert: &&Alert| {
            alert.ended.is_none()
                && matches!(
                    alert.kind,
                    AlertKind::ControllerFailing | AlertKind::CrashLoop | AlertKind::IndexConflict
                )
        };
        Self {
            failing_objects: alerts
                .iter()
                .flatten()
                .filter(is_about_object)
                .map(|alert| alert.text.clone())
                .collect(),
            failures: infos.iter().chain([info]).map(failures).collect(),
            status: MembersStatus { leader: info.leader, responses: Some(infos), stale },
            followers: followers.into_iter().map(|follower| (follower.member, follower)).collect(),
            trust: trust.unwrap_or_default(),
            history: history.unwrap_or_default().map(|(_, usage)| usage),
            points: points.unwrap_or_default().map(|(_, list)| list.points.len()),
            fleet: fleet.unwrap_or_default(),
            unknown: parts.into_iter().flatten().collect(),
            alerts: alerts.map(|all| all.iter().filter(|alert| alert.ended.is_none()).count()),
            members,
        }
    }

    fn node(&self, member: NodeId) -> Option<&CertifiedNode> {
        self.trust.as_ref()?.nodes.iter().find(|node| node.id == member)
    }

    /// The committed entries that a member has, and has not applied yet. `None` if it has not
    /// responded.
    fn apply_backlog(&self, member: NodeId) -> Option<u64> {
        let info = self.status.responses.as_ref()?.iter().find(|info| info.member == member)?;
        Some(info.committed.saturating_sub(info.applied))
    }

    /// The JSON of the cluster, together with that of the contacted member.
    pub fn json<'a>(&'a self, info: impl Serialize) -> impl Serialize {
        let member = |member: &'a Member| {
            let follower = self.followers.get(&member.record.id);
            MemberLagJson {
                id: member.record.id,
                name: &member.record.name,
                role: role_word(member.role),
                lag: follower.map(|follower| follower.lag),
                apply_backlog: self.apply_backlog(member.record.id),
                active: follower.map(|follower| follower.active),
                responds: self.status.responds(member),
                certificate_expires: self
                    .node(member.record.id)
                    .and_then(|node| node.expires)
                    .map(to_seconds),
                background_failures: self
                    .failures
                    .get(&member.record.id)
                    .map(|(_, all)| all.as_slice()),
            }
        };
        OverviewJson {
            info,
            members: (!self.members.is_empty()).then(|| self.members.iter().map(member).collect()),
            stale: self.status.stale,
            rotation: self.trust.as_ref().and_then(|trust| {
                Some(RotationJson {
                    phase: trust.rotation.as_ref()?.phase.as_str(),
                    pending: trust.pending.len(),
                })
            }),
            history: self.history.as_ref().map(history_json),
            points: self.points,
            alerts: self.alerts,
            unknown: self.unknown.iter().map(|(name, _)| *name).collect(),
            counts: self.fleet.as_ref().map(|fleet| CountsJson::of(&fleet.status)),
        }
    }

    /// The same as text, beginning with the version of the member.
    pub fn rows(&self, info: &Info) -> Vec<(&'static str, String)> {
        let cluster = version_text(info.cluster_version, info.supported_version);
        let mut rows = vec![("version", format!("{}, cluster version {cluster}", info.version))];
        if let Some(trust) = &self.trust {
            let rotation = match &trust.rotation {
                None => "none".to_owned(),
                Some(it) => format!("{}, {} nodes pending", it.phase.as_str(), trust.pending.len()),
            };
            rows.push(("rotation", rotation));
        }
        rows.extend(self.history.map(|usage| ("history", history_text(&usage))));
        rows.extend(self.points.map(|points| ("points", points.to_string())));
        rows.extend(info.rollback.iter().map(|rollback| ("rollback", rollback.to_string())));
        if let Some(alerts) = self.alerts.filter(|alerts| *alerts > 0) {
            rows.push(("alerts", format!("{alerts} ACTIVE; `raft-kv alert ls` lists them")));
        }
        rows.extend(self.failing_objects.iter().map(|text| ("objects", text.clone())));
        rows.extend(
            self.unknown
                .iter()
                .map(|(name, command)| (*name, format!("unknown; try `raft-kv {command}`"))),
        );
        for (member, failures) in self.failures.values() {
            rows.extend(failures.iter().map(|BackgroundFailure { task, why, since, .. }| {
                (
                    "background",
                    format!("{task} on {member} is FAILING since {}: {why}", timestamp(*since)),
                )
            }));
        }
        rows.extend(self.fleet.iter().flat_map(Fleet::rows));
        rows
    }

    /// The table of the members; empty if they are not known.
    pub fn members_text(&self) -> Text {
        if self.members.is_empty() {
            return Text::default();
        }
        let entries = |count: Option<u64>| {
            count.map_or_else(|| "-".to_owned(), |count| format!("{count} entries"))
        };
        let row = |member: &Member| {
            let id = member.record.id;
            let follower = self.followers.get(&id).filter(|_| Some(id) != self.status.leader);
            let lag = entries(follower.map(|follower| follower.lag));
            let backlog = entries(self.apply_backlog(id));
            let expires = self.node(id).and_then(|node| node.expires);
            let certificate = expires.map_or_else(|| "-".to_owned(), date);
            [
                id.to_string(),
                member.record.name.clone(),
                self.status.text(member),
                lag,
                backlog,
                certificate,
            ]
        };
        let members = table(
            ["ID", "NAME", "STATUS", "LAG", "APPLY BACKLOG", "CERTIFICATE UNTIL"],
            self.members.iter().map(row),
        );
        Text::from("\n".to_owned()) + members + self.status.notes(&self.members)
    }
}

fn version_text(cluster: ClusterVersion, supported: ClusterVersion) -> String {
    if cluster < supported {
        format!("{cluster}, and {supported} once every member supports it")
    } else {
        cluster.to_string()
    }
}

/// The numbers of objects, tasks and workers, without those that are zero.
fn count_rows(counts: &ObjectCounts) -> Vec<(&'static str, String)> {
    fn list<'a>(all: impl Iterator<Item = (&'a str, u64)>) -> String {
        let known =
            all.filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}"));
        known.collect::<Vec<_>>().join(", ")
    }
    let nodes = WorkerState::ALL.map(|state| {
        let word = if state == WorkerState::Unknown { "never seen" } else { state.as_str() };
        (word, counts.workers_in(state))
    });
    let mut rows = vec![
        ("objects", list(counts.objects.iter().map(|(kind, count)| (kind.as_str(), *count)))),
        ("tasks", list(counts.tasks.iter().map(|(state, count)| (state.as_str(), *count)))),
        ("workers", list(nodes.into_iter())),
    ];
    rows.retain(|(_, list)| !list.is_empty());
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_part_differs_from_one_that_may_not_be_read() {
        let denied = Error::Rejected(raft_kv::Rejection::NotAllowed { role: "client".into() });
        assert!(matches!(optional::<()>(true, async { Err(denied) }).await, Ok(None)));
        assert!(optional::<()>(true, std::future::pending()).await.is_err());
    }

    #[test]
    fn pending_cluster_version_is_shown() {
        let check = |cluster, member, expect| {
            assert_eq!(version_text(cluster, member), expect);
        };
        check(6, 6, "6");
        check(6, 7, "6, and 7 once every member supports it");
    }
}
