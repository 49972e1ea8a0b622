//! The output of commands on standard output: text or JSON. Each result is written completely,
//! exactly once, and flushed. Bytes that are not UTF-8 are marked as such.

pub mod backups;
pub mod json;
pub mod kept_keys;
pub mod printed_commands;
pub mod progress;
pub mod prompt;
pub mod retention;
pub mod secret_output;
pub mod state_keys;
pub mod text;
pub mod value_diff;

use std::io::{self, IsTerminal, Write};

use anstream::{AutoStream, ColorChoice};
use raft_kv::cluster::{Member, MemberRole};
use raft_kv::kv::LeaseStatus;
use raft_kv::monitoring::{CatchUpProblem, Info, TransferStatus};
use raft_kv::{Event, EventKind, KeyValue, LeaseId, NodeId, Revision, logging};
use serde::Serialize;

use self::state_keys::shown_value;
use self::text::{Text, table};
use crate::bytes_arg::escape;
use crate::failure::{Failure, Kind};
use crate::output::json::BytesField;

/// The line below a list of members that may be outdated.
const STALE_LIST: &str =
    "# There is no leader, so this list comes from one member and may be outdated.\n";

/// Standard output in the format that the caller selected.
pub struct Output {
    json: bool,
    /// Whether standard output is a terminal that supports colors, and `NO_COLOR` is not set.
    has_colors: bool,
    destination: Destination,
}

/// Where results are written.
enum Destination {
    StandardOutput(io::StdoutLock<'static>),
    /// See [`Output::never_wait`].
    Queue,
    /// See [`Output::use_standard_error`].
    StandardError,
}

impl Output {
    pub fn new(json: bool) -> Self {
        let out = io::stdout().lock();
        let has_colors = AutoStream::choice(&out) != ColorChoice::Never;
        Self { json, has_colors, destination: Destination::StandardOutput(out) }
    }

    /// Makes writes non-blocking, for a service whose output only reports on its work. As with the
    /// log, output that cannot be written is dropped.
    pub fn never_wait(&mut self) {
        self.destination = Destination::Queue;
    }

    /// Redirects results to standard error, for a command that writes a backup to standard output.
    pub fn use_standard_error(&mut self) {
        self.destination = Destination::StandardError;
    }

    /// Whether the format is JSON.
    pub fn json(&self) -> bool {
        self.json
    }

    /// Prints one result, either `value` as JSON or `text`. Control characters in the text, which
    /// may come from another node, never reach the terminal.
    pub fn print<J: Serialize, T: Into<Text>>(
        &mut self,
        value: impl FnOnce() -> J,
        text: impl FnOnce() -> T,
    ) -> Result<(), Failure> {
        let mut line = if self.json {
            json::value(value()).to_string()
        } else {
            text().into().render(self.has_colors)
        };

        if !line.is_empty() && !line.ends_with('\n') {
            line.push('\n');
        }

        self.write_bytes(line.as_bytes())
    }

    /// Like [`print`](Self::print), but for text that another program reads. The text is escaped
    /// only on a terminal.
    pub fn print_data<J: Serialize>(
        &mut self,
        value: impl FnOnce() -> J,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        if self.json || io::stdout().is_terminal() {
            return self.print(value, text);
        }
        self.write_bytes(format!("{}\n", text().trim_end_matches('\n')).as_bytes())
    }

    /// Tells the user what to do next. The advice goes to standard error, so that standard output
    /// contains only the result. Programs find the same information in the JSON output.
    pub fn advise(&self, text: &str) {
        if !self.json {
            logging::eprint(format!("{text}\n"));
            logging::flush();
        }
    }

    /// Writes bytes as they are, and flushes them.
    pub fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let out = match &mut self.destination {
            Destination::StandardOutput(out) => out,
            Destination::Queue => {
                logging::print(bytes);
                return Ok(());
            }
            Destination::StandardError => {
                logging::eprint(String::from_utf8_lossy(bytes).into_owned());
                logging::flush();
                return Ok(());
            }
        };

        // On a terminal, pending warnings should appear before the result.
        if out.is_terminal() {
            logging::flush();
        }
        out.write_all(bytes).and_then(|()| out.flush()).or_else(|error| match error.kind() {
            // The reader has closed the pipe, as in `… | head -1`. This is not an error, and there
            // is nothing left to do.
            io::ErrorKind::BrokenPipe => std::process::exit(0),
            _ => Err(Failure::new(
                Kind::Unknown,
                format!(
                    "the cluster has responded, but the result cannot be written to standard \
                     output: {error}"
                ),
            )),
        })
    }
}

