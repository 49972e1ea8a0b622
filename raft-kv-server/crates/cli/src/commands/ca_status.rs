//! The status of the cluster's certificate authority, and the progress of a rotation.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::certificates::{CaRotation, CaStatus, CertifiedNode, RootDigest};
use raft_kv::unix_time::{from_seconds, to_seconds};
use raft_kv::{Client, Error, NodeId, Rejection, Role};
use serde::Serialize;

use super::node::{CertificateJson, certificate_json};
use crate::args::ConnectArgs;
use crate::connect::{connect_for_long, connect_members};
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::progress::ProgressGroup;
use crate::output::text::{date, short_digest};

/// How long the members may take to replace the data key.
pub(super) const DATA_KEY_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between two requests for the status of a rotation.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// How long each member has to respond before a rotation. A member that does not respond is assumed
/// to be stopped.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long requests are retried while the cluster does not respond.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

const STOLEN_ROOT_WAITS: &str = "The rotation begins once a majority of the voters has the new data \
                                 key. If this takes long, start the missing members, or name them \
                                 with --remove.";

/// Maximum number of nodes that a line names.
const SHOWN_NAMES: usize = 10;

/// The kind of rotation that a command is about to start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RotationKind {
    /// The previous root stays trusted for a while.
    Planned,
    /// The previous root is no longer trusted once the rotation begins.
    StolenRoot,
}

/// The nodes that a rotation would leave behind.
#[derive(Serialize)]
pub(super) struct UnattendedNodes(Vec<UnattendedNode>);

#[derive(Serialize)]
struct UnattendedNode {
    id: NodeId,
    name: String,
    role: Role,
    expires: Option<i64>,
    #[serde(skip)]
    label: String,
}

impl UnattendedNodes {
    pub(super) async fn find(
        connect: &ConnectArgs,
        client: &Client,
        status: &CaStatus,
    ) -> Result<Self, Failure> {
        let members = client.members().await?.body;
        let connected = connect_members(connect, members.iter()).await?;
        // Each member knows only its own clients.
        let responses = join_all(connected.iter().map(|(info, member)| async move {
            let status =
                tokio::time::timeout(MEMBER_TIMEOUT, member.ca_status()).await.ok()?.ok()?;
            Some([vec![info.member], status.renewing].concat())
        }));

        let renewing: BTreeSet<NodeId> = responses.await.into_iter().flatten().flatten().collect();
        Ok(Self::of(status).without(|id| renewing.contains(&id)))
    }

    /// Returns all nodes that have a valid certificate.
    fn of(status: &CaStatus) -> Self {
        let is_valid =
            |node: &&CertifiedNode| !has_expired(status, node) && !status.is_excluded(node);
        let unattended = |node: &CertifiedNode| {
            let CertifiedNode { id, role, expires, .. } = *node;
            UnattendedNode {
                id,
                name: node.name.clone(),
                role,
                expires: expires.map(to_seconds),
                label: node_label(node),
            }
        };
        Self(status.nodes.iter().filter(is_valid).map(unattended).collect())
    }

    pub(super) fn without(mut self, is_left_out: impl Fn(NodeId) -> bool) -> Self {
        self.0.retain(|node| !is_left_out(node.id));
        self
    }

    pub(super) fn ids(&self) -> BTreeSet<NodeId> {
        self.0.iter().map(|node| node.id).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn text(&self, kind: RotationKind) -> String {
        if self.is_empty() {
            return String::new();
        }

        let mut text =
            "These nodes are unavailable, or do not renew their certificates automatically. "
                .to_owned();
        text.push_str(if kind == RotationKind::StolenRoot {
            "They would lose their access\nat once, and each would have to be readmitted:\n"
        } else {
            "They would keep their\naccess until their certificates expire:\n"
        });

        for node in &self.0 {
            let expires = node.expires.map(from_seconds).map_or("unknown".into(), date);
            text.push_str(&format!("  {}, valid until {expires}\n", node.label));
        }
        text
    }
}

/// How long a command shows the progress of a rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Follow {
    /// The command waits until the rotation has finished.
    UntilFinished,
    /// The command shows the current progress and returns, as `--detach` requests.
    Once,
}

impl Follow {
    /// Converts the value of `--detach`.
    pub(super) fn unless_detached(detach: bool) -> Self {
        if detach { Self::Once } else { Self::UntilFinished }
    }
}

