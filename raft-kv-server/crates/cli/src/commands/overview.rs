//! The part of `status` that describes the whole cluster: the members and their lag, alerts,
//! backups, a rotation of the root, rollback points, and the numbers of objects, tasks and nodes.
//!
//! A part is omitted if the caller may not read it. A part that does not arrive in time is shown as
//! unknown.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv::certificates::{CaStatus, CertifiedNode};
use raft_kv::cluster::{ClusterVersion, Member};
use raft_kv::history::HistoryUsage;
use raft_kv::monitoring::{BackgroundFailure, Follower, Info};
use raft_kv::orchestration::{
    Alert, FleetStatus, KnownController, ObjectCounts, ObjectKey, Orchestrator, Replicas,
    SystemClock, WorkerState,
};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, Error, NodeId, Reply};
use serde::Serialize;

use crate::args::ConnectArgs;
use crate::commands::member;
use crate::commands::verdict::Verdict;
use crate::connect::ask_members;
use crate::failure::Failure;
use crate::output::backups::backups_text;
use crate::output::retention::{HistoryUsageJson, history_json, history_text};
use crate::output::text::{Text, count, date, fields, relative_time, table};
use crate::output::{MembersStatus, role_word};

/// Timeout of each part.
const PART_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of services that are named because they lack tasks.
const SHOWN_SERVICES: usize = 5;
/// The maximum number of alerts that are listed.
const SHOWN_ALERTS: usize = 10;

/// Information about the whole cluster; a part that is not available is `None` or empty.
pub struct Overview {
    members: Vec<Member>,
    status: MembersStatus,
    followers: BTreeMap<NodeId, Follower>,
    trust: Option<CaStatus>,
    history: Option<HistoryUsage>,
    points: Option<usize>,
    fleet: Option<Fleet>,
    /// The active alerts.
    alerts: Option<Vec<Alert>>,
    /// The parts that could not be read, even though there is a leader and the caller has
    /// permission. Each is listed with its name, and the command that reads only that part.
    unknown: Vec<(&'static str, &'static str)>,
}

#[derive(Serialize)]
struct OverviewJson<'a, I> {
    #[serde(flatten)]
    info: I,
    #[serde(flatten)]
    verdict: Verdict,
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

/// The orchestrator's status, and the names of the services that lack the most tasks.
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

    /// The numbers of objects, tasks and workers, and the controllers that are running.
    fn detail_rows(&self) -> Vec<(&'static str, String)> {
        let running = self.status.controllers.iter().filter_map(|controller| {
            Some(("controller", format!("{} on {}", controller.name, controller.runs_on.as_ref()?)))
        });
        count_rows(&self.status.counts).into_iter().chain(running).collect()
    }

    fn stopped_controllers(&self) -> impl Iterator<Item = &str> {
        let stopped =
            self.status.controllers.iter().filter(|controller| controller.runs_on.is_none());
        stopped.map(|controller| controller.name.as_str())
    }

    /// Returns the rows that may need an operator's attention.
    fn notable_rows(&self) -> Vec<(&'static str, String)> {
        let FleetStatus { counts, controllers, .. } = &self.status;
        let mut rows = Vec::new();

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

        rows.extend(
            self.stopped_controllers().map(|name| ("controller", format!("{name} is NOT RUNNING"))),
        );
        if controllers.is_empty() && counts.missing_tasks() > 0 {
            rows.push(("controller", "NONE has run yet".into()));
        }
        rows
    }
}

struct NoResponse;