/// A lease ID in JSON: hexadecimal, or `null` for none.
pub fn lease_json(id: LeaseId) -> Option<String> {
    (id != 0).then(|| lease_text(id))
}

/// A lease ID as text, in the form that options accept.
pub fn lease_text(id: LeaseId) -> String {
    format!("{id:x}")
}

#[derive(Serialize)]
pub struct KvJson {
    #[serde(flatten)]
    key: BytesField,
    #[serde(flatten)]
    value: Option<BytesField>,
    /// The decoded value of a key of tasks and state.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields: Option<serde_json::Value>,
    create_revision: Revision,
    mod_revision: Revision,
    version: i64,
    lease: Option<String>,
}

/// Whether keys are printed with their values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Values {
    Shown,
    Omitted,
}

impl Values {
    /// Returns what `request` has asked for.
    pub fn of(request: &raft_kv::RangeRequest) -> Self {
        if request.keys_only { Self::Omitted } else { Self::Shown }
    }
}

/// A key-value pair in JSON.
pub fn kv_json(kv: &KeyValue, values: Values) -> KvJson {
    let KeyValue { create_revision, mod_revision, version, .. } = *kv;
    let key = json::bytes("key", &kv.key);
    let value = (values == Values::Shown).then(|| json::bytes("value", &kv.value));
    let fields = raft_kv::orchestration::describe(kv).and_then(|fields| fields.parse().ok());

    KvJson {
        key,
        value,
        fields,
        create_revision,
        mod_revision,
        version,
        lease: lease_json(kv.lease),
    }
}

/// Key-value pairs in JSON.
pub fn kvs_json(kvs: &[KeyValue], values: Values) -> Vec<KvJson> {
    kvs.iter().map(|kv| kv_json(kv, values)).collect()
}

/// Formats a key-value pair as a line of text. A tab separates the key from the value, and tabs
/// within either are escaped.
pub fn kv_text(kv: &KeyValue, values: Values) -> String {
    match values {
        Values::Shown => format!("{}\t{}\n", escape(&kv.key), escape(&shown_value(kv))),
        Values::Omitted => format!("{}\n", escape(&kv.key)),
    }
}

/// Key-value pairs as lines of text.
pub fn kvs_text(kvs: &[KeyValue], values: Values) -> String {
    kvs.iter().map(|kv| kv_text(kv, values)).collect()
}

#[derive(Serialize)]
pub struct EventJson {
    #[serde(flatten)]
    change: EventChangeJson,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<KvJson>,
    revision: Revision,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum EventChangeJson {
    Put(KvJson),
    Delete {
        #[serde(flatten)]
        key: BytesField,
        mod_revision: Revision,
    },
}

/// An event in JSON.
pub fn event_json(revision: Revision, Event { kind, kv, prev }: &Event) -> EventJson {
    let change = match kind {
        EventKind::Put => EventChangeJson::Put(kv_json(kv, Values::Shown)),
        EventKind::Delete => EventChangeJson::Delete {
            key: json::bytes("key", &kv.key),
            mod_revision: kv.mod_revision,
        },
    };
    EventJson { change, prev: prev.as_ref().map(|prev| kv_json(prev, Values::Shown)), revision }
}

/// An event as a line of text: revision, type, key and value.
pub fn event_text(revision: Revision, event: &Event) -> String {
    let prev = event
        .prev
        .as_ref()
        .map_or(String::new(), |prev| format!("\t(was {})", escape(&shown_value(prev))));

    match event.kind {
        EventKind::Put => {
            format!(
                "{revision}\tPUT\t{}\t{}{prev}\n",
                escape(&event.kv.key),
                escape(&shown_value(&event.kv))
            )
        }
        EventKind::Delete => format!("{revision}\tDELETE\t{}{prev}\n", escape(&event.kv.key)),
    }
}

#[derive(Serialize)]
struct LeaseStatusJson {
    id: Option<String>,
    ttl: i64,
    granted_ttl: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<BytesField>>,
}

/// The remaining time of a lease in JSON.
pub fn lease_status_json(status: &LeaseStatus, keys: bool) -> impl Serialize {
    LeaseStatusJson {
        id: lease_json(status.id),
        ttl: status.remaining.map_or(-1, |ttl| ttl.as_secs().cast_signed()),
        granted_ttl: status.granted.as_secs(),
        keys: keys.then(|| status.keys.iter().map(|key| json::bytes("key", key)).collect()),
    }
}

pub fn role_word(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Replica => "replica",
    }
}