/// Follows a rotation to its end, even if members leave or the client's certificate is replaced.
pub(super) struct RotationFollower<'a> {
    connect: &'a ConnectArgs,
    client: Client,
    /// The rotation's target root, as of the last request.
    target: Option<RootDigest>,
    /// The root that the rotation was started to replace.
    replaced: Option<RootDigest>,
    /// The nodes that earlier rotations have excluded; `None` before the first request.
    excluded: Option<Vec<String>>,
    /// The nodes that are not expected to renew their certificates.
    unattended: BTreeSet<NodeId>,
    shown: Option<RotationProgress>,
}

/// How many nodes of one kind have a new certificate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct GroupProgress {
    total: usize,
    /// The names of the nodes that do not have a new certificate yet.
    pending: Vec<String>,
}

impl GroupProgress {
    fn ready(&self) -> usize {
        self.total - self.pending.len()
    }
}

/// The state of a rotation. A line is printed whenever it changes.
///
/// The serialized fields describe all nodes together, for scripts. People see members and other
/// nodes separately, because only members can block a rotation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct RotationProgress {
    phase: &'static str,
    target: RootDigest,
    /// Nodes without a new certificate.
    pending: Vec<String>,
    /// Nodes that this or an earlier rotation excluded.
    excluded: Vec<String>,
    nodes: usize,
    blocked: bool,
    #[serde(skip)]
    members: GroupProgress,
    /// Clients and workers.
    #[serde(skip)]
    others: GroupProgress,
}

impl RotationProgress {
    fn of(status: &CaStatus, target: Option<RootDigest>) -> Self {
        let active_root = status.digests.first().copied().unwrap_or_default();
        let named = |which: &dyn Fn(&CertifiedNode) -> bool| {
            status.nodes.iter().filter(|node| which(node)).map(node_label).collect()
        };

        let pending = match &status.rotation {
            Some(_) => pending_names(status),
            None => named(&|node| status.replaced.contains(&node.root_in_use())),
        };
        let excluded = named(&|node| status.is_excluded(node));
        let nodes = status.nodes.len();
        let [members, others] = progress_by_role(status);

        let phase = match (&status.rotation, target) {
            (Some(rotation), _) if rotation.aborting => "aborting",
            (Some(rotation), _) => rotation.phase.as_str(),
            (None, _) if status.rotation_requested => "waiting",
            (None, Some(target)) if target != active_root => "aborted",
            (None, Some(_)) => "settled",
            (None, None) => "stable",
        };
        let target = status.rotation.as_ref().map_or(active_root, |rotation| rotation.target);
        let blocked = status.rotation.is_some() && status.is_blocked();
        Self { phase, target, pending, excluded, nodes, blocked, members, others }
    }

    /// The number of nodes with a new certificate.
    fn ready(&self) -> usize {
        self.nodes.saturating_sub(self.pending.len())
    }

    /// Whether the nodes are being moved to another root at the moment.
    fn is_moving(&self) -> bool {
        !matches!(self.phase, "waiting" | "stable" | "settled" | "aborted")
    }

    fn show_in(&self, bars: &mut ProgressGroup) {
        let groups = [("members", &self.members), ("other nodes", &self.others)];
        for (position, (label, group)) in groups.into_iter().enumerate() {
            let note = match &group.pending[..] {
                [] => String::new(),
                names => format!("waiting for {}", first_names(names)),
            };
            if group.total > 0 {
                bars.show(position, label, (group.ready(), group.total), &note);
            }
        }
    }

    /// The line for a person who follows a rotation.
    fn progress_line(&self) -> String {
        let root = short_digest(&self.target);
        let Self { members, others, .. } = self;
        let mut ready = format!("{} of {} members", members.ready(), members.total);
        if others.total > 0 {
            ready += &format!(" and {} of {} other nodes", others.ready(), others.total);
        }

        match self.phase {
            "waiting" => STOLEN_ROOT_WAITS.to_owned(),
            "stable" => format!("No rotation is in progress. The root is {root}."),
            "aborted" => format!("The rotation was aborted. The root is still {root}."),
            "settled" => format!("The root has been replaced by {root}; {ready} have moved to it."),
            _ => match &[members.pending.clone(), others.pending.clone()].concat()[..] {
                [] => format!("{ready} have moved"),
                names => format!("{ready} have moved; waiting for {}", first_names(names)),
            },
        }
    }