/// Waits for the response to a request. Returns `None` if the request is rejected. If `possible` is
/// false, the request is not sent, and the result is `None` too.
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
        let works_without_leader = true;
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
            optional(works_without_leader, client.alerts()),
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

        // Only the leader knows the progress of the others.
        let leads = infos.iter().find(|info| info.leader == Some(info.member));
        let followers = leads.map(|info| info.followers.clone()).unwrap_or_default();

        Self {
            status: MembersStatus { leader: info.leader, responses: Some(infos), stale },
            followers: followers.into_iter().map(|follower| (follower.member, follower)).collect(),
            trust: trust.unwrap_or_default(),
            history: history.unwrap_or_default().map(|Reply { body: usage, .. }| usage),
            points: points.unwrap_or_default().map(|Reply { body: list, .. }| list.points.len()),
            fleet: fleet.unwrap_or_default(),
            unknown: parts.into_iter().flatten().collect(),
            alerts: alerts.unwrap_or_default(),
            members,
        }
    }

    fn node(&self, member: NodeId) -> Option<&CertifiedNode> {
        self.trust.as_ref()?.nodes.iter().find(|node| node.id == member)
    }

    fn response_of(&self, member: NodeId) -> Option<&Info> {
        self.status.responses.as_ref()?.iter().find(|info| info.member == member)
    }

    /// The number of committed entries that a member has not applied yet; `None` if it has not
    /// responded.
    fn apply_backlog(&self, member: NodeId) -> Option<u64> {
        let info = self.response_of(member)?;
        Some(info.committed.saturating_sub(info.applied))
    }

    /// The JSON for the cluster, merged with the JSON for the contacted member.
    pub fn json<'a>(&'a self, info: &Info, info_json: impl Serialize) -> impl Serialize {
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
                    .response_of(member.record.id)
                    .map(|info| info.background_failures.as_slice()),
            }
        };

        OverviewJson {
            info: info_json,
            verdict: self.verdict(info),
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
            alerts: self.alerts.as_ref().map(Vec::len),
            unknown: self.unknown.iter().map(|(name, _)| *name).collect(),
            counts: self.fleet.as_ref().map(|fleet| CountsJson::of(&fleet.status)),
        }
    }

    /// Whether the cluster is healthy, and if not, why.
    pub fn verdict(&self, info: &Info) -> Verdict {
        let stopped = self.fleet.iter().flat_map(Fleet::stopped_controllers);
        let mut problems: Vec<String> =
            stopped.map(|name| format!("the controller {name} is not running")).collect();

        // Without these parts, a problem could go unnoticed.
        let essential =
            self.unknown.iter().filter(|(part, _)| ["members", "alerts"].contains(part));
        problems.extend(essential.map(|(part, _)| format!("the {part} cannot be read")));

        let alerts = self.alerts.as_deref().unwrap_or_default();
        Verdict::new(info, (&self.members, &self.status), alerts, problems)
    }

    /// The verdict, the table of `members`, the alerts, the last backup, and anything unusual.
    pub fn summary(&self, info: &Info, members: Text) -> Text {
        let mut text = Text::from(format!("{}\n\n", self.verdict(info)));
        if !self.members.is_empty() {
            text += members + self.status.notes(&self.members) + "\n".to_owned();
        }

        let mut rows = self.alert_rows();
        rows.push(("last backup", backups_text(&info.backups, SystemTime::now())));
        rows.extend(self.notable_rows(info));
        text + fields(rows)
    }

    fn alert_rows(&self) -> Vec<(&'static str, String)> {
        let Some(alerts) = &self.alerts else { return Vec::new() };
        if alerts.is_empty() {
            return vec![("alerts", "none".to_owned())];
        }

        let describe = |alert: &Alert| {
            let raised = relative_time(alert.first, SystemTime::now());
            let (cause, severity) = (alert.kind.as_str(), alert.kind.severity().as_str());
            ("alert", format!("{cause} ({severity}), raised {raised}: {}", alert.text))
        };
        let mut rows: Vec<_> = alerts.iter().take(SHOWN_ALERTS).map(describe).collect();
        if alerts.len() > SHOWN_ALERTS {
            let more = alerts.len() - SHOWN_ALERTS;
            rows.push(("alerts", format!("{more} more; `raft-kv alert ls` lists them all")));
        }
        rows
    }

    /// Operations that are in progress, and problems for which there may be no alert.
    fn notable_rows(&self, info: &Info) -> Vec<(&'static str, String)> {
        let mut rows = Vec::new();
        if let Some(trust) = self.trust.as_ref().filter(|trust| trust.rotation.is_some()) {
            let pending = count(trust.pending.len() as u64, "node");
            rows.push(("rotation", format!("in progress, waiting for {pending}")));
        }
        rows.extend(info.job.iter().map(|job| ("job", job.to_string())));

        rows.extend(self.fleet.iter().flat_map(Fleet::notable_rows));

        for (part, command) in &self.unknown {
            rows.push((part, format!("unknown; try `raft-kv {command}`")));
        }
        rows
    }

    /// The details of the cluster that only `--verbose` shows.
    pub fn detail_rows(&self, info: &Info) -> Vec<(&'static str, String)> {
        let cluster = version_text(info.cluster_version, info.supported_version);
        let mut rows = vec![("version", format!("{}, cluster version {cluster}", info.version))];

        rows.extend(self.history.map(|usage| ("history", history_text(&usage))));
        rows.extend(self.points.map(|points| ("points", points.to_string())));
        rows.extend(self.fleet.iter().flat_map(Fleet::detail_rows));
        rows
    }

    /// The members' names, states and replication lag.
    pub fn members_table(&self) -> Text {
        let row = |member: &Member| {
            let record = &member.record;
            [
                record.name.clone(),
                record.addr.clone(),
                self.status.text(member),
                self.lag_text(member),
            ]
        };
        table(["NAME", "ADDRESS", "STATUS", "LAG"], self.members_by_name().map(row))
    }

    /// Like [`members_table`](Self::members_table), with more columns.
    pub fn detailed_members_table(&self) -> Text {
        let row = |member: &Member| {
            let id = member.record.id;
            let expires = self.node(id).and_then(|node| node.expires);
            [
                id.to_string(),
                member.record.name.clone(),
                member.record.addr.clone(),
                self.status.text(member),
                self.lag_text(member),
                entries_text(self.apply_backlog(id)),
                expires.map_or_else(|| "-".to_owned(), date),
            ]
        };
        let header =
            ["ID", "NAME", "ADDRESS", "STATUS", "LAG", "APPLY BACKLOG", "CERTIFICATE UNTIL"];
        table(header, self.members_by_name().map(row))
    }

    fn members_by_name(&self) -> impl Iterator<Item = &Member> {
        let mut members = Vec::from_iter(&self.members);
        members.sort_by_key(|member| &member.record.name);
        members.into_iter()
    }

    fn lag_text(&self, member: &Member) -> String {
        entries_text(self.followers.get(&member.record.id).map(|follower| follower.lag))
    }
}

fn entries_text(count: Option<u64>) -> String {
    count.map_or_else(|| "-".to_owned(), |count| format!("{count} entries"))
}

fn version_text(cluster: ClusterVersion, supported: ClusterVersion) -> String {
    if cluster < supported {
        format!("{cluster}, and {supported} once every member supports it")
    } else {
        cluster.to_string()
    }
}

/// The numbers of objects, tasks and workers, omitting counts that are zero.
fn count_rows(counts: &ObjectCounts) -> Vec<(&'static str, String)> {
    fn list<'a>(all: impl Iterator<Item = (&'a str, u64)>) -> String {
        let counts =
            all.filter(|(_, count)| *count > 0).map(|(what, count)| format!("{count} {what}"));
        counts.collect::<Vec<_>>().join(", ")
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
