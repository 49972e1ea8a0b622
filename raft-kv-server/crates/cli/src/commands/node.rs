//! `node`: lists, shows, removes and readmits the nodes that have a certificate of this cluster.

use raft_kv::certificates::{CaStatus, CertifiedNode, IssuedFor, RootDigest};
use raft_kv::cluster::{Member, MemberRole};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, NodeId, Role};
use serde::Serialize;

use crate::args::{NodeArgs, NodeCommand};
use crate::bytes_arg::to_hex;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::json::{self, Summary};
use crate::output::text::{
    Text, both_times, fields, relative_time, short_digest, table, text_or, timestamp,
};
use crate::output::{Output, role_word};

pub async fn run(args: &NodeArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let nodes = NodeList::load(&client).await?;
    match &args.command {
        NodeCommand::Ls => output.print(|| nodes.json(), || nodes.text()),
        NodeCommand::Show { node } => {
            let node = nodes.find(node)?;
            output.print(|| nodes.node_json(node), || nodes.node_text(node))
        }
        NodeCommand::Rm { node } => {
            let node = nodes.find(node)?;
            client.remove_node(node.id()).await?;
            let id = node.id();
            let name = node.name();
            output.print(
                || Summary::NodeRemoved { id, name, removed: true },
                || format!("node {id} ({name}) is removed and its certificate is revoked"),
            )
        }
        NodeCommand::Readmit { node: Some(node), .. } => {
            readmit(&client, &nodes.status, nodes.find(node)?, output).await
        }
        NodeCommand::Readmit { node: None, .. } => {
            let is_excluded_worker = |node: &&NodeView| {
                node.role() == Role::Worker && nodes.status.is_excluded(&node.record)
            };
            let excluded = Vec::from_iter(nodes.nodes.iter().filter(is_excluded_worker));
            if excluded.is_empty() {
                return Err(Failure::not_found(
                    "no worker is excluded; `raft-kv node ls` lists all nodes",
                ));
            }

            for node in excluded {
                readmit(&client, &nodes.status, node, output).await?;
            }
            Ok(())
        }
    }
}

async fn readmit(
    client: &Client,
    status: &CaStatus,
    node: &NodeView,
    output: &mut Output,
) -> Result<(), Failure> {
    client.readmit_node(node.id()).await?;
    let id = node.id();
    let name = node.name();

    let what = match node.role() {
        Role::Worker if status.is_excluded(&node.record) => {
            "will rejoin automatically if it runs within one day".into()
        }
        Role::Worker => "may rejoin within one day, but was not excluded. If this cluster was \
                         restored from a backup that is older than the worker's root, write a new \
                         join token into the file `reenroll-token` beside its certificate"
            .into(),
        Role::Manager if status.is_excluded(&node.record) => {
            "can rejoin within one day, with the new cluster token or a join token for managers; \
             it gets a new ID, and receives its data from the other members"
                .into()
        }
        Role::Manager => "is not excluded, so it keeps its ID and its data".into(),
        role => format!("can rejoin within one day, with a join token for the role {role}"),
    };

    output.print(
        || Summary::NodeReadmitted { id, name, readmitted: true },
        || format!("node {id} ({name}) {what}"),
    )
}

/// The certificate of a node in JSON.
#[derive(Serialize)]
pub(super) struct CertificateJson<'a> {
    id: NodeId,
    name: &'a str,
    role: Role,
    issuer: RootDigest,
    verified: Option<RootDigest>,
    issued: i64,
    expires: Option<i64>,
    error: &'a str,
    pending: bool,
    excluded: bool,
}

pub(super) fn certificate_json<'a>(
    status: &CaStatus,
    node: &'a CertifiedNode,
) -> CertificateJson<'a> {
    let CertifiedNode { id, ref name, role, issuer, verified, ref error, .. } = *node;
    let issued = to_seconds(node.issued);
    let expires = node.expires.map(to_seconds);
    let pending = status.pending.contains(&id);
    let excluded = status.is_excluded(node);
    CertificateJson { id, name, role, issuer, verified, issued, expires, error, pending, excluded }
}

#[derive(Serialize)]
struct NodeJson<'a> {
    #[serde(flatten)]
    certificate: CertificateJson<'a>,
    admin: bool,
    orchestrator: bool,
    user: Option<&'a str>,
    member: Option<&'a str>,
    leader: bool,
    enrolled: i64,
    serial: String,
    token: &'a str,
    readmit: Option<i64>,
}

/// A node, together with its Raft role if it is a member.
pub struct NodeView {
    pub record: CertifiedNode,
    member: Option<MemberRole>,
    /// The member's current name.
    name: Option<String>,
}