    /// The first line of `ca status`.
    fn status_line(&self) -> String {
        let root = short_digest(&self.target);
        let list = |what: &str, names: &[String]| match names {
            [] => String::new(),
            names => format!("; {what}: {}", first_names(names)),
        };

        match self.phase {
            "waiting" => format!("waiting    root {root} was stolen. {STOLEN_ROOT_WAITS}\n"),
            "stable" => format!("stable     root {root}\n"),
            phase @ ("settled" | "aborted") => {
                let kept =
                    list("old certificates that stay valid until they expire", &self.pending);
                let excluded = list("excluded", &self.excluded);
                format!("{phase}    root {root}{kept}{excluded}\n")
            }
            phase => {
                let ready = self.ready();
                let nodes = self.nodes;
                let pending = list("pending", &self.pending);
                let blocked =
                    if self.blocked { "; blocked: too few members are ready" } else { "" };
                format!(
                    "{phase:<10} root {root}: {ready} of {nodes} nodes are \
                     ready{pending}{blocked}\n"
                )
            }
        }
    }
}

impl<'a> RotationFollower<'a> {
    pub(super) fn new(connect: &'a ConnectArgs, client: Client) -> Self {
        Self {
            connect,
            client,
            target: None,
            replaced: None,
            excluded: None,
            unattended: BTreeSet::new(),
            shown: None,
        }
    }

    /// Follows a rotation that was started after the status `before`.
    pub(super) fn after(connect: &'a ConnectArgs, client: Client, before: &CaStatus) -> Self {
        let excluded = Some(RotationProgress::of(before, None).excluded);
        Self { excluded, replaced: before.digests.first().copied(), ..Self::new(connect, client) }
    }

    /// Lets the rotation complete as soon as only these nodes are pending.
    pub(super) fn without_waiting_for(self, unattended: BTreeSet<NodeId>) -> Self {
        Self { unattended, ..self }
    }