/// The status of the members, in addition to their stored records.
#[derive(Default)]
pub struct MembersStatus {
    pub leader: Option<NodeId>,
    /// The status of each member that responded, or `None` if the members were not asked.
    pub responses: Option<Vec<Info>>,
    /// Whether the list comes from the state of a single member.
    pub stale: bool,
}

impl MembersStatus {
    pub fn responds(&self, member: &Member) -> Option<bool> {
        Some(self.responses.as_ref()?.iter().any(|info| info.member == member.record.id))
    }

    /// Returns whether a member that has been started does not respond to this command, unless it is
    /// known to be working. That is the case if the leader hears from it, except for a learner,
    /// which may still be waiting for its data.
    pub fn is_down(&self, member: &Member) -> bool {
        let followers = self.leader_info().map_or(&[][..], |leader| &leader.followers);
        let is_heard_by_leader =
            followers.iter().any(|follower| follower.member == member.record.id && follower.active);
        let is_working = is_heard_by_leader && member.role != MemberRole::Learner;

        self.responds(member) == Some(false) && !is_working && !member.record.is_announced()
    }

    /// The version of a member that responds.
    fn version(&self, member: &Member) -> Option<&str> {
        let mut responses = self.responses.iter().flatten();
        responses.find(|info| info.member == member.record.id).map(|info| info.version.as_str())
    }

    /// The leader's response, if it has responded.
    pub fn leader_info(&self) -> Option<&Info> {
        self.responses.iter().flatten().find(|info| info.leader == Some(info.member))
    }

    /// The progress of the snapshot for a member, which only the leader knows.
    fn snapshot_for(&self, member: &Member) -> Option<&TransferStatus> {
        let sending = &self.leader_info()?.snapshots.sending;
        sending.iter().find(|transfer| transfer.member == member.record.id)
    }

    /// Why a member cannot catch up, which only the leader knows.
    fn problem_of(&self, member: &Member) -> Option<CatchUpProblem> {
        let followers = &self.leader_info()?.followers;
        followers.iter().find(|follower| follower.member == member.record.id)?.problem
    }

    /// Returns the notes below a table of `members`, which say why a member cannot catch up and
    /// whether the table may be outdated.
    pub fn notes(&self, members: &[Member]) -> String {
        let note = |member: &Member| {
            let problem = self.problem_of(member)?;
            Some(format!("# {} cannot catch up: {problem}.\n", member.record.name))
        };
        let stale = self.stale.then(|| STALE_LIST.to_owned());
        members.iter().filter_map(note).chain(stale).collect()
    }

    /// Describes a member's role, and anything unusual about its state.
    pub fn text(&self, member: &Member) -> String {
        let is_leader = Some(member.record.id) == self.leader;
        let mut text = if is_leader { "leader" } else { role_word(member.role) }.to_owned();

        // A new member answers no requests until its snapshot has arrived.
        let is_heard_by_leader =
            self.snapshot_for(member).is_some_and(|transfer| transfer.done > 0)
                || self.problem_of(member).is_some();

        if member.record.is_announced() {
            text.push_str(", not started");
        } else if self.responds(member) == Some(false) && !is_heard_by_leader {
            text.push_str(", not responding");
        }

        if self.problem_of(member).is_some() {
            text.push_str(", cannot catch up");
        }
        if let Some(transfer) = self.snapshot_for(member) {
            text.push_str(&format!(", {} % of a snapshot", transfer.percent()));
        }

        text
    }
}

#[derive(Serialize)]
struct MemberJson<'a> {
    id: NodeId,
    name: &'a str,
    addr: &'a str,
    etcd_url: &'a str,
    role: &'a str,
    leader: bool,
    responds: Option<bool>,
    snapshot: Option<TransferJson>,
    catch_up_problem: Option<&'static str>,
    version: Option<&'a str>,
}

#[derive(Serialize)]
struct MembersJson<'a> {
    members: Vec<MemberJson<'a>>,
    stale: bool,
}