impl NodeView {
    pub fn id(&self) -> NodeId {
        self.record.id
    }

    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or(&self.record.name)
    }

    pub fn role(&self) -> Role {
        self.record.role
    }
}

/// All nodes, together with the information that is needed to show their state.
pub struct NodeList {
    pub nodes: Vec<NodeView>,
    pub status: CaStatus,
    leader: Option<NodeId>,
}

impl NodeList {
    pub async fn load(client: &Client) -> Result<Self, Failure> {
        let status = client.ca_status().await?;
        let members = client.members().await?.body;
        let leader = client.info().await?.body.leader;
        Ok(Self::of(status, &members, leader))
    }

    fn of(status: CaStatus, members: &[Member], leader: Option<NodeId>) -> Self {
        let member = |id| members.iter().find(|member| member.record.id == id);
        let shown = |record: &CertifiedNode| {
            let member = member(record.id);
            let name = member.map(|member| member.record.name.clone());
            NodeView { record: record.clone(), member: member.map(|member| member.role), name }
        };

        let mut nodes: Vec<NodeView> = status.nodes.iter().map(shown).collect();
        nodes.sort_by_key(|node| {
            (std::cmp::Reverse(node.member.is_some()), node.role().to_string(), node.id())
        });
        Self { nodes, status, leader }
    }

    /// The node with this ID, name or unique prefix of an ID.
    fn find(&self, given: &str) -> Result<&NodeView, Failure> {
        let matching = NodeId::select(given, &self.nodes, |node| (node.id(), node.name()));
        match matching[..] {
            [one] => Ok(one),
            [one, other, ..] => Err(Failure::usage(format!(
                "{given:?} is ambiguous: it matches {} nodes, including {} ({}) and {} ({}); use \
                 the full id",
                matching.len(),
                one.id(),
                one.name(),
                other.id(),
                other.name()
            ))),
            [] => Err(Failure::not_found(format!(
                "no node has the ID or name {given:?}; `raft-kv node ls` lists all nodes"
            ))),
        }
    }

    /// The state of a node in a few words.
    pub fn state(&self, node: &NodeView) -> String {
        let mut words = Vec::new();
        if let Some(member) = node.member {
            words.push(if self.leader == Some(node.id()) { "leader" } else { role_word(member) });
        }
        if self.status.pending.contains(&node.id()) {
            words.push("pending");
        }
        if self.status.is_excluded(&node.record) {
            words.push("excluded");
        }
        if node.record.expires.is_some_and(|at| at <= self.status.now) {
            words.push("expired");
        }
        if node.record.readmit > Some(self.status.now) {
            words.push("may rejoin");
        }
        if words.is_empty() {
            words.push("valid");
        }
        words.join(", ")
    }

    fn node_json<'a>(&self, node: &'a NodeView) -> NodeJson<'a> {
        let record = &node.record;
        let certificate = certificate_json(&self.status, record);
        NodeJson {
            certificate: CertificateJson { name: node.name(), role: node.role(), ..certificate },
            admin: record.issued_for == IssuedFor::Administrator,
            orchestrator: record.issued_for == IssuedFor::Orchestrator,
            user: json::unless_empty(record.issued_for.user_name()),
            member: node.member.map(role_word),
            leader: self.leader == Some(node.id()),
            enrolled: to_seconds(record.enrolled),
            serial: to_hex(&record.serial),
            token: &record.token,
            readmit: record.readmit.map(to_seconds),
        }
    }

    fn json(&self) -> impl Serialize {
        json::list("nodes", self.nodes.iter().map(|node| self.node_json(node)))
    }

    fn text(&self) -> Text {
        let row = |node: &NodeView| {
            [
                node.id().to_string(),
                node.name().to_owned(),
                role_text(node.role(), &node.record.issued_for),
                self.state(node),
                relative_time(node.record.enrolled, self.status.now),
                relative_time(node.record.expires, self.status.now),
                short_digest(&node.record.issuer),
                node.record.verified.map_or("-".to_owned(), |root| short_digest(&root)),
            ]
        };
        let header = ["ID", "NAME", "ROLE", "STATUS", "JOINED", "EXPIRES", "ROOT", "VERIFIED"];
        table(header, self.nodes.iter().map(row))
    }

    fn node_text(&self, node: &NodeView) -> Text {
        let record = &node.record;
        let now = self.status.now;
        let verified_root =
            record.verified.map_or("never during a rotation".to_owned(), |root| root.to_string());

        let mut rows = vec![
            ("id", node.id().to_string()),
            ("name", node.name().to_owned()),
            ("role", role_text(node.role(), &record.issued_for)),
            ("status", self.state(node)),
            ("root", record.issuer.to_string()),
            ("verified", verified_root),
            ("serial", to_hex(&record.serial)),
            ("joined", both_times(record.enrolled, now)),
            ("issued", both_times(record.issued, now)),
            ("expires", both_times(record.expires, now)),
            ("token", text_or(&record.token, "none")),
            ("last error", text_or(&record.error, "none")),
        ];

        if record.readmit > Some(now) {
            rows.push(("may rejoin", format!("until {}", timestamp(record.readmit))));
        }
        fields(rows)
    }
}