    /// Shows the progress of the rotation, and returns its last status.
    pub(super) async fn run(
        mut self,
        follow: Follow,
        output: &mut Output,
    ) -> Result<CaStatus, Failure> {
        let wait = follow == Follow::UntilFinished;
        let mut aborting = false;
        let started = Instant::now();
        let mut bars = if wait { ProgressGroup::on_terminal(output.json()) } else { None };

        loop {
            let status = self.status().await?;
            if let Some(rotation) = &status.rotation {
                self.target = Some(rotation.target);
                aborting = rotation.aborting;
            }

            // The whole rotation may have passed between two requests.
            let active_root = status.digests.first().copied();
            let new_root = active_root.filter(|root| self.replaced.is_some_and(|old| old != *root));
            let mut progress = RotationProgress::of(&status, new_root.or(self.target));
            // An abort makes the original root the target, so its end looks like a settled rotation.
            if aborting && new_root.is_none() && progress.phase == "settled" {
                progress.phase = "aborted";
            }
            self.show(&progress, bars.as_mut(), output)?;

            if progress.blocked && wait {
                return Err(Failure::new(Kind::NotDone, blocked_error(&progress)));
            }
            if status.rotation_requested && started.elapsed() >= DATA_KEY_TIMEOUT {
                let why = "the new root has not been created yet; `raft-kv autolock status` shows \
                           which members it is waiting for, and `raft-kv status` shows errors on \
                           the leader";
                return Err(Failure::new(Kind::NotDone, why));
            }
            let expects_new_root = self.replaced.is_some();
            if expects_new_root && progress.phase == "aborted" {
                let why = "another command aborted the rotation; `raft-kv ca status` shows the \
                           trusted roots";
                return Err(Failure::rejected(why));
            }

            let excluded_before = self.excluded.get_or_insert_with(|| progress.excluded.clone());
            let excluded = progress.excluded.iter().filter(|name| !excluded_before.contains(name));
            let excluded: Vec<_> = excluded.cloned().collect();
            // A purge excludes the members that are down before the rotation has even begun.
            let is_over = status.rotation.is_none() && !status.rotation_requested;
            if is_over && !excluded.is_empty() {
                return Err(Failure::new(Kind::Incomplete, excluded_error(&excluded)));
            }

            if is_over || !wait {
                return Ok(status);
            }
            self.skip_unattended(&status).await;
            self.shown = Some(progress);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the bars on a terminal, or else prints a line if there is news.
    fn show(
        &self,
        progress: &RotationProgress,
        bars: Option<&mut ProgressGroup>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        match bars {
            Some(bars) if progress.is_moving() => {
                progress.show_in(bars);
                return Ok(());
            }
            Some(bars) => bars.clear(),
            None => {}
        }

        // For a large fleet, print a line only for each tenth of the progress.
        let step = |progress: &RotationProgress| {
            (
                progress.phase,
                progress.target,
                progress.blocked,
                10 * progress.ready() / progress.nodes.max(1),
            )
        };
        let is_news = self.shown.as_ref().is_none_or(|shown| {
            let is_minor = progress.pending.len() > SHOWN_NAMES && step(shown) == step(progress);
            let has_changed = if output.json() {
                shown != progress
            } else {
                shown.progress_line() != progress.progress_line()
            };
            has_changed && !is_minor
        });
        if is_news { output.print(|| progress, || progress.progress_line()) } else { Ok(()) }
    }

    /// Ends the wait if none of the pending nodes is going to renew its certificate.
    async fn skip_unattended(&self, status: &CaStatus) {
        let Some(rotation) = &status.rotation else { return };
        let is_ours = !rotation.aborting && !rotation.stolen && status.now < rotation.deadline;
        let is_pointless = !status.pending.is_empty()
            && status.pending.iter().all(|id| self.unattended.contains(id));

        if is_ours && is_pointless {
            // After a failure, the next round tries again, and the deadline still applies.
            let _ = self.client.stop_waiting_for_nodes(rotation.id).await;
        }
    }

    /// Requests the status. Failures are retried for a while, because a rotation also replaces the
    /// member's certificate and this client's certificate.
    async fn status(&mut self) -> Result<CaStatus, Failure> {
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let failure: Failure = match self.client.ca_status().await {
                Ok(status) => return Ok(status),
                Err(error @ Error::Rejected(Rejection::CertificateRejected { .. })) => error.into(),
                Err(error) if error.may_succeed_elsewhere() => error.into(),
                Err(error) => return Err(error.into()),
            };

            if Instant::now() >= until {
                return Err(failure);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // Reconnect with the current certificate files.
            if let Ok(client) = connect_for_long(self.connect).await {
                self.client = client;
            }
        }
    }
}

/// The progress of the members, and of all other nodes. Expired certificates do not count.
fn progress_by_role(status: &CaStatus) -> [GroupProgress; 2] {
    let pending: BTreeSet<NodeId> = status.pending.iter().copied().collect();
    let [mut members, mut others] = [GroupProgress::default(), GroupProgress::default()];

    for node in status.nodes.iter().filter(|node| !has_expired(status, node)) {
        let is_pending = match status.rotation {
            Some(_) => pending.contains(&node.id),
            None => status.digests.first() != Some(&node.root_in_use()),
        };
        let group = if node.role.is_member() { &mut members } else { &mut others };
        group.total += 1;
        group.pending.extend(is_pending.then(|| node_name(node)));
    }
    [members, others]
}

/// The names of the nodes that still use a certificate from a replaced root.
pub(super) fn nodes_left_behind(status: &CaStatus) -> Vec<String> {
    let is_behind = |node: &&CertifiedNode| {
        status.replaced.contains(&node.root_in_use()) && !has_expired(status, node)
    };
    status.nodes.iter().filter(is_behind).map(node_name).collect()
}

fn has_expired(status: &CaStatus, node: &CertifiedNode) -> bool {
    node.expires.is_some_and(|expires| expires <= status.now)
}

fn node_name(node: &CertifiedNode) -> String {
    if node.name.is_empty() { node.id.to_string() } else { node.name.clone() }
}

/// Formats the first few names of a list, which may contain a whole fleet.
pub(super) fn first_names(names: &[String]) -> String {
    match names.split_at_checked(SHOWN_NAMES) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

fn blocked_error(progress: &RotationProgress) -> String {
    format!(
        "deadline exceeded, and the old root is still trusted: too few members are ready; \
         pending: {}. Start or remove these members. If no key was stolen, you can also run \
         `raft-kv ca abort`",
        first_names(&progress.pending)
    )
}

fn excluded_error(excluded: &[String]) -> String {
    format!(
        "the root was replaced without {}; run `raft-kv node readmit NODE` or `raft-kv node \
         readmit --workers` to let them rejoin. Check `raft-kv ca status`, because a node that \
         renewed at the last moment can still connect",
        first_names(excluded)
    )
}

fn node_label(node: &CertifiedNode) -> String {
    if node.name.is_empty() {
        format!("{} ({})", node.id, node.role)
    } else {
        format!("{} ({} {})", node.name, node.role, node.id)
    }
}

fn pending_names(status: &CaStatus) -> Vec<String> {
    let name =
        |id| status.nodes.iter().find(|node| node.id == id).map_or(id.to_string(), node_label);
    status.pending.iter().map(|id| name(*id)).collect()
}

#[derive(Serialize)]
pub(super) struct StatusJson<'a> {
    trust_revision: u64,
    phase: &'a str,
    external: bool,
    expires: i64,
    roots: &'a [RootDigest],
    replaced: &'a [RootDigest],
    rotation: Option<RotationJson>,
    pending: Vec<String>,
    nodes: Vec<CertificateJson<'a>>,
}

#[derive(Serialize)]
struct RotationJson {
    id: u64,
    phase: &'static str,
    target: RootDigest,
    started: i64,
    deadline: i64,
    stolen: bool,
    aborting: bool,
    blocked: bool,
}

pub(super) fn status_json(status: &CaStatus) -> StatusJson<'_> {
    let RotationProgress { phase, pending, blocked, .. } = RotationProgress::of(status, None);
    let rotation = status.rotation.as_ref().map(|rotation| {
        let CaRotation { id, phase, target, stolen, aborting, .. } = *rotation;
        let started = to_seconds(rotation.started);
        let deadline = to_seconds(rotation.deadline);
        RotationJson {
            id,
            phase: phase.as_str(),
            target,
            started,
            deadline,
            stolen,
            aborting,
            blocked,
        }
    });

    let CaStatus { trust_revision, external, digests: ref roots, ref replaced, .. } = *status;
    let nodes = status.nodes.iter().map(|node| certificate_json(status, node)).collect();
    let expires = to_seconds(status.expires);
    StatusJson {
        trust_revision,
        phase,
        external,
        expires,
        roots,
        replaced,
        rotation,
        pending,
        nodes,
    }
}

pub(super) fn status_text(status: &CaStatus) -> String {
    let mut text = RotationProgress::of(status, None).status_line();
    for (at, digest) in status.digests.iter().enumerate() {
        match at {
            0 => text
                .push_str(&format!("root       {digest} active, until {}\n", date(status.expires))),
            _ => text.push_str(&format!("root       {digest} introduced\n")),
        }
    }
    for digest in &status.replaced {
        text.push_str(&format!("root       {digest} replaced\n"));
    }

    let line = |node: &CertifiedNode| {
        let verified = match node.verified {
            Some(root) if root == node.issuer => "verified",
            _ => "not verified yet",
        };
        let expires = node.expires.map_or("unknown".into(), date);
        let pending = match status.pending.contains(&node.id) {
            true => "  PENDING".to_owned(),
            false if status.is_excluded(node) => {
                let is_accepted =
                    status.digests.contains(&node.issuer) || status.replaced.contains(&node.issuer);
                let may_connect = is_accepted && !node.has_missed_purge;
                let unless =
                    if may_connect { " unless it has received this certificate" } else { "" };
                format!(
                    "  EXCLUDED{unless}: run `raft-kv node readmit {}`, then rejoin with a token",
                    node.id
                )
            }
            false => String::new(),
        };
        let error = if node.error.is_empty() { String::new() } else { format!("  {}", node.error) };
        format!(
            "node       {}  issuer {}, {verified}, until {expires}{pending}{error}\n",
            node_label(node),
            short_digest(&node.issuer)
        )
    };

    text.extend(status.nodes.iter().map(line));
    text
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv::Role;
    use raft_kv::certificates::{CaRotation, RotationPhase};
    use raft_kv::serving::CertifiedNodeExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    fn status() -> CaStatus {
        let [old, new] = [1, 2].map(|byte| RootDigest([byte; 32]));
        let rotation = CaRotation {
            id: 3,
            phase: RotationPhase::Reissue,
            target: new,
            started: from_seconds(100),
            deadline: from_seconds(200),
            stolen: false,
            aborting: false,
        };

        let mut moved = CertifiedNode::new(NodeId(1), Role::Manager, "one", new);
        moved.verified = Some(new);
        let mut pending = CertifiedNode::new(NodeId(2), Role::Client, "build", old);
        pending.error = "no key".into();
        pending.expires = Some(from_seconds(1_767_225_600));

        CaStatus {
            trust_revision: 4,
            roots: vec![vec![Bytes::from_static(b"a")], vec![Bytes::from_static(b"b")]],
            digests: vec![old, new],
            expires: from_seconds(2_082_585_600),
            rotation: Some(rotation),
            nodes: vec![moved, pending],
            pending: vec![NodeId(2)],
            now: from_seconds(150),
            ..Default::default()
        }
    }

    #[test]
    fn status_lists_pending_nodes_and_their_errors() {
        let text = status_text(&status());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "reissue    root 020202020202: 1 of 2 nodes are ready; pending: build (client 0000000000000002)"
        );
        assert!(lines[1].ends_with("01 active, until 2035-12-30"), "{text}");
        assert!(lines[2].ends_with("02 introduced"), "{text}");
        assert_eq!(
            lines[3],
            "node       one (manager 0000000000000001)  issuer 020202020202, verified, until unknown"
        );
        assert_eq!(
            lines[4],
            "node       build (client 0000000000000002)  issuer 010101010101, not verified yet, until \
             2026-01-01  PENDING  no key"
        );
        assert_eq!(
            RotationProgress::of(&status(), None).progress_line(),
            "1 of 1 members and 0 of 1 other nodes have moved; waiting for build"
        );

        let json = to_json(status_json(&status()));
        assert_eq!(json["nodes"][1]["pending"], true);
        assert_eq!(json["nodes"][0]["expires"], Value::Null);
        assert_eq!(json["phase"], json!("reissue"));
        assert_eq!(json["rotation"]["blocked"], json!(false));
    }