/// Members in JSON.
pub fn members_json<'a>(members: &'a [Member], status: &'a MembersStatus) -> impl Serialize {
    let one = |member: &'a Member| MemberJson {
        id: member.record.id,
        name: &member.record.name,
        addr: &member.record.addr,
        etcd_url: &member.record.client_url,
        role: role_word(member.role),
        leader: Some(member.record.id) == status.leader,
        responds: status.responds(member),
        snapshot: status
            .snapshot_for(member)
            .map(|transfer| TransferJson { member: None, ..transfer_json(transfer) }),
        catch_up_problem: status.problem_of(member).map(CatchUpProblem::as_str),
        version: status.version(member),
    };
    MembersJson { members: members.iter().map(one).collect(), stale: status.stale }
}

/// Members as a table.
pub fn members_text(members: &[Member], status: &MembersStatus) -> Text {
    let row = |member: &Member| {
        let version = status.version(member).unwrap_or("-").to_owned();
        let record = &member.record;
        [
            record.id.to_string(),
            record.name.clone(),
            record.addr.clone(),
            status.text(member),
            version,
        ]
    };
    let text = table(["ID", "NAME", "ADDRESS", "STATUS", "VERSION"], members.iter().map(row));
    text + status.notes(members)
}

#[derive(Serialize)]
pub struct TransferJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<NodeId>,
    bytes: u64,
    done: u64,
    percent: u64,
    rate: u64,
}