/// The role of a node, and the rights of a client.
pub fn role_text(role: Role, issued_for: &IssuedFor) -> String {
    match issued_for {
        IssuedFor::Anyone => role.to_string(),
        IssuedFor::Administrator => format!("{role} (administrator)"),
        IssuedFor::Orchestrator => format!("{role} (orchestrator)"),
        IssuedFor::User { name, .. } => format!("{role} (user {name})"),
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::certificates::RootDigest;
    use raft_kv::cluster::MemberRecord;
    use raft_kv::serving::CertifiedNodeExt;
    use raft_kv::unix_time::from_seconds;
    use serde_json::{Value, json};

    use super::*;
    use crate::failure::Kind;
    use crate::output::json::value as to_json;

    fn nodes() -> NodeList {
        let record = |id, role, name: &str| CertifiedNode {
            expires: Some(from_seconds(1000 + 3 * 24 * 3600)),
            ..CertifiedNode::new(NodeId(id), role, name, RootDigest([0xab; 32]))
        };
        let pending = CertifiedNode {
            expires: Some(from_seconds(400)),
            ..record(0xb200, Role::Worker, "rack7")
        };
        let issued_for = IssuedFor::User { name: "alice".into(), created: 2 };
        let status = CaStatus {
            nodes: vec![
                record(0xa100_0000_0000_0000, Role::Manager, "old name"),
                CertifiedNode {
                    issued_for,
                    ..record(0xa200_0000_0000_0000, Role::Client, "deploy")
                },
                pending,
            ],
            pending: vec![NodeId(0xb200)],
            digests: vec![RootDigest([0xab; 32])],
            now: from_seconds(1000),
            ..Default::default()
        };

        let record = MemberRecord {
            id: NodeId(0xa100_0000_0000_0000),
            name: "one".into(),
            addr: "h:1".into(),
            ..Default::default()
        };
        let members = [Member { record, role: MemberRole::Voter }];
        NodeList::of(status, &members, Some(NodeId(0xa100_0000_0000_0000)))
    }

    #[test]
    fn node_is_found_by_id_prefix_or_name() {
        let mut twice = nodes();
        twice.nodes.extend(nodes().nodes);
        assert_eq!(twice.find("a10000").err().map(|failure| failure.kind), Some(Kind::Usage));

        let nodes = nodes();
        let check = |given: &str, expect: Result<&str, Kind>| {
            let node = nodes.find(given);
            assert_eq!(
                node.map(NodeView::name).map_err(|failure| failure.kind),
                expect,
                "{given:?}"
            );
        };
        check("a10000", Ok("one"));
        check("A1000000", Ok("one"));
        check("one", Ok("one"));
        check("old name", Err(Kind::NotFound));
        check("deploy", Ok("deploy"));
        check("000000000000b200", Ok("rack7"));
        check("000000", Ok("rack7"));
        check("a1", Err(Kind::NotFound));
        check("b200", Err(Kind::NotFound));
        check("", Err(Kind::NotFound));
    }

    #[test]
    fn list_contains_role_and_status() {
        assert_eq!(
            nodes().text().render(false),
            "\
             ID                NAME    ROLE                 STATUS            JOINED          EXPIRES         ROOT          VERIFIED\n\
             a100000000000000  one     manager              leader            16 minutes ago  in 3 days       abababababab  -\n\
             a200000000000000  deploy  client (user alice)  valid             16 minutes ago  in 3 days       abababababab  -\n\
             000000000000b200  rack7   worker               pending, expired  16 minutes ago  10 minutes ago  abababababab  -\n"
        );

        let json = to_json(nodes().json());
        assert_eq!(json["nodes"][0]["member"], "voter");
        assert_eq!(json["nodes"][0]["leader"], true);
        assert_eq!(json["nodes"][1]["member"], Value::Null);
        assert_eq!(json["nodes"][1]["admin"], json!(false));
        assert_eq!(json["nodes"][1]["user"], json!("alice"));
        assert_eq!(json["nodes"][2]["pending"], true);
        for none in ["verified", "readmit", "user"] {
            assert_eq!(json["nodes"][2][none], Value::Null, "{none}");
        }

        let all = nodes();
        let text = all.node_text(&all.nodes[2]).render(false);
        assert!(text.contains("expires     1970-01-01T00:06:40Z (10 minutes ago)"), "{text}");
    }
}