    #[test]
    fn overdue_rotation_is_blocked_and_completed_one_has_a_result() {
        let mut status = status();
        status.now = from_seconds(206);
        let progress = RotationProgress::of(&status, None);
        assert!(progress.blocked && progress.status_line().contains("blocked"), "{progress:?}");
        assert!(blocked_error(&progress).contains("build"));
        let (old, new) = (status.digests[0], status.digests[1]);
        status.rotation = None;
        for (target, expect) in [(None, "stable"), (Some(old), "settled"), (Some(new), "aborted")] {
            assert_eq!(RotationProgress::of(&status, target).phase, expect);
        }
    }

    #[test]
    fn unattended_nodes_are_listed_with_the_end_of_their_certificates() {
        let mut status = status();
        let unattended = UnattendedNodes::of(&status).without(|id| id == NodeId(1));
        assert_eq!(unattended.0.iter().map(|node| node.id).collect::<Vec<_>>(), [NodeId(2)]);
        let planned = unattended.text(RotationKind::Planned);
        assert!(planned.contains("until their certificates expire"), "{planned}");
        let stolen = unattended.text(RotationKind::StolenRoot);
        assert!(stolen.contains("readmitted"), "{stolen}");
        assert!(stolen.ends_with("  build (client 0000000000000002), valid until 2026-01-01\n"));
        assert_eq!(to_json(&unattended)[0]["expires"], json!(1_767_225_600));
        // An expired certificate, and one that is no longer accepted.
        status.nodes[0].expires = Some(status.now);
        status.digests.remove(0);
        assert!(UnattendedNodes::of(&status).0.is_empty());
    }

    #[test]
    fn completed_rotation_names_old_certificates_and_excluded_nodes() {
        let mut status = status();
        let old = status.digests.remove(0);
        status.rotation = None;
        status.pending = Vec::new();
        let text =
            |status: &CaStatus| RotationProgress::of(status, Some(status.digests[0])).status_line();
        assert!(
            text(&status).ends_with("; excluded: build (client 0000000000000002)\n"),
            "{}",
            text(&status)
        );
        status.replaced.push(old);
        assert!(
            text(&status).ends_with("valid until they expire: build (client 0000000000000002)\n"),
            "{}",
            text(&status)
        );
    }
}