/// The progress of a snapshot in JSON.
pub fn transfer_json(transfer: &TransferStatus) -> TransferJson {
    let TransferStatus { member, bytes, done, rate, .. } = *transfer;
    TransferJson { member: Some(member), bytes, done, percent: transfer.percent(), rate }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use raft_kv::cluster::MemberRecord;
    use raft_kv::monitoring::{Follower, TransferCounts};
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    fn kv(key: &'static [u8], value: &'static [u8], lease: LeaseId) -> KeyValue {
        let (key, value) = (Bytes::from_static(key), Bytes::from_static(value));
        KeyValue { key, value, create_revision: 2, mod_revision: 3, version: 2, lease }
    }

    fn check(value: impl Serialize, text: String, expect_json: &str, expect_text: &str) {
        assert_eq!(to_json(value), serde_json::from_str::<Value>(expect_json).unwrap());
        assert_eq!(text, expect_text);
    }

    #[test]
    fn binary_keys_are_base64() {
        let text = kv(b"a", "\u{e4}".as_bytes(), 0);
        check(
            kv_json(&text, Values::Shown),
            kv_text(&text, Values::Shown),
            r#"{"key":"a","value":"ä","create_revision":2,"mod_revision":3,"version":2,"lease":null}"#,
            "a\tä\n",
        );
        let binary = kv(b"\xff", b"\x00\xfe", 31);
        check(
            kv_json(&binary, Values::Shown),
            kv_text(&binary, Values::Shown),
            r#"{"key_base64":"/w==","value_base64":"AP4=","create_revision":2,"mod_revision":3,"version":2,"lease":"1f"}"#,
            "\\xff\t\\x00\\xfe\n",
        );
        check(
            kv_json(&binary, Values::Omitted),
            kv_text(&binary, Values::Omitted),
            r#"{"key_base64":"/w==","create_revision":2,"mod_revision":3,"version":2,"lease":"1f"}"#,
            "\\xff\n",
        );
    }

    #[test]
    fn events_contain_type_key_and_revision() {
        let put = Event { kind: EventKind::Put, kv: kv(b"k", b"v", 0), prev: None };
        check(
            event_json(3, &put),
            event_text(3, &put),
            r#"{"type":"put","key":"k","value":"v","create_revision":2,"mod_revision":3,"version":2,"lease":null,"revision":3}"#,
            "3\tPUT\tk\tv\n",
        );
        let gone =
            KeyValue { key: Bytes::from_static(b"k"), mod_revision: 4, ..KeyValue::default() };
        let delete = Event { kind: EventKind::Delete, kv: gone, prev: Some(kv(b"k", b"v", 0)) };
        check(
            event_json(4, &delete),
            event_text(4, &delete),
            r#"{"type":"delete","key":"k","mod_revision":4,"revision":4,
                "prev":{"key":"k","value":"v","create_revision":2,"mod_revision":3,"version":2,"lease":null}}"#,
            "4\tDELETE\tk\t(was v)\n",
        );
    }

    #[test]
    fn member_list_shows_the_leader_and_missing_members() {
        let member = |id, name: &str, role| {
            let record = MemberRecord {
                id: NodeId(id),
                name: name.into(),
                addr: "h:1".into(),
                ..Default::default()
            };
            Member { record, role }
        };
        let members =
            [member(1, "one", MemberRole::Voter), member(2, "second", MemberRole::Learner)];
        let sending = vec![TransferStatus { member: NodeId(2), bytes: 1000, done: 250, rate: 50 }];
        let info = |id| Info {
            member: NodeId(id),
            leader: Some(NodeId(1)),
            version: "0.1.0".into(),
            snapshots: TransferCounts { sending: sending.clone(), ..Default::default() },
            ..Default::default()
        };
        let responses = Some(vec![info(1), info(2)]);
        let status =
            MembersStatus { leader: Some(NodeId(1)), responses, ..MembersStatus::default() };
        check(
            members_json(&members, &status),
            members_text(&members, &status).render(false),
            r#"{"members":[
                {"id":"0000000000000001","name":"one","addr":"h:1","etcd_url":"","role":"voter","leader":true,
                    "responds":true,"snapshot":null,"catch_up_problem":null,"version":"0.1.0"},
                {"id":"0000000000000002","name":"second","addr":"h:1","etcd_url":"","role":"learner","leader":false,
                    "responds":true,"snapshot":{"bytes":1000,"done":250,"percent":25,"rate":50},
                    "catch_up_problem":null,"version":"0.1.0"}],
                "stale":false}"#,
            "ID                NAME    ADDRESS  STATUS                       VERSION\n\
             0000000000000001  one     h:1      leader                       0.1.0\n\
             0000000000000002  second  h:1      learner, 25 % of a snapshot  0.1.0\n",
        );

        let problem = Some(CatchUpProblem::DiskTooSmall { needed: 140 << 20, free: 100 << 20 });
        let followers = vec![Follower { member: NodeId(2), problem, ..Follower::default() }];
        let leader = Info { followers, snapshots: TransferCounts::default(), ..info(1) };
        let status = MembersStatus { responses: Some(vec![leader, info(2)]), ..status };
        let list = to_json(members_json(&members, &status));
        assert_eq!(list["members"][1]["catch_up_problem"], "disk-too-small");
        let text = members_text(&members, &status).render(false);
        assert!(text.contains("learner, cannot catch up"), "{text}");
        assert!(text.contains("# second cannot catch up: its disk has 100 MiB free"), "{text}");

        let responses = Some(vec![Info { member: NodeId(2), ..Default::default() }]);
        let status = MembersStatus { responses, stale: true, ..MembersStatus::default() };
        let list = to_json(members_json(&members, &status));
        assert_eq!(list["stale"], json!(true));
        assert_eq!(list["members"][0]["responds"], json!(false));
        assert_eq!(
            members_text(&members, &status).render(false),
            "ID                NAME    ADDRESS  STATUS                 VERSION\n\
             0000000000000001  one     h:1      voter, not responding  -\n\
             0000000000000002  second  h:1      learner\n\
             # There is no leader, so this list comes from one member and may be outdated.\n",
        );
        // After a change, the members are not asked.
        let list = to_json(members_json(&members, &MembersStatus::default()));
        assert_eq!(list["members"][0]["responds"], json!(null));
        assert_eq!(list["members"][0]["version"], json!(null));
    }

    #[test]
    fn lease_keys_are_optional() {
        let status = LeaseStatus {
            id: 31,
            remaining: Some(Duration::from_secs(5)),
            granted: Duration::from_secs(10),
            keys: vec![Bytes::from_static(b"\xff")],
        };
        let expect = r#"{"id":"1f","ttl":5,"granted_ttl":10,"keys":[{"key_base64":"/w=="}]}"#;
        assert_eq!(
            to_json(lease_status_json(&status, true)),
            serde_json::from_str::<Value>(expect).unwrap()
        );
        assert_eq!(
            to_json(lease_status_json(&status, false)),
            serde_json::from_str::<Value>(r#"{"id":"1f","ttl":5,"granted_ttl":10}"#).unwrap()
        );
    }
}
